"""Linearization of a model's outputs in its parameters, and a damped Gauss-Newton step toward given outputs."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from ddjax.learning.tasks import CLASSIFICATION
from ddjax.stacked import fill_missing
from ddjax.types import Learner, PyTree

STEP_LENGTHS = (1.0, 0.5, 0.25, 0.0625)


class Linearization(NamedTuple):
    """A model's outputs `f` on fixed inputs, and their Jacobian `J` in the trainable parameters.

    Attributes:
      outputs: `[b, K]` outputs in training mode; logits are centred.
      push: `(step) → J step`, `[b, K]`.
      pull: `(residual [b, K]) → Jᵀ residual`.
      change: `(step) → f(θ + step) − f(θ)`, without linearization.
    """

    outputs: jax.Array
    push: Callable[[PyTree], jax.Array]
    pull: Callable[[jax.Array], PyTree]
    change: Callable[[PyTree], jax.Array]


def linearize_outputs(learner: Learner, params: PyTree, x: jax.Array, key: jax.Array) -> Linearization:
    """Linearize ONE model on the inputs `x` `[b, …]`; `key` determines its Dropout."""

    def compute(trained: PyTree) -> jax.Array:
        outputs = learner.training_outputs(fill_missing(trained, params), x, key)
        return outputs - outputs.mean(-1, keepdims=True) if learner.task is CLASSIFICATION else outputs

    start = learner.trained(params)
    outputs, pull = jax.vjp(compute, start)
    # Reverse mode, applied twice, also works for layers that define only a backward pass.
    _, push = jax.vjp(pull, jnp.zeros_like(outputs))
    return Linearization(
        outputs,
        lambda step: push((step,))[0],
        lambda residual: pull(residual)[0],
        lambda step: compute(optax.tree.add(start, step)) - outputs,
    )


def fit_outputs(model: Linearization, target: jax.Array, key: jax.Array, iterations: int, damping: float) -> PyTree:
    """Return a step `v` of the parameters that changes the outputs by about `target` `[b, K]`.

    Conjugate gradients minimize `‖J v − target‖² + λ ‖v‖²`, starting from 0. `λ` is `damping` times a random estimate
    of the mean eigenvalue of `J Jᵀ`. The step is then shortened if that brings the real outputs closer to the target.
    """
    probe = model.pull(jax.random.rademacher(key, target.shape, target.dtype))
    ridge = damping * _square(probe) / target.size

    def iterate(_: jax.Array, carry: tuple) -> tuple:
        step, residual, direction, previous = carry
        gradient = optax.tree.add_scale(model.pull(residual), -ridge, step)
        norm = _square(gradient)
        direction = optax.tree.add_scale(gradient, _divide(norm, previous), direction)
        change = model.push(direction)
        # The exact line search keeps rounding errors from growing once the iteration has converged.
        length = _divide(optax.tree.vdot(gradient, direction), _square(change) + ridge * _square(direction))
        return optax.tree.add_scale(step, length, direction), residual - length * change, direction, norm

    zeros = optax.tree.zeros_like(probe)
    step = jax.lax.fori_loop(0, iterations, iterate, (zeros, target, zeros, jnp.zeros((), target.dtype)))[0]
    lengths = jnp.asarray(STEP_LENGTHS, target.dtype)
    errors = jax.lax.map(lambda length: _square(model.change(optax.tree.scale(length, step)) - target), lengths)
    return optax.tree.scale(lengths[errors.argmin()], step)


def _square(tree: PyTree) -> jax.Array:
    return optax.tree.norm(tree, squared=True)


def _divide(numerator: jax.Array, denominator: jax.Array) -> jax.Array:
    return numerator / jnp.where(denominator > 0, denominator, jnp.inf)
