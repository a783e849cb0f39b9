"""The CPU kernels as JAX functions, with gradients and a rule for `vmap`."""

import contextlib
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from ddjax.backend import sharding
from ddjax.models import convolution as products
from ddjax.models.kernels.compilation import load_kernels
from ddjax.types import working_dtype

_ALLOWED: ContextVar[bool] = ContextVar("kernels", default=True)
_MAX_SIZE = 2**28  # numbers in an image or a kernel, whose offsets have 32 bits


@contextlib.contextmanager
def allow_kernels(allowed: bool) -> Iterator[None]:
    """Set whether layers that are traced inside this `with` block may use the CPU kernels."""
    token = _ALLOWED.set(allowed)
    try:
        yield
    finally:
        _ALLOWED.reset(token)


def explain_unavailable() -> str:
    """Return why the C++ CPU kernels cannot be used, worded to follow "because"; an empty string if they can."""
    if sharding.mesh_platform() != "cpu" or working_dtype() != jnp.float32:
        return "the kernels are for float32 on CPUs"
    return load_kernels()


def kernels_accept(*arrays: jax.Array) -> bool:
    """Return whether the C++ CPU kernels can process these arrays.

    The kernels must be available and allowed (see `allow_kernels`). Each array must be nonempty, be float32, and have
    four axes, with fewer than 2²⁸ elements in the last three.
    """
    fit = all(x.dtype == jnp.float32 and x.ndim == 4 and x.size and x.size < _MAX_SIZE * len(x) for x in arrays)
    return fit and _ALLOWED.get() and not explain_unavailable()


class _Axis(NamedTuple):
    """Geometry of a sliding window along one axis of an image; it mirrors the C++ type `Axis` in `direct.h`."""

    input: int
    output: int
    size: int
    stride: int
    dilation: int
    padding: int


