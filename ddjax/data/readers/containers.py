"""Containers of in-memory data: lists and dictionaries that hold one dataset per client or per split."""

import os
import sys
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

from ddjax.data.dataset import Dataset
from ddjax.data.examples import SPLIT_WORDS
from ddjax.errors import InputError
from ddjax.text import format_count

# Kinds of datasets that are read item by item, or whose fields have names without being a table.
ITEM_KINDS = {"pytorch", "source", "columns"}
DATASET_KINDS = {"arrays", "dataframe", "huggingface", *ITEM_KINDS}
_ACCEPTED = (
    "a name, a path, arrays (x, y), a DataFrame, a dictionary of columns, a dataset of Hugging Face, a DataLoader, a "
    "source with __len__ and __getitem__, a list or dictionary with one of these objects per device, or {'train': …, "
    "'test': …}"
)
_HINTS = {
    **dict.fromkeys(("ndarray", "Tensor", "Series"), "pass the inputs with their targets, as (x, y)"),
    "IterableDataset": "load it without streaming, because ddjax holds it in memory",
    "pair of datasets": "write {'train': …, 'test': …}",
}
_ARRAY_NAMES = {frozenset(names): names for names in (("x", "y"), ("x_train", "y_train", "x_test", "y_test"))}


class Piece(NamedTuple):
    """One dataset within a container.

    Attributes:
      split: name of the split, such as `train` or `test`.
      client: key or position of the client that holds the dataset; `None` if it belongs to no client.
      data: the dataset; `kind_of(data)` must be in `DATASET_KINDS`.
    """

    split: str
    client: Any
    data: Any


def is_instance(value: Any, module: str, name: str) -> bool:
    """Return whether `value` is an instance of `module.name`, without importing this optional module."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def kind_of(data: Any) -> str:
    """Return the kind of `data`: an item of `DATASET_KINDS` if it is a single dataset, or else its type's name."""
    if is_instance(data, "pandas", "DataFrame"):
        return "dataframe"
    if is_instance(data, "datasets", "Dataset"):
        return "huggingface"
    if is_instance(data, "datasets", "IterableDataset"):
        return "IterableDataset"
    if any(is_instance(data, "torch.utils.data", name) for name in ("Dataset", "DataLoader")) or _are_examples(data):
        return "pytorch"
    if _is_source(data):
        return "source"
    if is_named_arrays(data) and frozenset(data) not in _ARRAY_NAMES:
        is_nested = any(isinstance(value, Mapping) for value in data.values())  # as one dictionary for each client is
        return type(data).__name__ if is_nested else "columns"
    if isinstance(data, tuple | list) and len(data) == 2:
        if any(isinstance(part, str | os.PathLike) for part in data):
            return type(data).__name__
        if _are_arrays(data) or (isinstance(data, tuple) and any(map(_is_single, data))):
            return "arrays"
        return "pair of datasets" if isinstance(data, tuple) else "list"
    return type(data).__name__


def is_per_device(data: Any) -> bool:
    """Return whether `data` is a list with the data of each device, as opposed to a list of arrays or of examples."""
    return isinstance(data, list) and bool(data) and kind_of(data) == "list" and not _are_arrays(data)


def flatten_container(data: Any, split: str = "", client: Any = None) -> Iterator[Piece]:
    """Yield the datasets in a container. Splits can contain clients, and clients can contain splits.

    Raises:
      InputError: a part of the container is not a dataset.
    """
    if isinstance(data, Dataset):
        data = data[:4]
    if isinstance(data, Mapping) and frozenset(data) in _ARRAY_NAMES:
        data = tuple(data[name] for name in _ARRAY_NAMES[frozenset(data)])
    kind = kind_of(data)
    is_sequence = isinstance(data, tuple | list) and bool(data)
    if kind in DATASET_KINDS:
        yield Piece(split or "train", client, data)
        return
    if is_sequence and _are_arrays(data):
        if len(data) != 4:
            count = format_count(len(data), "array")
            raise InputError(f"expected the arrays (x, y) or (x_train, y_train, x_test, y_test), got {count}")
        data = {"train": tuple(data[:2]), "test": tuple(data[2:])}
    elif kind == "pair of datasets" and (client is not None or {*map(kind_of, data)} == {"arrays"}):
        data = dict(zip(("train", "test"), data, strict=True))  # as in Flower's examples, and in Keras
    elif is_sequence and kind != "pair of datasets":
        data = dict(enumerate(data))
    if not (isinstance(data, Mapping) and data):
        hint = f"a dataset is needed, but got a {kind}; {_HINTS[kind]}" if kind in _HINTS else ""
        raise InputError(hint or f"a dataset must be {_ACCEPTED}; got a {kind}")
    if not split and data.keys() & SPLIT_WORDS.keys():
        of_hub = all(kind_of(part) == "huggingface" for part in data.values())  # may have splits such as unsupervised
        if "train" not in data or (data.keys() - SPLIT_WORDS.keys() and not of_hub):
            raise InputError(f"a dictionary of data needs the key 'train', and may have 'test'; got {[*data]}")
        for name, part in data.items():
            yield from flatten_container(part, name, client)
    elif client is None:
        numbered = all(isinstance(key, int | np.integer) for key in data)
        for key in sorted(data) if numbered else data:
            yield from flatten_container(data[key], split, key)
    else:
        raise InputError(f"the data of client {client!r} must be one dataset, or its splits; got a {kind}")


