"""Stacked pytrees: every leaf begins with the device axis, `[N, …]`."""

import math

import jax
import jax.numpy as jnp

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


class _StatisticName(_StatisticKey, str):
    pass


class _StatisticIndex(_StatisticKey, int):
    pass


def mark_statistics(params: dict, statistics: dict) -> dict:
    """Mark the entries of the nested dictionary `params` that also occur in `statistics` as running statistics.

    An entry is marked by giving its dictionary key a special type. Every pytree that is computed from the parameters,
    such as a difference or a gradient, therefore keeps the mark, and mixers recognize statistics in the messages of any
    algorithm.
    """
    marked = {}
    for key, value in params.items():
        if key not in statistics:
            marked[key] = value
        elif isinstance(value, dict):
            marked[key] = mark_statistics(value, statistics[key])
        else:
            marked[_StatisticName(key) if isinstance(key, str) else _StatisticIndex(key)] = value
    return marked


def without_statistics(x: PyTree) -> PyTree:
    """Replace the running statistics in `x` (see `mark_statistics`) by `None`."""

    def hide(path: tuple, leaf: PyTree) -> PyTree:
        return None if any(isinstance(getattr(entry, "key", None), _StatisticKey) for entry in path) else leaf

    return jax.tree_util.tree_map_with_path(hide, x)


def weighted_sum(weights: jax.Array, x: jax.Array) -> jax.Array:
    """Sum `x` `[N, …]` with `weights` `[N]`, in full precision even if models use a lower precision."""
    return jnp.tensordot(weights, x, 1, precision=jax.lax.Precision.HIGHEST)


def flatten_stacked(x: PyTree) -> jax.Array:
    """Flatten a pytree with leaves `[N, …]` into one array `[N, P]`, with a row for each device."""
    return jnp.concatenate([leaf.reshape(leaf.shape[0], -1) for leaf in jax.tree.leaves(x)], axis=1)


def unflatten_stacked(flat: jax.Array, x: PyTree) -> PyTree:
    """Undo `flatten_stacked`: split `flat` `[N, P]` into a pytree with the structure and shapes of `x`."""
    leaves, structure = jax.tree.flatten(x)
    sizes = [math.prod(leaf.shape[1:]) for leaf in leaves]
    stops = [sum(sizes[: i + 1]) for i in range(len(sizes) - 1)]
    parts = jnp.split(flat, stops, axis=1)
    return jax.tree.unflatten(structure, [part.reshape(leaf.shape) for part, leaf in zip(parts, leaves, strict=True)])


def tree_shapes(tree: PyTree) -> PyTree:
    """Return the shape and dtype of each leaf."""
    return jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype), tree)


def stacked_bytes(x: PyTree) -> int:
    """Count the uncompressed bytes per device in a pytree whose leaves are arrays `[N, …]` or their shapes."""
    return sum(math.prod(leaf.shape[1:]) * jnp.dtype(leaf.dtype).itemsize for leaf in jax.tree.leaves(x))
