"""Computation on only those devices of a group that take part in a round."""

import math
from collections.abc import Callable

import jax
import jax.numpy as jnp

from ddjax.backend import sharding
from ddjax.learning.draws import take_steps
from ddjax.learning.group import Group
from ddjax.types import PyTree


def update_sampled(
    function: Callable[[jax.Array, PyTree], PyTree],
    group: Group,
    sampled: jax.Array,
    stacked: PyTree,
    most: int,
    share: float,
) -> PyTree:
    """Replace the rows of the `sampled` devices in `stacked` by `function(row numbers [M], these rows)`.

    With several groups, or with churn, the number of these devices differs between rounds. A CPU therefore computes
    blocks of devices until none is left. An accelerator computes one block of the largest possible size.

    Args:
      function: function that keeps the shapes of the rows. It may also get rows whose results are dropped.
      group: the devices.
      sampled: `[n]` bool, the devices of the group that take part.
      stacked: pytree with leaves `[n, …]`.
      most: largest number of devices that can take part.
      share: usual fraction of the devices that take part.
    """
    width = most = min(most, group.size)
    if sharding.mesh_platform() == "cpu":
        shards = sharding.shard_count()
        width = min(most, shards * min(group.chunk or most, math.ceil(share * group.size / 2 / shards)))
    blocks = math.ceil(most / width)
    numbers = jnp.flatnonzero(sampled, size=blocks * width, fill_value=group.size).reshape(blocks, width)

    def update(stacked: PyTree, block: jax.Array) -> tuple[PyTree, tuple]:
        rows = jnp.minimum(numbers[block], group.size - 1)
        results = function(rows, jax.tree.map(lambda leaf: leaf[rows], stacked))
        return jax.tree.map(lambda leaf, new: leaf.at[numbers[block]].set(new, mode="drop"), stacked, results), ()

    return take_steps(update, stacked, -(-sampled.sum(dtype="int32") // width) if blocks > 1 else 1, blocks)[0]
