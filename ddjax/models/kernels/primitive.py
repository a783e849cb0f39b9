"""The JAX primitive that calls a CPU kernel, with its rules for differentiation and for `vmap`.

The derivatives of a kernel are themselves computed with kernels, so higher-order derivatives are as fast as first-order
ones.
"""

import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from ddjax.backend import unstable
from ddjax.backend.cores import count_kernel_threads
from ddjax.backend.footprint import KERNEL_PRIMITIVE


class Axis(NamedTuple):
    """Geometry of a sliding window along one axis of an image; it mirrors the C++ type `Axis` in `direct.h`."""

    input: int
    output: int
    size: int
    stride: int
    dilation: int
    padding: int

    @property
    def reach(self) -> int:
        """Upper bound on the number of pixels, including the padding."""
        return (self.output - 1) * self.stride + (self.size - 1) * self.dilation + 1 + self.padding + self.input


class Geometry(NamedTuple):
    """Shapes of a layer; it mirrors the C++ type `Geometry` in `direct.h`.

    Attributes:
      down: the window along the height.
      across: the window along the width.
      batch: number of images.
      inputs: number of input channels.
      outputs: number of output channels.
      steps: memory strides of the weights between successive positions in the window (taps), successive input channels,
        and successive output channels.
      weights: shape of the weights.
    """

    down: Axis
    across: Axis
    batch: int
    inputs: int
    outputs: int
    steps: tuple[int, ...] = (0, 0, 0)
    weights: tuple[int, ...] = ()

    @property
    def is_supported(self) -> bool:
        """Whether no size is zero, no padding is negative, and all offsets fit in 32 bits."""
        down, across = self.down, self.across
        pixels = down.reach * across.reach
        places = self.batch * down.output * across.output
        small = max(pixels * max(self.inputs, self.outputs), places, math.prod(self.weights)) < 2**30
        return small and min(*down[:5], *across[:5], *self[2:5]) > 0 and min(down.padding, across.padding) >= 0

    def result_shape(self, name: str) -> tuple[int, ...]:
        """Return the shape of the array that the kernel `name` computes."""
        if name.endswith("kernel_gradient"):
            return self.weights
        if name.endswith("gradient"):
            return self.batch, self.down.input, self.across.input, self.inputs
        if name == "channel_moments":
            return self.batch, 2, 1, self.inputs
        return self.batch, self.down.output, self.across.output, self.outputs


def call_kernel(name: str, geometry: Geometry, *operands: jax.Array) -> jax.Array:
    """Apply the kernel `name` to operands whose last four axes match `geometry`.

    `name` is either `moments_gradient` or the name of a kernel in `kernels.cc`. Any axes before the last four are batch
    axes, as in `vmap`; an operand of size 1 along such an axis is broadcast.
    """
    varying = [jax.typeof(operand).manual_axis_type.varying for operand in operands]  # within `shard_map`
    missing = [tuple(frozenset().union(*varying) - axes) for axes in varying]
    operands = tuple(lax.pcast(x, axes, to="varying") if axes else x for x, axes in zip(operands, missing, strict=True))
    places = geometry.batch * geometry.down.output * geometry.across.output
    flops = 2 * places * math.prod(geometry.weights) * math.prod(_mapped_shape(operands)) if geometry.weights else 0
    return _define_primitive().bind(*operands, name=name, geometry=geometry, flops=flops)


def _mapped_shape(operands: Any) -> tuple[int, ...]:
    return np.broadcast_shapes(*(operand.shape[:-4] for operand in operands))


def _infer_result(*operands: Any, name: str, geometry: Geometry, flops: int) -> Any:
    return operands[0].update(shape=_mapped_shape(operands) + geometry.result_shape(name), weak_type=False)


def _compute(*operands: jax.Array, name: str, geometry: Geometry, flops: int) -> jax.Array:
    if name == "moments_gradient":  # in plain JAX, so that XLA fuses it with its neighbours
        by_mean, by_covariance = jnp.split(operands[0] / _count_pixels(geometry), 2, -3)
        v = operands[1]
        return by_mean + by_covariance * (v - _channel_means(geometry, v))  # XLA reuses those of the forward pass
    result = jax.ShapeDtypeStruct(_mapped_shape(operands) + geometry.result_shape(name), jnp.float32)
    cores = count_kernel_threads()
    numbers = np.array([*geometry.down, *geometry.across, *geometry[2:5], *geometry.steps, cores], np.int32)
    return jax.ffi.ffi_call(f"ddjax_{name}", result)(*operands, geometry=numbers)


