"""Clipping of the clients' updates, as a defence against attacks and for client-level differential privacy."""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import optax

from ddjax.algorithms.variants import Uploads
from ddjax.errors import InputError, check_number
from ddjax.stacked import add, norms, scale, weighted_sum
from ddjax.types import PyTree


def clipped_average(clipping_norm: float, noise_multiplier: float | None = None) -> Callable[..., PyTree]:
    """Make an `aggregate` hook that clips the norm of each update and averages the results (Sun et al. 2019).

    Updates are clipped to the norm `S`, given by `clipping_norm`. With a noise multiplier `z`, this is DP-FedAvg
    (McMahan et al., ICLR 2018): the server adds Gaussian noise with standard deviation `z S` to the sum of the clipped
    updates. It then divides by the number of drawn clients, including those that do not answer.
    `learning.accountant.calibrate_client_noise` finds `z`.

    Raises:
      InputError: a number is out of bounds. The hook raises this error if there is noise and the model has running
        statistics, which would be sent without protection.

    Examples:
      >>> from ddjax.algorithms.clipping import clipped_average
      >>> ddjax.fedavg(population, aggregate=clipped_average(1.0)).message_bytes(problem).up
      {'parameters': 2600}
    """
    check_number("update_clipping_norm", clipping_norm, positive=True)

    def aggregate(uploads: Uploads, key: jax.Array) -> PyTree:
        factors = clipping_norm / jnp.maximum(norms(uploads.updates), clipping_norm)
        if noise_multiplier is None:
            return add(uploads.model, weighted_sum(uploads.weights * factors, uploads.updates))
        if len(jax.tree.leaves(uploads.updates)) < len(jax.tree.leaves(uploads.parameters)):
            raise InputError("client_epsilon does not cover running statistics; use GroupNorm in place of BatchNorm")
        total = weighted_sum(factors, uploads.updates)
        noise = scale(noise_multiplier * clipping_norm, optax.tree.random_like(key, total))
        return add(uploads.model, scale(1 / len(factors), add(total, noise)))

    return aggregate