def _slide_windows(
    x: jax.Array, sizes: Sequence[int], strides: Sequence[int], dilations: Sequence[int], pads: Sequence[Sequence[int]]
) -> list[_Axis]:
    return [
        _Axis(extent, (extent + low + high - (size - 1) * gap - 1) // stride + 1, size, stride, gap, low)
        for extent, size, stride, gap, (low, high) in zip(x.shape[1:3], sizes, strides, dilations, pads, strict=True)
    ]


def _call_kernel(name: str, geometry: Sequence[int], shape: Sequence[int], *operands: jax.Array) -> jax.Array:
    result = jax.ShapeDtypeStruct(tuple(shape), jnp.float32)
    call = jax.ffi.ffi_call(f"ddjax_{name}", result, vmap_method="expand_dims")
    return call(*operands, geometry=np.array(geometry, np.int32))


def _accelerate(plain: Callable, forward: Callable, backward: Callable) -> Callable:
    """Make a differentiable function from fast implementations of its forward and backward passes.

    Second and higher derivatives are computed by differentiating `plain`.

    Args:
      plain: the function `(*arrays) → y`, written in plain JAX.
      forward: faster implementation of `plain`.
      backward: function `(dy, *arrays) → gradients of the arrays`, where `dy` is the gradient with respect to `y`.
    """

    def with_derivatives(fast: Callable, reference: Callable) -> Callable:
        function = jax.custom_jvp(fast)
        function.defjvp(lambda primals, tangents: jax.jvp(reference, primals, tangents))
        return function

    forward = with_derivatives(forward, plain)
    backward = with_derivatives(backward, lambda dy, *arrays: jax.vjp(plain, *arrays)[1](dy))
    function = jax.custom_vjp(lambda *arrays: forward(*arrays))
    function.defvjp(lambda *arrays: (forward(*arrays), arrays), lambda arrays, dy: backward(dy, *arrays))
    return function


def conv_general_dilated(
    lhs: jax.Array,
    rhs: jax.Array,
    window_strides: Sequence[int],
    padding: str | Sequence[tuple[int, int]],
    **kwargs: Any,
) -> jax.Array:
    """Convolve with the CPU kernels, or fall back to `models.convolution.conv_general_dilated`.

    The fallback handles arrays that `kernels_accept` rejects, negative padding, transposed convolutions, and grouped
    convolutions that are not depthwise.
    """
    layout = products.check_layout(lhs, rhs, kwargs)
    outputs, inputs, *sizes = (rhs.shape[axis] for axis in layout.rhs_spec)
    groups, dilations = kwargs.get("feature_group_count", 1), tuple(kwargs.get("rhs_dilation") or (1, 1))
    if isinstance(padding, str):
        spans = [(size - 1) * gap + 1 for size, gap in zip(sizes, dilations, strict=True)]
        padding = lax.padtype_to_pads(lhs.shape[1:3], spans, window_strides, padding)
    pads = tuple((int(low), int(high)) for low, high in padding)
    down, across = _slide_windows(lhs, sizes, window_strides, dilations, pads)
    shape = (len(lhs), down.output, across.output, outputs)
    ordinary = max(kwargs.get("lhs_dilation") or (1,)) == 1 and np.min(pads) >= 0 and min(shape) > 0
    depthwise = inputs == 1 and groups == outputs == lhs.shape[-1]
    if not (ordinary and (groups == 1 or depthwise) and kernels_accept(lhs, rhs)):
        return products.conv_general_dilated(lhs, rhs, window_strides, pads, **kwargs)
    if outputs <= 8 and (groups, across.stride, across.dilation, across.output % 4) == (1, 1, 1, 0):
        # So few channels would leave most of a vector empty, so four pixels become the channels of one.
        kernel = products.to_standard_kernel(rhs, layout)
        wide = jnp.concatenate([jnp.pad(kernel, ((0, 0), (shift, 3 - shift), (0, 0), (0, 0))) for shift in range(4)], 3)
        return conv_general_dilated(lhs, wide, (down.stride, 4), pads, rhs_dilation=dilations).reshape(shape)
    if groups > 1:
        rhs, layout = products.to_standard_kernel(rhs, layout), products.check_layout(lhs, rhs, {})
    steps = [math.prod(rhs.shape[axis + 1 :]) for axis in layout.rhs_spec]
    geometry = (*down, *across, len(lhs), lhs.shape[-1], outputs, steps[3], steps[1], steps[0])
    return _make_convolution(geometry, shape, tuple(window_strides), pads, dilations, layout, groups)(lhs, rhs)


@functools.cache
def _make_convolution(
    geometry: tuple, shape: tuple, strides: tuple, pads: tuple, dilations: tuple, layout: Any, groups: int
) -> Callable:
    name, prefix = ("convolve_depthwise", "depthwise_") if groups > 1 else ("convolve", "")

    def plain(x: jax.Array, kernel: jax.Array) -> jax.Array:
        return lax.conv_general_dilated(x, kernel, strides, pads, None, dilations, layout, groups)

    def backward(dy: jax.Array, x: jax.Array, kernel: jax.Array) -> tuple[jax.Array, jax.Array]:
        return (
            _call_kernel(f"{prefix}input_gradient", geometry, x.shape, dy, kernel),
            _call_kernel(f"{prefix}kernel_gradient", geometry, kernel.shape, x, dy),
        )

    return _accelerate(plain, functools.partial(_call_kernel, name, geometry, shape), backward)


def max_pool(
    plain: Callable[[jax.Array], jax.Array],
    x: jax.Array,
    sizes: Sequence[int],
    strides: Sequence[int],
    padding: Sequence[int] = (0, 0),
) -> jax.Array:
    """Max-pool images `[B, H, W, C]` with the CPU kernels, or with the fallback `plain` if the kernels cannot run."""
    if not kernels_accept(x):
        return plain(x)
    down, across = _slide_windows(x, sizes, strides, (1, 1), [(pad, pad) for pad in padding])
    geometry = (*down, *across, len(x), x.shape[-1], x.shape[-1], 0, 0, 0)
    shape = (len(x), down.output, across.output, x.shape[-1])
    return _accelerate(
        plain,
        lambda x: _call_kernel("max_pool", geometry, shape, x),
        lambda dy, x: (_call_kernel("max_pool_gradient", geometry, x.shape, x, dy),),
    )(x)


def _channel_moments(u: jax.Array, v: jax.Array) -> list[jax.Array]:
    """Compute the mean of `u`, the mean of `v` and their covariance in each image and channel, each `[B, 1, 1, C]`."""
    down, across = _slide_windows(u, (1, 1), (1, 1), (1, 1), [(0, 0)] * 2)
    geometry = (*down, *across, len(u), u.shape[-1], u.shape[-1], 0, 0, 0)
    return jnp.split(_call_kernel("channel_moments", geometry, (len(u), 3, 1, u.shape[-1]), u, v), 3, 1)


def _plain_moments(x: jax.Array) -> tuple[jax.Array, jax.Array]:
    return x.mean((1, 2), keepdims=True), x.var((1, 2), keepdims=True)


def _moments_gradient(cotangents: tuple[jax.Array, jax.Array], x: jax.Array) -> tuple[jax.Array]:
    by_mean, by_variance = (cotangent / (x.shape[1] * x.shape[2]) for cotangent in cotangents)
    return (by_mean + 2 * by_variance * (x - _channel_moments(x, x)[0]),)  # XLA reuses the forward pass's moments


def _plain_affine(x: jax.Array, center: jax.Array, factor: jax.Array, bias: jax.Array) -> jax.Array:
    return (x - center) * factor + bias


def _affine_gradient(dy: jax.Array, x: jax.Array, center: jax.Array, factor: jax.Array, _: jax.Array) -> tuple:
    mean_dy, mean_x, covariance = _channel_moments(dy, x)

    def add_up(means: jax.Array) -> jax.Array:
        return (means.sum(0, keepdims=True) if len(factor) == 1 else means) * (x.shape[1] * x.shape[2])

    return dy * factor, -factor * add_up(mean_dy), add_up(covariance + mean_dy * (mean_x - center)), add_up(mean_dy)


_fast_moments = _accelerate(_plain_moments, lambda x: tuple(_channel_moments(x, x)[1:]), _moments_gradient)
_fast_affine = _accelerate(_plain_affine, _plain_affine, _affine_gradient)


def image_moments(x: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Compute the mean and the variance over the pixels of each image and channel, each `[B, 1, 1, C]`.

    `x` holds images `[B, H, W, C]`, for which `kernels_accept(x)` must be true.
    """
    return _fast_moments(x)


def shift_and_scale(x: jax.Array, center: Any, factor: jax.Array, bias: Any) -> jax.Array:
    """Compute `(x − center) · factor + bias`; only the backward pass uses the C++ CPU kernels.

    `x` holds images `[B, H, W, C]`, for which `kernels_accept(x)` must be true. `factor` has the shape `[B, 1, 1, C]`
    or `[1, 1, 1, C]`.
    """
    return _fast_affine(x, jnp.broadcast_to(center, factor.shape), factor, jnp.broadcast_to(bias, factor.shape))
