"""Gaussian noise on gradients, the model of stochastic gradients in convergence analyses."""

from typing import Any

import jax
from jax.flatten_util import ravel_pytree

from ddjax.learning.penalties import extend_gradients
from ddjax.stacked import fill_missing
from ddjax.types import Learner, PyTree

_STREAM = 2**30  # far from the numbers that other draws fold into the key of a step


def with_gradient_noise(learner: Learner, variance: Any) -> Learner:
    """Add isotropic Gaussian noise with the expected squared norm `variance` to the gradient of each local step."""

    def add_noise(key: jax.Array, params: PyTree, exact: PyTree) -> PyTree:
        flat, unflatten = ravel_pytree(learner.trained(exact))
        noise = jax.random.normal(jax.random.fold_in(key, _STREAM), flat.shape, flat.dtype)
        return fill_missing(unflatten(flat + (variance / flat.size) ** 0.5 * noise), exact)

    return extend_gradients(learner, add_noise)._replace(is_random=True)
