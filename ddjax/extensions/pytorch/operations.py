"""PyTorch's operations on tensors, in JAX."""

import operator
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from ddjax.extensions.pytorch.values import (
    ChannelsLast,
    axis_of,
    in_order,
    lift_along_axis,
    lift_elementwise,
    lift_reduction,
    register_operation,
    to_torch_order,
)
from ddjax.models.dense import kernel_matmul
from ddjax.models.windows import first_maximum


def _identity(x: Any, *arguments: Any) -> Any:
    return x


def _divide(a: Any, b: Any, rounding_mode: str | None = None) -> Any:
    return {None: jnp.divide, "floor": jnp.floor_divide, "trunc": lambda a, b: jnp.trunc(a / b)}[rounding_mode](a, b)


def _clamp(x: jax.Array, low: Any = None, high: Any = None) -> jax.Array:
    """Clamp `x`, with the installed PyTorch's derivative at the bounds.

    Before PyTorch 2.14, this derivative is 1. Since then, it is 0 if the bounds are numbers, and ½ if they are tensors.
    """
    import torch

    if torch.__version__ >= "2.14":  # a `TorchVersion`, which is not compared as text
        if any(hasattr(bound, "shape") for bound in (low, high)):
            return jnp.clip(x, low, high)
        x = x if low is None else jnp.where(x <= low, low, x)
        return x if high is None else jnp.where(x >= high, high, x)
    x = x if low is None else jnp.where(x < low, low, x)
    return x if high is None else jnp.where(x > high, high, x)


def _hardtanh(x: jax.Array, low: float = -1, high: float = 1) -> jax.Array:
    return jnp.where(x <= low, low, jnp.where(x >= high, high, x))


def _hardsigmoid(x: jax.Array) -> jax.Array:
    return _hardtanh(x + 3, 0, 6) / 6


def _abs(x: jax.Array) -> jax.Array:
    """Compute the absolute value, with its derivative at 0 defined as 0, as in PyTorch."""
    return jnp.where(x == 0, 0, jnp.abs(x))


def _safe_root(x: jax.Array, order: float = 2) -> jax.Array:
    """Compute the `order`-th root, with its derivative at 0 defined as 0, as in PyTorch's norms and `std`."""
    positive = jnp.where(x == 0, 1, x)
    return jnp.where(x == 0, 0, jnp.sqrt(positive) if order == 2 else positive ** (1 / order))


def _elu(x: jax.Array, alpha: float = 1, scale: float = 1, input_scale: float = 1) -> jax.Array:
    return scale * jnp.where(x > 0, x, alpha * jnp.expm1(jnp.where(x > 0, 0, x) * input_scale))


def _softplus(x: jax.Array, beta: float = 1, threshold: float = 20) -> jax.Array:
    return jnp.where(x * beta > threshold, x, jax.nn.softplus(x * beta) / beta)


