"""Convolution, pooling and normalization with the CPU kernels, and the choice between them and plain JAX."""

import contextlib
import functools
import math
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from ddjax.backend.fallbacks import passes_probe
from ddjax.backend.plan import current_plan
from ddjax.models import convolution as products
from ddjax.models.kernels.compilation import load_kernels
from ddjax.models.kernels.primitive import Axis, Geometry, call_kernel
from ddjax.types import working_dtype

_ALLOWED: ContextVar[bool] = ContextVar("kernels", default=True)


def allow_kernels(allowed: bool) -> contextlib.AbstractContextManager[object]:
    """Set whether the layers that are traced in this block may use the CPU kernels, unless an outer one forbids it."""
    return _ALLOWED.set(allowed and _ALLOWED.get())


def explain_unavailable() -> str:
    """Return the reason why the C++ CPU kernels cannot be used, or an empty string if they can be used.

    The reason is a clause that can follow the word "because" in a message.
    """
    if not current_plan().hardware.has_kernels or working_dtype() != jnp.float32:
        return "the kernels are for float32 on CPUs"
    return explain_broken()


def explain_broken() -> str:
    """Return the reason why the kernels cannot be built or run, as in `explain_unavailable`."""
    return load_kernels() or ("" if _kernels_work() else "the kernels do not work with this version of JAX")


@functools.cache
def _kernels_work() -> bool:
    def convolve(x: jax.Array, kernel: jax.Array) -> jax.Array:
        return call_kernel("convolve", _slide_windows(x)._replace(steps=(1, 1, 1), weights=kernel.shape), x, kernel)

    def probe() -> None:
        x, kernel = (np.full((1,) * 5, value, np.float32) for value in (2, 3))
        product = jax.value_and_grad(lambda x, kernel: convolve(x, kernel).sum(), (0, 1))
        with jax.default_device("cpu"):
            results = [leaf.item() for leaf in jax.tree.leaves(jax.jit(jax.vmap(product))(x, kernel))]
        if results != [6, 3, 2]:
            raise ArithmeticError(f"the product of 2 and 3 and its gradient are {results}")

    return passes_probe("the CPU kernels for convolutions", probe)


def kernels_accept(*arrays: jax.Array) -> bool:
    """Return whether the C++ CPU kernels can process these arrays.

    The kernels must be available and allowed (see `allow_kernels`). Each array must be nonempty, be float32, and have
    four axes, with fewer than about 2²⁸ elements in the last three.
    """
    fit = all(x.dtype == jnp.float32 and x.ndim == 4 and _slide_windows(x).is_supported for x in arrays)
    return fit and _ALLOWED.get() and not explain_unavailable()


