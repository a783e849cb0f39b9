"""Examples that ddjax does not interpret: dictionaries of arrays, and all data for a user's own loss.

Readers hold a dictionary of arrays as the records of a NumPy structured array, which they can split and join like any
other array. `pack_dataset` then turns the records into the rows that a problem holds (see `models.packing`).

Dictionaries of arrays, and targets that only a user's loss can read, are packed into rows of uint32. Partitions, shards
and algorithms then need no pytrees of data, and `infer_task` tells such targets from class labels.
"""

from collections.abc import Mapping
from functools import partial, singledispatch
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.data.dataset import AS_GIVEN, INPUT_FIELDS, TARGET_FIELDS, Dataset
from ddjax.data.examples import Examples
from ddjax.data.registry import ReadOptions
from ddjax.data.rows import map_blocks
from ddjax.errors import InputError
from ddjax.models.packing import Packing, cast_exactly

_MOST_CLASSES = 2**20  # larger integers are identifiers or counts


def make_records(arrays: Mapping[Any, np.ndarray], batched: bool = True) -> np.ndarray:
    """Join named arrays `[M, …]` into records `[M]`, or the arrays of one example into a single record.

    Raises:
      InputError: a key is no text, an array holds no numbers, or the arrays differ in length.
    """
    for name, array in arrays.items():
        if not isinstance(name, str):
            raise InputError(f"the keys of a dictionary of arrays must be texts, got {name!r}")
        if not (is_records(array) or holds_numbers(array)):
            raise InputError(f"the array {name!r} must hold numbers, got {array.dtype}; tokenize texts first")
    axes = int(batched)
    lengths = {array.shape[:axes] for array in arrays.values()}
    if len(lengths) != 1 or (batched and () in lengths):
        shapes = ", ".join(f"{name} {[*array.shape]}" for name, array in arrays.items())
        raise InputError(f"all arrays of a dictionary must list the same examples along their first axis; got {shapes}")
    fields = [(name, arrays[name].dtype, arrays[name].shape[axes:]) for name in sorted(arrays)]
    records = np.empty(lengths.pop(), fields)
    for name, array in arrays.items():
        records[name] = array
    return records


def is_records(array: Any) -> bool:
    """Return whether an array stands for a dictionary of arrays."""
    return bool(getattr(getattr(array, "dtype", None), "names", None))


def holds_numbers(array: Any) -> bool:
    """Return whether an array has Booleans or numbers, which include JAX's types such as bfloat16."""
    return array.dtype.kind in "biufc" or (array.dtype.kind == "V" and jnp.issubdtype(array.dtype, jnp.number))


def check_given_examples(path: str, train: Examples, test: Examples | None) -> None:
    """Raise `InputError` unless each input has a target, and the test and training examples have the same form."""
    for examples in filter(None, (train, test)):
        if examples.y is None or not np.ndim(examples.y) or not 0 < len(examples.y) == len(examples.x):
            raise InputError(f"{path} must have at least one input, and one target for each input")
    for name in ("x", "y") if test else ():
        arrays = [getattr(examples, name)[:1] for examples in (train, test)]
        if not (is_records(arrays[0]) or holds_numbers(arrays[0])):
            continue
        first, second = map(Packing.from_examples, arrays)
        if [field[:2] for field in first.fields] != [field[:2] for field in second.fields]:
            raise InputError(f"{path}: {name} is {first} in the training set, but {second} in the test set")


def pack_dataset(dataset: Dataset, options: ReadOptions) -> Dataset:
    """Give a dataset the arrays that a problem can hold, and record in its `source` how to unpack them.

    With `options.as_given`, class labels keep their numbers, and all other targets are packed.

    Raises:
      InputError: an integer is too large for JAX, or the test examples have other types than the training examples.
    """
    if is_records(dataset.x_train) or (options.as_given and not dataset.tokens):
        dataset = _pack_inputs(dataset)
    if not options.as_given or dataset.as_given:
        return dataset
    dataset = dataset._replace(source={**dataset.source, AS_GIVEN: True})
    return dataset if options.unlabeled else _pack_targets(_restore_labels(dataset), options.task)


def _pack_inputs(dataset: Dataset) -> Dataset:
    train, test = dataset.x_train, dataset.x_test
    if INPUT_FIELDS in dataset.source:
        return dataset
    if is_records(train) or train.ndim < 2 or train.dtype == bool:  # the examples of a problem are rows of numbers
        packing = Packing.from_examples(np.asarray(train[:1]))
        train, test = (packing.pack(np.asarray(x), "x") for x in (train, test))
        return dataset._replace(x_train=train, x_test=test, source={**dataset.source, INPUT_FIELDS: packing.to_json()})
    convert = partial(cast_exactly, dtype=jax.dtypes.canonicalize_dtype(train.dtype), name="x")
    return dataset._replace(x_train=map_blocks(train, convert), x_test=map_blocks(test, convert))


def _restore_labels(dataset: Dataset) -> Dataset:
    """Undo the numbering of classes whose names are whole numbers, which a reader of text files has applied."""
    if not (
        dataset.outputs and dataset.classes and all(name.removeprefix("-").isdecimal() for name in dataset.classes)
    ):
        return dataset
    labels = np.array([*map(int, dataset.classes)])
    notes = tuple(note for note in dataset.notes if not note.startswith("the labels "))
    return dataset._replace(y_train=labels[dataset.y_train], y_test=labels[dataset.y_test], classes=(), notes=notes)


def _pack_targets(dataset: Dataset, task: str) -> Dataset:
    train, test = dataset.y_train, dataset.y_test
    if task != "regression" and _are_labels(train) and _are_labels(test):
        count = max(int(train.max()) + 1, int(test.max(initial=0)) + 1, len(dataset.classes))
        names = dataset.classes if len(dataset.classes) == count else ()
        return dataset._replace(
            y_train=train.astype(np.int32), y_test=test.astype(np.int32), outputs=count, classes=names
        )
    packing = Packing.from_examples(train)
    is_row = not is_records(train) and train.ndim <= 2
    return dataset._replace(
        y_train=packing.pack(train, "y"),
        y_test=packing.pack(test, "y"),
        outputs=train[0].size if is_row else 0,
        classes=(),
        source={**dataset.source, TARGET_FIELDS: packing.to_json()},
    )


def _are_labels(y: np.ndarray) -> bool:
    return y.ndim == 1 and y.dtype.kind in "iu" and bool(((y >= 0) & (y < _MOST_CLASSES)).all())


def encode_given_inputs(examples: Any, inputs: Mapping[str, Any]) -> np.ndarray:
    """Give new inputs the form of the training inputs, which `inputs` describes (see `metadata.Inputs`).

    Raises:
      InputError: an array is missing, or has another shape or another kind of numbers than in training.
    """
    x = read_inputs(examples, inputs)
    name = f"{examples.path}: x"
    if INPUT_FIELDS in inputs:
        return Packing.from_json(inputs[INPUT_FIELDS]).pack(x, name)
    if [*x.shape[1:]] != inputs["shape"] or not holds_numbers(x):
        shape = ", ".join(map(str, ("B", *inputs["shape"])))
        raise InputError(f"{name} must be {inputs['dtype']}[{shape}], but is {Packing.from_examples(np.atleast_1d(x))}")
    return cast_exactly(x, jnp.dtype(inputs["dtype"]), name)


@singledispatch
def read_inputs(examples: Any, inputs: Mapping[str, Any]) -> np.ndarray:
    """Return the inputs of new examples as one array, or as records with the fields of the training `inputs`."""
    return np.asarray(examples.x)
