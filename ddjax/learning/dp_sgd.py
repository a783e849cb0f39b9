"""DP-SGD (Abadi et al., CCS 2016): Poisson sampling, per-example gradient clipping, and Gaussian noise."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from ddjax.backend.sharding import replicate_stacked
from ddjax.backend.unstable import get_opaque_trace_state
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
      examples: `(x [S, …], y [S, …], weight [S])`, the drawn examples, padded with rows of weight 0.
      size: `[]` expected number of examples, by which the sum of the gradients is divided. Dividing by the number
        of drawn examples would leak information.
      protection: parameters of DP-SGD on the device; the arrays have the shape `[]`.
    """

    def __init__(self, key: jax.Array, examples: tuple, size: jax.Array, protection: Protection):
        self._key = key
        self._examples = examples
        self._size = size
        self._protection = protection
        self._is_used = False
        self._trace = get_opaque_trace_state()

    def differentiate(self, loss: Callable, model: Clipped, params: PyTree, micro_batch: int) -> tuple[Any, PyTree]:
        """Compute the mean loss, and the DP-SGD gradient: the mean of the clipped gradients, plus noise.

        An example whose gradient is not finite counts as zero, also in the loss.

        Args:
          loss: `(outputs [B, K], y [B, …]) → [B]`.
          model: the model.
          params: parameters of the device.
          micro_batch: number of examples in one pass; 0 for all.

        Raises:
          InputError: the sample has already given a gradient, or the caller transforms this function.
        """
        if self._is_used or get_opaque_trace_state() != self._trace:
            refuse("a minibatch gives one gradient, outside JAX's transformations, or else the noise would repeat")
        self._is_used = True
        add_up = _make_clipped_gradient_sum(loss, model, self._protection.clipping_norm)
        (total_loss, _), total = sum_micro_batches(add_up, micro_batch, params, *self._examples)
        leaves, structure = jax.tree.flatten(total)
        noise_std = self._protection.noise_multiplier * self._protection.clipping_norm
        noisy = [
            (leaf + noise_std * jax.random.normal(leaf_key, leaf.shape, leaf.dtype)) / self._size
            for leaf, leaf_key in zip(leaves, jax.random.split(self._key, len(leaves)), strict=True)
        ]
        return _forbid_derivatives((total_loss / self._size, jax.tree.unflatten(structure, noisy)))


@jax.custom_jvp
def _forbid_derivatives(values: PyTree) -> PyTree:
    return values


_forbid_derivatives.defjvp(
    lambda values, tangents: refuse("the derivative of a step has no noise; take the difference of two steps instead")
)


class Clipped(NamedTuple):
    """Model whose per-example gradients are clipped.

    Attributes:
      outputs: `(params, x [B, …], squares) → [B, K]` in training mode, where `squares` is as in `Dense`, or `None`.
      module: the abstract module; `None` if the norms of the gradients must not be computed layer by layer.
    """

    outputs: Callable[[PyTree, jax.Array, jax.Array | None], jax.Array]
    module: nnx.Module | None


class NoiseStream(NamedTuple):
    """A row of a stack, which is the `copy` with this number among the `copies` of its `device`."""

    device: jax.Array
    copy: jax.Array
    copies: jax.Array


def list_noise_streams(ids: jax.Array | slice, size: int) -> NoiseStream:
    """Return the streams `[M]` of a stack that holds the devices `ids` of a population of this `size`."""
    devices = jnp.arange(size)[ids]
    if isinstance(ids, slice):
        return NoiseStream(devices, jnp.zeros_like(devices), jnp.ones_like(devices))
    devices = replicate_stacked(devices)
    order = jnp.argsort(devices)
    first, stop = (jnp.searchsorted(devices[order], devices, side) for side in ("left", "right"))
    return replicate_stacked(NoiseStream(devices, jnp.argsort(order) - first, stop - first))


def make_poisson_sampler(
    key: jax.Array, stream: NoiseStream, x: Any, y: Any, indices: jax.Array, size: jax.Array, protection: Protection
) -> Callable[[jax.Array], Sample]:
    """Make the function that maps a step index to the step's Poisson sample, for ONE row of a stack.

    `key` is that of a `PrivateCall`, `x` and `y` hold the private examples of all devices, and `protection` has this
    device's parameters of DP-SGD. The other arguments are as in `draws.make_minibatch_sampler`.

    The `k` rows of one device share their sample, so together they are one Gaussian mechanism with `√k` times the
    sensitivity. With `√k` times the noise, they are the single step that the accountant counts.

    A sample that exceeds the capacity counts as empty, which costs no privacy: adjacent datasets have the same size, so
    the same draws overflow in both. Keeping a part of it would let one example displace another.
    """
    n_max = indices.shape[0]
    places = jnp.arange(min(n_max, protection.capacity or n_max))
    protection = protection._replace(noise_multiplier=protection.noise_multiplier * jnp.sqrt(stream.copies))
    device_key = jax.random.fold_in(key, stream.device)

    def sample(number: jax.Array) -> Sample:
        sample_key, noise_key = jax.random.split(jax.random.fold_in(device_key, number))
        mask = (jax.random.uniform(sample_key, (n_max,)) < protection.rate) & (jnp.arange(n_max) < size)
        counts = jnp.cumsum(mask)
        rows = indices[jnp.minimum(jnp.searchsorted(counts, places, side="right"), size - 1)]
        is_used = (places < counts[-1]) & (counts[-1] <= len(places))
        examples = x[rows], y[rows], is_used.astype(float)
        return Sample(jax.random.fold_in(noise_key, stream.copy), examples, protection.rate * size, protection)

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
        gradients = jax.tree.map(lambda leaf: jnp.where(jnp.isfinite(leaf), leaf, 0), gradients)
        return values, squares, lambda weight: jax.tree.map(lambda leaf: weighted_sum(weight, leaf), gradients)

    def add_up(params: PyTree, x: jax.Array, y: jax.Array, weight: jax.Array) -> tuple[tuple[jax.Array, None], PyTree]:
        values, squares, pullback = per_example_norms(params, x, y)
        is_counted = jnp.isfinite(squares) & (weight > 0)
        factors = jnp.where(is_counted, weight * jnp.minimum(1, clipping_norm / jnp.sqrt(squares)), 0)
        return (jnp.where(is_counted, values * weight, 0).sum(), None), pullback(factors)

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
