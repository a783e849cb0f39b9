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

from ddjax.types import PyTree

AXIS = "devices"

# Array elements that CPU host devices exchange at a time: few enough to stay in cache, but enough to be worth an
# exchange.
_BLOCK = 2**18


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


def mesh_platform(mesh: Mesh | None = None) -> str:
    """Return `cpu`, `gpu` or `tpu`: the platform of `mesh`, or by default of the mesh set with `jax.set_mesh`."""
    if mesh is not None:
        name = mesh.devices.flat[0].platform
    else:
        ambient = jax.sharding.get_abstract_mesh().abstract_device
        name = ambient.platform if ambient else jax.default_backend()
    return name if name in ("cpu", "tpu") else "gpu"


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

    This is needed, for example, before a loop over the devices.
    """
    return tree if shard_count() == 1 else jax.lax.with_sharding_constraint(tree, P())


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
    shards = shard_count()
    if shards == 1:
        return function(shared, *arguments)
    devices = jax.tree.leaves(arguments)[0].shape[0]
    padded = pad_to_shards(arguments)

    def is_spread(node: Any) -> bool:
        return getattr(node, "spread", False) is True

    for node in jax.tree.leaves(shared, is_leaf=is_spread):
        if is_spread(node) and devices not in node.layout:
            raise ValueError(
                f"private examples are spread for groups of {node.layout} devices, but {devices} devices are mapped; "
                "the state of an algorithm must have `devices`, a stacked pytree for each group of one architecture"
            )
    split = jax.tree.map(lambda node: P(AXIS) if is_spread(node) else P(), shared, is_leaf=is_spread)
    specs = (split, *(P(AXIS) for _ in arguments))
    out = jax.shard_map(function, in_specs=specs, out_specs=P(AXIS), check_vma=False)(shared, *padded)
    return jax.tree.map(lambda leaf: leaf[:devices], out)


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
    on_cpu = mesh_platform() == "cpu"
    if shards == 1 and not on_cpu:  # on a GPU or TPU, flattening `x` to two axes would change its layout
        return function(shared, x)
    flat = x.reshape(len(x), -1)
    if shards == 1:
        return function(shared, flat).reshape(x.shape)
    rows, columns = flat.shape

    def block(shared: PyTree, part: jax.Array) -> jax.Array:
        width = part.shape[1]
        part = jax.lax.all_to_all(_pad_to_multiple(part, 1, shards), AXIS, split_axis=1, concat_axis=0, tiled=True)[
            :rows
        ]
        out = _pad_to_multiple(function(shared, part), 0, shards)
        return jax.lax.all_to_all(out, AXIS, split_axis=0, concat_axis=1, tiled=True)[:, :width]

    def exchange(shared: PyTree, part: jax.Array) -> jax.Array:
        def apply(start: Any, width: int, part: jax.Array) -> jax.Array:
            out = block(shared, jax.lax.dynamic_slice_in_dim(part, start, width, 1))
            return jax.lax.dynamic_update_slice_in_dim(part, out, start, 1)

        width = min(columns, max(shards, _BLOCK // rows))
        full_blocks, remainder = divmod(columns, width)
        part = jax.lax.fori_loop(0, full_blocks, lambda i, part: apply(i * width, width, part), part)
        return apply(full_blocks * width, remainder, part) if remainder else part

    mapped = jax.shard_map(exchange if on_cpu else block, in_specs=(P(), P(AXIS)), out_specs=P(AXIS), check_vma=False)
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
