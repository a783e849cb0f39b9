"""PyTorch's pooling layers, in JAX. Pooling is applied to one axis at a time."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.extensions.pytorch.layers import per_axis, resample_axis
from ddjax.extensions.pytorch.values import ChannelsLast, channels_last, register_operation, to_torch_order
from ddjax.models.kernels import operations as kernels
from ddjax.models.windows import first_maximum, split_axis, window_maxima, window_sums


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
            x = split_axis(x, axis, num_windows).mean(axis + 1)
        else:
            starts, ends = _adaptive_bounds(x.shape[axis], num_windows)
            indices = np.arange(x.shape[axis])
            x = resample_axis(x, axis, ((starts <= indices) & (indices < ends)) / (ends - starts))
    return x


def _adaptive_max_pool(x: jax.Array, sizes: Any) -> jax.Array:
    for axis, num_windows in reversed([*enumerate(per_axis(sizes, x.ndim - 2), 1)]):
        if x.shape[axis] % num_windows == 0:
            windows = split_axis(x, axis, num_windows)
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
