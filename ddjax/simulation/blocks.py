"""Predictions of many devices on many examples, computed for one block of devices and examples at a time.

An evaluation finds an algorithm's models by passing a marker through its `predict`. Users' algorithms get blocks of
devices without a new hook, and a `predict` that computes anything itself is never bypassed.
"""

import dataclasses
import math
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import sharding
from ddjax.backend.footprint import KERNEL_PRIMITIVE, outline_program, peak_bytes, unpadded_bytes
from ddjax.backend.plan import current_plan
from ddjax.backend.purposes import is_tracing_for
from ddjax.backend.unstable import open_program
from ddjax.learning.batch_axes import pools_examples
from ddjax.learning.prediction import GroupModels, find_models
from ddjax.types import PyTree

# `x [B, …] → [n, B, K]`, what `Learner.predict` returns for each of `n` models.
Predict = Callable[[Any], jax.Array]

_CLASSES = 256  # a soft decision counts once per this many classes, and at least once
_IMAGES = 64  # examples at a time in the CPU kernels, whose activations take up to a megabyte per example
_VALUES = 2**23  # of the inputs that a CPU evaluates at a time
_POOLED = 512  # examples at a time on any number of GPUs or TPUs, if a model's results depend on its batch
_MANY = 64  # devices from which blocks of devices save more time than their compilation takes


@dataclasses.dataclass(frozen=True)
class GroupBlocks:
    """Models of `M` consecutive devices, in blocks of equal size.

    Attributes:
      select: function from the number of a block, which may be traced, to the `Predict` of its models.
      count: number of blocks.
      size: number `n` of models in a block.
      slots: `[M]` position of each device's model among the `count · n` models of all blocks. Devices with equal models
        may share a slot, and the slots of no device are padding.
      needed: number of leading blocks in which `slots` lie; it may be traced.
    """

    select: Callable[[Any], Predict]
    count: int
    size: int
    slots: Any
    needed: Any

    def scan(self, function: Callable, carry: PyTree, weights: jax.Array) -> tuple[PyTree, PyTree]:
        """Do the work of `DeviceBlocks.scan` for these devices."""
        weights = jax.ops.segment_sum(weights, self.slots, self.count * self.size).reshape(self.count, self.size)

        def compute(carry: PyTree, number: Any) -> tuple[PyTree, PyTree]:
            return function(carry, self.select(number), weights[number])

        if self.count == 1:
            carry, results = compute(carry, 0)
        else:
            carry, results = _scan_leading(compute, carry, self.count, self.needed)
            results = jax.tree.map(lambda leaf: jax.lax.collapse(leaf, 0, 2), results)
        return carry, jax.tree.map(lambda leaf: leaf[self.slots], results)

    def map_held(self, function: Callable, block: int, holders: jax.Array, *examples: Any) -> PyTree:
        """Do the work of `DeviceBlocks.map_held`; the result is arbitrary for `holders` outside `[0, M)`."""
        total = len(holders)
        is_member = (holders >= 0) & (holders < len(self.slots))
        numbers, rows = jnp.divmod(jnp.asarray(self.slots)[holders], self.size)
        numbers = jnp.where(is_member, numbers, self.count)
        places, owners, needed = _pack_by_owner(numbers, self.count, block)
        packed = jnp.zeros(len(owners) * block, int).at[places].set(jnp.arange(total), mode="drop").reshape(-1, block)

        def compute(carry: tuple, number: jax.Array) -> tuple[tuple, PyTree]:
            chosen = packed[number]
            results = function(self.select(owners[number]), *(array[chosen] for array in examples))
            holds = rows[chosen] == jnp.arange(self.size)[:, None]
            return carry, jax.tree.map(lambda leaf: jnp.where(holds, leaf, 0).sum(0), results)

        _, results = _scan_leading(compute, (), len(owners), needed)
        return jax.tree.map(lambda leaf: leaf.ravel()[places], results)


