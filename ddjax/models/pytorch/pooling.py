"""PyTorch's pooling layers, in JAX. Pooling is applied to one axis at a time."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from ddjax.models.kernels import operations as kernels
from ddjax.models.pytorch.layers import per_axis, resample_axis
from ddjax.models.pytorch.values import ChannelsLast, channels_last, register_operation, to_torch_order

# Windows up to this size combine shifted slices, which is fastest on a CPU. For larger windows, the program would grow
# with the window.
_SMALL = 4


def first_maximum(x: jax.Array, axis: int, keepdims: bool = False) -> jax.Array:
    """Return the maximum along an axis; in a tie, only the first maximum gets the gradient, as in PyTorch."""
    first = lax.broadcasted_iota(int, x.shape, axis % x.ndim) == x.argmax(axis, keepdims=True)
    return jnp.where(first, x, 0).sum(axis, x.dtype, keepdims=keepdims)


def _pad_to_windows(
    x: jax.Array, axis: int, reach: int, stride: int, padding: int, ceil: bool, fill: float
) -> tuple[jax.Array, int]:
    """Pad or crop an axis of `x` so that it ends where the last pooling window ends.

    Return the new array and the number of windows.
    """
    extent = x.shape[axis]
    num_windows = (extent + 2 * padding - reach + (stride - 1) * ceil) // stride + 1
    if ceil and (num_windows - 1) * stride >= extent + padding:  # the last window would cover only padding
        num_windows -= 1
    config = [(0, 0, 0)] * x.ndim
    config[axis] = (padding, (num_windows - 1) * stride + reach - extent - padding, 0)
    return lax.pad(x, jnp.asarray(fill, x.dtype), config), num_windows


def _shifted_slices(x: jax.Array, axis: int, starts: range, num_windows: int, stride: int) -> list[jax.Array]:
    return [lax.slice_in_dim(x, start, start + (num_windows - 1) * stride + 1, stride, axis) for start in starts]


def _split_axis(x: jax.Array, axis: int, num_windows: int) -> jax.Array:
    return x.reshape(*x.shape[:axis], num_windows, x.shape[axis] // num_windows, *x.shape[axis + 1 :])


def window_maxima(x: jax.Array, axis: int, size: int, stride: int, pad: int, dilation: int, ceil: bool) -> jax.Array:
    """Max-pool along one axis; of equal values, the first gets the gradient."""
    offsets = range(0, dilation * (size - 1) + 1, dilation)
    x, num_windows = _pad_to_windows(x, axis, offsets.stop, stride, pad, ceil, -jnp.inf)
    if size <= _SMALL:
        return functools.reduce(
            lambda a, b: jnp.where(b > a, b, a), _shifted_slices(x, axis, offsets, num_windows, stride)
        )
    if dilation == 1 and (num_windows == 1 or stride == size):
        return first_maximum(_split_axis(x, axis, num_windows), axis + 1)
    return first_maximum(jnp.take(x, stride * np.arange(num_windows)[:, None] + offsets, axis, mode="clip"), axis + 1)


def window_sums(x: jax.Array, axis: int, size: int, stride: int, pad: int, ceil: bool) -> jax.Array:
    """Sum over sliding windows along one axis."""
    x, num_windows = _pad_to_windows(x, axis, size, stride, pad, ceil, 0)
    if size <= _SMALL:
        return functools.reduce(jnp.add, _shifted_slices(x, axis, range(size), num_windows, stride))
    if num_windows == 1 or stride == size:
        return _split_axis(x, axis, num_windows).sum(axis + 1)
    window, strides = ([number if n == axis else 1 for n in range(x.ndim)] for number in (size, stride))
    return lax.reduce_window(x, 0.0, lax.add, window, strides, "VALID")


def _max_pool(
    x: jax.Array, size: Any, stride: Any = (), padding: Any = 0, dilation: Any = 1, ceil: bool = False
) -> jax.Array:
    spans = [per_axis(part, x.ndim - 2) for part in (size, stride or size, padding, dilation)]

    def plain(x: jax.Array) -> jax.Array:
        for axis in range(x.ndim - 2, 0, -1):  # rows before columns, so that ties are broken as in PyTorch
            width, step, pad, gap = (span[axis - 1] for span in spans)
            x = window_maxima(x, axis, width, step, pad, gap, ceil)
        return x

    return plain(x) if ceil or max(spans[3]) > 1 else kernels.max_pool(plain, x, *spans[:3])


def _average_pool(
    x: jax.Array,
    size: Any,
    stride: Any = (),
    padding: Any = 0,
    ceil: bool = False,
    count_padding: bool = True,
    divisor: int | None = None,
) -> jax.Array:
    count = x.ndim - 2
    spans = (per_axis(part, count) for part in (size, stride or size, padding))
    for axis, (width, step, pad) in enumerate(zip(*spans, strict=True), 1):
        inside = jnp.ones(x.shape[axis] + (2 * pad if count_padding else 0), x.dtype)
        counts = window_sums(inside, 0, width, step, 0 if count_padding else pad, ceil)
        total = window_sums(x, axis, width, step, pad, ceil)
        counts = counts[: total.shape[axis]].reshape(-1, *[1] * (x.ndim - axis - 1))
        x = total / (counts if divisor is None else divisor ** (1 / count))
    return x


def _adaptive_bounds(extent: int, num_windows: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the start and the exclusive end of each window of an adaptive pool, both `[num_windows, 1]`."""
    numbers = np.arange(num_windows)[:, None]
    return numbers * extent // num_windows, -(-(numbers + 1) * extent // num_windows)


