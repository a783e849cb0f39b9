"""Sharpness-aware minimization (SAM) for the local steps of any algorithm."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.errors import InputError, check_number
from ddjax.stacked import fill_missing
from ddjax.types import Learner, PyTree


def with_sharpness_awareness(learner: Learner, radius: float) -> Learner:
    """Wrap a learner so that each step uses the gradient at `θ + ρ g / ‖g‖`, where `g` is the gradient at `θ`.

    This is SAM (Foret et al., ICLR 2021), which FedSAM (Caldarola, Caputo, Ciccone, ECCV 2022) and DFedSAM (Shi et al.,
    ICML 2023) run on each device. Each step computes two gradients on the same minibatch. The reported losses and the
    running statistics come from the first computation, at `θ`.

    Args:
      learner: the learner.
      radius: `ρ ≥ 0`.

    Raises:
      InputError: the radius is negative, or the learner uses DP-SGD.

    Examples:
      >>> device = with_sharpness_awareness(learner, 0.05).init(jax.random.key(0))
    """
    check_number("sam_radius", radius)
    if learner.protected:
        raise InputError(
            "the privacy guarantee epsilon does not cover the second gradient of sharpness-aware steps; leave out "
            "sam_radius"
        )

    def differentiate_twice(
        differentiate: Callable[[PyTree], tuple[PyTree, Any]], params: PyTree
    ) -> tuple[PyTree, Any]:
        first, info = differentiate(params)
        direction = learner.trained(first)
        norm = jnp.sqrt(sum(jnp.square(leaf).sum() for leaf in jax.tree.leaves(direction)))
        ascended = jax.tree.map(lambda p, g: p + radius / (norm + 1e-16) * g, learner.trained(params), direction)
        second, _ = differentiate(fill_missing(ascended, params))
        return fill_missing(learner.trained(second), first), info

    return learner._replace(
        gradient=lambda key, params, *data, **term: differentiate_twice(
            lambda params: learner.gradient(key, params, *data, **term), params
        ),
        follow=lambda compare, params, *data, **options: differentiate_twice(
            lambda params: learner.follow(compare, params, *data, **options), params
        ),
    )