@dataclasses.dataclass(frozen=True)
class DeviceBlocks:
    """Models of all `N` devices, in blocks; see `divide_devices`.

    Attributes:
      groups: the blocks of each architecture, in the order of the devices.
      load: number of soft decisions per example, from which a CPU chooses how many examples it takes at a time.
    """

    groups: list[GroupBlocks]
    load: int

    @property
    def devices(self) -> int:
        """Number of devices `N`."""
        return sum(len(group.slots) for group in self.groups)

    @property
    def is_single(self) -> bool:
        """Whether there is only one block."""
        return sum(group.count for group in self.groups) == 1

    def stand_for(self, devices: int) -> DeviceBlocks:
        """Let a single model take as many examples at a time as a model that so many devices share."""
        return dataclasses.replace(self, load=self.load * min(devices, _MANY))

    def choose_example_block(self, x: Any) -> int:
        """Choose how many of the inputs `x` a block of devices takes at a time."""
        return min(_choose_block_size(group.select(0), self.load, x) for group in self.groups)

    def scan(self, function: Callable, carry: PyTree, mask: jax.Array | None = None) -> tuple[PyTree, PyTree]:
        """Loop over the blocks of devices; return the last carry, and the results `[N, …]` of all devices.

        Args:
          function: `(carry, predict, weights [n]) → (carry, results [n, …])`. A weight is the number of devices for
            which a model stands. The predictions of a model with the weight 0 need not be finite.
          carry: initial carry.
          mask: `[N]` bool, the devices that count in the weights; `None` for all.
        """
        weights = jnp.ones(self.devices) if mask is None else jnp.asarray(mask, float)
        parts = []
        for group in self.groups:
            leading, weights = jnp.split(weights, [len(group.slots)])
            carry, results = group.scan(function, carry, leading)
            parts.append(results)
        return carry, jax.tree.map(lambda *leaves: jnp.concatenate(leaves), *parts)

    def map(self, function: Callable[[Predict], PyTree]) -> PyTree:
        """Apply `function(predict) → [n, …]` to each block of devices; return the results `[N, …]`."""
        return self.scan(lambda carry, predict, weights: (carry, function(predict)), ())[1]

    def average(self, function: Callable, *examples: Any, block: int | None = None) -> PyTree:
        """Return each device's mean `[N]` of `function(predict, *examples) → [n, B]` over all examples.

        The first array of `examples` holds the inputs, and `block` replaces the automatic choice of `B`.
        """
        block = block or self.choose_example_block(examples[0])

        def average_block(predict: Predict) -> PyTree:
            values = map_examples(partial(function, predict), block, *examples)
            return jax.tree.map(lambda leaf: leaf.sum(-1) / leaf.shape[-1], values)

        return self.map(average_block)

    def map_held(self, function: Callable, holders: jax.Array, *examples: Any) -> PyTree:
        """Return, for each of `P` examples, the value of `function(predict, *examples) → [n, B]` for its holder.

        `holders` `[P]` are numbers of devices. A block of devices gets only the examples that its devices hold, apart
        from padding, so the work does not grow with `N · P`.
        """
        largest = self.choose_example_block(examples[0])
        if self.is_single:  # nothing needs sorting
            (group,) = self.groups

            def compute(slots: jax.Array, *block: Any) -> PyTree:
                holds = slots == jnp.arange(group.size)[:, None]
                return jax.tree.map(lambda leaf: jnp.where(holds, leaf, 0).sum(0), function(group.select(0), *block))

            return map_examples(compute, largest, jnp.asarray(group.slots)[holders], *examples)
        results = None
        for group in self.groups:
            held_per_block = math.ceil(len(holders) * len(group.slots) / self.devices / group.count)
            part = group.map_held(function, min(largest, held_per_block), holders, *examples)
            results = part if results is None else jax.tree.map(partial(jnp.where, holders >= 0), part, results)
            holders = holders - len(group.slots)
        return results


