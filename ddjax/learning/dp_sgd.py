"""DP-SGD (Abadi et al., CCS 2016): Poisson sampling, per-example gradient clipping, and Gaussian noise."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from ddjax.learning.freezing import has_frozen_parameters
from ddjax.learning.micro_batches import sum_micro_batches
from ddjax.learning.sealing import refuse
from ddjax.models import Dense
from ddjax.stacked import flatten_stacked, weighted_sum
from ddjax.types import Protection, PyTree


class Sample:
    """Poisson sample of ONE device for one step: each example is drawn independently, so the size varies.

    A learner can get nothing from it but one noisy gradient.

    Args:
      key: key of the noise.
      part: function `(start []) → (x [S, …], y [S, …], weight [S])` that returns a fixed number `S` of the drawn
        examples, beginning at position `start`. If fewer remain, the slice is padded with rows of weight 0.
      drawn: `[]` number of examples drawn.
      size: `[]` expected number of examples, by which the sum of the gradients is divided. Dividing by `drawn` would
        leak information.
      protection: parameters of DP-SGD on the device; the arrays have the shape `[]`.
    """

    def __init__(self, key: jax.Array, part: Callable, drawn: jax.Array, size: jax.Array, protection: Protection):
        self._key = key
        self._part = part
        self._drawn = drawn
        self._size = size
        self._protection = protection
        self._is_used = False

    def differentiate(self, loss: Callable, model: Clipped, params: PyTree, micro_batch: int) -> tuple[Any, PyTree]:
        """Compute the mean loss, and the DP-SGD gradient: the mean of the clipped gradients, plus noise.

        Args:
          loss: `(outputs [B, K], y [B, …]) → [B]`.
          model: the model.
          params: parameters of the device.
          micro_batch: number of examples in one pass; 0 for all.

        Raises:
          InputError: the sample has already given a gradient.
        """
        if self._is_used:
            refuse("a minibatch gives only one gradient, because a second one would have the same noise")
        self._is_used = True
        add_up = _make_clipped_gradient_sum(loss, model, self._protection.clipping_norm)

        def add(carry: tuple[jax.Array, PyTree]) -> tuple[jax.Array, PyTree]:
            start, total = carry
            x, y, weight = self._part(start)
            (loss, _), gradient = sum_micro_batches(add_up, micro_batch, params, x, y, weight)
            return start + len(weight), jax.tree.map(jnp.add, total, (loss, gradient))

        zeros = jnp.zeros(()), jax.tree.map(jnp.zeros_like, params)
        _, (total_loss, total) = jax.lax.while_loop(lambda carry: carry[0] < self._drawn, add, (jnp.int32(0), zeros))
        leaves, structure = jax.tree.flatten(total)
        noise_std = self._protection.noise_multiplier * self._protection.clipping_norm
        noisy = [
            (leaf + noise_std * jax.random.normal(leaf_key, leaf.shape, leaf.dtype)) / self._size
            for leaf, leaf_key in zip(leaves, jax.random.split(self._key, len(leaves)), strict=True)
        ]
        return total_loss / self._size, jax.tree.unflatten(structure, noisy)


class Clipped(NamedTuple):
    """Model whose per-example gradients are clipped.

    Attributes:
      outputs: `(params, x [B, …], squares) → [B, K]` in training mode, where `squares` is as in `Dense`, or `None`.
      module: the abstract module; `None` if the norms of the gradients must not be computed layer by layer.
    """

    outputs: Callable[[PyTree, jax.Array, jax.Array | None], jax.Array]
    module: nnx.Module | None


def make_poisson_sampler(
    key: jax.Array,
    x: Any,
    y: Any,
    indices: jax.Array,
    size: jax.Array,
    batch_size: int,
    protection: Protection,
) -> Callable[[jax.Array], Sample]:
    """Make the function that maps a step index to the step's Poisson sample, for ONE device and round.

    `x` and `y` hold the private examples of all devices, and `protection` contains this device's parameters of DP-SGD.
    The other arguments are as in `draws.make_minibatch_sampler`.
    """
    n_max = indices.shape[0]
    batch = batch_size or n_max
    width = min(n_max, batch + math.ceil(3 * math.sqrt(batch)))  # one part is usually enough

    def sample(number: jax.Array) -> Sample:
        sample_key, noise_key = jax.random.split(jax.random.fold_in(key, number))
        mask = (jax.random.uniform(sample_key, (n_max,)) < protection.rate) & (jnp.arange(n_max) < size)
        counts = jnp.cumsum(mask)

        def part(start: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array]:
            numbers = start + jnp.arange(width)
            rows = indices[jnp.minimum(jnp.searchsorted(counts, numbers, side="right"), size - 1)]
            return x[rows], y[rows], (numbers < counts[-1]).astype(float)

        return Sample(noise_key, part, counts[-1], protection.rate * size, protection)

    return sample


def _make_clipped_gradient_sum(loss: Callable, model: Clipped, clipping_norm: jax.Array) -> Callable:
    """Make the function `(params, x, y, weight) → ((loss, None), gradient)`, which sums over weighted examples."""

    def losses(params: PyTree, x: jax.Array, y: jax.Array, squares: jax.Array | None = None) -> jax.Array:
        return loss(model.outputs(params, x, squares), y)

    def per_example_norms(params: PyTree, x: jax.Array, y: jax.Array) -> tuple[jax.Array, jax.Array, Callable]:
        """Return each example's loss, the squared norm of each example's gradient, and a function.

        The function maps weights `[B]` to the weighted sum of the per-example gradients.
        """
        if model.module is not None and not has_frozen_parameters() and _supports_fast_clipping(model.module):
            values, pullback = jax.vjp(lambda params, squares: losses(params, x, y, squares), params, jnp.zeros(len(x)))
            return values, pullback(jnp.ones_like(values))[1], lambda weight: pullback(weight)[0]
        differentiate = jax.value_and_grad(lambda params, x, y: losses(params, x[None], y[None])[0])
        values, gradients = jax.vmap(differentiate, (None, 0, 0))(params, x, y)
        squares = jnp.sum(flatten_stacked(gradients) ** 2, axis=1)
        return values, squares, lambda weight: jax.tree.map(lambda leaf: weighted_sum(weight, leaf), gradients)

    def add_up(params: PyTree, x: jax.Array, y: jax.Array, weight: jax.Array) -> tuple[tuple[jax.Array, None], PyTree]:
        values, squares, pullback = per_example_norms(params, x, y)
        gradient = pullback(weight * jnp.minimum(1, clipping_norm / jnp.sqrt(squares)))
        return ((values * weight).sum(), None), gradient

    return add_up


def _supports_fast_clipping(model: nnx.Module) -> bool:
    """Return whether `Dense` layers hold all parameters of a model, and each layer is applied once per example.

    In this case, the norm of an example's gradient follows from the inputs of the layers and the gradients of their
    outputs. Computing the norms in this way is ten times as fast as computing per-example gradients. Every module of
    the model must declare `applies_dense_once` (see `Dense`).
    """
    modules = [module for _, module in nnx.iter_modules(model)]
    # `vars` ignores inherited attributes: a subclass may override `__call__` and apply a layer twice.
    declared = all(vars(type(module)).get("applies_dense_once", False) for module in modules)
    num_dense = sum(isinstance(module, Dense) for module in modules)
    return declared and len(jax.tree.leaves(nnx.state(model))) == 2 * num_dense  # a kernel and a bias each
