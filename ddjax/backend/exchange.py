"""Exchange of single rows of stacked arrays between shards.

If indices are known only at run time, XLA computes `x[indices]` by sending all rows to every accelerator. The functions
here send only the rows that change their shard.
"""

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.backend import sharding
from ddjax.backend.sharding import AXIS
from ddjax.types import PyTree

_STEPS = 8  # in which items travel if their sources and destinations are uniformly random


def send_between_shards(
    read: Callable[[PyTree, jax.Array], PyTree],
    write: Callable[[PyTree, jax.Array, PyTree], PyTree],
    target: PyTree,
    sources: jax.Array,
    destinations: jax.Array,
) -> PyTree:
    """Send those of `M` items whose source is not their destination; call this within `map_device_shards`.

    In a step, each shard sends a few items to every other shard. Steps follow until all items have arrived.

    Args:
      read: `(target, numbers [B]) → items [B, …]`, called on the source. The number `M` is padding.
      write: `(target, numbers [B], items [B, …]) → target`, called on the destination. It must drop the padding.
      target: this shard's arrays that receive the items.
      sources: `[M]` the shard that has each item; all shards must pass the same numbers.
      destinations: `[M]` the shard that needs each item, likewise.
    """
    shards = sharding.shard_count()
    shard = jax.lax.axis_index(AXIS)
    total = len(sources)
    width = math.ceil(total / shards**2 / _STEPS)
    routes = jnp.where(sources == destinations, shards**2, sources * shards + destinations)
    order = jnp.argsort(routes)
    counts = jnp.bincount(routes, length=shards**2)
    starts = counts.cumsum() - counts
    peers = jnp.arange(shards)

    def list_items(step: jax.Array, routes: jax.Array) -> jax.Array:
        ranks = step * width + jnp.arange(width)
        items = order.at[starts[routes, None] + ranks].get(mode="clip")
        return jnp.where(ranks < counts[routes, None], items, total).ravel()

    def send(step: jax.Array, target: PyTree) -> PyTree:
        outgoing = read(target, list_items(step, shard * shards + peers))
        incoming = jax.lax.all_to_all(outgoing, AXIS, 0, 0, tiled=True)
        return write(target, list_items(step, peers * shards + shard), incoming)

    return jax.lax.fori_loop(0, -(-counts.max() // width), send, target)


def take_rows(tree: PyTree, indices: Any) -> PyTree:
    """Return `leaf[indices]` for each leaf `[N, …]`.

    `indices` is a slice, or an array `[M]` or `[M, k]` of valid rows. The `k` rows of an entry must lie on one shard.
    """
    if not _needs_exchange(tree, indices):
        return jax.tree.map(lambda leaf: leaf[indices], tree)
    shards = sharding.shard_count()
    count = math.ceil(len(indices) / shards)

    def take_on_shard(indices: jax.Array, part: PyTree) -> PyTree:
        first = jax.lax.axis_index(AXIS) * count
        homes, rows = jnp.divmod(indices, sharding.count_rows(part))

        def read(_: PyTree, items: jax.Array) -> PyTree:
            return read_rows(part, read_rows(rows, items))

        def write(selection: PyTree, items: jax.Array, arrivals: PyTree) -> PyTree:
            return write_rows(selection, jnp.where(items < len(indices), items - first, count), arrivals)

        sources = homes.reshape(len(homes), -1)[:, 0]
        destinations = jnp.arange(len(indices)) // count
        return send_between_shards(read, write, read((), first + jnp.arange(count)), sources, destinations)

    selection = sharding.map_padded_shards(take_on_shard, indices, tree)
    return jax.tree.map(lambda leaf: leaf[: len(indices)], selection)


def put_rows(tree: PyTree, indices: Any, values: PyTree) -> PyTree:
    """Return `leaf.at[indices].set(value)` for each leaf `[N, …]`.

    `indices` is a slice, or an array `[M]` of distinct rows. A row from `N` on is dropped.
    """
    if not _needs_exchange(tree, indices):
        return write_rows(tree, indices, values)
    size = sharding.count_rows(tree)

    def put_on_shard(indices: jax.Array, part: PyTree, values: PyTree) -> PyTree:
        shard = jax.lax.axis_index(AXIS)
        height = sharding.count_rows(part)
        count = sharding.count_rows(values)
        homes, rows = jnp.divmod(indices, height)
        places = jnp.where(homes == shard, rows, height)

        def read(_: PyTree, items: jax.Array) -> PyTree:
            return read_rows(values, items - shard * count)

        def write(part: PyTree, items: jax.Array, arrivals: PyTree) -> PyTree:
            return write_rows(part, places.at[items].get(mode="fill", fill_value=height), arrivals)

        sources = jnp.arange(len(indices)) // count
        destinations = jnp.where(indices < size, homes, sources)
        part = write(part, shard * count + jnp.arange(count), values)
        return send_between_shards(read, write, part, sources, destinations)

    return sharding.map_device_shards(put_on_shard, indices, tree, values)


def read_rows(tree: PyTree, rows: jax.Array) -> PyTree:
    """Read rows of one shard's arrays; a row that does not exist gives any other row."""
    return jax.tree.map(lambda leaf: leaf.at[rows].get(mode="clip"), tree)


def write_rows(tree: PyTree, rows: Any, values: PyTree) -> PyTree:
    """Replace rows of one shard's arrays, and drop the `values` for rows beyond the end."""
    return jax.tree.map(lambda leaf, new: leaf.at[rows].set(new, mode="drop"), tree, values)


def _needs_exchange(tree: PyTree, indices: Any) -> bool:
    return sharding.spans_shards() and not isinstance(indices, slice) and bool(jax.tree.leaves(tree))