_ELEMENTWISE: dict[str, Callable] = {
    "add.Tensor add.Scalar": lambda a, b, alpha=1: a + (b if alpha == 1 else alpha * b),
    "sub.Tensor sub.Scalar": lambda a, b, alpha=1: a - (b if alpha == 1 else alpha * b),
    "rsub.Scalar rsub.Tensor": lambda a, b, alpha=1: b - alpha * a,
    "mul.Tensor mul.Scalar": operator.mul,
    "div.Tensor div.Scalar div.Tensor_mode div.Scalar_mode": _divide,
    "floor_divide": jnp.floor_divide,
    "remainder.Scalar remainder.Tensor": jnp.remainder,
    "pow.Tensor_Scalar pow.Tensor_Tensor pow.Scalar": operator.pow,
    "eq.Scalar eq.Tensor": operator.eq,
    "ne.Scalar ne.Tensor": operator.ne,
    "lt.Scalar lt.Tensor": operator.lt,
    "le.Scalar le.Tensor": operator.le,
    "gt.Scalar gt.Tensor": operator.gt,
    "ge.Scalar ge.Tensor": operator.ge,
    "bitwise_and.Tensor": operator.and_,
    "bitwise_or.Tensor": operator.or_,
    "bitwise_not": operator.invert,
    "logical_and": jnp.logical_and,
    "logical_or": jnp.logical_or,
    "logical_not": jnp.logical_not,
    "maximum": jnp.maximum,
    "minimum": jnp.minimum,
    "clamp clamp.Tensor clamp_min clamp_min.Tensor": _clamp,
    "clamp_max clamp_max.Tensor": lambda x, high: _clamp(x, None, high),
    "hardtanh": _hardtanh,
    "hardsigmoid": _hardsigmoid,
    "hardswish": lambda x: x * _hardsigmoid(x),
    "log_sigmoid": jax.nn.log_sigmoid,
    "abs": _abs,
    "fmod.Scalar fmod.Tensor": jnp.fmod,
    "bitwise_xor.Tensor": operator.xor,
    "logical_xor": jnp.logical_xor,
    "erfc": jax.scipy.special.erfc,
    "lgamma": jax.scipy.special.gammaln,
    "where.self where.ScalarOther where.ScalarSelf where.Scalar": jnp.where,
    "masked_fill.Scalar masked_fill.Tensor": lambda x, mask, value: jnp.where(mask, value, x),
    "addcmul": lambda x, a, b, value=1: x + value * a * b,
    "addcdiv": lambda x, a, b, value=1: x + value * a / b,
    "lerp.Scalar lerp.Tensor": lambda a, b, weight: a + weight * (b - a),
    "_to_copy": lambda x, dtype=None: x if dtype is None else x.astype(dtype),
    "clone alias lift_fresh_copy contiguous": _identity,
    "detach": lax.stop_gradient,
    "copy": lambda x, y, non_blocking=False: jnp.broadcast_to(y, x.shape).astype(x.dtype),
    "fill.Scalar fill.Tensor": lambda x, value: jnp.full_like(x, value),
    "zero": jnp.zeros_like,
    "full_like": lambda x, value, dtype=None: jnp.full_like(x, value, dtype),
    "zeros_like empty_like": lambda x, dtype=None: jnp.zeros_like(x, dtype),
    "ones_like": lambda x, dtype=None: jnp.ones_like(x, dtype),
    "neg": jnp.negative,
    "rsqrt": lax.rsqrt,
    "reciprocal": jnp.reciprocal,
    "relu": lambda x: jnp.maximum(x, 0) if jnp.issubdtype(x.dtype, jnp.integer) else jax.nn.relu(x),
    "gelu": lambda x, approximate="none": jax.nn.gelu(x, approximate == "tanh"),
    "leaky_relu": lambda x, slope=0.01: jnp.where(x > 0, x, slope * x),
    "elu": _elu,
    "softplus": _softplus,
    "sign sgn": jnp.sign,
    "erfinv": jax.scipy.special.erfinv,
    "silu": jax.nn.silu,
    "sigmoid": jax.nn.sigmoid,
    "erf": jax.scipy.special.erf,
}
_SAME_NAMES = (
    *("exp", "expm1", "exp2", "log", "log1p", "log2", "log10", "sqrt", "square", "floor", "ceil", "round", "trunc"),
    *("sin", "cos", "tan", "asin", "acos", "atan", "atan2", "sinh", "cosh", "tanh", "asinh", "acosh", "atanh"),
    *("isnan", "isinf"),
)
_ELEMENTWISE |= {name: getattr(jnp, name) for name in _SAME_NAMES}
for _names, _function in _ELEMENTWISE.items():
    register_operation(*_names.split())(lift_elementwise(_function))


def _variance(x: jax.Array, axes: tuple[int, ...], keepdims: bool, correction: float | None = 1) -> jax.Array:
    return jnp.var(x, axes, ddof=1 if correction is None else int(correction), keepdims=keepdims)


