"""How the state of an algorithm is divided among the accelerators of a mesh.

If the accelerators do not divide the devices evenly, the state is divided along another axis between calls. JAX passes
only evenly divided arrays to a program, and callbacks and checkpoints would see any padding.
"""

from collections.abc import Collection
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from ddjax.backend import sharding
from ddjax.backend.sharding import AXIS
from ddjax.types import PyTree


class StateLayout(NamedTuple):
    """Rules that divide the rows of the devices among the accelerators, and give each a copy of a server's model.

    Attributes:
      mesh: the accelerators.
      counts: the lengths that an axis of devices may have: their total number, and the size of each group.
      shared: names of the state's global fields, as in `Algorithm.extras`.
    """

    mesh: Mesh
    counts: Collection[int]
    shared: Collection[str]

    def _is_stacked(self, leaf: Any) -> bool:
        return leaf.ndim > 0 and leaf.shape[0] in self.counts

    def _is_shared(self, path: tuple, leaf: Any) -> bool:
        return not self._is_stacked(leaf) and any(getattr(key, "name", None) in self.shared for key in path)

    def between_calls(self, state: PyTree) -> PyTree:
        """Return the sharding in which each leaf enters and leaves a compiled program.

        There, JAX divides an axis only evenly. If the devices do not divide evenly, another axis takes their place, so
        that the state needs no padding that users would see. A leaf without such an axis is replicated.
        """

        def choose(path: tuple, leaf: Any) -> NamedSharding:
            even = [axis for axis, size in enumerate(leaf.shape) if size % self.mesh.size == 0]
            is_copied = self.mesh.size > 1 and (self._is_shared(path, leaf) or leaf.ndim < 2 or not leaf.size)
            if is_copied or not even:
                return sharding.replicated_sharding(self.mesh)
            # An algorithm works by column on rows that are no devices, such as those of links or of versions.
            axis = max({*even} - {0}, key=leaf.shape.__getitem__, default=0)
            if 0 in even and self._is_stacked(leaf):
                axis = 0
            return NamedSharding(self.mesh, P(*[None] * axis, AXIS))

        return jax.tree_util.tree_map_with_path(choose, state)

    def constrain(self, state: PyTree) -> PyTree:
        """Lay out a traced state for computing; the algorithm decides about the fields that are not described here."""

        def constrain_leaf(path: tuple, leaf: jax.Array) -> jax.Array:
            if self._is_shared(path, leaf):
                return sharding.replicate_stacked(leaf)
            has_long_rows = self._is_stacked(leaf) and leaf.ndim > 1
            return sharding.shard_by_device(leaf) if has_long_rows else leaf

        return jax.tree_util.tree_map_with_path(constrain_leaf, state)
