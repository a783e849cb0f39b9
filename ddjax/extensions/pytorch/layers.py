"""JAX versions of PyTorch's layer operations: convolution, interpolation, normalization, attention and dropout."""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from ddjax.backend.plan import current_plan
from ddjax.backend.unstable import is_tracer
from ddjax.extensions.pytorch.values import (
    ChannelsLast,
    channels_last,
    in_order,
    register_operation,
    to_torch_order,
    wrap_channels_last,
)
from ddjax.models.convolution import TORCH_LAYOUT
from ddjax.models.kernels.operations import kernels_accept
from ddjax.models.layers import normalize_groups
from ddjax.models.normalization import batch_norm, normalize_channels, weight_of_values, weighted_examples


class Tools(NamedTuple):
    """Convolution function and source of randomness, for the converted PyTorch operations that need them.

    Attributes:
      convolve: function with the arguments of `lax.conv_general_dilated`.
      key: function that returns a new random key at each call.
    """

    convolve: Callable[..., jax.Array]
    key: Callable[[], jax.Array]

    def uniform(self, shape: Sequence[int], low: float = 0, high: float = 1) -> jax.Array:
        """Draw numbers uniformly between `low` and `high`."""
        return jax.random.uniform(self.key(), shape, float, low, high)

    def normal(self, shape: Sequence[int]) -> jax.Array:
        """Draw standard normal numbers."""
        return jax.random.normal(self.key(), shape, float)

    def bernoulli(self, shape: Sequence[int], rate: Any) -> jax.Array:
        """Draw Boolean values that are true with the probability `rate`."""
        return jax.random.bernoulli(self.key(), rate, shape)


def with_channels_last(function: Callable[..., jax.Array]) -> Callable[..., jax.Array]:
    """Adapt a function like `lax.conv_general_dilated` for use as `Tools.convolve`.

    The returned function takes channels-last inputs, and kernels in PyTorch's layout.
    """

    def convolve(x: jax.Array, weight: jax.Array, strides: Sequence[int], pads: Sequence, **options: Any) -> jax.Array:
        options |= {"dimension_numbers": TORCH_LAYOUT}
        return _call_layer(function, [x, weight], tuple(strides), tuple(pads), **options)

    return convolve


def _call_layer(function: Callable, arrays: Sequence[jax.Array | None], *arguments: Any, **options: Any) -> Any:
    """Call `function(*arrays, *arguments, **options)`, wrapped in `jax.jit` if any of `arrays` is a JAX tracer.

    With `jax.jit`, JAX traces, differentiates and vectorizes the function only once, and reuses the result for all
    layers that have the same shapes.
    """
    if not any(is_tracer(array) for array in arrays):
        return function(*arrays, *arguments, **options)
    context = current_plan().hardware, kernels_accept(cast(jax.Array, arrays[0]))  # the function reads these itself
    return _layer(arrays, function, arguments, tuple(options.items()), context)


@functools.partial(jax.jit, static_argnums=(1, 2, 3, 4))
def _layer(arrays: Sequence, function: Callable, arguments: tuple, options: tuple, context: tuple) -> Any:
    return function(*arrays, *arguments, **dict(options))


WITH_TOOLS: set[Callable] = set()  # operations that take `Tools` first


def with_tools(function: Callable) -> Callable:
    """Mark `function` as an operation whose first argument is a `Tools` object, which `Step.run` then supplies."""
    WITH_TOOLS.add(function)
    return function


def per_axis(value: Any, count: int) -> tuple:
    """Return one value for each of `count` axes, repeating a scalar or a list of length 1."""
    value = [value] if isinstance(value, int | float) else value
    return tuple(value) * (count if len(value) == 1 else 1)


