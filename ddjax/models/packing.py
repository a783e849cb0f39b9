"""Examples that consist of several arrays, packed into one row each.

Partitions, minibatches, shards and algorithms see one array `[M, D]`. Only the model and the loss get the arrays that
the user gave. A row consists of 32-bit words that hold the bits of the values, so packing changes no number.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.errors import InputError
from ddjax.types import PyTree

WORD = np.dtype(np.uint32)


class PackedArray(NamedTuple):
    """One array of an example.

    Attributes:
      path: keys of the nested dictionaries that lead to the array; empty if the example is a single array.
      shape: shape of the array for one example.
      dtype: name of the dtype in which JAX holds the array.
    """

    path: tuple[str, ...]
    shape: tuple[int, ...]
    dtype: str

    @property
    def words(self) -> int:
        """Number of words that the array takes in a row."""
        return math.ceil(math.prod(self.shape) * jnp.dtype(self.dtype).itemsize / WORD.itemsize)

    def __str__(self) -> str:
        shape = ", ".join(map(str, ("B", *self.shape)))
        return f"{'.'.join(self.path)} {self.dtype}[{shape}]".strip()


class Packing(NamedTuple):
    """Layout of the arrays of an example within its row."""

    fields: tuple[PackedArray, ...]

    @classmethod
    def from_examples(cls, examples: np.ndarray) -> Packing:
        """Return the layout for an array `[M, …]`, or for the records `[M]` of a NumPy structured array."""
        fields = []
        for path, array in _list_arrays(examples):
            dtype = jax.dtypes.canonicalize_dtype(array.dtype)
            fields.append(PackedArray(path, array.shape[1:], np.dtype(dtype).name))
        return cls(tuple(fields))

    @classmethod
    def from_json(cls, records: Sequence[Mapping[str, Any]]) -> Packing:
        """Invert `to_json`."""
        return cls(tuple(PackedArray(tuple(item["path"]), tuple(item["shape"]), item["dtype"]) for item in records))

    def to_json(self) -> list[dict[str, Any]]:
        """Return the layout in the types that `config.json` holds."""
        return [{"path": [*path], "shape": [*shape], "dtype": dtype} for path, shape, dtype in self.fields]

    def __str__(self) -> str:
        return ", ".join(map(str, self.fields))

    def pack(self, examples: np.ndarray, name: str) -> np.ndarray:
        """Pack an array `[M, …]` or records `[M]` into rows `[M, D]`; arrays that are no fields are left out.

        Raises:
          InputError: an array is missing, or has another shape or another kind of numbers than its field. The message
            calls the examples `name`.
        """
        arrays = dict(_list_arrays(examples))
        rows = np.zeros((len(examples), sum(field.words for field in self.fields)), WORD)
        start = 0
        for field in self.fields:
            if field.path not in arrays or arrays[field.path].shape[1:] != field.shape:
                raise InputError(f"{name} must be {self}, but is {Packing.from_examples(examples)}")
            values = cast_exactly(arrays[field.path], jnp.dtype(field.dtype), ".".join((name, *field.path)))
            content = np.ascontiguousarray(values).reshape(len(rows), math.prod(field.shape)).view(np.uint8)
            rows.view(np.uint8)[:, start : start + content.shape[1]] = content
            start += field.words * WORD.itemsize
        return rows

    def unpack(self, rows: Any) -> PyTree:
        """Return the array or the nested dictionary of arrays `[B, …]` that the NumPy or JAX `rows` `[B, D]` hold."""
        arrays = []
        start = 0
        for field in self.fields:
            words = rows[:, start : start + field.words]
            start += field.words
            if isinstance(words, np.ndarray):
                words = np.ascontiguousarray(words)
            values = words.view(jnp.dtype(field.dtype))[:, : math.prod(field.shape)]
            arrays.append(values.reshape(len(rows), *field.shape))
        return self._arrange(arrays)

    def make_example(self, batch_size: int) -> PyTree:
        """Return the shapes and dtypes of what `unpack` returns for `batch_size` rows."""
        shapes = [jax.ShapeDtypeStruct((batch_size, *shape), jnp.dtype(dtype)) for _, shape, dtype in self.fields]
        return self._arrange(shapes)

    def _arrange(self, arrays: Sequence[Any]) -> PyTree:
        if not self.fields[0].path:
            return arrays[0]
        tree: dict[str, Any] = {}
        for field, array in zip(self.fields, arrays, strict=True):
            branch = tree
            for key in field.path[:-1]:
                branch = branch.setdefault(key, {})
            branch[field.path[-1]] = array
        return tree


class Interface(NamedTuple):
    """How a model is called if ddjax must not adapt its inputs to it.

    Attributes:
      dtype: name of the dtype of the problem's inputs.
      packing: layout of these inputs; `None` if they are not packed.
      keeps_outputs: whether the loss gets whatever the model returns, instead of one array `[B, K]`.
    """

    dtype: str
    packing: Packing | None = None
    keeps_outputs: bool = False

    def make_example(self, batch_size: int, shape: tuple[int, ...]) -> PyTree:
        """Return the shapes and dtypes of what the model gets for inputs `[batch_size, *shape]` of the problem."""
        if self.packing:
            return self.packing.make_example(batch_size)
        return jax.ShapeDtypeStruct((batch_size, *shape), jnp.dtype(self.dtype))


def cast_exactly(array: np.ndarray, dtype: np.dtype, name: str) -> np.ndarray:
    """Convert an array to `dtype`; raise `InputError` if a value changes by more than floating-point rounding."""
    if array.dtype == dtype:
        return array
    with np.errstate(invalid="ignore"):
        converted = array.astype(dtype)
    if not jnp.issubdtype(dtype, jnp.inexact) and (changed := converted != array).any():
        raise InputError(f"{name} has the value {array[changed][0]}, which {dtype} cannot hold")
    return converted


def _list_arrays(examples: np.ndarray, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], np.ndarray]]:
    if not examples.dtype.names:
        yield path, examples
    for name in sorted(examples.dtype.names or ()):
        yield from _list_arrays(examples[name], (*path, name))
