"""Array-like objects that produce their rows on demand, so that no process needs to hold a whole dataset in memory."""

import math
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

BLOCK = 2**14  # rows per block
_BLOCK_NUMBERS = 2**18  # limit for a block that is copied, so that it stays in cache


class Streamed:
    """Array `[M, …]` that is not kept in memory: every access produces its rows anew, in order and block by block.

    Args:
      shape: shape of all rows together.
      dtype: dtype of the rows.
      make: function that returns an iterator over the blocks, in order; the blocks are the same every time.
    """

    def __init__(self, shape: tuple[int, ...], dtype: Any, make: Callable[[], Iterator[np.ndarray]]):
        self.shape = shape
        self.dtype = np.dtype(dtype)
        self.ndim = len(shape)
        self.blocks = make

    def __len__(self) -> int:
        return self.shape[0]

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return self[np.arange(len(self))].astype(dtype or self.dtype, copy=False)

    def __getitem__(self, rows: Any) -> np.ndarray:
        rows = np.arange(len(self))[rows]
        values = np.empty((*rows.shape, *self.shape[1:]), self.dtype)
        for block, places, offsets in locate_rows(self, rows):
            values[places] = block[offsets]
        return values


def map_blocks(x: Any, change: Callable[[np.ndarray], np.ndarray]) -> Any:
    """Apply the function `change` to a whole array, or to each block of a `Streamed`.

    `change` must treat each example separately.
    """
    if not isinstance(x, Streamed):
        return change(x)
    sample = change(np.zeros((1, *x.shape[1:]), x.dtype))
    return Streamed((len(x), *sample.shape[1:]), sample.dtype, lambda: map(change, x.blocks()))


def locate_rows(x: Any, rows: np.ndarray) -> Iterator[tuple[np.ndarray, np.ndarray, np.ndarray]]:
    """Locate the rows of `x` whose indices are in `rows` `[m]`, in one pass over the blocks of `x`.

    Yields:
      A tuple `(block, places, offsets)` for each block, such that `x[rows[places]]` equals `block[offsets]`.
    """
    order = np.argsort(rows, kind="stable")
    ascending = rows[order]
    start = 0
    for block in iterate_blocks(x):
        if not len(rows) or start > ascending[-1]:
            return
        first, last = np.searchsorted(ascending, (start, start + len(block)))
        yield block, order[first:last], ascending[first:last] - start
        start += len(block)


def iterate_blocks(x: Any) -> Iterator[np.ndarray]:
    """Iterate over the rows of an array or a `Streamed` in order, one block at a time."""
    if isinstance(x, Streamed):
        return x.blocks()
    x = np.atleast_1d(x)
    return (x[start : start + BLOCK] for start in range(0, len(x), BLOCK))


class LazyRows:
    """Selected rows of a dataset, which are preprocessed lazily.

    Args:
      x: inputs `[M, …]`.
      rows: numbers of the chosen rows, in the desired order.
      ready: preprocessing function; `ready(x, rows)` returns these rows of `x` as inputs for the models.
    """

    def __init__(self, x: Any, rows: np.ndarray, ready: Callable[[Any, np.ndarray], np.ndarray]):
        self._x, self._rows, self._ready = x, rows, ready
        sample = ready(x[:1], np.arange(1))
        self.shape = (len(rows), *sample.shape[1:])
        self.ndim = sample.ndim
        self.dtype = sample.dtype

    def with_all_rows(self) -> LazyRows:
        """Return all rows of the dataset in their own order, with the same preprocessing."""
        return LazyRows(self._x, np.arange(len(self._x)), self._ready)

    def __len__(self) -> int:
        return len(self._rows)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return self[:].astype(dtype or self.dtype, copy=False)

    def __getitem__(self, index: Any) -> np.ndarray:
        rows = np.atleast_1d(self._rows[index])
        values = _allocate_aligned((len(rows), *self.shape[1:]), self.dtype)
        if isinstance(self._x, Streamed):
            for block, places, offsets in locate_rows(self._x, rows):
                values[places] = self._ready(block, offsets)
        else:
            step = min(BLOCK, _BLOCK_NUMBERS // max(1, math.prod(self.shape[1:])) + 1)
            for start in range(0, len(rows), step):
                values[start : start + step] = self._ready(self._x, rows[start : start + step])
        return values


def _allocate_aligned(shape: tuple[int, ...], dtype: np.dtype) -> np.ndarray:
    """Allocate an array whose address is a multiple of 64 bytes, so that JAX can use it on a CPU without a copy."""
    size = math.prod(shape) * dtype.itemsize
    memory = np.empty(size + 64, np.uint8)
    start = -memory.ctypes.data % 64
    return memory[start : start + size].view(dtype).reshape(shape)