def _are_arrays(items: tuple | list) -> bool:
    """Return whether all items are arrays; a list of DataFrames is a list of datasets instead."""
    tables = isinstance(items, list) and all(is_instance(item, "pandas", "DataFrame") for item in items)
    if all(isinstance(item, Mapping) for item in items):
        # A list has a dataset for each client, and each {"x": …, "y": …} is a dataset, too.
        are_datasets = isinstance(items, list) or all(frozenset(item) in _ARRAY_NAMES for item in items)
        return not are_datasets and all(map(is_named_arrays, items))
    return not tables and all(_is_array(item) or is_named_arrays(item) for item in items)


def is_named_arrays(value: Any) -> bool:
    """Return whether a value is a dictionary of arrays `[M, …]`, which may be nested, as opposed to one of datasets."""
    if not (isinstance(value, Mapping) and value and all(isinstance(key, str) for key in value)):
        return False
    return SPLIT_WORDS.keys().isdisjoint(value) and all(map(_is_named_array, value.values()))


def _is_named_array(value: Any) -> bool:
    if isinstance(value, Mapping):
        return frozenset(value) not in _ARRAY_NAMES and is_named_arrays(value)
    if isinstance(value, list):  # of numbers or rows, as a tokenizer returns them, but not [x, y]
        if len(value) in (2, 4) and not np.isscalar(value[0]):
            are_rows = all(isinstance(row, list) for row in value) and len({*map(_measure_depth, value)}) == 1
            return are_rows and _is_array(value)
        return bool(value) and _is_array(value)
    return hasattr(value, "shape") and _is_array(value) and kind_of(value) != "dataframe"


def _measure_depth(value: Any) -> int:
    return 1 + _measure_depth(value[0]) if isinstance(value, list | tuple) and value else np.ndim(value)


def _is_source(data: Any) -> bool:
    """Return whether `data` gives its examples by their indices, as the data sources of Grain do."""
    is_container = isinstance(data, str | bytes | list | tuple | range | Mapping | type) or hasattr(data, "shape")
    return not is_container and hasattr(data, "__len__") and hasattr(data, "__getitem__")


def _is_array(value: Any) -> bool:
    """Return whether a value is an array of any library, or a list of numbers, texts, rows or arrays."""
    if not isinstance(value, tuple | list):
        arraylike = isinstance(value, range) or hasattr(value, "shape")
        return arraylike and not is_instance(value, "datasets", "Dataset") and not isinstance(value, Mapping)
    is_pair = len(value) == 2 and len({np.ndim(part) for part in value if hasattr(part, "shape")}) == 2
    is_pair |= any(isinstance(part, Mapping) for part in value[:2])
    is_pair |= (
        isinstance(value, tuple) and len(value) == 2 and all(isinstance(p, list) or hasattr(p, "shape") for p in value)
    )
    return not (is_pair or _are_examples(value)) and (not value or np.isscalar(value[0]) or _is_array(value[0]))


def _are_examples(data: Any) -> bool:
    """Return whether `data` is a list of examples, each a pair `(input, target)` or a dictionary."""
    if not (isinstance(data, list) and data):
        return False
    first = data[0]
    if isinstance(first, Mapping):
        return not first.keys() & SPLIT_WORDS.keys() and any(map(_is_single, first.values()))
    if not (isinstance(first, tuple | list) and len(first) == 2) or isinstance(first[0], int | float | np.number):
        return False
    x, y = first
    if _is_single(y) or (isinstance(y, Mapping) and any(map(_is_single, y.values()))):
        return True
    if not (hasattr(x, "shape") and hasattr(y, "shape") and len(x.shape) and isinstance(first, tuple)):
        return False
    # The inputs of a client have a batch axis, which is as long as the targets.
    single_targets = len(data) > 2 and all(
        isinstance(item, tuple) and np.size(np.asarray(item[1])) == 1 for item in data
    )
    if single_targets and len(x.shape) > 1 and x.shape[0] == 1:
        _check_batch_axis(x.shape, y.shape)
        return False
    return single_targets or (len(x.shape) == 1 and np.asarray(x).dtype.kind == "f")


def _check_batch_axis(inputs: tuple[int, ...], targets: tuple[int, ...]) -> None:
    """Raise `InputError` if the first axis of inputs `[1, …]` can be an image's channel as well as a client's batch."""
    if len(inputs) == 3 and len(targets) == 1:
        raise InputError(
            f"pairs with the shapes {[*inputs]} and {[*targets]} can be images or clients with one example each; give "
            "images targets without an axis, or give clients as a dictionary, as in dict(enumerate(clients))"
        )


def _is_single(value: Any) -> bool:
    return np.isscalar(value) or getattr(value, "shape", None) == ()
