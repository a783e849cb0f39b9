"""Sparse inputs, which pass through partitions and minibatches as the numbers of their rows in one matrix.

The linear model holds the matrix, so sharding needs no sparse type, and no round copies rows.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import scipy.sparse

from ddjax.backend import host
from ddjax.data.examples import Examples
from ddjax.data.limits import check_memory
from ddjax.data.rows import Streamed
from ddjax.errors import InputError
from ddjax.types import working_dtype

MATRIX = "matrix"  # key in `Dataset.source` of the matrix to which the row numbers refer
_LARGEST = 2**34  # bytes of a sparse array after it has become dense
_DENSEST = 0.25  # share of nonzero entries from which a dense product is faster


class DenseSizeError(InputError):
    """Sparse inputs are too large to become dense."""


class SparseRows(Streamed):
    """A SciPy matrix `[M, P]`, before it is known whether the models can take it as it is."""

    def __init__(self, matrix: Any):
        self.matrix = scipy.sparse.csr_array(matrix)
        self.shape, self.dtype, self.ndim = matrix.shape, matrix.dtype, 2
        self.blocks = self._iterate_dense

    def _iterate_dense(self) -> Any:
        step = 2**17 // max(1, self.shape[1]) + 1
        return (self.matrix[start : start + step].toarray() for start in range(0, len(self), step))

    def list_contents(self) -> list[Any]:
        """Return the arrays for a digest; stored runs have the digest of the dense matrix, if that can exist."""
        is_large = math.prod(self.shape) * self.dtype.itemsize > _LARGEST
        return [self.matrix.indptr, self.matrix.indices, self.matrix.data] if is_large else [self]


def resolve_sparse(parts: Sequence[Examples], sparse_above: int) -> list[Examples]:
    """Replace `SparseRows` by dense arrays or, as `ReadOptions.sparse_above` says, by row numbers `[M, 1]`."""
    if not (matrices := [part.x.matrix for part in parts if isinstance(part.x, SparseRows)]):
        return [*parts]
    path = parts[0].path
    rows = sum(x.shape[0] for x in matrices)
    columns = matrices[0].shape[1]
    size = rows * columns * matrices[0].dtype.itemsize
    dtype = working_dtype()
    suitable = [x for x in matrices if x.shape[1] == columns and x.dtype.kind in "biuf" and np.isfinite(x.data).all()]
    is_sparse = 0 < sum(x.nnz for x in matrices) < min(_DENSEST * rows * columns, 2**31) and columns > 1
    if 0 < sparse_above <= size and is_sparse and len(suitable) == len(parts) and rows < 2 / np.finfo(dtype).eps:
        matrix = scipy.sparse.vstack(matrices, "csr")
        numbers = np.split(_number_rows(matrix).astype(dtype)[:, None], np.cumsum([x.shape[0] for x in matrices])[:-1])
        source = {MATRIX: matrix, "shape": [columns]}
        return [part._replace(x=x, source={**part.source, **source}) for part, x in zip(parts, numbers, strict=True)]
    if size > min(_LARGEST, host.available_host_memory()):
        raise DenseSizeError(f"{path}: a dense array of {columns:,} columns in {rows:,} rows needs {size / 1e9:.0f} GB")
    check_memory(path, size)
    return [part._replace(x=part.x.matrix.toarray()) if isinstance(part.x, SparseRows) else part for part in parts]


def _number_rows(matrix: Any) -> np.ndarray:
    """Give each row the number of the first row that equals it, so that duplicates are still recognized."""
    first: dict[tuple[bytes, bytes], int] = {}
    spans = map(slice, matrix.indptr[:-1].tolist(), matrix.indptr[1:].tolist(), strict=True)
    contents = ((matrix.indices[span].tobytes(), matrix.data[span].tobytes()) for span in spans)
    return np.array([first.setdefault(content, number) for number, content in enumerate(contents)])
