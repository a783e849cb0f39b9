"""Batch normalization that gives the examples of a minibatch the same weights as they have in the loss."""

import functools
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any

import jax
import jax.numpy as jnp
from flax import linen, nnx
from jax import lax

from ddjax.errors import InputError
from ddjax.models.kernels import operations as kernels

# Weights of the examples, and a mark for each layer that has read them.
_WEIGHTS: ContextVar[tuple[jax.Array | None, list[None]]] = ContextVar("weights")
_TRACES = jax.make_user_context()  # whose value is a part of the key of each trace that JAX caches


@contextmanager
def weighted_examples(weight: jax.Array | None, retraces: bool = False) -> Iterator[list[None]]:
    """Make `batch_norm` weight the examples of a minibatch by `weight` `[B]`, which is 0 for padding.

    The weights apply to models that are called, or traced, inside the `with` statement. `None` gives all examples the
    same weight. The context manager yields a list, which stays empty unless a layer reads the example weights.

    With `retraces`, JAX uses no trace from outside this block, so that layers under `jit` or `remat` get these weights.
    """
    readers: list[None] = []
    with _WEIGHTS.set((weight, readers)), _TRACES(object()) if retraces else nullcontext():
        yield readers


def batch_norm(
    x: jax.Array,
    scale: jax.Array | None,
    bias: jax.Array | None,
    mean: jax.Array,
    variance: jax.Array,
    *,
    axis: int = -1,
    momentum: float = 0.1,
    epsilon: float = 1e-5,
    correction: int = 1,
    where: jax.Array | None = None,
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Normalize each channel of a minibatch, and update the running statistics (Ioffe and Szegedy, ICML 2015).

    Args:
      x: `[B, …]`, with the `C` channels on `axis`.
      scale: `[C]`, or `None` for 1.
      bias: `[C]`, or `None` for 0.
      mean: `[C]` running mean.
      variance: `[C]` running variance.
      axis: axis of the channels.
      momentum: weight of this minibatch in the running statistics, as in PyTorch. Flax's `momentum` is 1 minus this
        number.
      epsilon: number that is added to the variance of the minibatch.
      correction: degrees-of-freedom correction for the running variance: 1 in PyTorch, 0 in Flax. If the minibatch has
        at most `correction` values for a channel, that channel's running variance is not updated. If the minibatch has
        no values for the channel, the running mean is not updated either.
      where: additional weights that broadcast to `x`; they multiply the example weights that an enclosing
        `weighted_examples` block has set.

    Returns:
      The normalized `x`, the new running mean and the new running variance.

    Raises:
      InputError: `x` has a single value per channel; or `weighted_examples` has set example weights, but `x` does not
        have one row per example.

    Examples:
      >>> from ddjax.models.normalization import batch_norm, weighted_examples
      >>> x = jax.numpy.array([[1.0], [3.0], [100.0]])
      >>> with weighted_examples(jax.numpy.array([1.0, 1.0, 0.0])):
      ...     y, mean, variance = batch_norm(x, None, None, jax.numpy.zeros(1), jax.numpy.ones(1), momentum=1.0)
      >>> mean.tolist(), variance.tolist(), y[:2, 0].round(3).tolist()
      ([2.0], [2.0], [-1.0, 1.0])
    """
    axes = tuple(number for number in range(x.ndim) if number != axis % x.ndim)
    if x.size == x.shape[axis]:
        raise InputError(
            "BatchNorm needs more than one value per channel in training; use a --batch_size and a "
            "--reference_batch_size of at least 2, or LayerNorm"
        )
    weight = weight_of_values(x, where)
    count: jax.Array | int
    if where is None and axes == (0, 1, 2) and kernels.kernels_accept(x):
        means, variances = kernels.image_moments(x)
        weight = jnp.ones((len(x), 1, 1, 1), x.dtype) if weight is None else weight
        count = weight.sum() * x.shape[1] * x.shape[2]
        share = weight / jnp.where(count > 0, weight.sum(), 1)
        center = (share * means).sum(0)
        batch_variance = (share * (variances + jnp.square(means - center))).sum(axes)
    elif weight is None:
        count = math.prod(x.shape[number] for number in axes)
        center = x.mean(axes, keepdims=True)
        batch_variance = _square_magnitude(x - center).mean(axes)
    else:
        channel = [1 if number == axis % x.ndim else size for number, size in enumerate(x.shape)]
        count = jnp.broadcast_to(weight, jnp.broadcast_shapes(weight.shape, tuple(channel))).sum(axes)
        total = jnp.where(count > 0, count, 1)
        center = (x * weight).sum(axes, keepdims=True) / jnp.expand_dims(total, axes)
        batch_variance = (_square_magnitude(x - center) * weight).sum(axes) / total
    center = center.reshape(-1)
    unbiased = jnp.where(count > correction, batch_variance * count / jnp.maximum(count - correction, 1), variance)
    return (
        normalize_channels(x, scale, bias, center, batch_variance, axis=axis, epsilon=epsilon),
        (1 - momentum) * mean + momentum * jnp.where(count > 0, center, mean),
        (1 - momentum) * variance + momentum * unbiased,
    )


def _square_magnitude(x: jax.Array) -> jax.Array:
    return jnp.square(x.real) + jnp.square(x.imag) if jnp.iscomplexobj(x) else jnp.square(x)


def normalize_channels(
    x: jax.Array,
    scale: jax.Array | None,
    bias: jax.Array | None,
    mean: jax.Array,
    variance: jax.Array,
    *,
    axis: int = -1,
    epsilon: float = 1e-5,
) -> jax.Array:
    """Compute `(x − mean) / √(variance + epsilon) · scale + bias` for each channel; arguments as in `batch_norm`.

    Compressed messages and Byzantine devices can make a running variance negative; a negative variance is treated as 0.
    """
    shape = [1] * x.ndim
    shape[axis] = -1
    factor = lax.rsqrt(jnp.maximum(jnp.real(variance), 0) + epsilon)
    factor = (factor if scale is None else factor * scale).reshape(shape)
    if shape[-1] == -1 and kernels.kernels_accept(x):
        return kernels.shift_and_scale(x, mean, factor, 0.0 if bias is None else bias)
    y = (x - mean.reshape(shape)) * factor
    return y if bias is None else y + bias.reshape(shape)


def weight_of_values(x: jax.Array, where: jax.Array | None) -> jax.Array | None:
    """Return the weight of each element of `x` in the batch statistics, as an array that broadcasts to `x`.

    The result is the product of `where` and the weights set by `weighted_examples`, or `None` if neither is given.
    """
    weight, readers = _WEIGHTS.get((None, []))
    readers.append(None)
    if weight is None:
        return None if where is None else where.astype(x.real.dtype)
    if len(weight) != len(x):
        raise InputError(
            f"BatchNorm is given {len(x)} rows for {len(weight)} examples, and cannot tell which rows are padding; set "
            "batch_size, and local_steps instead of local_epochs"
        )
    weight = weight.astype(x.real.dtype).reshape(-1, *[1] * (x.ndim - 1))
    return weight if where is None else weight * where


class BatchNorm(nnx.BatchNorm):
    """Flax's BatchNorm, changed to weight the examples of a minibatch as set by `weighted_examples`."""

    def __call__(
        self, x: jax.Array, use_running_average: bool | None = None, *, mask: jax.Array | None = None
    ) -> jax.Array:
        """Normalize `x` `[B, …]` per channel; if batch statistics are used, also update the running statistics."""
        if _spans_mapped_axis(self):
            return super().__call__(x, use_running_average, mask=mask)
        scale, bias = (None if part is None else part[...] for part in (self.scale, self.bias))
        frozen = self.use_running_average if use_running_average is None else use_running_average
        y, statistics = _normalize_as_flax(self, x, (scale, bias, self.mean[...], self.var[...]), frozen, mask)
        if statistics:
            self.mean[...], self.var[...] = statistics
        return y


@functools.cache
def with_example_weights(kind: type[nnx.BatchNorm]) -> type[BatchNorm]:
    """Return the class that replaces Flax's BatchNorm, or a subclass that keeps its `__call__`."""
    if kind is nnx.BatchNorm:
        return BatchNorm
    return type(kind)(kind.__name__, (BatchNorm, kind), {"__module__": kind.__module__})  # type: ignore[misc]


def intercept_batch_norm(call: Callable, arguments: Any, keywords: Any, context: Any) -> Any:
    """Make Linen's BatchNorm weight the examples as `BatchNorm` does; pass this to `linen.intercept_methods`."""
    layer = context.module
    is_plain = context.method_name == "__call__" and type(layer).__call__ is linen.BatchNorm.__call__
    if not is_plain or layer.is_initializing():
        return call(*arguments, **keywords)
    has_usual_axes = isinstance(layer.axis, int) and not _spans_mapped_axis(layer)
    if not has_usual_axes:
        return call(*arguments, **keywords)

    def normalize(x: jax.Array, use_running_average: bool | None = None, *, mask: jax.Array | None = None) -> jax.Array:
        frozen = linen.merge_param("use_running_average", layer.use_running_average, use_running_average)
        variables = [layer.get_variable("params", name) for name in ("scale", "bias")]
        variables += [layer.get_variable("batch_stats", name) for name in ("mean", "var")]
        y, statistics = _normalize_as_flax(layer, x, linen.meta.unbox(variables), frozen, mask)
        for name, value in zip(("mean", "var"), statistics, strict=False):
            layer.put_variable("batch_stats", name, value)
        return y

    return normalize(*arguments, **keywords)


def _normalize_as_flax(
    layer: Any, x: jax.Array, variables: Any, frozen: bool | None, mask: jax.Array | None
) -> tuple[jax.Array, list[jax.Array]]:
    """Return the outputs of a BatchNorm layer of NNX or Linen, and its new mean and variance unless they are frozen."""
    if jnp.iscomplexobj(x) and not jnp.iscomplexobj(variables[2]):
        raise InputError(
            "a BatchNorm layer gets complex values, but its running mean is real; in Linen, give it a complex "
            "param_dtype and force_float32_reductions=False; in NNX, replace its mean by a complex nnx.BatchStat"
        )
    x = x.astype(jnp.promote_types(x.dtype, variables[-1].dtype))
    statistics = list[jax.Array]()
    options: dict[str, Any] = {"axis": layer.axis, "epsilon": layer.epsilon}
    if frozen:
        y = normalize_channels(x, *variables, **options)
    else:
        y, *statistics = batch_norm(x, *variables, momentum=1 - layer.momentum, correction=0, where=mask, **options)
    return y if layer.dtype is None else y.astype(layer.dtype), statistics


def _spans_mapped_axis(layer: Any) -> bool:
    """Return whether a layer's `axis_name` is that of a `vmap` in the model, not that of its author's `pmap`."""
    try:
        return layer.axis_name is not None and bool(lax.axis_size(layer.axis_name))
    except NameError:
        return False