def divide_devices(
    predict: Predict,
    devices: int,
    x: Any,
    *,
    num_outputs: int | None = None,
    may_be_equal: bool = False,
) -> DeviceBlocks:
    """Divide the devices behind an algorithm's `predict` into blocks whose parameters stay in cache.

    A few devices form a single block. So do those of a `predict` whose models are unknown (see `find_models`).

    Args:
      predict: `x [B, …] → [N, B, K]`.
      devices: number of devices `N`.
      x: `[T, …]` inputs, of which only the shape and the dtype are used.
      num_outputs: `K`, if it is known; this saves a trace.
      may_be_equal: whether to compare the parameters of a group's devices, and to compute only one block if all are
        equal, as at the start or after an all-reduce.
    """
    load = devices * max(1, num_outputs // _CLASSES) if num_outputs else decisions_per_example(predict, x)
    is_single_block = devices < _MANY
    models = None if is_single_block else find_models(predict)
    if models is None:
        return DeviceBlocks([GroupBlocks(lambda number: predict, 1, devices, np.arange(devices), 1)], load)
    groups = [_divide_models(group, min(devices, _choose_device_block(group, x)), may_be_equal) for group in models]
    at_once = max(_MANY, *(group.size // sharding.shard_count() for group in groups))
    return DeviceBlocks(groups, load // devices * at_once)


def _choose_device_block(models: GroupModels, x: Any) -> int:
    """Choose how many of a group's models each accelerator evaluates at a time."""
    if models.is_shared:
        return 1
    if models.is_single_layer and jnp.issubdtype(x.dtype, jnp.signedinteger):
        return models.size  # tokens and sparse inputs read few weights, whereas a block would copy all
    parameter_bytes = sum(map(unpadded_bytes, jax.tree.leaves(models.devices.params))) // models.size
    size = current_plan().choose_evaluation_chunk(parameter_bytes)
    return size if models.is_single_layer else min(size, models.group.chunk or size)


def _divide_models(models: GroupModels, max_size: int, may_be_equal: bool) -> GroupBlocks:
    """Make blocks that take up to `max_size` models from each shard, so that no parameters move between shards."""
    if models.is_shared:
        single = models._replace(group=models.group._replace(size=1))
        return GroupBlocks(lambda number: single.predict, 1, 1, np.zeros(models.size, int), 1)
    shards = sharding.shard_count()
    per_shard = math.ceil(models.size / shards)
    count = math.ceil(per_shard / max_size)
    size = math.ceil(per_shard / count)
    last_start = per_shard - size  # the last block may overlap the one before it
    padded = sharding.pad_to_shards(models.devices)

    def slice_shard(start: jax.Array, devices: PyTree) -> PyTree:
        return jax.tree.map(lambda leaf: jax.lax.dynamic_slice_in_dim(leaf, start, size), devices)

    def select(number: Any) -> Predict:
        devices = sharding.map_device_shards(slice_shard, jnp.minimum(number * size, last_start), padded)
        return models._replace(devices=devices).predict

    shard, row = np.divmod(np.arange(models.size), per_shard)
    number = row // size
    start = np.minimum(number * size, last_start)
    slots = (number * shards + shard) * size + row - start
    blocks = GroupBlocks(select, count, shards * size, slots, count)
    # Equal models have different derivatives.
    if not may_be_equal or count == 1 or is_tracing_for("differentiation"):
        return blocks
    are_equal = jnp.stack([(leaf == leaf[:1]).all() for leaf in jax.tree.leaves(models.devices.params)]).all()
    return dataclasses.replace(blocks, slots=jnp.where(are_equal, 0, slots), needed=jnp.where(are_equal, 1, count))


def _scan_leading(function: Callable, carry: PyTree, count: int, needed: Any) -> tuple[PyTree, PyTree]:
    """Scan `function` over the numbers below `count`; it may be skipped from the number `needed` on."""
    if isinstance(needed, int) or is_tracing_for("differentiation"):
        return jax.lax.scan(function, carry, jnp.arange(count))
    function = jax.jit(function, inline=True)  # so that the loop reuses the trace that finds the shapes

    def step(number: jax.Array, state: tuple[PyTree, PyTree]) -> tuple[PyTree, PyTree]:
        carry, results = state
        carry, row = function(carry, number)
        return carry, jax.tree.map(partial(_put_row, number), results, row)

    first = jnp.int32(0)
    _, shapes = jax.eval_shape(function, carry, first)
    results = jax.tree.map(lambda shape: jnp.zeros((count, *shape.shape), shape.dtype), shapes)
    return jax.lax.fori_loop(first, jnp.int32(needed), step, (carry, results))


def _put_row(number: jax.Array, rows: jax.Array, row: jax.Array) -> jax.Array:
    """Return `rows.at[number].set(row)` without its checks of the index, each of which a CPU compiles as a kernel."""
    return jax.lax.dynamic_update_index_in_dim(rows, row, number, 0, allow_negative_indices=False)


def _pack_by_owner(owners: jax.Array, count: int, block: int) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Pack `P` examples into rows of `block` places, such that all examples in a row have the same owner.

    `owners` `[P]` are numbers below `count`. Examples that have the number `count` are placed behind the rows in use.

    Returns:
      The place `[P]` of each example in the flattened rows, the owner of each row, and the number of rows in use.
    """
    sizes = jnp.bincount(owners, length=count + 1)
    padding = -sizes % block
    padding_before = padding.cumsum() - padding
    ranks = owners.argsort().argsort()
    rows = (sizes + padding)[:count] // block
    max_rows = len(owners) // block + count
    row_owners = jnp.repeat(jnp.arange(count), rows, total_repeat_length=max_rows)
    return ranks + padding_before[owners], row_owners, rows.sum()


def decisions_per_example(predict: Callable[[jax.Array], jax.Array], x: jax.Array) -> int:
    """Count the soft decisions that all devices compute for one example, to choose the evaluation batch size.

    A soft decision over many classes takes more memory, so it counts once per `_CLASSES` classes.
    """
    s = jax.eval_shape(predict, jax.ShapeDtypeStruct((1, *x.shape[1:]), x.dtype))
    return s.shape[0] * max(1, s.shape[-1] // _CLASSES)


def map_in_blocks(function: Callable, devices: int, *examples: jax.Array) -> PyTree:
    """Apply `function` to the examples in batches (blocks), and concatenate its results along their last axis.

    Args:
      function: function that takes one block from each array in `examples`.
      devices: number of soft decisions that `function` computes per example; see `decisions_per_example`.
      examples: arrays `[M, …]`.
    """
    return map_examples(function, _choose_block_size(function, devices, *examples), *examples)


def map_examples(function: Callable, block: int, *examples: Any) -> PyTree:
    """Apply `function` to `block` examples at a time, and concatenate its results along their last axis."""
    size = examples[0].shape[0]
    # All blocks need one shape, so the last one repeats the first examples, whose results `join` cuts off.
    rows = jnp.arange(math.ceil(size / block) * block).reshape(-1, block) % size

    def join(parts: jax.Array) -> jax.Array:
        return jnp.moveaxis(parts, 0, -2).reshape(*parts.shape[1:-1], -1)[..., :size]

    return jax.tree.map(join, jax.lax.map(lambda r: function(*(e[r] for e in examples)), rows))


def _choose_block_size(function: Callable, devices: int, *examples: jax.Array) -> int:
    size = examples[0].shape[0]
    plan = current_plan()
    if plan.hardware.evaluated_decisions is None:
        # With only a few examples, a copy of the parameters would count as memory that each example needs.
        sample = [jax.ShapeDtypeStruct(example.shape, example.dtype) for example in examples]
        peak = peak_bytes(open_program(jax.make_jaxpr(function)(*sample)), sharding.shard_count(), plan.count_bytes)
        # A block takes half of the memory that a chunk of devices may take in a round; a larger block is no faster.
        block = plan.fit_into_memory(size, 2 * peak / sharding.shard_count() / size)
        return _POOLED if block > _POOLED and pools_examples(function, *examples) else block
    fitting = min(plan.hardware.evaluated_decisions // devices, _VALUES // max(1, math.prod(examples[0].shape[1:])))
    block = min(size, max(16, fitting))
    if block > _IMAGES:
        # Slices have the very types of the blocks, so that the evaluation can reuse this trace of the models.
        program = jax.make_jaxpr(lambda *arrays: function(*(array[:_IMAGES] for array in arrays)))(*examples)
        if any(name == KERNEL_PRIMITIVE for name, *_ in outline_program(program)):
            block = _IMAGES
    return block
