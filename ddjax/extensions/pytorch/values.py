"""The table of JAX implementations of PyTorch operations, and the array layouts that they work on.

`OPERATIONS` maps PyTorch's name of an operation to a JAX function that takes the same arguments. A *value* is either an
array with PyTorch's order of axes, or a `ChannelsLast`, which stores the channels on the last axis. `ChannelsLast`
exists because ddjax's convolutions need channels last, and transposing before and after each operation would cost more
than the operation itself. A `dtype` argument is `float`, `int` or `bool`.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

OPERATIONS: dict[str, Callable] = {}


class ChannelsLast(NamedTuple):
    """Tensor that has the shape `[B, C, …]` in PyTorch, but is stored as a channels-last array `[B, …, C]`."""

    array: jax.Array

    @property
    def ndim(self) -> int:
        """Number of axes."""
        return self.array.ndim

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape in PyTorch's order."""
        first, *middle, last = self.array.shape
        return first, last, *middle


def to_torch_order(value: Any) -> Any:
    """Convert a `ChannelsLast` to an array `[B, C, …]`, which is PyTorch's order of axes.

    Lists and tuples are converted element by element. Anything else is returned unchanged.
    """
    if isinstance(value, ChannelsLast):
        return jnp.moveaxis(value.array, -1, 1)
    if isinstance(value, list | tuple):
        return [to_torch_order(part) for part in value]
    return value


def channels_last(value: Any) -> jax.Array:
    """Return a channels-last array `[B, …, C]`, given either a `ChannelsLast` or an array `[B, C, …]`."""
    return value.array if isinstance(value, ChannelsLast) else jnp.moveaxis(value, 1, -1)


def wrap_channels_last(array: jax.Array) -> Any:
    """Wrap an array `[B, …, C]` in `ChannelsLast`; an array with at most two axes is returned unchanged."""
    return ChannelsLast(array) if array.ndim > 2 else array


def register_operation(*names: str) -> Callable[[Callable], Callable]:
    """Return a decorator that registers a JAX function in `OPERATIONS` for the PyTorch operations `names`."""

    def add(function: Callable) -> Callable:
        for name in names:
            OPERATIONS[name if "." in name else f"{name}.default"] = function
        return function

    return add


def in_order(function: Callable) -> Callable:
    """Wrap a function so that its positional `ChannelsLast` arguments are first converted to arrays `[B, C, …]`."""
    return functools.wraps(function)(lambda *values, **options: function(*map(to_torch_order, values), **options))


def lift_elementwise(function: Callable) -> Callable:
    """Wrap an elementwise, broadcasting function so that it accepts and returns `ChannelsLast` values."""

    @functools.wraps(function)
    def apply(*values: Any, **options: Any) -> Any:
        axes = max(map(jnp.ndim, [v.array for v in values if isinstance(v, ChannelsLast)]), default=0)
        first, *rest = values
        alone = not any(getattr(value, "ndim", 0) for value in rest)
        if alone and isinstance(first, jax.Array) and first.ndim == 2:
            return function(first.T, *rest, **options).T  # as linear layers compute transposes
        if not axes or any(isinstance(value, jax.Array) and value.ndim > axes for value in values):
            return function(*map(to_torch_order, values), **options)

        def ordered(value: Any) -> Any:
            if isinstance(value, ChannelsLast) and value.ndim == axes:
                return value.array
            if (value := to_torch_order(value)) is None or not jnp.ndim(value):
                return value
            return jnp.moveaxis(value.reshape((1,) * (axes - value.ndim) + value.shape), 1, -1)

        return ChannelsLast(function(*map(ordered, values), **options))

    return apply


def axis_of(value: Any, axis: int) -> int:
    """Map an axis in PyTorch's order to the corresponding axis of the stored array."""
    axis %= max(value.ndim, 1)
    if not isinstance(value, ChannelsLast) or axis == 0:
        return axis
    return value.ndim - 1 if axis == 1 else axis - 1


def lift_along_axis(function: Callable) -> Callable:
    """Wrap a function `(array, axis, …)` so that it accepts and returns `ChannelsLast` values.

    The function must not change the number of axes.
    """

    @functools.wraps(function)
    def apply(value: Any, axis: int = 0, *arguments: Any, **options: Any) -> Any:
        if not isinstance(value, ChannelsLast):
            return function(value, axis % max(value.ndim, 1), *arguments, **options)
        out = function(value.array, axis_of(value, axis), *arguments, **options)
        return [*map(ChannelsLast, out)] if isinstance(out, list | tuple) else ChannelsLast(out)

    return apply


def lift_reduction(function: Callable) -> Callable:
    """Wrap a reduction `(array, axes, keepdims)` so that it accepts PyTorch's arguments and `ChannelsLast` values."""

    @functools.wraps(function)
    def apply(value: Any, axes: Any = None, keepdim: bool = False, dtype: Any = None, **options: Any) -> Any:
        axes = [axes] if isinstance(axes, int) else [*(axes or range(value.ndim))]
        array = value.array if isinstance(value, ChannelsLast) else value
        array = array if dtype is None else array.astype(dtype)
        out = function(array, tuple(axis_of(value, axis) for axis in axes), keepdims=True, **options)
        out = ChannelsLast(out) if isinstance(value, ChannelsLast) else out
        return out if keepdim else jnp.squeeze(to_torch_order(out), tuple(axis % max(value.ndim, 1) for axis in axes))

    return apply
