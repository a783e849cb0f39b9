"""Maxima and sums over sliding windows along one axis, in forms that are fast on CPUs."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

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


def split_axis(x: jax.Array, axis: int, num_windows: int) -> jax.Array:
    """Reshape an axis into two: the windows, and the places in a window."""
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
        return first_maximum(split_axis(x, axis, num_windows), axis + 1)
    return first_maximum(jnp.take(x, stride * np.arange(num_windows)[:, None] + offsets, axis, mode="clip"), axis + 1)


def window_sums(x: jax.Array, axis: int, size: int, stride: int, pad: int, ceil: bool) -> jax.Array:
    """Sum over sliding windows along one axis."""
    x, num_windows = _pad_to_windows(x, axis, size, stride, pad, ceil, 0)
    if size <= _SMALL:
        return functools.reduce(jnp.add, _shifted_slices(x, axis, range(size), num_windows, stride))
    if num_windows == 1 or stride == size:
        return split_axis(x, axis, num_windows).sum(axis + 1)
    window, strides = ([number if n == axis else 1 for n in range(x.ndim)] for number in (size, stride))
    return lax.reduce_window(x, 0.0, lax.add, window, strides, "VALID")
