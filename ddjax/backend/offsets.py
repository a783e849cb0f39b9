"""The rows of devices with very unequal numbers of examples, stored without padding."""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend.array_view import ArrayView
from ddjax.backend.sharding import to_host

_SMALL_TABLE = 2**20  # entries up to which a table with padding is always kept
_MOST_PADDING = 4  # entries per example up to which a larger one is kept


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True, eq=False)
class Offsets(ArrayView):
    """Table `[N, n_max]` of row numbers, in which each device has consecutive rows and is padded with its first.

    It can be used like that table, and under `vmap` like one row of it. Selecting devices or single entries takes no
    memory for the rest.

    Attributes:
      starts: `[N]` int32, the first row of each device.
      counts: `[N]` int32, the number of its rows.
      width: `n_max`.
    """

    starts: Any
    counts: Any
    width: int = dataclasses.field(metadata={"static": True})

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of the table."""
        return (*self.starts.shape, self.width)

    @property
    def dtype(self) -> np.dtype:
        """Dtype of the table."""
        return self.starts.dtype

    def _look_up(self, positions: Any) -> Any:
        return self.starts + positions * (positions < self.counts)

    def __getitem__(self, index: Any) -> Any:
        if _is_numbers(index) and not self.starts.ndim:
            return self._look_up(jnp.where(index < 0, index + self.width, index))
        if self.starts.ndim == 1 and (isinstance(index, slice) or _is_numbers(index)):
            return Offsets(self.starts[index], self.counts[index], self.width)
        if self.starts.ndim == 1 and isinstance(index, tuple) and len(index) == 2:
            devices, columns = index
            if _is_numbers(devices) and _is_numbers(columns):
                return self[devices]._look_up(columns % self.width)
            if isinstance(devices, slice) and isinstance(columns, slice) and columns.start is columns.step is None:
                return dataclasses.replace(self[devices], width=len(range(self.width)[columns]))
        return self.__jax_array__()[index]

    def __iter__(self) -> Any:
        return (jnp.asarray(self[number]) for number in range(len(self)))

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        """Return the table as a NumPy array."""
        column = jax.tree.map(lambda leaf: to_host(leaf)[..., None], self)
        return np.asarray(column._look_up(np.arange(self.width, dtype=self.dtype)), dtype)

    def __jax_array__(self) -> jax.Array:
        """Return the table, for functions of `jax.numpy`."""
        column = jax.tree.map(lambda leaf: jnp.expand_dims(leaf, -1), self)
        return column._look_up(jax.lax.broadcasted_iota(self.dtype, self.shape, self.starts.ndim))


def _is_numbers(index: Any) -> bool:
    return isinstance(index, int) or np.issubdtype(getattr(index, "dtype", bool), np.integer)


def tabulate_rows(counts: np.ndarray) -> np.ndarray | Offsets:
    """Give devices with these `counts` `[N]` consecutive rows; a small table is an array that is padded with 0."""
    starts = np.cumsum(counts, dtype=np.int32) - counts
    width = int(counts.max())
    if len(counts) * width > max(_SMALL_TABLE, _MOST_PADDING * int(counts.sum())):
        return Offsets(starts, counts, width)
    columns = np.arange(width, dtype=np.int32)
    return np.where(columns < counts[:, None], starts[:, None] + columns, 0)


def list_positions(counts: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the device of each example, and its position among the examples of that device."""
    devices = np.repeat(np.arange(len(counts)), counts)
    starts = np.cumsum(counts) - counts
    return devices, np.arange(len(devices)) - starts[devices]


def list_rows(indices: Any, counts: Any) -> np.ndarray:
    """Concatenate the rows of all devices on the host, given `Problem.private_indices` and `private_counts`."""
    indices, counts = jax.tree.map(to_host, (indices, counts))
    return indices[list_positions(counts)]


def sum_by_device(values: jax.Array, offsets: Offsets) -> jax.Array:
    """Add up the `values` `[M]` of each device's rows, `[N]`."""
    rows = jnp.arange(len(values))
    order = jnp.argsort(offsets.starts)
    devices = order[jnp.searchsorted(offsets.starts[order], rows, side="right") - 1]
    is_held = rows - offsets.starts[devices] < offsets.counts[devices]
    return jax.ops.segment_sum(jnp.where(is_held, values, 0), devices, len(offsets))
