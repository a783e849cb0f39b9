"""Penalties on the parameters as a part of a device's loss."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.stacked import add, fill_missing
from ddjax.types import Learner, PyTree


def extend_gradients(learner: Learner, extend: Callable[[jax.Array, PyTree, PyTree], PyTree]) -> Learner:
    """Apply `extend(key, params, gradient)` to every gradient of a learner's private loss."""

    def gradient(key: jax.Array, params: PyTree, *data: Any, **term: Any) -> tuple[PyTree, Any]:
        plain, info = learner.gradient(key, params, *data, **term)
        return extend(key, params, plain), info

    return learner._replace(
        gradient=gradient, complete=lambda key, params, plain: extend(key, params, learner.complete(key, params, plain))
    )


def with_penalty(learner: Learner, l2: Any = None, nonconvex: Any = None) -> Learner:
    """Add `l2/2 ‖θ‖² + nonconvex · Σ θ_i² / (1 + θ_i²)` to the objective and its gradient; `None` omits a term.

    Unlike an optimizer's weight decay, the penalty also reaches what an algorithm computes from gradients. The loss
    that a step reports stays that of the data.
    """

    def penalize(params: PyTree) -> Any:
        squares = [*map(jnp.square, jax.tree.leaves(learner.trained(params)))]
        terms = [l2 / 2 * x for x in squares if l2 is not None]
        terms += [nonconvex * x / (1 + x) for x in squares if nonconvex is not None]
        return sum(term.sum() for term in terms)

    def add_slope(key: jax.Array, params: PyTree, gradient: PyTree) -> PyTree:
        return fill_missing(add(gradient, jax.grad(penalize)(learner.trained(params))), gradient)

    return extend_gradients(learner, add_slope)._replace(
        objective=lambda params, *data, **options: learner.objective(params, *data, **options) + penalize(params),
        example_losses=lambda params, x, y: learner.example_losses(params, x, y) + penalize(params),
        penalty=lambda params: learner.penalty(params) + penalize(params),
    )


def soft_threshold(x: Any, threshold: Any) -> Any:
    """Apply the proximal operator of `threshold · ‖x‖₁` to an array of JAX or NumPy."""
    return x - x.clip(-threshold, threshold)
