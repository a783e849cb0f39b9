"""Two-dimensional convolution built from matrix multiplications, for CPUs on which `models.kernels` is not available.

On a CPU, XLA runs a convolution 10 to 60 times slower than necessary if the convolution is inside a loop, or if `vmap`
turns it into a grouped convolution; matrix multiplications keep their speed in both cases. Here, a convolution is
`fold ∘ matmul ∘ spread`. *Spread* collects the pixels in a window and stacks them as channels. *Fold*, the transpose of
*spread*, adds each stacked channel back to its source pixel. Each of the two spatial axes of the kernel is handled by
either *spread* or *fold*. Spreading along both axes is im2col. The alternative, *row-out*, spreads only along the
columns of the kernel, computes the results of all kernel rows in one matrix multiplication, and folds these results
along the rows. *Row-out* moves less memory than im2col if there are many input channels.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from ddjax.backend.derivatives import allow_forward_mode
from ddjax.errors import InputError

_LAYOUT = ("NHWC", "HWIO", "NHWC")
TORCH_LAYOUT = ("NHWC", "OIHW", "NHWC")


def conv_general_dilated(
    lhs: jax.Array, rhs: jax.Array, window_strides: Sequence[int], padding: str | Sequence[tuple[int, int]], **kwargs
) -> jax.Array:
    """Convolve images `[B, H, W, C]` with a kernel `[kh, kw, C, O]`; return images `[B, H', W', O]`.

    This function replaces `lax.conv_general_dilated` in a Flax layer. Strides, dilations, kernel size, padding and
    feature groups may have any value. For other layouts, see `convolve_any_layout`.
    """
    return convolve_any_layout(_multiply_patches, lhs, rhs, window_strides, padding, kwargs)


def convolve_any_layout(
    convolve: Callable[..., jax.Array],
    lhs: jax.Array,
    rhs: jax.Array,
    strides: Sequence[int],
    padding: str | Sequence[tuple[int, int]],
    options: Mapping[str, Any],
) -> jax.Array:
    """Check a convolution's shapes, and compute it with the function `convolve` if possible, or else with XLA.

    `convolve` is called with the images, the kernel, the strides, explicit padding and all options, and only if
    `check_layout` accepts the layout. A channels-last sequence is first reshaped to an image with one row.

    Raises:
      InputError: the inputs do not have the channels that the kernel expects.
    """
    default = _LAYOUT if lhs.ndim == 4 else None
    layout = lax.conv_dimension_numbers(lhs.shape, rhs.shape, options.get("dimension_numbers") or default)
    ones = (1,) * (lhs.ndim - 2)
    groups = options.get("feature_group_count", 1)
    options = {**options, "dimension_numbers": layout, "feature_group_count": groups}
    options |= {name: tuple(options.get(name) or ones) for name in ("lhs_dilation", "rhs_dilation")}
    channels = lhs.shape[layout.lhs_spec[1]]
    outputs, inputs, *sizes = (rhs.shape[axis] for axis in layout.rhs_spec)
    if channels != inputs * groups:
        raise InputError(f"a convolution of the model expects {inputs * groups} channels, but its input has {channels}")
    native = functools.partial(lax.conv_general_dilated, lhs, rhs, strides, padding, **options)
    spans = [(size - 1) * gap + 1 for size, gap in zip(sizes, options["rhs_dilation"], strict=False)]
    extents = [lhs.shape[axis] for axis in layout.lhs_spec[2:]]
    pads = lax.padtype_to_pads(extents, spans, strides, padding) if isinstance(padding, str) else padding
    pads = tuple((int(low), int(high)) for low, high in pads)
    axes = strides, pads, options["lhs_dilation"], options["rhs_dilation"]
    regular = {len(part) for part in axes} == {len(ones)} and min(*strides, *axes[2], *axes[3], groups) > 0
    regular = regular and lhs.size and rhs.size and not outputs % groups and options.get("batch_group_count", 1) == 1
    if not regular or any(
        (extent - 1) * gap + 1 + sum(pad) < span
        for extent, gap, pad, span in zip(extents, options["lhs_dilation"], pads, spans, strict=True)
    ):
        return native()  # which refuses what is wrong, and computes what is empty
    if layout == ((0, 2, 1), (2, 1, 0), (0, 2, 1)):
        options |= {name: (1, *options[name]) for name in ("lhs_dilation", "rhs_dilation")}
        options["dimension_numbers"] = _LAYOUT
        return convolve(lhs[:, None], rhs[None], (1, *strides), ((0, 0), *pads), **options)[:, 0]
    try:
        check_layout(lhs, rhs, options)
    except NotImplementedError:
        return native()
    return convolve(lhs, rhs, tuple(strides), pads, **options)


def _multiply_patches(
    lhs: jax.Array, rhs: jax.Array, window_strides: Sequence[int], padding: Sequence[tuple[int, int]], **kwargs: Any
) -> jax.Array:
    rhs = to_standard_kernel(rhs, check_layout(lhs, rhs, kwargs))
    steps = kwargs["rhs_dilation"]
    for axis, gap in enumerate(kwargs["lhs_dilation"], 1):
        lhs = _pad_axis(lhs, axis, 0, 0, gap - 1) if gap > 1 else lhs
    kh, kw, c, o = rhs.shape
    down, across = (
        _Window(axis, rhs.shape[axis - 1], stride, int(low), int(high), lhs.shape[axis], step)
        for axis, (stride, (low, high), step) in enumerate(zip(window_strides, padding, steps, strict=True), 1)
    )
    if (groups := kwargs.get("feature_group_count", 1)) > 1:
        return _convolve_groups(lhs, rhs, across, down, groups)
    if down.stride > 1 or kh * kw * c <= kw * c + kh * o:
        return allow_forward_mode(_convolve)(lhs, rhs.reshape(kh * kw * c, o), (across, down), ())
    # Each input row contributes to the output rows in a window of `kh` rows, with the rows of the kernel reversed.
    reach = (kh - 1) * down.step
    onto = _Window(1, kh, 1, reach - down.low, reach - down.high, down.places, down.step)
    return allow_forward_mode(_convolve)(
        lhs, rhs[::-1].transpose(1, 2, 0, 3).reshape(kw * c, kh * o), (across,), (onto,)
    )


def check_layout(lhs: jax.Array, rhs: jax.Array, options: Mapping[str, Any]) -> lax.ConvDimensionNumbers:
    """Return the axis order that a convolution's `options` specify; raise `NotImplementedError` if it is unsupported.

    Images must have their channels last. A kernel must be `[kh, kw, C, O]`, or `[O, C, kh, kw]` as in PyTorch.
    """
    if lhs.ndim == 4 and options.get("batch_group_count", 1) == 1:
        numbers = functools.partial(lax.conv_dimension_numbers, lhs.shape, rhs.shape)
        if (layout := numbers(options.get("dimension_numbers") or _LAYOUT)) in map(numbers, (_LAYOUT, TORCH_LAYOUT)):
            return layout
    raise NotImplementedError("only 2-d convolutions without batch groups are built from matrix multiplications")


def to_standard_kernel(kernel: jax.Array, layout: lax.ConvDimensionNumbers) -> jax.Array:
    """Transpose a kernel to `[kh, kw, C, O]`."""
    outputs, inputs, *sides = layout.rhs_spec
    return kernel.transpose(*sides, inputs, outputs)


class _Window(NamedTuple):
    """Window of `size` pixels that slides along an axis of `extent` pixels, with `low` and `high` pixels of padding.

    Neighbouring pixels of the window are `step` pixels apart (the dilation).
    """

    axis: int
    size: int
    stride: int
    low: int
    high: int
    extent: int
    step: int = 1

    @property
    def places(self) -> int:
        """Number of positions of the window."""
        return (self.extent + self.low + self.high - (self.size - 1) * self.step - 1) // self.stride + 1

    @property
    def span(self) -> int:
        """Number of pixels over which a single entry of the window slides, from its first to its last position."""
        return (self.places - 1) * self.stride + 1


def _convolve_groups(x: jax.Array, kernel: jax.Array, across: _Window, down: _Window, groups: int) -> jax.Array:
    """Convolve each group of channels with its part of the kernel."""
    kh, kw, c, o = kernel.shape
    if c == 1:  # each channel has its own kernel, so the matrix multiplications would have a single row
        x = jnp.repeat(_pad_axis(_pad_axis(x, 1, down.low, down.high), 2, across.low, across.high), o // groups, axis=3)
        parts = [column for row in _window_slices(x, down) for column in _window_slices(row, across)]
        return functools.reduce(jnp.add, map(jnp.multiply, parts, kernel.reshape(kh * kw, o), strict=True))
    x = x.reshape(*x.shape[:3], groups, c)
    kernel = kernel.reshape(kh * kw * c, groups, o // groups)
    y = jax.vmap(lambda x, kernel: allow_forward_mode(_convolve)(x, kernel, (across, down), ()), (3, 1), 3)(x, kernel)
    return y.reshape(*y.shape[:3], o)


@functools.partial(jax.custom_vjp, nondiff_argnums=(2, 3))
def _convolve(x: jax.Array, kernel: jax.Array, spread: tuple[_Window, ...], fold: tuple[_Window, ...]) -> jax.Array:
    return functools.reduce(_fold_windows, fold, functools.reduce(_unfold_windows, spread, x) @ kernel)


def _convolve_forward(x, kernel, spread, fold):
    return _convolve(x, kernel, spread, fold), (x, kernel)


def _convolve_backward(spread, fold, residuals, g):
    x, kernel = residuals
    # Spread again: a saved copy would leave the cache before it is needed.
    x = functools.reduce(_unfold_windows, spread, x)
    g = functools.reduce(_unfold_windows, fold, g)
    # With JAX's own derivative, XLA first transposes `g`, which takes longer than the matrix multiplication itself.
    kernel_gradient = x.reshape(-1, x.shape[-1]).T @ g.reshape(-1, g.shape[-1])
    return functools.reduce(_fold_windows, reversed(spread), g @ kernel.T), kernel_gradient


_convolve.defvjp(_convolve_forward, _convolve_backward)


def _unfold_windows(x: jax.Array, window: _Window) -> jax.Array:
    """For each position of the window, stack the pixels in the window as channels: `[…, C] → […, size · C]`."""
    x = _pad_axis(x, window.axis, window.low, window.high)
    return jnp.concatenate(_window_slices(x, window), axis=-1)


def _window_slices(x: jax.Array, window: _Window) -> list[jax.Array]:
    """For each entry of the window, return the slice of the padded `x` that the entry visits as the window slides."""
    starts = [number * window.step for number in range(window.size)]
    return [lax.slice_in_dim(x, start, start + window.span, window.stride, window.axis) for start in starts]


def _fold_windows(x: jax.Array, window: _Window) -> jax.Array:
    """Apply the transpose of `_unfold_windows`."""
    starts = [number * window.step - window.low for number in range(window.size)]
    parts = (
        _pad_axis(part, window.axis, start, window.extent - start - window.span, window.stride - 1)
        for start, part in zip(starts, jnp.split(x, window.size, axis=-1), strict=True)
    )
    return functools.reduce(jnp.add, parts)


def _pad_axis(x: jax.Array, axis: int, low: int, high: int, interior: int = 0) -> jax.Array:
    config = [(0, 0, 0)] * x.ndim
    config[axis] = (low, high, interior)
    return lax.pad(x, jnp.zeros((), x.dtype), config)