def _count_pixels(geometry: Geometry) -> int:
    return geometry.down.input * geometry.across.input


def _channel_means(geometry: Geometry, *operands: jax.Array) -> jax.Array:
    return call_kernel("channel_moments", geometry, *operands)[..., :1, :, :]


def _weight_moments(moments: jax.Array, mean: float, covariance: float) -> jax.Array:
    return moments * np.array([mean, covariance], np.float32).reshape(2, 1, 1)


def _differentiate(primals: Any, tangents: Any, *, name: str, geometry: Geometry, flops: int) -> tuple[Any, Any]:
    """Apply the rule for forward mode. Given one operand, a kernel uses it as both of its operands."""
    ad = unstable.ad.load()
    call = functools.partial(call_kernel, name, geometry)
    a = primals[0]
    b = primals[-1]

    def along(position: int, tangent: jax.Array) -> jax.Array:
        if name == "channel_moments" and (position or len(primals) == 1):
            return _weight_moments(call(tangent, a), *((0, 1) if position else (1, 2)))
        if name == "moments_gradient" and position:
            return a[..., 1:, :, :] / _count_pixels(geometry) * (tangent - _channel_means(geometry, tangent, b))
        return call(a, tangent) if position or len(primals) == 1 else call(tangent, b)

    y = call(*primals)
    first = int(name.startswith("max_pool") and len(primals) == 2)  # the place of a maximum has no derivative
    terms = [along(n, tangent) for n, tangent in enumerate(tangents) if n >= first and type(tangent) is not ad.Zero]
    return y, functools.reduce(jnp.add, terms) if terms else ad.Zero(jax.typeof(y).to_tangent_aval())


# For each kernel and linear operand: the transposed kernel, and the position of the cotangent among its operands.
_TRANSPOSED = {
    "convolve": (("input_gradient", 0), ("kernel_gradient", 1)),
    "input_gradient": (("convolve", 0), ("kernel_gradient", 0)),
    "kernel_gradient": (("input_gradient", 1), ("convolve", 1)),
    "max_pool": (None, ("max_pool_gradient", 1)),
    "max_pool_gradient": (None, ("max_pool", 1)),
    "channel_moments": (("moments_gradient", 0), None),
    "moments_gradient": (("channel_moments", 0), None),
}


def _transpose(cotangent: Any, *operands: Any, name: str, geometry: Geometry, flops: int) -> list[Any]:
    ad = unstable.ad.load()
    linear = int(ad.is_undefined_primal(operands[1]))
    if type(cotangent) is ad.Zero:
        return [None, None]
    plain = name.removeprefix("depthwise_")
    transposed, position = _TRANSPOSED[plain][linear]  # type: ignore[misc]
    arguments = (operands[1 - linear], cotangent) if position else (cotangent, operands[1 - linear])
    result = call_kernel(name.removesuffix(plain) + transposed, geometry, *arguments)
    if unmapped := [axis for axis, size in enumerate(operands[linear].aval.shape[:-4]) if size != result.shape[axis]]:
        result = result.sum(unmapped, keepdims=True)
    return [None, result] if linear else [result, None]


def _map(operands: Any, axes: Any, *, name: str, geometry: Geometry, flops: int) -> tuple[jax.Array, int]:
    mapped = [x[None] if axis is None else jnp.moveaxis(x, axis, 0) for x, axis in zip(operands, axes, strict=True)]
    return call_kernel(name, geometry, *mapped), 0


@functools.cache
def _define_primitive() -> Any:
    """Define the primitive at its first use, so that a change of JAX cannot break the import of ddjax."""
    ad = unstable.ad.load()
    mlir = unstable.mlir.load()
    kernel = unstable.Primitive(KERNEL_PRIMITIVE)
    kernel.def_impl(_compute)
    kernel.def_abstract_eval(_infer_result)
    mlir.register_lowering(kernel, mlir.lower_fun(_compute, multiple_results=False))
    ad.primitive_jvps[kernel] = _differentiate
    ad.primitive_transposes[kernel] = _transpose
    unstable.batching.load().primitive_batchers[kernel] = _map
    return kernel