def _norm(value: Any, order: float | None = 2, axes: Any = None, keep: bool = False, dtype: Any = None) -> Any:
    def norm(x: jax.Array, axes: tuple[int, ...], keepdims: bool) -> jax.Array:
        if order is None or order == 2:
            return _safe_root(jnp.sum(x * x, axes, keepdims=keepdims))
        if order == 0:
            return jnp.sum(x != 0, axes, x.dtype, keepdims=keepdims)
        if abs(order) == jnp.inf:
            return (jnp.max if order > 0 else jnp.min)(_abs(x), axes, keepdims=keepdims)
        return _safe_root(jnp.sum(_safe_root(_abs(x), 1 / order), axes, keepdims=keepdims), order)

    return lift_reduction(norm)(value, axes, keep, dtype)


_REDUCTIONS: dict[str, Callable] = {
    "sum sum.dim_IntList": jnp.sum,
    "mean mean.dim": jnp.mean,
    "amax": jnp.max,
    "amin": jnp.min,
    "max": jnp.max,
    "min": jnp.min,
    "prod prod.dim_int": jnp.prod,
    "any any.dim any.dims": jnp.any,
    "all all.dim all.dims": jnp.all,
    "logsumexp": jax.nn.logsumexp,
    "var.correction": _variance,
    "std.correction": lambda *arguments, **options: _safe_root(_variance(*arguments, **options)),
}
for _names, _function in _REDUCTIONS.items():
    register_operation(*_names.split())(lift_reduction(_function))
register_operation("var_mean.correction")(
    lambda x, axes=None, correction=1, keepdim=False: (
        lift_reduction(_variance)(x, axes, keepdim, correction=correction),
        lift_reduction(jnp.mean)(x, axes, keepdim),
    )
)
register_operation("linalg_vector_norm", "norm.Scalar", "norm.ScalarOpt_dim")(_norm)


def _slice_axis(x: jax.Array, axis: int, start: Any = None, end: Any = None, step: int = 1) -> jax.Array:
    return x[(slice(None),) * axis + (slice(start, end, step),)]


def _split(x: jax.Array, axis: int, sizes: Sequence[int]) -> list[jax.Array]:
    starts = [sum(sizes[:number]) for number in range(len(sizes))]
    return [lax.slice_in_dim(x, start, start + size, axis=axis) for start, size in zip(starts, sizes, strict=True)]


def _make_extremum(largest: bool) -> Callable:
    if largest:
        return lambda x, axis, keep=False: (first_maximum(x, axis, keep), x.argmax(axis, keepdims=keep))
    return lambda x, axis, keep=False: (-first_maximum(-x, axis, keep), x.argmin(axis, keepdims=keep))


def _top_k(x: jax.Array, k: int, axis: int = -1, largest: bool = True, ordered: bool = True) -> tuple:
    values, indices = lax.top_k(jnp.moveaxis(x if largest else -x, axis, -1), k)
    return jnp.moveaxis(values if largest else -values, -1, axis), jnp.moveaxis(indices, -1, axis)


register_operation("slice.Tensor")(lift_along_axis(_slice_axis))
register_operation("_softmax", "softmax.int")(lift_along_axis(lambda x, axis, half=False: jax.nn.softmax(x, axis)))
register_operation("_log_softmax", "log_softmax.int")(
    lift_along_axis(lambda x, axis, half=False: jax.nn.log_softmax(x, axis))
)
register_operation("cumsum")(lift_along_axis(lambda x, axis, dtype=None: jnp.cumsum(x, axis, dtype)))
register_operation("cumprod")(lift_along_axis(lambda x, axis, dtype=None: jnp.cumprod(x, axis, dtype)))
register_operation("split_with_sizes")(lambda value, sizes, axis=0: lift_along_axis(_split)(value, axis, sizes))


@register_operation("cat")
def _concatenate(values: Sequence[Any], axis: int = 0) -> Any:
    if all(isinstance(value, ChannelsLast) for value in values):
        return ChannelsLast(jnp.concatenate([value.array for value in values], axis_of(values[0], axis)))
    return jnp.concatenate([to_torch_order(value) for value in values if value.shape != (0,)], axis)