def _slide_windows(
    x: jax.Array,
    sizes: Sequence[int] = (1, 1),
    strides: Sequence[int] = (1, 1),
    dilations: Sequence[int] = (1, 1),
    pads: Sequence[Sequence[int]] = ((0, 0), (0, 0)),
) -> Geometry:
    down, across = (
        Axis(extent, (extent + low + high - (size - 1) * gap - 1) // stride + 1, size, stride, gap, low)
        for extent, size, stride, gap, (low, high) in zip(x.shape[1:3], sizes, strides, dilations, pads, strict=True)
    )
    return Geometry(down, across, len(x), x.shape[-1], x.shape[-1])


def conv_general_dilated(
    lhs: jax.Array,
    rhs: jax.Array,
    window_strides: Sequence[int],
    padding: str | Sequence[tuple[int, int]],
    **kwargs: Any,
) -> jax.Array:
    """Convolve as `lax.conv_general_dilated` does, with the CPU kernels if they accept the arrays.

    If the kernels do not accept the arrays, `models.convolution.conv_general_dilated` is used instead. Layouts that
    neither of them supports are left to XLA.

    Raises:
      InputError: the inputs do not have the channels that the kernel expects.
    """
    return products.convolve_any_layout(_convolve_images, lhs, rhs, window_strides, padding, kwargs)


def _convolve_images(lhs: jax.Array, rhs: jax.Array, strides: Sequence[int], pads: Any, **options: Any) -> jax.Array:
    layout = products.check_layout(lhs, rhs, options)
    outputs, inputs, *sizes = (rhs.shape[axis] for axis in layout.rhs_spec)
    groups = options["feature_group_count"]
    dilations = options["rhs_dilation"]
    if options["lhs_dilation"] != (1, 1) or min(map(min, pads)) < 0:
        widths = [(*pad, gap - 1) for pad, gap in zip(pads, options["lhs_dilation"], strict=True)]
        lhs = lax.pad(lhs, jnp.zeros((), lhs.dtype), [(0, 0, 0), *widths, (0, 0, 0)])
        pads = ((0, 0), (0, 0))
        options["lhs_dilation"] = (1, 1)
    geometry = _slide_windows(lhs, sizes, strides, dilations, pads)._replace(outputs=outputs, weights=rhs.shape)
    if not (geometry.is_supported and rhs.dtype == jnp.float32 and kernels_accept(lhs)):
        return products.conv_general_dilated(lhs, rhs, strides, pads, **options)
    if groups > 1:
        rhs = products.to_standard_kernel(rhs, layout)
        if inputs == 1:
            geometry = geometry._replace(inputs=outputs, weights=rhs.shape)
            return call_kernel("depthwise_convolve", geometry, jnp.repeat(lhs, outputs // groups, 3), rhs)
        convolve = jax.vmap(lambda x, k: conv_general_dilated(x, k, strides, pads, rhs_dilation=dilations), 3, 3)
        y = convolve(*(array.reshape(*array.shape[:3], groups, -1) for array in (lhs, rhs)))
        return y.reshape(geometry.result_shape("convolve"))
    across = geometry.across
    if outputs <= 8 and (across.stride, across.dilation, across.output % 4) == (1, 1, 0):
        # So few channels would leave most of a vector empty, so four pixels become the channels of one.
        kernel = products.to_standard_kernel(rhs, layout)
        wide = jnp.concatenate([jnp.pad(kernel, ((0, 0), (shift, 3 - shift), (0, 0), (0, 0))) for shift in range(4)], 3)
        y = conv_general_dilated(lhs, wide, (strides[0], 4), pads, rhs_dilation=dilations)
        return y.reshape(geometry.result_shape("convolve"))
    steps = [math.prod(rhs.shape[axis + 1 :]) for axis in layout.rhs_spec]
    return call_kernel("convolve", geometry._replace(steps=(steps[3], steps[1], steps[0])), lhs, rhs)


def max_pool(
    plain: Callable[[jax.Array], jax.Array],
    x: jax.Array,
    sizes: Sequence[int],
    strides: Sequence[int],
    padding: Sequence[Any] = (0, 0),
) -> jax.Array:
    """Max-pool images `[B, H, W, C]` with the CPU kernels, or with the fallback `plain` if the kernels cannot run.

    For each of the two axes, `padding` has one number, or a pair for its start and its end.
    """
    if not kernels_accept(x):
        return plain(x)
    geometry = _slide_windows(x, sizes, strides, pads=[np.broadcast_to(pad, 2).tolist() for pad in padding])
    return call_kernel("max_pool", geometry, x) if geometry.is_supported else plain(x)


def image_moments(x: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Compute the mean and the variance over the pixels of each image and channel, each `[B, 1, 1, C]`.

    `x` holds images `[B, H, W, C]`, for which `kernels_accept(x)` must be true.
    """
    means, variances = jnp.split(call_kernel("channel_moments", _slide_windows(x), x), 2, 1)
    return means, variances


def shift_and_scale(x: jax.Array, center: Any, factor: jax.Array, bias: Any) -> jax.Array:
    """Compute `(x − center) · factor + bias`; only the backward pass uses the C++ CPU kernels.

    `x` holds images `[B, H, W, C]`, for which `kernels_accept(x)` must be true. `factor` has the shape `[B, 1, 1, C]`
    or `[1, 1, 1, C]`.
    """
    shape = len(x), 1, 1, x.shape[-1]
    return _affine(x, *(jnp.broadcast_to(jnp.asarray(part, x.dtype), shape) for part in (center, factor, bias)))


@jax.custom_jvp
def _affine(x: jax.Array, center: jax.Array, factor: jax.Array, bias: jax.Array) -> jax.Array:
    return (x - center) * factor + bias


@_affine.defjvp
def _differentiate_affine(primals: tuple, tangents: tuple) -> tuple[jax.Array, jax.Array]:
    """Write the tangent with `moments_gradient`, whose transpose sums over the pixels faster than XLA does."""
    (x, center, factor, _), (dx, dcenter, dfactor, dbias) = primals, tangents
    shift = dbias - dcenter * factor + (image_moments(x)[0] - center) * dfactor
    moments = jnp.concatenate([shift, dfactor], 1) * (x.shape[1] * x.shape[2])
    return _affine(*primals), dx * factor + call_kernel("moments_gradient", _slide_windows(x), moments, x)
