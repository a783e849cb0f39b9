"""Stacked pytrees: every leaf begins with the device axis, `[N, …]`."""

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from ddjax.types import PyTree


def expand_like(scalars: jax.Array, x: jax.Array) -> jax.Array:
    """Append axes of length 1 to `scalars` so that it broadcasts against `x`.

    The shape of `scalars` must match the leading axes of `x`.
    """
    return scalars.reshape(scalars.shape + (1,) * (x.ndim - scalars.ndim))


def select_devices(mask: jax.Array, a: PyTree, b: PyTree) -> PyTree:
    """Merge two pytrees with leaves `[N, …]`: take a device's row from `a` if `mask` `[N]` is true, else from `b`."""
    return jax.tree.map(lambda x, y: jnp.where(expand_like(mask, x), x, y), a, b)


def fill_missing(part: PyTree, tree: PyTree) -> PyTree:
    """Replace each `None` in `part` by the corresponding subtree of `tree`."""
    return jax.tree.map(lambda a, b: b if a is None else a, part, tree, is_leaf=lambda leaf: leaf is None)


class _StatisticKey:
    """Dictionary key that marks its value as a running statistic, such as a BatchNorm mean.

    It compares and prints like the plain key.
    """

    is_constant = False


class _StatisticName(_StatisticKey, str):
    pass


class _StatisticIndex(_StatisticKey, int):
    pass


class _StatisticPath(_StatisticKey, tuple):
    pass


def mark_statistics(params: dict, statistics: dict, constant: bool = False) -> dict:
    """Mark the entries of the nested dictionary `params` that also occur in `statistics` as running statistics.

    An entry is marked by giving its dictionary key a special type. Every pytree that is computed from the parameters,
    such as a difference or a gradient, therefore keeps the mark, and mixers recognize statistics in the messages of any
    algorithm. `constant` says that training never changes them.
    """
    marked = {}
    for key, value in params.items():
        if key not in statistics:
            marked[key] = value
        elif isinstance(value, dict):
            marked[key] = mark_statistics(value, statistics[key], constant)
        else:
            kinds = {str: _StatisticName, int: _StatisticIndex, tuple: _StatisticPath}
            mark = next(kind(key) for plain, kind in kinds.items() if isinstance(key, plain))
            mark.is_constant, marked[mark] = constant, value
    return marked


def has_changing_statistics(x: PyTree) -> bool:
    """Return whether `x` has running statistics other than constants."""
    keys = (getattr(entry, "key", None) for path, _ in jax.tree_util.tree_leaves_with_path(x) for entry in path)
    return any(isinstance(key, _StatisticKey) and not key.is_constant for key in keys)


def without_statistics(x: PyTree) -> PyTree:
    """Replace the running statistics in `x` (see `mark_statistics`) by `None`."""

    def hide(path: tuple, leaf: PyTree) -> PyTree:
        return None if any(isinstance(getattr(entry, "key", None), _StatisticKey) for entry in path) else leaf

    return jax.tree_util.tree_map_with_path(hide, x)


def _map_present(function: Callable, *trees: PyTree) -> PyTree:
    """Map a function over the leaves of pytrees; a leaf of the result is `None` where that of any argument is."""

    def apply(*leaves: Any) -> Any:
        return None if any(leaf is None for leaf in leaves) else function(*leaves)

    return jax.tree.map(apply, *trees, is_leaf=lambda leaf: leaf is None)


def add(x: PyTree, y: PyTree) -> PyTree:
    """Compute `x + y` for single or stacked models; a leaf that is `None` in either operand stays `None`."""
    return _map_present(jnp.add, x, y)


def subtract(x: PyTree, y: PyTree) -> PyTree:
    """Compute `x − y` for single or stacked models; a leaf that is `None` in either operand stays `None`."""
    return _map_present(jnp.subtract, x, y)


def scale(factors: Any, x: PyTree) -> PyTree:
    """Multiply `x` by `factors`: either one number, or an array `[N]` with one factor per model in the stack `x`."""
    return jax.tree.map(lambda leaf: expand_like(jnp.asarray(factors), leaf) * leaf, x)