def _expand(x: jax.Array, shape: Sequence[int], implicit: bool = False) -> jax.Array:
    current = (1,) * (len(shape) - x.ndim) + x.shape
    return jnp.broadcast_to(x, [old if size == -1 else size for old, size in zip(current, shape, strict=True)])


def _index_array(x: jax.Array, indices: Sequence[Any]) -> jax.Array:
    if any(index is not None and index.dtype == bool for index in indices):
        raise NotImplementedError("the number of values that a mask selects depends on the data; use torch.where")
    return x[tuple(slice(None) if index is None else index for index in indices)]


def _index_put(x: jax.Array, indices: Sequence[Any], values: jax.Array, accumulate: bool = False) -> jax.Array:
    *before, mask = indices
    if any(index is not None and index.dtype == bool for index in indices):
        if (values.ndim > x.ndim - len(before) - mask.ndim and values.size > 1) or any(p is not None for p in before):
            raise NotImplementedError("the number of values that a mask selects depends on the data; use torch.where")
        mask = mask.reshape(mask.shape + (1,) * (x.ndim - len(before) - mask.ndim))
        return jnp.where(mask, x + values if accumulate else values, x).astype(x.dtype)
    selection = x.at[tuple(slice(None) if index is None else index for index in indices)]
    return selection.add(values) if accumulate else selection.set(values)


def _scatter(x: jax.Array, axis: int, indices: jax.Array, values: Any) -> jax.Array:
    return jnp.put_along_axis(x, indices, values, axis, inplace=False)


def _slice_scatter(x: jax.Array, y: jax.Array, axis: int = 0, start=None, end=None, step: int = 1) -> jax.Array:
    return x.at[(slice(None),) * (axis % x.ndim) + (slice(start, end, step),)].set(y)


def _embedding(table: jax.Array, ids: jax.Array, padding: int = -1, *unused: Any) -> jax.Array:
    rows = table.at[ids].get(mode="fill", wrap_negative_indices=False)  # NaN where PyTorch raises IndexError
    return rows if padding < 0 else jnp.where((ids == padding)[..., None], lax.stop_gradient(rows), rows)


def _embedding_bag(
    table: jax.Array,
    ids: jax.Array,
    offsets: jax.Array,
    scaled: bool = False,
    mode: int = 0,
    sparse: bool = False,
    weights: jax.Array | None = None,
    closed: bool = False,
    padding: int = -1,
) -> tuple:
    """Sum or average the embeddings in each bag, as `nn.EmbeddingBag` does; bag `i` starts at `ids[offsets[i]]`."""
    if mode == 2 or closed:
        raise NotImplementedError("an EmbeddingBag with mode='max' or include_last_offset; use nn.Embedding")
    bags = jnp.searchsorted(offsets, jnp.arange(len(ids)), "right") - 1
    present = (ids != padding)[:, None]
    rows = _embedding(table, ids) * (present if weights is None else present * weights[:, None])
    sums, counts = (jax.ops.segment_sum(part, bags, len(offsets)) for part in (rows, present.astype(rows.dtype)))
    return sums / jnp.maximum(counts, 1) if mode == 1 else sums, None, None, None


def _unfold(x: jax.Array, axis: int, size: int, step: int) -> jax.Array:
    windows = jnp.arange(0, x.shape[axis] - size + 1, step)[:, None] + jnp.arange(size)
    return jnp.moveaxis(jnp.take(x, windows, axis), axis % x.ndim + 1, -1)


def _linear(x: jax.Array, weight: jax.Array, bias: jax.Array | None = None) -> jax.Array:
    if x.ndim == 2:
        out = kernel_matmul(weight, x)
        return (out if bias is None else out + bias[:, None]).T
    return x @ weight.T if bias is None else x @ weight.T + bias


def _arange(start: Any, end: Any = None, step: Any = 1, dtype: Any = None) -> jax.Array:
    return jnp.arange(start, end, step, dtype)


