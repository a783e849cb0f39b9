"""Sharding of the simulated devices over a one-dimensional `jax.sharding.Mesh`.

The mesh may consist of accelerators, on one or several hosts, or of JAX's CPU devices.

Sharding changes no result, apart from the order in which a few sums over devices are computed. Everything that belongs
to one device is computed on one shard. If the number of devices is not a multiple of the number of shards, dummy
devices are added as padding, and are removed before any other code sees them. The functions use the *ambient mesh*,
which `Simulation` sets with `jax.set_mesh`. Without a mesh, everything runs on one accelerator.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from ddjax.backend.plan import current_plan
from ddjax.types import PyTree

AXIS = "devices"

# Array elements that CPU host devices exchange at a time: few enough to stay in cache, but enough to be worth an
# exchange.
_BLOCK = 2**18
VECTOR = 16  # numbers in the widest vector register of a CPU; fewer columns are not worth dividing


def make_device_mesh(accelerators: Sequence[jax.Device] | None = None) -> Mesh:
    """Make a one-dimensional mesh of accelerators; by default from all accelerators of all processes.

    The accelerators of a slice are adjacent, in the order that JAX finds best for their links. For CPUs and GPUs, XLA
    counts each machine as a slice.
    """
    slices: dict[int, list[jax.Device]] = {}
    for accelerator in accelerators or jax.devices():
        slices.setdefault(getattr(accelerator, "slice_index", 0), []).append(accelerator)
    axis_types = (jax.sharding.AxisType.Auto,)
    meshes = [jax.make_mesh((len(part),), (AXIS,), axis_types, devices=part) for part in slices.values()]
    return Mesh(np.concatenate([mesh.devices for mesh in meshes]), (AXIS,), axis_types=axis_types)


def shard_count() -> int:
    """Return the number of accelerators in the current mesh (see `jax.set_mesh`); 1 if no mesh is set."""
    return jax.sharding.get_abstract_mesh().shape.get(AXIS, 1)


def spans_shards() -> bool:
    """Return whether the code that is being traced has several shards to divide its work among."""
    return shard_count() > 1 and AXIS not in jax.sharding.get_abstract_mesh().manual_axes


def count_rows(tree: PyTree) -> int:
    """Return the length `N` of the leading axis of a pytree with leaves `[N, …]`."""
    return jax.tree.leaves(tree)[0].shape[0]


def replicated_sharding(mesh: Mesh) -> NamedSharding:
    """Return the sharding that replicates an array on every accelerator."""
    return NamedSharding(mesh, P())


def leading_axis_sharding(mesh: Mesh) -> NamedSharding:
    """Return the sharding that splits the leading axis evenly over the accelerators."""
    return NamedSharding(mesh, P(AXIS))


def stacked_shardings(mesh: Mesh, tree: PyTree) -> PyTree:
    """Return the sharding in which each leaf of `tree` is stored between calls of a compiled function.

    A leaf (an array or its shape) is split along its leading axis if that axis divides evenly over the accelerators.
    Any other leaf is replicated between calls, and sharded only inside a call.
    """

    def layout(leaf) -> NamedSharding:
        even = leaf.ndim > 0 and leaf.shape[0] % mesh.size == 0
        return leading_axis_sharding(mesh) if even else replicated_sharding(mesh)

    return jax.tree.map(layout, tree)


def replicate_stacked(tree: PyTree) -> PyTree:
    """Replicate stacked arrays `[N, …]` (one row per simulated device) on every accelerator of the current mesh.

    Use this only for small arrays, such as indices; before a loop over models, use `shard_by_column`.
    """
    return jax.lax.with_sharding_constraint(tree, P()) if spans_shards() else tree


def shard_by_device(tree: PyTree) -> PyTree:
    """Give each shard some rows of traced arrays `[N, …]`, as `map_device_shards` does."""
    return jax.lax.with_sharding_constraint(tree, P(AXIS)) if spans_shards() else tree


def shard_by_column(tree: PyTree) -> PyTree:
    """Give each shard all rows of traced arrays `[N, …]`, but only a part of their longest other axis.

    XLA then reads, writes and combines rows without any exchange, whatever their indices are.
    """

    def constrain(leaf: jax.Array) -> jax.Array:
        if leaf.size < len(leaf) * VECTOR:
            return replicate_stacked(leaf)
        axis = 1 + int(np.argmax(leaf.shape[1:]))
        return jax.lax.with_sharding_constraint(leaf, P(*[None] * axis, AXIS))

    return jax.tree.map(constrain, tree) if spans_shards() else tree


def place_on_mesh(tree: PyTree, layout: PyTree) -> PyTree:
    """Place arrays on a mesh; every process must pass the same arrays.

    If any leaf is a `jax.ShapeDtypeStruct`, all leaves are returned as `jax.ShapeDtypeStruct`s, so no accelerator is
    needed.

    Args:
      tree: pytree of arrays.
      layout: one sharding for all arrays, or a pytree with a sharding for each.
    """

    def put(leaf: Any, layout: jax.sharding.Sharding) -> Any:
        if by_shape:
            return jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=layout)
        if isinstance(leaf, jax.Array) and leaf.sharding == layout:
            return leaf
        same_layout = isinstance(leaf, jax.Array) and leaf.sharding.is_equivalent_to(layout, leaf.ndim)
        if same_layout or layout.is_fully_addressable:
            return jax.device_put(leaf, layout)
        # `device_put` would gather the array from every process, to compare the copies.
        host = np.asarray(leaf)
        return jax.make_array_from_callback(host.shape, layout, lambda index: host[index])

    by_shape = any(isinstance(leaf, jax.ShapeDtypeStruct) for leaf in jax.tree.leaves(tree))
    layouts = jax.tree.map(lambda _: layout, tree) if isinstance(layout, jax.sharding.Sharding) else layout
    return jax.tree.map(put, tree, layouts)


def to_host(x: Any) -> np.ndarray:
    """Copy an array to NumPy in every process; parts that other processes hold are gathered."""
    if isinstance(x, jax.Array) and not (x.is_fully_addressable or x.is_fully_replicated):
        mesh: Any = x.sharding.mesh  # type: ignore[attr-defined]
        x = jax.jit(lambda x: x, out_shardings=replicated_sharding(mesh))(x)
    return np.asarray(x)


def map_device_shards(function: Callable[..., PyTree], shared: PyTree, *arguments: PyTree) -> PyTree:
    """Call `function` on every shard, passing it only the rows of `arguments` that belong to that shard's devices.

    Args:
      function: function that is called as `function(shared, *arguments)`. It takes leaves `[n, …]` for any `n`, treats
        each device independently, and returns leaves `[n, …]`. It must not close over a traced array.
      shared: values that are the same for all devices. Sharded `Examples` are an exception: each shard gets only its
        own rows of them.
      arguments: pytrees with leaves `[N, …]`.

    Raises:
      ValueError: the private examples were sharded for a number of devices that does not match `arguments`.
    """
    if not spans_shards():
        return function(shared, *arguments)
    devices = count_rows(arguments)
    sharded, padded = _shard_function(function, shared, arguments)
    return jax.tree.map(lambda leaf: leaf[:devices], sharded(shared, *padded))


def map_padded_shards(function: Callable[..., PyTree], shared: PyTree, *arguments: PyTree) -> PyTree:
    """Do the work of `map_device_shards` on several shards, but keep all rows of the results."""
    sharded, padded = _shard_function(function, shared, arguments)
    return sharded(shared, *padded)


def _shard_function(function: Callable[..., PyTree], shared: PyTree, arguments: tuple) -> tuple[Callable, tuple]:
    """Return `function` mapped over the shards, and its `arguments` with equally many rows for all shards."""
    devices = count_rows(arguments)
    padded = pad_to_shards(arguments)

    def is_spread(node: Any) -> bool:
        return getattr(node, "spread", False) is True

    def choose_specs(node: Any) -> Any:
        return jax.tree.map(lambda leaf: P(AXIS) if is_spread(node) and leaf.ndim else P(), node)

    for node in jax.tree.leaves(shared, is_leaf=is_spread):
        if is_spread(node) and devices not in node.layout:
            raise ValueError(
                f"private examples are spread for groups of {node.layout} devices, but {devices} devices are mapped; "
                "the state of an algorithm must have `devices`, a stacked pytree for each group of one architecture"
            )
    split = jax.tree.map(choose_specs, shared, is_leaf=is_spread)
    specs = (split, *(P(AXIS) for _ in arguments))
    return jax.shard_map(function, in_specs=specs, out_specs=P(AXIS), check_vma=False), padded


def add_halo_rows(x: jax.Array, before: int, after: int) -> jax.Array:
    """Extend `x` with rows from the preceding and following shards (a halo), treating the shards as a ring.

    Call this function within `map_device_shards`.

    Args:
      x: rows of this shard; every shard has the same number of rows.
      before: number of rows to put before `x`, at most the total number of rows on all shards.
      after: number of rows to put after `x`, with the same limit.
    """
    shards = shard_count()
    rows = len(x)

    def distant_rows(count: int, distance: int) -> list[jax.Array]:
        """Fetch `count` rows from other shards, starting with the shard at offset `distance` and moving outwards.

        Each of these shards sends all its rows, except the farthest, which sends only as many as are still needed.
        """
        parts = []
        while count > 0:
            if count >= rows:
                part = x
            elif distance > 0:
                part = x[:count]
            else:
                part = x[-count:]
            routes = [((to + distance) % shards, to) for to in range(shards)]
            parts.append(jax.lax.ppermute(part, AXIS, routes) if distance % shards else part)
            count = count - rows
            distance = distance + (1 if distance > 0 else -1)
        return parts

    return jnp.concatenate([*reversed(distant_rows(before, -1)), x, *distant_rows(after, 1)])


def prefers_halo(devices: int, shards: int, before: int, after: int) -> bool:
    """Return whether a halo with so many rows moves no more bytes than `map_column_shards`."""
    padding = -devices % shards
    return 0 < before + after <= 2 * devices * (shards - 1) / shards**2 - 2 * padding


def map_neighborhoods(
    function: Callable[..., PyTree], x: jax.Array, reach: int, senders: jax.Array, *arguments: PyTree
) -> PyTree:
    """Compute `function(x, senders, *arguments)` by device, giving each shard only the rows of `x` near its own.

    Args:
      function: function as in `map_device_shards`, which reads `x` only at the rows `senders`.
      x: `[N, …]`.
      reach: largest distance between a device and its senders, counted around the ring of device numbers.
      senders: `[N, d]`. A sender beyond the `reach` stands for an arbitrary row.
      arguments: pytrees with leaves `[N, …]`.
    """
    shards = shard_count()
    reach += -len(x) % shards  # the padding lies between the last device and the first

    def apply_on_shard(_: tuple, x: jax.Array, senders: jax.Array, *arguments: PyTree) -> PyTree:
        first = jax.lax.axis_index(AXIS) * len(x) - reach
        extended = add_halo_rows(x, reach, reach)
        rows = (senders - first) % (shards * len(x))
        return function(extended, jnp.minimum(rows, len(extended) - 1), *arguments)

    return map_device_shards(apply_on_shard, (), x, senders, *arguments)


def reduce_column_shards(function: Callable[[PyTree, jax.Array], jax.Array], shared: PyTree, x: jax.Array) -> jax.Array:
    """Compute `function(shared, x)` on each shard's columns of `x` `[N, P]`; concatenate the results' first axes.

    Columns of zeros pad the shards to equal widths.
    """
    if not spans_shards():
        return function(shared, x)
    mapped = jax.shard_map(function, in_specs=(P(), P(None, AXIS)), out_specs=P(AXIS), check_vma=False)
    return mapped(shared, _pad_to_multiple(x, 1, shard_count()))


def map_column_shards(function: Callable[[PyTree, jax.Array], jax.Array], shared: PyTree, x: jax.Array) -> jax.Array:
    """Compute `function(shared, x)` in parallel, giving each shard all `N` rows of `x` but only some of its columns.

    An all-to-all exchange reshards `x` from rows to columns, and a second exchange reshards the result back. An
    all-gather of `x` would move several times as many bytes, and would keep all of `x` on every accelerator. On a CPU,
    the exchanges are done in place, one block of columns at a time.

    Args:
      function: function that treats each column independently and returns `[N, …]`. It must not close over a traced
        array.
      shared: other inputs, such as a mixing matrix.
      x: `[N, …]`.
    """
    shards = shard_count()
    is_cache_bound = current_plan().hardware.is_cache_bound
    if shards == 1 and not is_cache_bound:  # on a GPU or TPU, flattening `x` to two axes would change its layout
        return function(shared, x)
    flat = x.reshape(len(x), -1)
    if shards == 1:
        return function(shared, flat).reshape(x.shape)
    rows, columns = flat.shape

    def apply_between_exchanges(shared: PyTree, strips: jax.Array) -> jax.Array:
        """Mix `strips` `[S · n, w]`: the `n` rows of this shard, with the columns of each shard in turn."""
        part = jax.lax.all_to_all(strips, AXIS, 0, 0, tiled=True)
        # Without the barrier, XLA fuses the end of the function into the exchange, and stores all that precedes it.
        out = jax.lax.optimization_barrier(function(shared, part[:rows]))
        return jax.lax.all_to_all(_pad_to_multiple(out, 0, shards), AXIS, 0, 0, tiled=True)

    def apply_at_once(shared: PyTree, part: jax.Array) -> jax.Array:
        strips = _pad_to_multiple(part, 1, shards).reshape(len(part), shards, -1).swapaxes(0, 1)
        strips = jax.lax.optimization_barrier(strips)  # or XLA compiles what precedes it once for each strip
        out = apply_between_exchanges(shared, jax.lax.collapse(strips, 0, 2)).reshape(strips.shape)
        return out.swapaxes(0, 1).reshape(len(part), -1)[:, : part.shape[1]]

    def apply_in_blocks(shared: PyTree, part: jax.Array) -> jax.Array:
        width = VECTOR * max(1, _BLOCK // (rows * shards * VECTOR))
        full_blocks, remainder = divmod(columns, shards * width)

        def apply_to_block(number: jax.Array, part: jax.Array) -> jax.Array:
            # A CPU copies each strip on its own twice as fast as it transposes the block.
            starts = [(number * shards + shard) * width for shard in range(shards)]
            strips = jnp.concatenate([jax.lax.dynamic_slice_in_dim(part, start, width, 1) for start in starts])
            for start, strip in zip(starts, jnp.split(apply_between_exchanges(shared, strips), shards), strict=True):
                part = jax.lax.dynamic_update_slice_in_dim(part, strip, start, 1)
            return part

        if full_blocks:
            part = jax.lax.fori_loop(0, full_blocks, apply_to_block, part)
        if not remainder:
            return part
        start = columns - remainder
        return jax.lax.dynamic_update_slice_in_dim(part, apply_at_once(shared, part[:, start:]), start, 1)

    apply = apply_in_blocks if is_cache_bound else apply_at_once
    mapped = jax.shard_map(apply, in_specs=(P(), P(AXIS)), out_specs=P(AXIS), check_vma=False)
    return mapped(shared, _pad_to_multiple(flat, 0, shards))[:rows].reshape(x.shape)


def pad_to_shards(tree: PyTree) -> PyTree:
    """Add dummy devices to stacked arrays `[N, …]`, so that all shards get the same number of devices."""
    shards = shard_count()
    return tree if shards == 1 else jax.tree.map(lambda leaf: _pad_to_multiple(leaf, 0, shards), tree)


def _pad_to_multiple(x: jax.Array, axis: int, shards: int) -> jax.Array:
    if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):  # `jnp.pad` takes no keys
        return jax.random.wrap_key_data(
            _pad_to_multiple(jax.random.key_data(x), axis, shards), impl=jax.random.key_impl(x)
        )
    return jnp.pad(x, [(0, -x.shape[axis] % shards if i == axis else 0) for i in range(x.ndim)])
