"""Linear models whose inputs are the numbers of rows in a sparse matrix (see `data.sparse`)."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from ddjax.backend.plan import current_plan
from ddjax.models.kernels.compilation import load_kernels
from ddjax.models.registry import Activation, ModelEntry
from ddjax.types import working_dtype


class SparseMatrix:
    """A SciPy CSR matrix `X`, as constants of compiled programs."""

    def __init__(self, matrix: Any):
        self.shape = matrix.shape
        self._longest = int(np.diff(matrix.indptr).max())
        self._structure = matrix.indptr.astype(np.int32), matrix.indices.astype(np.int32)
        self._values = functools.cache(matrix.data.astype(working_dtype()).astype)  # optima are found in float64

    def multiply(self, transposed: bool, rows: jax.Array, vectors: jax.Array) -> jax.Array:
        """Multiply `X[rows]` by each of the `vectors`, `[K, P] → [K, B]`, or its transpose, `[K, B] → [K, P]`."""
        starts, columns, values = map(jnp.asarray, (*self._structure, self._values(vectors.dtype)))
        result = jax.ShapeDtypeStruct((len(vectors), self.shape[1] if transposed else len(rows)), vectors.dtype)
        rows = rows.clip(0, self.shape[0] - 1)
        if current_plan().hardware.has_kernels and not load_kernels("sparse"):
            name = "ddjax_sparse_transposed" if transposed else "ddjax_sparse_product"
            return jax.ffi.ffi_call(name, result, vmap_method="expand_dims")(
                starts, columns, values, rows[None], vectors
            )
        places = starts[rows, None] + jnp.arange(self._longest)
        columns = columns[places]
        values = jnp.where(places < starts[rows + 1, None], values[places], 0)
        if transposed:
            return jnp.zeros_like(result).at[:, columns].add(vectors[..., None] * values)
        return (vectors[:, columns] * values).sum(-1)


_multiply = jax.custom_vjp(SparseMatrix.multiply, nondiff_argnums=(0, 1))
_multiply.defvjp(
    lambda matrix, transposed, rows, vectors: (_multiply(matrix, transposed, rows, vectors), rows),
    lambda matrix, transposed, rows, slopes: (None, _multiply(matrix, not transposed, rows, slopes)),
)


class _SparseLinear(nnx.Module):
    """Model with the parameters of a dense linear `model`, which takes row numbers `[B, 1]` as well as `[B, P]`."""

    def __init__(self, model: Any, matrix: SparseMatrix):
        self.matrix = matrix
        if hasattr(model, "dense"):
            self.dense = model.dense
        else:
            self.kernel = model.kernel

    def __call__(self, x: jax.Array) -> jax.Array:
        kernel, bias = (self.dense.kernel, self.dense.bias[...]) if hasattr(self, "dense") else (self.kernel, 0)
        if x.shape[1] > 1:
            return x @ kernel[...].T + bias
        return _multiply(self.matrix, False, x[:, 0].astype(np.int32), kernel[...]).T + bias


@jax.custom_jvp
def _softplus(x: jax.Array) -> jax.Array:
    return jnp.maximum(x, 0) + jnp.log1p(jnp.exp(-abs(x)))


_softplus.defjvps(lambda tangent, _, x: tangent * jax.nn.sigmoid(x))


def _binary_cross_entropy(logits: jax.Array, labels: jax.Array) -> jax.Array:
    """Compute the cross-entropy of two classes; a general softmax would take longer than the sparse products."""
    return _softplus(jnp.where(labels == 1, -1, 1) * (logits[:, 1] - logits[:, 0]))


class SparseEntry(ModelEntry):
    """Entry of a model whose kernel goes through the devices by itself, so that chunks would only add copies."""


def on_sparse_rows(entry: ModelEntry, matrix: SparseMatrix, classifies: bool) -> ModelEntry:
    """Return the entry of a built-in linear model for the row numbers of `matrix`."""

    def build(input_shape: tuple[int, ...], outputs: int, activation: Activation, rngs: nnx.Rngs) -> nnx.Module:
        module: Any = _SparseLinear(entry.build(matrix.shape[1:], outputs, activation, rngs), matrix)
        module._ddjax_loss = _binary_cross_entropy if classifies and outputs == 2 else None
        return module

    return SparseEntry(entry.name, build)