@register_operation("convolution")
@with_tools
def _convolution(
    tools: Tools,
    value: Any,
    weight: jax.Array,
    bias: jax.Array | None,
    stride: Sequence[int],
    padding: Sequence[int],
    dilation: Sequence[int],
    transposed: bool = False,
    output_padding: Sequence[int] = (0,),
    groups: int = 1,
) -> Any:
    x = channels_last(value)
    count = weight.ndim - 2
    stride, padding, dilation, extra = (per_axis(v, count) for v in (stride, padding, dilation, output_padding))
    options: dict[str, Any] = {"rhs_dilation": dilation, "feature_group_count": groups}
    pads = [(pad, pad) for pad in padding]
    if transposed:
        inputs, outputs, *sizes = weight.shape
        weight = jnp.flip(weight.reshape(groups, inputs // groups, outputs, *sizes), range(3, 3 + count))
        weight = jnp.moveaxis(weight, 0, 1).reshape(inputs // groups, groups * outputs, *sizes).swapaxes(0, 1)
        reach = [d * (size - 1) - pad for d, size, pad in zip(dilation, sizes, padding, strict=True)]
        pads = [(low, low + more) for low, more in zip(reach, extra, strict=True)]
        options["lhs_dilation"] = stride
        stride = (1,) * count
    if count == 1:  # audio or text is an image with one row
        options = {name: (1, *v) if isinstance(v, tuple) else v for name, v in options.items()}
        y = tools.convolve(x[:, None], weight[:, :, None], (1, *stride), [(0, 0), *pads], **options)[:, 0]
    elif count == 2:
        y = tools.convolve(x, weight, stride, pads, **options)
    else:
        numbers = ("NDHWC", "OIDHW", "NDHWC")
        y = lax.conv_general_dilated(x, weight, stride, pads, dimension_numbers=numbers, **options)
    return ChannelsLast(y if bias is None else y + bias)


def resample_axis(x: jax.Array, axis: int, matrix: np.ndarray) -> jax.Array:
    """Resample one axis of `x` from length `old` to length `new`, by multiplying it with `matrix` `[new, old]`."""
    return jnp.moveaxis(jnp.tensordot(x, jnp.asarray(matrix, x.dtype), (axis, 1)), -1, axis)


def _make_interpolation(kind: str) -> Callable:
    def interpolate(value: Any, sizes: Any, *arguments: Any) -> Any:
        *corners, factors = arguments
        x = channels_last(value)
        for axis in range(1, x.ndim - 1):
            old = x.shape[axis]
            new = int(old * factors[axis - 1]) if sizes is None else sizes[axis - 1]
            scale = 1 / factors[axis - 1] if factors else old / new
            x = resample_axis(x, axis, _interpolation_weights(kind, old, new, scale, *corners))
        return ChannelsLast(x)

    return interpolate


def _cubic_taps(part: np.ndarray) -> dict[int, np.ndarray]:
    """Return the weights of the four nearest pixels in cubic convolution with a = −0.75 (Keys 1981)."""

    def near(t: np.ndarray) -> np.ndarray:
        return (1.25 * t - 2.25) * t * t + 1

    def far(t: np.ndarray) -> np.ndarray:
        return ((-0.75 * t + 3.75) * t - 6) * t + 3

    return {-1: far(part + 1), 0: near(part), 1: near(1 - part), 2: far(2 - part)}


def _interpolation_weights(kind: str, old: int, new: int, scale: float, aligned: bool = False) -> np.ndarray:
    """Return the weights `[new, old]` that interpolate the new pixels along an axis from the old ones."""
    positions = np.arange(new)
    if kind == "nearest":
        at = np.floor(positions * scale)
        taps = {0: np.ones(new)}
    elif kind == "exact":
        at = np.floor((positions + 0.5) * scale)
        taps = {0: np.ones(new)}
    else:
        at = positions * ((old - 1) / max(new - 1, 1)) if aligned else (positions + 0.5) * scale - 0.5
        at = np.maximum(at, 0) if kind == "linear" else at
        part = at - np.floor(at)
        at = np.floor(at)
        taps = {0: 1 - part, 1: part} if kind == "linear" else _cubic_taps(part)
    matrix = np.zeros((new, old))
    for tap, weight in taps.items():
        np.add.at(matrix, (positions, np.clip(at + tap, 0, old - 1).astype(int)), weight)
    return matrix


for _name, _kind in {"nearest": "nearest", "linear": "linear", "bilinear": "linear", "bicubic": "cubic"}.items():
    for _axes in "123":
        register_operation(f"upsample_{_name}{_axes}d.vec")(_make_interpolation(_kind))
        register_operation(f"_upsample_nearest_exact{_axes}d.vec")(_make_interpolation("exact"))


@register_operation("constant_pad_nd")
def _pad_constant(value: Any, pads: Sequence[int], fill: float = 0) -> Any:
    return _pad_with_mode(value, pads, "constant", fill)


@register_operation("pad")
def _pad_with_mode(value: Any, pads: Sequence[int], mode: str = "constant", fill: float | None = None) -> Any:
    pairs = [(0, 0)] * (value.ndim - len(pads) // 2) + [*zip(pads[::2], pads[1::2], strict=True)][::-1]
    has_channels_last = isinstance(value, ChannelsLast)
    x = value.array if has_channels_last else value
    if has_channels_last:
        pairs = [pairs[0], *pairs[2:], pairs[1]]
    if mode == "constant":
        x = lax.pad(x, jnp.asarray(fill or 0, x.dtype), [(*pair, 0) for pair in pairs])
    else:
        x = jnp.pad(x, pairs, {"replicate": "edge", "circular": "wrap"}.get(mode, mode))
    return ChannelsLast(x) if has_channels_last else x


@register_operation("_native_batch_norm_legit_functional")
def _batch_norm(value, weight, bias, mean, variance, training: bool, momentum: float, epsilon: float) -> tuple:
    x = channels_last(value)
    arrays = x, weight, bias, mean, variance, weight_of_values(x, None)
    y, mean, variance = _call_layer(_weighted_batch_norm, arrays, momentum=momentum, epsilon=epsilon)
    return wrap_channels_last(y), None, None, mean, variance


def _weighted_batch_norm(x, scale, bias, mean, variance, example_weights: jax.Array | None, **options: Any) -> tuple:
    with weighted_examples(example_weights):
        return batch_norm(x, scale, bias, mean, variance, **options)


@register_operation("_native_batch_norm_legit_no_training")
def _fixed_batch_norm(value, weight, bias, mean, variance, momentum: float, epsilon: float) -> tuple:
    y = _call_layer(normalize_channels, (channels_last(value), weight, bias, mean, variance), epsilon=epsilon)
    return wrap_channels_last(y), None, None


@register_operation("_native_batch_norm_legit.no_stats")
def _current_batch_norm(value, weight, bias, training: bool, momentum: float, epsilon: float) -> tuple:
    zeros = jnp.zeros(value.shape[1])
    return (
        wrap_channels_last(batch_norm(channels_last(value), weight, bias, zeros, zeros, epsilon=epsilon)[0]),
        None,
        None,
    )


def standardize_weights(value: Any, scale: Any, bias: Any, training: bool, momentum: float, epsilon: float) -> tuple:
    """Apply BatchNorm, without running statistics, to a tensor that has no batch axis, such as a kernel of NFNet."""
    x = channels_last(value)
    axes = tuple(range(x.ndim - 1))
    return (
        wrap_channels_last(normalize_channels(x, scale, bias, x.mean(axes), x.var(axes), epsilon=epsilon)),
        None,
        None,
    )


@register_operation("instance_norm")
def _instance_norm(value, weight, bias, mean, variance, from_input: bool, momentum, epsilon, cudnn=False) -> Any:
    if not from_input:
        return wrap_channels_last(
            normalize_channels(channels_last(value), weight, bias, mean, variance, epsilon=epsilon)
        )
    return wrap_channels_last(normalize_groups(channels_last(value), value.shape[1], epsilon, weight, bias))


@register_operation("group_norm")
def _group_norm(value: Any, groups: int, weight=None, bias=None, epsilon: float = 1e-5, cudnn: bool = True) -> Any:
    return wrap_channels_last(normalize_groups(channels_last(value), groups, epsilon, weight, bias))


@register_operation("layer_norm")
@in_order
def _layer_norm(x, shape: Sequence[int], weight=None, bias=None, epsilon: float = 1e-5, cudnn: bool = True):
    axes = tuple(range(x.ndim - len(shape), x.ndim))
    centered = x - x.mean(axes, keepdims=True)
    y = centered * lax.rsqrt(jnp.square(centered).mean(axes, keepdims=True) + epsilon)
    y = y if weight is None else y * weight
    return y if bias is None else y + bias


@register_operation("scaled_dot_product_attention")
@with_tools
def _attention(
    tools: Tools, query, key, value, mask=None, rate: float = 0, causal: bool = False, scale=None, enable_gqa=False
) -> jax.Array:
    query = to_torch_order(query)
    key = to_torch_order(key)
    value = to_torch_order(value)
    if enable_gqa:
        key, value = (jnp.repeat(part, query.shape[-3] // part.shape[-3], -3) for part in (key, value))
    scores = query @ key.swapaxes(-1, -2) * (1 / math.sqrt(query.shape[-1]) if scale is None else scale)
    if causal:
        mask = jnp.tril(jnp.ones(scores.shape[-2:], bool))
    if mask is not None:
        scores = jnp.where(mask, scores, -jnp.inf) if mask.dtype == bool else scores + mask
    weights = jax.nn.softmax(scores) if mask is None or causal else _masked_softmax(scores)
    return dropout(tools, weights, rate, True) @ value


def _masked_softmax(scores: jax.Array) -> jax.Array:
    """Compute the softmax over the last axis; a row that is masked entirely, as for an empty text, gives zeros."""
    empty = jnp.isneginf(scores).all(-1, keepdims=True)
    return jnp.where(empty, 0, jax.nn.softmax(jnp.where(empty, 0, scores)))


@register_operation("dropout")
@with_tools
def dropout(tools: Tools, value: Any, rate: float, train: bool) -> Any:
    """Apply dropout if `train` is true: zero each element with probability `rate`, and scale up the others."""
    if not train or rate == 0:
        return value
    x = value.array if isinstance(value, ChannelsLast) else value
    mask = tools.bernoulli(x.shape, 1 - rate)
    y = jnp.where(mask, x / (1 - rate) if rate < 1 else 0, 0)
    return ChannelsLast(y) if isinstance(value, ChannelsLast) else y


@register_operation("native_dropout")
@with_tools
def _native_dropout(tools: Tools, value: Any, rate: float, train: bool | None) -> tuple[Any, None]:
    return dropout(tools, value, rate, train is not False), None


@register_operation("feature_dropout")
@with_tools
def _feature_dropout(tools: Tools, value: Any, rate: float, train: bool) -> Any:
    if not train or rate == 0:
        return value
    x = channels_last(value)
    return ChannelsLast(x * dropout(tools, jnp.ones((len(x), *[1] * (x.ndim - 2), x.shape[-1])), rate, True))


@register_operation("uniform", "rand_like")
@with_tools
def _uniform(tools: Tools, x: Any, low: float = 0, high: float = 1, dtype: Any = None) -> jax.Array:
    return tools.uniform(x.shape, low, high)


@register_operation("normal", "normal_functional", "randn_like")
@with_tools
def _normal(tools: Tools, x: Any, mean: float = 0, deviation: float = 1, dtype: Any = None) -> jax.Array:
    return mean + deviation * tools.normal(x.shape)


@register_operation("rand")
@with_tools
def _rand(tools: Tools, shape: Sequence[int], dtype: Any = None) -> jax.Array:
    return tools.uniform(shape)


@register_operation("randn")
@with_tools
def _randn(tools: Tools, shape: Sequence[int], dtype: Any = None) -> jax.Array:
    return tools.normal(shape)


@register_operation("bernoulli.p", "bernoulli.float")
@with_tools
def _bernoulli(tools: Tools, x: Any, rate: Any = 0.5) -> jax.Array:
    return tools.bernoulli(x.shape, rate).astype(float)


@register_operation("bernoulli")
@with_tools
def _bernoulli_of_rates(tools: Tools, rates: Any) -> jax.Array:
    return _bernoulli(tools, rates, to_torch_order(rates))


@register_operation("rrelu")
@with_tools
def _random_relu(tools: Tools, value: Any, low: float = 1 / 8, high: float = 1 / 3, train: bool = False) -> jax.Array:
    x = to_torch_order(value)
    return jnp.where(x > 0, x, x * (tools.uniform(x.shape, low, high) if train else (low + high) / 2))
