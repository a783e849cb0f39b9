"""Placement of examples on accelerators, with each example flattened to one row.

The private examples of a simulated device are stored on the accelerator (shard) that simulates that device.
"""

import dataclasses
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh

from ddjax.backend import sharding
from ddjax.backend.array_view import ArrayView
from ddjax.backend.exchange import take_rows
from ddjax.backend.memo import ObjectKey, compute_once
from ddjax.backend.offsets import Offsets, list_positions, list_rows
from ddjax.backend.sharding import AXIS
from ddjax.backend.unstable import is_tracer
from ddjax.stacked import tree_shapes
from ddjax.types import Problem

_SHARED_NUMBERS = 2**25  # larger arrays would push their own dataset out of a sweep's cache


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True, eq=False)
class Examples(ArrayView):
    """Array of examples `[M, …]` that stores each example as one flat row.

    Flat rows save memory on a TPU, which would pad each row of an image's pixels to whole tiles.

    An instance can be used like an array `[M, …]`, with operators, methods, indices and functions of `jax.numpy`.
    Within `sharding.map_device_shards`, sharded examples contain only the rows of the current shard, but are still
    indexed by global row numbers.

    Attributes:
      rows: the flat examples, `[M, D]`, or labels, `[M]`.
      example_shape: shape of one example.
      layout: number of simulated devices with each model architecture, in device order; these numbers determine how the
        rows are sharded. Empty if the rows are replicated. Every shard has the same number of rows.
      scaling: the scalars `(offset, scale)` if the rows hold unscaled pixels, which become `(rows − offset) / scale`
        when they are read; otherwise empty.
    """

    rows: Any
    example_shape: tuple[int, ...] = dataclasses.field(metadata={"static": True})
    layout: tuple[int, ...] = dataclasses.field(default=(), metadata={"static": True})
    scaling: tuple[Any, ...] = ()

    @property
    def spread(self) -> bool:
        """Whether the rows are sharded rather than replicated."""
        return bool(self.layout)

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of the array, `(M, …)`."""
        return (*self.rows.shape[: self.rows.ndim - min(1, len(self.example_shape))], *self.example_shape)

    @property
    def dtype(self) -> np.dtype:
        """Dtype of the array."""
        return self.scaling[0].dtype if self.scaling else self.rows.dtype

    def _scale(self, rows: Any) -> Any:
        if not self.scaling:
            return rows
        offset, scale = self.scaling
        return (rows.astype(self.dtype) - offset) * (1 / scale)  # a CPU would take longer to divide than to read floats

    def __iter__(self) -> Iterator[jax.Array]:
        return iter(self[:])

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        """Return all examples as a NumPy array in host memory."""
        on_host = jax.tree.map(sharding.to_host, self)
        return np.asarray(on_host._scale(on_host.rows), dtype).reshape(self.shape)

    def __jax_array__(self) -> jax.Array:
        """Return all examples, for functions of `jax.numpy`."""
        return jnp.asarray(self[:])

    def __getitem__(self, index: Any) -> jax.Array:
        if isinstance(index, Offsets):
            index = jnp.asarray(index)
        masks = getattr(index, "dtype", None) == np.dtype(bool)
        if masks or isinstance(index, tuple) or index is None or index is ...:  # such as `x[x > 0]` or `x[:, 0]`
            return self.__jax_array__()[index]
        if self.spread and AXIS in jax.sharding.get_abstract_mesh().manual_axes:
            index = index - jax.lax.axis_index(AXIS) * len(self)
        rows = self._scale(self.rows[index])
        return rows.reshape(*rows.shape[: rows.ndim - min(1, len(self.example_shape))], *self.example_shape)


def as_flat_examples(x: Any) -> Examples:
    """Flatten examples `[M, …]` to one row each, without sharding them; `x` may be a `jax.ShapeDtypeStruct`."""
    if isinstance(x, Examples):
        is_lazy = x.scaling and not isinstance(x.rows, jax.Array | jax.ShapeDtypeStruct)
        return dataclasses.replace(x, rows=_read_rows(x.rows)) if is_lazy else x
    rows = (len(x), math.prod(x.shape[1:])) if x.ndim > 1 else x.shape
    if isinstance(x, jax.ShapeDtypeStruct):
        return Examples(jax.ShapeDtypeStruct(rows, x.dtype), tuple(x.shape[1:]))
    array = x if is_tracer(x) else _read_rows(x)
    return Examples(array.reshape(rows), tuple(x.shape[1:]))


def _read_rows(x: Any) -> np.ndarray:
    """Return examples on the host; `LazyRows` are preprocessed here, and once for all algorithms of a sweep."""
    if isinstance(x, np.ndarray | jax.Array) or math.prod(x.shape) > _SHARED_NUMBERS:
        return np.asarray(x)
    return compute_once((_read_rows, ObjectKey(x)), lambda: np.asarray(x))


def gather_device_examples(indices: jax.Array, *data: Any) -> tuple[Any, ...]:
    """Gather the examples of each of `C` selected devices onto the shard that will simulate that device.

    Only examples that lie on another shard are sent. Few examples move if the devices are in ascending order.

    Args:
      indices: `[C, n_max]` row numbers of the examples that each of the `C` devices holds.
      data: sharded `Examples` `[M, …]`, from which the rows are taken.

    Returns:
      The row numbers `[C, n_max]` of the devices' examples in the collected data, followed by one `Examples` of
      collected rows for each item of `data`.
    """
    indices = jnp.asarray(indices)
    devices, max_examples = indices.shape
    selection = take_rows([x.rows for x in data], indices)
    arrivals = [jax.lax.collapse(rows, 0, 2) for rows in sharding.pad_to_shards(selection)]
    examples = (Examples(rows, x.example_shape, (devices,), x.scaling) for rows, x in zip(arrivals, data, strict=True))
    return jnp.arange(indices.size).reshape(devices, max_examples), *examples


def place_problem(problem: Problem, mesh: Mesh, groups: Sequence[int]) -> Problem:
    """Place the data of a learning problem on a mesh of accelerators.

    Each accelerator gets the private examples of the devices that it simulates, and everything else is replicated.

    A process reads only the private examples of its own devices. If the problem has shapes (`jax.ShapeDtypeStruct`) in
    place of arrays, the result has shapes, too.

    Args:
      problem: problem with NumPy or JAX arrays. Every process must pass the same arrays, unless they are already on
        this mesh.
      mesh: mesh with the axis `devices`.
      groups: number of devices with each model architecture, in the order of the device numbers; the devices of each
        architecture are distributed evenly over the accelerators.
    """
    if isinstance(problem.x, Examples) and problem.x.spread:
        if problem.x.layout == tuple(groups) and problem.x.rows.sharding == sharding.leading_axis_sharding(mesh):
            return problem
        problem = jax.tree.map(sharding.to_host, problem)._replace(x=np.asarray(problem.x), y=np.asarray(problem.y))
    replicated = sharding.replicated_sharding(mesh)
    public: dict[str, Any] = {name: as_flat_examples(getattr(problem, name)) for name in ("reference", "x_test")}
    for name in ("private_test", "new_devices", "extra_test", "triggered_test"):
        if examples := getattr(problem, name):
            public[name] = as_flat_examples(examples[0]), *examples[1:]
    if mesh.size == 1:
        public["x"] = as_flat_examples(problem.x)
        if isinstance(problem.private_indices, Offsets):  # with which JAX cannot index a plain array
            public["y"] = as_flat_examples(problem.y)
        return sharding.place_on_mesh(problem._replace(**public), replicated)
    holdings = problem.private_indices, problem.private_counts
    layout = assign_rows_to_shards(*holdings, mesh.size, tuple(groups), len(problem.x))
    private: dict[str, Any] = {"x": layout.lay(problem.x, mesh), "y": layout.lay(problem.y, mesh)}
    stacked = {name: getattr(problem, name) for name in ("known", "protection")}
    stacked["private_indices"] = layout.indices
    private |= sharding.place_on_mesh(stacked, sharding.stacked_shardings(mesh, stacked))
    copied = "private_counts", "network", "y_test", "reference_labels", "timing"
    shared = {name: getattr(problem, name) for name in copied} | public
    if any(isinstance(leaf, jax.ShapeDtypeStruct) for leaf in jax.tree.leaves(private)):
        shared = tree_shapes(shared)
    return problem._replace(**private, **sharding.place_on_mesh(shared, replicated))


class Layout(NamedTuple):
    """Assignment of private examples to several shards.

    Attributes:
      indices: `[N, n_max]`, for each device, the numbers of the stored rows that hold its examples.
      source: `[M']`, the row of `Problem.x` from which each stored row is copied. Each of the `S` shards stores
        `M' / S` rows. `None` if only the shapes of the arrays are known.
      total: number `M'` of stored rows.
      groups: number of devices with each model architecture (see `place_problem`).
    """

    indices: Any
    source: np.ndarray | None
    total: int
    groups: tuple[int, ...]

    def lay(self, x: Any, mesh: Mesh) -> Examples:
        """Distribute examples `[M, …]` over the shards in this layout; `x` may be a `jax.ShapeDtypeStruct`."""
        if isinstance(x, Examples) and x.scaling:
            scaling = sharding.place_on_mesh(x.scaling, sharding.replicated_sharding(mesh))
            return Examples(self.lay(x.rows, mesh).rows, x.example_shape, self.groups, scaling)
        example_shape = tuple(x.shape[1:])
        spread = sharding.leading_axis_sharding(mesh)
        shape = (self.total, math.prod(example_shape)) if example_shape else (self.total,)
        if self.source is None or isinstance(x, jax.ShapeDtypeStruct):
            return Examples(jax.ShapeDtypeStruct(shape, x.dtype, sharding=spread), example_shape, self.groups)
        source = self.source

        def rows(index: Any) -> np.ndarray:
            examples = np.asarray(x[source[index[0]]])
            return examples.reshape(len(examples), *shape[1:])

        return Examples(jax.make_array_from_callback(shape, spread, rows), example_shape, self.groups)


def assign_rows_to_shards(indices: Any, counts: Any, shards: int, groups: tuple[int, ...], examples: int) -> Layout:
    """Assign private examples to the shards of the devices that hold them.

    Every shard is padded to the size of the fullest shard, which wastes memory under strong quantity skew. If the
    devices of a shard hold more than all `examples`, because they share them, each shard gets one copy of all.

    Args:
      indices: `Problem.private_indices`, which may have shapes in place of arrays.
      counts: `Problem.private_counts`, an array or a `jax.ShapeDtypeStruct`. Without actual counts, every device is
        assumed to hold `n_max` examples.
      shards: number of shards.
      groups: number of devices with each model architecture (see `place_problem`).
      examples: number `M` of private examples.
    """
    devices, max_examples = indices.shape
    shard = np.concatenate([np.arange(size) // -(-size // shards) for size in groups])
    sizes = np.full(devices, max_examples) if isinstance(counts, jax.ShapeDtypeStruct) else np.asarray(counts)
    rows = int(np.bincount(shard, sizes, shards).max())
    if isinstance(jax.tree.leaves(indices)[0], jax.ShapeDtypeStruct):
        return Layout(indices, None, min(rows, examples) * shards, groups)
    if rows > examples:
        stored_rows = np.asarray(indices) + shard[:, None] * examples
        return Layout(stored_rows.astype(np.int32), np.tile(np.arange(examples), shards), examples * shards, groups)
    order = np.argsort(shard, kind="stable")
    ends = np.cumsum(sizes[order])
    first = np.empty(devices, np.int64)  # first row of each device among the rows of its shard
    first[order] = ends - sizes[order]
    on_shards_before = np.append(0, np.bincount(shard, sizes, shards).cumsum()[:-1]).astype(np.int64)
    first -= on_shards_before[shard]
    starts = (shard * rows + first).astype(np.int32)
    holders, positions = list_positions(sizes)
    source = np.zeros(rows * shards, np.int64)
    source[starts[holders] + positions] = list_rows(indices, sizes)
    if isinstance(indices, Offsets):
        return Layout(Offsets(starts, sizes, max_examples), source, rows * shards, groups)
    column = np.arange(max_examples)
    stored_rows = np.where(column < sizes[:, None], starts[:, None] + column, (shard * rows)[:, None])
    return Layout(stored_rows.astype(np.int32), source, rows * shards, groups)


def group_sizes(state: Any, problem: Problem) -> list[int]:
    """Return the number of devices with each model architecture, read from the array shapes of an algorithm's state.

    If the state does not group the devices by architecture, the list holds only the total number of devices.
    """
    sizes = [jax.tree.leaves(stacked)[0].shape[0] for stacked in getattr(state, "devices", ())]
    devices = len(problem.private_indices)
    return sizes if sum(sizes) == devices else [devices]
