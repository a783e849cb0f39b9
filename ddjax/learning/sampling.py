"""Computation on only those devices of a group that take part in a round."""

import math
from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp

from ddjax.backend import sharding
from ddjax.backend.exchange import put_rows, read_rows, take_rows, write_rows
from ddjax.backend.plan import current_plan
from ddjax.learning.draws import take_steps
from ddjax.learning.group import Group
from ddjax.stacked import select_devices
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
    blocks of devices until none is left. So do several accelerators, each with its own devices, so that no row moves. A
    single accelerator computes one block of the largest possible size.

    Args:
      function: function that keeps the shapes of the rows. It may also get rows whose results are dropped.
      group: the devices.
      sampled: `[n]` bool, the devices of the group that take part.
      stacked: pytree with leaves `[n, …]`.
      most: largest number of devices that can take part.
      share: usual fraction of the devices that take part.
    """
    if group.learner.protected:  # DP-SGD needs one call, which lists no device twice
        rows = sharding.replicate_stacked(jnp.sort(jnp.argsort(~sampled)[:most]))
        before = take_rows(stacked, rows)
        return put_rows(stacked, rows, select_devices(sampled[rows], function(rows, before), before))
    shards = sharding.shard_count()
    height = math.ceil(group.size / shards)
    width = most = min(most, height)
    if shards > 1:
        width = min(most, math.ceil(share * height / 3))
    elif current_plan().hardware.has_cheap_loops:
        width = min(most, group.chunk or most, math.ceil(share * height / 2))
    blocks = math.ceil(most / width)
    by_shard = sharding.replicate_stacked(sharding.pad_to_shards(sampled).reshape(shards, height))
    numbers = jax.vmap(partial(jnp.flatnonzero, size=blocks * width, fill_value=height))(by_shard)
    numbers = numbers.reshape(shards, blocks, width)
    firsts = height * jnp.arange(shards)[:, None]

    def update(block: jax.Array, stacked: PyTree) -> PyTree:
        local = sharding.replicate_stacked(numbers[:, block])
        rows = jnp.minimum(firsts + jnp.minimum(local, height - 1), group.size - 1)
        selection = sharding.map_device_shards(lambda _, rows, part: read_rows(part, rows), (), local.ravel(), stacked)
        results = function(rows.ravel(), selection)
        return sharding.map_device_shards(lambda _, *parts: write_rows(*parts), (), stacked, local.ravel(), results)

    needed = -(-by_shard.sum(1, dtype="int32").max() // width) if blocks > 1 else 1
    if shards > 1:
        return jax.lax.fori_loop(0, needed, update, stacked)
    return take_steps(lambda stacked, block: (update(block, stacked), ()), stacked, needed, blocks)[0]
