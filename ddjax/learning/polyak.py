"""Polyak's step size as an upper limit on the distillation weight, so that a step does not overshoot its targets."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from ddjax.types import PyTree

_NEGLIGIBLE = 1e-15  # a decrease whose reciprocal can still be squared in float32, as derivatives of a run need


def limit_weight(weight: Any, excess: jax.Array, gradient: PyTree, step_size: Any) -> jax.Array:
    """Return `min(ρ, D / (η ‖∇D‖²))`; to first order, a step with this weight lowers `D` at most to its minimum.

    Args:
      weight: `ρ`.
      excess: `[]` the divergence `D` minus its minimum.
      gradient: `∇D`.
      step_size: `η`; at 0, there is no limit.
    """
    decrease = step_size * optax.tree.norm(gradient, squared=True)
    overshoots = (weight * decrease > excess) & (decrease > _NEGLIGIBLE)
    limit = jnp.maximum(excess, 0) / jnp.where(overshoots, decrease, 1)
    return jnp.where(overshoots, limit, weight)


def scale_step_size(learning_rate: Any, momentum: Any, factor: Any) -> jax.Array:
    """Return the `η` for `limit_weight` that multiplies the limit by `factor`, or removes it at 0.

    With the momentum `β`, a gradient moves the parameters `1 / (1 − β)` times as far, summed over all later steps,
    but the largest stable step size also grows by the factor `1 + β`. This rule of thumb combines both.
    """
    divisor = jnp.where(factor > 0, factor * (1 - momentum**2), jnp.inf)
    return learning_rate / divisor