def _adaptive_average_pool(x: jax.Array, sizes: Any) -> jax.Array:
    for axis, num_windows in enumerate(per_axis(sizes, x.ndim - 2), 1):
        if x.shape[axis] % num_windows == 0:
            x = _split_axis(x, axis, num_windows).mean(axis + 1)
        else:
            starts, ends = _adaptive_bounds(x.shape[axis], num_windows)
            indices = np.arange(x.shape[axis])
            x = resample_axis(x, axis, ((starts <= indices) & (indices < ends)) / (ends - starts))
    return x


def _adaptive_max_pool(x: jax.Array, sizes: Any) -> jax.Array:
    for axis, num_windows in reversed([*enumerate(per_axis(sizes, x.ndim - 2), 1)]):
        if x.shape[axis] % num_windows == 0:
            windows = _split_axis(x, axis, num_windows)
        else:  # a short window repeats its last entry
            starts, ends = _adaptive_bounds(x.shape[axis], num_windows)
            windows = jnp.take(x, np.minimum(starts + np.arange((ends - starts).max()), ends - 1), axis, mode="clip")
        x = first_maximum(windows, axis + 1)
    return x


def _make_pool_operation(pool: Callable[..., jax.Array], axes: int, with_indices: bool) -> Callable:
    """Wrap a function that pools arrays `[B, …, C]` so that it can serve as a PyTorch pooling operation.

    As in PyTorch, the input has `axes` spatial axes, preceded by either `[B, C]` or a single axis.
    """

    def apply(value: Any, *arguments: Any) -> Any:
        if value.ndim == axes + 2:
            pooled: Any = ChannelsLast(pool(channels_last(value), *arguments))
        else:
            pooled = pool(to_torch_order(value)[..., None], *arguments)[..., 0]
        return (pooled, None) if with_indices else pooled

    return apply


for _axes in (1, 2, 3):
    register_operation(f"max_pool{_axes}d")(_make_pool_operation(_max_pool, _axes, False))
    register_operation(f"max_pool{_axes}d_with_indices")(_make_pool_operation(_max_pool, _axes, True))
    register_operation(f"adaptive_max_pool{_axes}d")(_make_pool_operation(_adaptive_max_pool, _axes, True))
    register_operation(f"avg_pool{_axes}d")(_make_pool_operation(_average_pool, _axes, False))
    register_operation(f"adaptive_avg_pool{_axes}d", f"_adaptive_avg_pool{_axes}d")(
        _make_pool_operation(_adaptive_average_pool, _axes, False)
    )
