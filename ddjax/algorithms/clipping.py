"""Clipping of the clients' updates, as a defence against attacks and for client-level differential privacy."""

import dataclasses

import jax
import jax.numpy as jnp
import optax

from ddjax.algorithms.variants import Update, Uploads
from ddjax.backend.derivatives import call_with_safe_roots
from ddjax.backend.keys import convert_to_threefry
from ddjax.errors import InputError, check_number
from ddjax.stacked import (
    add,
    fill_missing,
    has_changing_statistics,
    norms,
    scale,
    select_devices,
    subtract,
    weighted_sum,
    without_statistics,
)
from ddjax.types import PyTree


def clipped_average(clipping_norm: float, noise_multiplier: float | None = None) -> ClippedAverage:
    """Make an `aggregate` hook that clips the norm of each update and averages the results (Sun et al. 2019).

    Updates are clipped to the norm `S`, given by `clipping_norm`. With a noise multiplier `z`, this is DP-FedAvg
    (McMahan et al., ICLR 2018): the server adds Gaussian noise with standard deviation `z S` to the sum of the clipped
    updates. It then divides by the number of drawn clients, including those that do not answer; an update that is not
    finite counts as zero. `learning.accountant.calibrate_client_noise` finds `z`. A robust aggregation rule gets the
    clipped updates.

    Raises:
      InputError: a number is out of bounds. The hook raises this error if there is noise and the model has running
        statistics, which would be sent without protection.

    Examples:
      >>> from ddjax.algorithms.clipping import clipped_average
      >>> ddjax.fedavg(population, aggregate=clipped_average(1.0)).message_bytes(problem).up
      {'parameters': 2600}
    """
    check_number("update_clipping_norm", clipping_norm, positive=True)
    return ClippedAverage(clipping_norm, noise_multiplier)


@dataclasses.dataclass(frozen=True, eq=False)
class ClippedAverage:
    """The hook that `clipped_average` makes; `build_fedavg` uses its method `clip` before a robust rule."""

    norm: float
    noise_multiplier: float | None

    def _factors(self, updates: PyTree) -> jax.Array:
        return self.norm / jnp.maximum(call_with_safe_roots(norms, updates), self.norm)

    def clip(self, parameters: PyTree, model: PyTree) -> PyTree:
        """Move the stacked `parameters` toward `model`, so that no update exceeds the norm."""
        updates = subtract(without_statistics(parameters), model)
        return fill_missing(add(model, scale(self._factors(updates), updates)), parameters)

    def __call__(self, uploads: Uploads, key: jax.Array) -> Update:
        """Average the clipped updates, with noise if there is a noise multiplier."""
        updates = uploads.updates
        if self.noise_multiplier is None:
            return Update(weighted_sum(uploads.weights * self._factors(updates), updates))
        if has_changing_statistics(uploads.parameters):
            raise InputError("client_epsilon does not cover running statistics; use GroupNorm in place of BatchNorm")
        updates = select_devices(jnp.isfinite(norms(updates)), updates, optax.tree.zeros_like(updates))
        factors = self._factors(updates)
        total = weighted_sum(factors, updates)
        noise = scale(self.noise_multiplier * self.norm, optax.tree.random_like(convert_to_threefry(key), total))
        return Update(scale(1 / len(factors), add(total, noise)))
