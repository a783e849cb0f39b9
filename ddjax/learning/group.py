"""Groups of devices that have the same model architecture.

This module decides how computations are vectorized over devices, and how many devices are computed at a time.

The chunk for training is separate from `Group.chunk`. Only training suffers from large minibatches and unequal numbers
of steps, so evaluations stay vectorized.
"""

import math
import operator
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.backend import sharding
from ddjax.backend.eager import abstract_key, is_eager
from ddjax.backend.footprint import peak_bytes, unpadded_bytes
from ddjax.backend.offsets import Offsets
from ddjax.backend.plan import current_plan
from ddjax.backend.sharding import map_device_shards
from ddjax.backend.unstable import open_program
from ddjax.models import MODELS
from ddjax.models.sparse import SparseEntry
from ddjax.types import Learner, PyTree

_PADDED_BYTES = 2**24  # of a CPU's chunk, if a computation may pad each device to a far larger one


class Group(NamedTuple):
    """Devices of one architecture.

    Attributes:
      learner: the model, loss and optimizer that all these devices use.
      size: number of devices.
      chunk: number of simulated devices that each JAX device (a CPU or an accelerator) processes at a time, with
        `vmap`. With `None`, a CPU takes all its simulated devices at once, and an accelerator takes as many as fit in
        memory.

    Examples:
      >>> group = ddjax.Group(learner, size=8)
      >>> ddjax.Population([group, ddjax.Group(learner, size=4)], batch_size=16).size
      12
    """

    learner: Learner
    size: int
    chunk: int | None = None

    def map(
        self, function: Callable[..., tuple[PyTree, PyTree]], shared: PyTree, carried: PyTree, *arguments: PyTree
    ) -> tuple[PyTree, PyTree]:
        """Apply `function`, `(shared, carried, *arguments) → (carried, output)`, to each device of the group.

        `carried` and `arguments` are pytrees with a leading device axis, and each call gets the slice of one device.
        `carried` is updated in place, a chunk of devices at a time, so there are never two full copies of it in memory.
        The function must not close over a traced array; pass values that are the same for all devices in `shared`.

        Returns:
          The updated `carried` and the outputs, both with a leading device axis.
        """
        total = jax.tree.leaves((carried, arguments))[0].shape[0]
        shards = sharding.shard_count()
        if is_eager() and shards == 1:  # without `vmap`, the function sees real arrays
            rows = (jax.tree.map(operator.itemgetter(n), (carried, *arguments)) for n in range(total))
            return jax.tree.map(lambda *leaves: jnp.stack(leaves), *(function(shared, *row) for row in rows))
        has_dummies = total % shards != 0  # they pad the shards to equal sizes
        # A core that skips its dummy devices helps the others with their convolutions.
        skips_dummies = has_dummies and self.chunk == 1 and current_plan().hardware.has_cheap_loops
        apply_on_shard = partial(self._map_shard, function, total if skips_dummies else None)
        return map_device_shards(apply_on_shard, shared, carried, *arguments)

    def _map_shard(self, function: Callable, total: int | None, shared: PyTree, carried: PyTree, *arguments: PyTree):
        """Apply `function` to one shard's devices, a chunk at a time.

        If the `total` of all shards is given, each chunk has one device, and the loop skips the dummy devices.
        """
        real_devices = None
        if total is not None:
            rows = math.ceil(total / sharding.shard_count())
            real_devices = jnp.clip(total - rows * jax.lax.axis_index(sharding.AXIS), 0, rows)
        function = jax.vmap(partial(function, shared))
        devices = jax.tree.leaves((carried, arguments))[0].shape[0]
        max_chunk = self.chunk or self._fitting(devices, function, carried, *arguments)
        nodes = jax.tree.leaves(arguments, is_leaf=lambda node: isinstance(node, Offsets))
        if not current_plan().memory and any(isinstance(node, Offsets) for node in nodes):
            fitting = _PADDED_BYTES // max(1, _estimate_device_bytes(function, carried, *arguments))
            max_chunk = min(max_chunk, max(1, fitting))
        if devices <= max_chunk and real_devices is None:
            return function(carried, *arguments)
        size = _choose_even_chunk(devices, max_chunk)
        function = jax.jit(function, inline=True)  # so that the loop reuses the trace that finds the shapes

        def select(start: Any, size: int, carried: PyTree) -> PyTree:
            return jax.tree.map(lambda leaf: jax.lax.dynamic_slice_in_dim(leaf, start, size), (carried, *arguments))

        def apply(start: Any, size: int, carried: PyTree, outputs: PyTree):
            def put(leaf, values):
                return jax.lax.dynamic_update_slice_in_dim(leaf, values, start, 0)

            new_carried, part_outputs = function(*select(start, size, carried))
            return jax.tree.map(put, carried, new_carried), jax.tree.map(put, outputs, part_outputs)

        shapes = jax.eval_shape(function, *jax.eval_shape(partial(select, 0, size), carried))[1]
        outputs = jax.tree.map(lambda shape: jnp.zeros((devices, *shape.shape[1:]), shape.dtype), shapes)
        full_chunks = devices // size
        count = full_chunks if real_devices is None else real_devices
        state = jax.lax.fori_loop(0, count, lambda i, carry: apply(i * size, size, *carry), (carried, outputs))
        if remainder := devices % size:
            state = apply(full_chunks * size, remainder, *state)
        return state

    @staticmethod
    def _fitting(devices: int, function: Callable, *arguments: PyTree) -> int:
        """Find the number of devices to vectorize at a time if no chunk size is given."""
        if not (plan := current_plan()).memory:
            return devices
        return plan.fit_into_memory(devices, _estimate_device_bytes(function, *arguments))


def _estimate_device_bytes(function: Callable, *arguments: PyTree) -> int:
    """Estimate the peak memory of a vectorized function for one device."""
    shapes = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct((1, *leaf.shape[1:]), leaf.dtype), arguments)
    program = open_program(jax.make_jaxpr(function)(*shapes))
    return peak_bytes(program, size=current_plan().count_bytes)


def _choose_even_chunk(devices: int, max_chunk: int) -> int:
    """Return a chunk size of at most `max_chunk` that divides the devices as evenly as possible."""
    # A remainder needs its own compiled program, so prefer a divisor of the number of devices, unless it is much
    # smaller.
    too_small = max(1, (max_chunk - 1) // 2)
    for size in range(max_chunk, too_small, -1):
        if devices % size == 0:
            return size
    chunks = math.ceil(devices / max_chunk)
    return math.ceil(devices / chunks)


def choose_chunk_size(model: str, learner: Learner, distills: bool = False) -> int | None:
    """Choose `Group.chunk`, the number of devices to vectorize at a time, for the hardware of the current JAX mesh.

    Args:
      model: name of a model in `models.MODELS`.
      learner: learner of that model.
      distills: whether devices also train on a reference minibatch in each step.

    Returns:
      The number, or `None` to take as many devices as fit in memory.

    Examples:
      On a CPU, the parameters of a chunk fit in the cache of a core:

      >>> model = ddjax.build_model("mlp", (8, 8), 10)
      >>> learner = ddjax.supervised_learner(model, optax.sgd(0.05))
      >>> ddjax.Group(learner, 100, chunk=choose_chunk_size("mlp", learner)).chunk
      16
    """
    if isinstance(MODELS[model], SparseEntry):
        return None
    device = jax.eval_shape(learner.init, abstract_key())
    return current_plan().choose_device_chunk(
        MODELS[model].convolutional,
        sum(map(unpadded_bytes, jax.tree.leaves(device.params))),
        distills,
    )
