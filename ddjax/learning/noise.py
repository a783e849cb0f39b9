"""Gaussian noise on gradients, the model of stochastic gradients in convergence analyses."""

from typing import Any

import jax
from jax.flatten_util import ravel_pytree

from ddjax.learning.penalties import extend_gradients
from ddjax.stacked import fill_missing
from ddjax.types import Learner, PyTree

_STREAM = 2**30  # far from the numbers that other draws fold into the key of a step


def with_gradient_noise(learner: Learner, variance: Any, legacy: bool = False) -> Learner:
    """Add isotropic Gaussian noise with the expected squared norm `variance` to the gradient of each local step.

    With `legacy`, as in a resumed run of revision 1, the gradients of `Learner.follow` get noise, too.
    """

    def add_noise(key: jax.Array, params: PyTree, exact: PyTree) -> PyTree:
        flat, unflatten = ravel_pytree(learner.trained(exact))
        noise = jax.random.normal(jax.random.fold_in(key, _STREAM), flat.shape, flat.dtype)
        return fill_missing(unflatten(flat + (variance / flat.size) ** 0.5 * noise), exact)

    def follow(compare: Any, params: PyTree, x: Any, targets: Any, share: Any = None, key: Any = None) -> Any:
        exact, loss = learner.follow(compare, params, x, targets, share, key)
        return exact if key is None else add_noise(key, params, exact), loss

    noisy = extend_gradients(learner, add_noise)
    return noisy._replace(follow=follow, complete=learner.complete) if legacy else noisy
