"""The upward pass of a compressed tree all-reduce, in which each device sends the sum of its subtree to its parent.

A device can compress its sum only after all its children have sent theirs. Each shard therefore goes through its own
devices level by level. A *stage* holds the devices whose paths to the root cross equally many borders between shards,
so the shards exchange messages only once per stage. In a shallow tree, each level is a stage instead, so that the
shards need not take turns.
"""

import math
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.backend import sharding
from ddjax.backend.exchange import read_rows, send_between_shards, write_rows
from ddjax.backend.plan import current_plan
from ddjax.mixing.base import compress_messages
from ddjax.mixing.compression import Compressor
from ddjax.networks.relays import Relays
from ddjax.stacked import select_devices, stacked_bytes, weighted_sum
from ddjax.types import PyTree

_NO_ROW = 2**30  # an index whose updates are dropped


class _Senders(NamedTuple):
    """The `n` devices of a shard; all attributes are `[n]`.

    Attributes:
      keys: the key with which each device compresses.
      parents: the row to which it adds its message.
      levels: its distance from the root; 0 for the root and for padding, which send nothing.
      stages: its stage.
    """

    keys: jax.Array
    parents: jax.Array
    levels: jax.Array
    stages: jax.Array


def sum_toward_root(compressor: Compressor, keys: jax.Array, x: PyTree, paths: Relays) -> PyTree:
    """Add up `x` `[n, …]` along a tree, compressing each partial sum with its sender's entry of `keys` `[n]`.

    Row 0 of the result is the sum that the root holds. Each other row is the compression error of its device.
    """
    count = len(keys)
    height = math.ceil(count / sharding.shard_count())
    width = min(height, current_plan().choose_sender_block(stacked_bytes(x)))
    senders = _Senders(keys, paths.parents, paths.distances, jnp.zeros(count, int))
    if sharding.spans_shards():
        senders = senders._replace(stages=_assign_stages(paths, height))
        return sharding.map_device_shards(partial(_send_in_stages, compressor, width), senders, x, senders)
    blocks, stages = _divide_levels(senders, width)
    needed = count - 1 if width == 1 else (stages == 0).sum()
    return _send_blocks(compressor, senders, blocks, 0, needed, x)


def _assign_stages(paths: Relays, height: int) -> jax.Array:
    """Return the stage `[n]` of each device, if each shard has `height` devices."""
    crossings = _count_crossings(paths.parents, height)
    is_shallow = paths.distances.max() <= 2 * crossings.max()
    return jnp.where(is_shallow, paths.distances, crossings)


def _count_crossings(parents: jax.Array, height: int) -> jax.Array:
    """Count the borders between shards on each device's path to the root, by pointer jumping."""

    def double(_: Any, paths: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
        crossings, ancestors = paths
        return crossings + crossings[ancestors], ancestors[ancestors]

    crosses = parents // height != jnp.arange(len(parents)) // height
    return jax.lax.fori_loop(0, len(parents).bit_length(), double, (crosses.astype(int), parents))[0]


def _divide_levels(senders: _Senders, width: int) -> tuple[jax.Array, jax.Array]:
    """Return the rows `[n, width]` that send together, in the order of sending, and the stage `[n]` of each block.

    The blocks at the end, which have no sender, get the stage −1.
    """
    order = jnp.lexsort((-senders.levels, -senders.stages))
    levels = senders.levels[order]
    stages = jnp.where(levels > 0, senders.stages[order], -1)
    if width == 1:
        return order[:, None], stages
    positions = jnp.arange(len(order))
    begins_level = (levels != jnp.roll(levels, 1)) | (stages != jnp.roll(stages, 1))
    ranks = positions - jax.lax.cummax(jnp.where(begins_level, positions, 0))
    columns = ranks % width
    numbers = (columns == 0).cumsum() - 1
    blocks = jnp.full((len(order), width), _NO_ROW, order.dtype).at[numbers, columns].set(order)
    return blocks, jnp.full_like(stages, -1).at[numbers].set(stages)


def _send_blocks(
    compressor: Compressor, senders: _Senders, blocks: jax.Array, start: Any, stop: Any, sums: PyTree
) -> PyTree:
    """Let the devices in `blocks[start:stop]` move their compressed sums to the rows of their parents."""

    def compress(key: jax.Array, branch: PyTree) -> PyTree:
        message = compress_messages(compressor, key, jax.tree.map(lambda leaf: leaf[None], branch))
        return jax.tree.map(lambda leaf: leaf[0], message)

    def send(number: jax.Array, sums: PyTree) -> PyTree:
        rows = blocks[number]
        parents = senders.parents.at[rows].get(mode="fill", fill_value=_NO_ROW)
        branches = read_rows(sums, rows)
        messages = jax.vmap(compress)(read_rows(senders.keys, rows), branches)
        errors = jax.tree.map(jnp.subtract, branches, messages)
        totals = _add_to_parents(sums, parents, messages)
        # With two separate updates, XLA copies the sums of all devices in every step.
        updates = jax.tree.map(partial(jnp.append, axis=0), errors, totals)
        return write_rows(sums, jnp.append(rows, parents), updates)

    return jax.lax.fori_loop(start, stop, send, sums)


def _add_to_parents(sums: PyTree, parents: jax.Array, messages: PyTree) -> PyTree:
    """Return the new sum of each message's parent, which includes the messages of all siblings."""
    if len(parents) > 1:
        # The padding may be the compression of a row of zeros, which need not be finite.
        messages = select_devices(parents != _NO_ROW, messages, jax.tree.map(jnp.zeros_like, messages))
        messages = weighted_sum(parents[:, None] == parents, messages)
    return jax.tree.map(jnp.add, read_rows(sums, parents), messages)


def _send_in_stages(compressor: Compressor, width: int, everyone: _Senders, x: PyTree, senders: _Senders) -> PyTree:
    """Do the work of one shard. Messages for other shards wait in `n` further rows, the outbox."""
    shard = jax.lax.axis_index(sharding.AXIS)
    height = len(senders.parents)
    outbox = height + jnp.arange(height)
    is_local = senders.parents // height == shard
    senders = senders._replace(parents=jnp.where(is_local, senders.parents % height, outbox))
    blocks, stages = _divide_levels(senders, width)
    homes = jnp.arange(len(everyone.parents)) // height
    parent_homes, parent_rows = jnp.divmod(everyone.parents, height)
    first_stage = everyone.stages.max()

    def read(sums: PyTree, devices: jax.Array) -> PyTree:
        return read_rows(sums, outbox[devices % height])

    def write(sums: PyTree, devices: jax.Array, messages: PyTree) -> PyTree:
        parents = parent_rows.at[devices].get(mode="fill", fill_value=_NO_ROW)
        return jax.tree.map(lambda leaf, new: leaf.at[parents].add(new, mode="drop"), sums, messages)

    def run_stage(number: jax.Array, sums: PyTree) -> PyTree:
        stage = first_stage - number
        sums = _send_blocks(compressor, senders, blocks, (stages > stage).sum(), (stages >= stage).sum(), sums)
        destinations = jnp.where(everyone.stages == stage, parent_homes, homes)
        return send_between_shards(read, write, sums, homes, destinations)

    sums = jax.tree.map(lambda leaf: jnp.concatenate([leaf, jnp.zeros_like(leaf)]), x)
    sums = jax.lax.fori_loop(0, first_stage + 1, run_stage, sums)
    return jax.tree.map(lambda leaf: leaf[:height], sums)