def weighted_sum(weights: jax.Array, x: PyTree) -> PyTree:
    """Compute the sum of the models in the stack `x`, weighted by `weights` `[N]`.

    The sum is computed in full precision, even if the models use a lower precision.
    """
    return jax.tree.map(lambda leaf: jnp.tensordot(weights, leaf, 1, precision=jax.lax.Precision.HIGHEST), x)


def inner_products(x: PyTree, y: PyTree) -> jax.Array:
    """Compute the inner product `[N]` of each model of the stack `x` with `y`, without running statistics.

    `y` is one model, or a stack like `x`.
    """
    return jax.vmap(optax.tree.sum)(_map_present(jnp.multiply, without_statistics(x), y))


def norms(x: PyTree) -> jax.Array:
    """Compute the Euclidean norm `[N]` of each model of the stack `x`, without running statistics."""
    return jax.vmap(optax.tree.norm)(without_statistics(x))


def replicate_tree(tree: PyTree, count: int) -> PyTree:
    """Stack `count` copies of a pytree."""
    return jax.tree.map(lambda leaf: jnp.broadcast_to(leaf, (count, *jnp.shape(leaf))), tree)


def flatten_stacked(x: PyTree) -> jax.Array:
    """Flatten a pytree with leaves `[N, …]` into one array `[N, P]`, with a row for each device."""
    return jnp.concatenate([leaf.reshape(leaf.shape[0], -1) for leaf in jax.tree.leaves(x)], axis=1)


def unflatten_stacked(flat: jax.Array, x: PyTree) -> PyTree:
    """Undo `flatten_stacked`: split `flat` into a pytree with the structure and shapes of the stack `x`.

    The result is a stack if `flat` has the shape `[N, P]`, and one model if it has the shape `[P]`.
    """
    leaves, structure = jax.tree.flatten(x)
    sizes = [math.prod(leaf.shape[1:]) for leaf in leaves]
    stops = [sum(sizes[: i + 1]) for i in range(len(sizes) - 1)]
    parts = jnp.split(flat, stops, axis=-1)
    shapes = (leaf.shape[2 - flat.ndim :] for leaf in leaves)
    return jax.tree.unflatten(structure, list(map(jnp.reshape, parts, shapes, strict=True)))


def tree_shapes(tree: PyTree) -> PyTree:
    """Return the shape and dtype of each leaf."""
    return jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype), tree)


def traced_shapes(tree: PyTree) -> PyTree:
    """Return the shape of each leaf, and the dtype to which JAX converts it, such as float32 for NumPy's float64."""
    return jax.tree.map(
        lambda leaf: leaf.update(dtype=jax.dtypes.canonicalize_dtype(leaf.dtype, allow_extended_dtype=True)),
        tree_shapes(tree),
    )


def stacked_bytes(x: PyTree) -> int:
    """Count the uncompressed bytes per device in a pytree whose leaves are arrays `[N, …]` or their shapes.

    An entry takes the bits of its dtype, and a Boolean takes one bit. Each array is rounded up to whole bytes.
    """
    return sum(math.ceil(math.prod(leaf.shape[1:]) * _count_bits(leaf.dtype) / 8) for leaf in jax.tree.leaves(x))


def _count_bits(dtype: Any) -> int:
    if jnp.issubdtype(dtype, jnp.floating):
        return jnp.finfo(dtype).bits
    if jnp.issubdtype(dtype, jnp.integer):
        return jnp.iinfo(dtype).bits
    return 1 if jnp.issubdtype(dtype, bool) else 8 * dtype.itemsize


def fill_outside(mask: Any, x: jax.Array, value: Any) -> jax.Array:
    """Replace the rows of `x` outside a mask, which may be `None`."""
    return x if mask is None else jnp.where(expand_like(mask, x), x, jnp.asarray(value, x.dtype))


def select_floats(x: PyTree) -> PyTree:
    """Replace the arrays of integers and Booleans by `None`."""
    return jax.tree.map(lambda leaf: leaf if jnp.issubdtype(leaf.dtype, jnp.floating) else None, x)


def soft_threshold(x: Any, threshold: Any) -> Any:
    """Apply the proximal operator of `threshold · ‖x‖₁` to an array of JAX or NumPy."""
    return x - x.clip(-threshold, threshold)