_IN_ORDER: dict[str, Callable] = {
    "view reshape _unsafe_view": lambda x, shape: x.reshape(shape),
    "permute": jnp.transpose,
    "t": jnp.transpose,
    "transpose.int": jnp.swapaxes,
    "unsqueeze": jnp.expand_dims,
    "squeeze.dims squeeze.dim": lambda x, axes: jnp.squeeze(x, tuple(axes)),
    "expand": _expand,
    "repeat": jnp.tile,
    "flip": jnp.flip,
    "roll": lambda x, shifts, axes=None: jnp.roll(x, tuple(shifts), tuple(axes) if axes else None),
    "select.int": lambda x, axis, place: lax.index_in_dim(x, place, axis, keepdims=False),
    "unbind.int": lambda x, axis=0: [lax.index_in_dim(x, n, axis, keepdims=False) for n in range(x.shape[axis])],
    "stack": jnp.stack,
    "index.Tensor": _index_array,
    "index_put": _index_put,
    "index_select": lambda x, axis, places: jnp.take(x, places, axis),
    "gather": lambda x, axis, places: jnp.take_along_axis(x, places, axis),
    "scatter.src scatter.value": _scatter,
    "slice_scatter": _slice_scatter,
    "select_scatter": lambda x, y, axis, place: x.at[(slice(None),) * (axis % x.ndim) + (place,)].set(y),
    "embedding": _embedding,
    "_embedding_bag _embedding_bag_forward_only": _embedding_bag,
    "unfold": _unfold,
    "_cdist_forward": lambda a, b, order, mode: _norm(a[..., None, :] - b[..., None, :, :], order, -1),
    "bilinear": lambda a, b, weight, bias=None: (
        jnp.einsum("...i,oij,...j->...o", a, weight, b) + (0 if bias is None else bias)
    ),
    "max.dim": _make_extremum(True),
    "min.dim": _make_extremum(False),
    "argmax": lambda x, axis=None, keep=False: jnp.argmax(x, axis, keepdims=keep),
    "argmin": lambda x, axis=None, keep=False: jnp.argmin(x, axis, keepdims=keep),
    "topk": _top_k,
    "sort": lambda x, axis=-1, descending=False: (
        jnp.sort(x, axis, descending=descending),
        jnp.argsort(x, axis, descending=descending),
    ),
    "tril": jnp.tril,
    "triu": jnp.triu,
    "linear": _linear,
    "addmm": lambda bias, a, b, beta=1, alpha=1: beta * bias + alpha * (a @ b),
    "mm bmm matmul mv dot": jnp.matmul,
    "einsum": lambda equation, values, path=None: jnp.einsum(equation.replace(" ", ""), *values),
    "arange arange.start arange.start_step": _arange,
    "linspace": lambda start, end, steps, dtype=None: jnp.linspace(start, end, steps, dtype=dtype),
    "full": lambda shape, value, dtype=None: jnp.full(shape, value, dtype),
    "zeros empty.memory_format": lambda shape, dtype=None: jnp.zeros(shape, dtype or float),
    "new_zeros new_empty": lambda x, shape, dtype=None: jnp.zeros(shape, dtype or x.dtype),
    "ones": lambda shape, dtype=None: jnp.ones(shape, dtype or float),
    "eye eye.m": lambda rows, columns=None, dtype=None: jnp.eye(rows, columns, dtype=dtype or float),
    "scalar_tensor": lambda value, dtype=None: jnp.asarray(value, dtype),
    "linalg_qr": lambda x, mode="reduced": tuple(jnp.linalg.qr(x, mode)),
    "diagonal diagonal_copy": jnp.diagonal,
    "_assert_tensor_metadata _assert_scalar sym_constrain_range_for_size": lambda *values: None,
}
for _names, _function in _IN_ORDER.items():
    register_operation(*_names.split())(in_order(_function))

register_operation("sym_size.int")(lambda value, axis: value.shape[axis])
register_operation("sym_numel")(lambda value: to_torch_order(value).size)
