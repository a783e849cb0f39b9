"""In-memory datasets: arrays, DataFrames, datasets of PyTorch or Hugging Face, and containers of them."""

import dataclasses
import json
import operator
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, Self, cast

import numpy as np
import scipy.sparse

from ddjax.data.assembly import assemble_dataset
from ddjax.data.dataset import Dataset
from ddjax.data.digests import digest_arrays, digest_dataset
from ddjax.data.examples import Examples, Splits, concatenate_examples
from ddjax.data.labels import join_names
from ddjax.data.preprocessing.arrays import as_array
from ddjax.data.preprocessing.padding import may_be_tokens, pad_to_longest
from ddjax.data.readers.containers import (
    DATASET_KINDS,
    ITEM_KINDS,
    Piece,
    flatten_container,
    is_instance,
    is_named_arrays,
    is_per_device,
    kind_of,
)
from ddjax.data.readers.items import (
    find_batch_size,
    is_loader,
    read_items,
    tensor_to_numpy,
    to_numpy,
)
from ddjax.data.registry import DATASETS, OBJECTS, DatasetEntry, ReadOptions
from ddjax.data.rows import Streamed
from ddjax.data.sparse import SparseRows, resolve_sparse
from ddjax.errors import InputError

_LARGEST_PADDED = 2**34  # bytes
TARGET = "target"  # name of the column for `y`, if `x` is a table
PADDED_NOTE = "the integers of the clients or splits differ in length, so they are padded as token ids"


class WrappedDataset(NamedTuple):
    """In-memory dataset, wrapped in a registry entry so that the settings of a run can refer to it by name.

    Attributes:
      entry: entry for the registry `DATASETS`; it builds the dataset from the data.
      digest: hash of the content of the data.
      implied: settings that follow from the data, such as `devices` for a list of clients.
      unclear_batch_size: why the data's DataLoaders imply no batch size; empty if they do, or if there are none.
    """

    entry: DatasetEntry
    digest: str
    implied: dict[str, Any]
    unclear_batch_size: str = ""


def wrap_dataset(data: Any, choose_name: Callable[[str], str], *, reference: bool = False) -> WrappedDataset:
    """Wrap in-memory data in an entry for the dataset registry `DATASETS`.

    Args:
      data: the data; `ddjax.train` lists the accepted types.
      choose_name: function that takes the type of the data, such as `arrays` or `dataframe`, and returns the name of
        the entry.
      reference: whether the data are a reference set, which needs no targets.

    Raises:
      InputError: the data have an unsupported type, or mix incompatible types, such as arrays and DataFrames.
    """
    if isinstance(data, Dataset):
        entry = DatasetEntry(choose_name("dataset"), partial(_keep_dataset, data), read=partial(_open_dataset, data))
        return WrappedDataset(entry, digest_dataset(data)[:12], {})
    objects = (_collect_reference(data) if reference else _collect(data)).pad_texts()
    digest = objects.digest(data)
    entry = DatasetEntry(choose_name(objects.kind), objects.build, uses=objects.list_settings(data), read=objects.read)
    if reference:
        return WrappedDataset(entry, digest[:12], {})
    implied: dict[str, Any] = {"devices": len(objects.clients), "partition": "natural"} if objects.clients else {}
    training = [piece.data for piece in flatten_container(data) if piece.split == "train"]
    size = find_batch_size([*filter(is_loader, training)])
    if isinstance(size, int):
        implied["batch_size"] = size
    implied |= objects.list_implied()
    return WrappedDataset(entry, digest[:12], implied, size if isinstance(size, str) else "")


def _make_hashable(array: np.ndarray) -> Any:
    """Give texts the fixed width with which stored runs hashed them, without holding them all in that form."""
    if array.dtype.kind != "T":
        return array.astype(str) if array.dtype == object else array
    dtype = np.dtype(f"U{np.strings.str_len(array).max(initial=1)}")
    if array.size * dtype.itemsize > _LARGEST_PADDED:
        return np.frombuffer(json.dumps(array.tolist()).encode(), np.uint8)
    return Streamed(array.shape, dtype, lambda: (np.array([text], dtype) for text in array))


def _keep_dataset(dataset: Dataset, options: ReadOptions) -> Dataset:
    return dataset


def _open_dataset(dataset: Dataset, options: ReadOptions) -> Splits:
    return open_objects(dataset)


def open_objects(data: Any, ignore_columns: str = "") -> Splits:
    """Return the splits (training, test, …) of in-memory data; `ddjax.train` lists the accepted types."""
    return _collect(data).splits(ignore_columns)


def open_arrays(arrays: Any) -> Splits:
    """Return the splits of the arrays `(x, y)` or `(x_train, y_train, x_test, y_test)`, or of other in-memory data.

    PyTorch tensors in such a tuple are converted to NumPy arrays without moving their channel axis.
    """
    if isinstance(arrays, tuple | list) and any(is_instance(array, "torch", "Tensor") for array in arrays):
        arrays = tuple(tensor_to_numpy(array) if is_instance(array, "torch", "Tensor") else array for array in arrays)
    return open_objects(arrays)


def open_inputs(data: Any) -> Splits:
    """Wrap in-memory examples for prediction as `Splits`.

    `data` is an array, a list of texts, or a dataset such as a DataFrame. It need not contain targets.
    """
    labeled = isinstance(data, tuple) and len({getattr(array, "shape", None) for array in data}) > 1  # (x, y)
    labeled |= isinstance(data, tuple) and any(map(is_named_arrays, data))
    datasets = {*DATASET_KINDS, "IterableDataset"} - {"arrays"}
    clients = is_per_device(data) and any(
        kind_of(part) in datasets or isinstance(part, tuple | Mapping) for part in data
    )
    if labeled or clients or isinstance(data, Mapping) or kind_of(data) in datasets:
        return _collect(data, unlabeled=True, predicting=True).pad_texts().splits("")
    examples = Examples("the new examples", to_numpy(data, batched=True))
    return Splits(examples.path, {"train": lambda: examples})


def find_object_format(data: Any) -> str:
    """Return the name of the format in `DATASETS` that can read the object `data`; raise `InputError` if none can."""
    first = next(flatten_container(data)).data
    kind = "dataframe" if _has_text_columns(first) else kind_of(first)
    return OBJECTS[kind].format if kind in OBJECTS else "npz"


@dataclasses.dataclass(frozen=True)
class Objects:
    """In-memory data as `Examples`; the `collection` of an `ObjectEntry` holds another type.

    Attributes:
      kind: type of the user's data: `arrays`, `dataframe`, `huggingface`, or one of `ITEM_KINDS`.
      pieces: the converted datasets, in the order of `split_names`, and within a split in the order of `clients`.
      clients: keys of the clients that hold the training data; empty if there is a single training set.
      notes: messages to the user about anything that may be unexpected.
    """

    kind: str
    pieces: list[Piece]
    clients: list[Any]
    notes: tuple[str, ...] = ()

    def read(self, options: ReadOptions) -> Splits:
        """Return the splits, as `DatasetEntry.read` does."""
        return self.splits(options.ignore_columns, options.sparse_above)

    def build(self, options: ReadOptions) -> Dataset:
        """Make the dataset, as `DatasetEntry.build` does."""
        return assemble_dataset(self.read(options), options)

    @property
    def split_names(self) -> list[str]:
        """Names of the splits: `train`, then the test set, then any others."""
        return [*dict.fromkeys(piece.split for piece in self.pieces)]

    @property
    def used_parts(self) -> list[Any]:
        """The converted datasets of the splits that a run reads."""
        return [piece.data for piece in self.pieces if piece.split in self.split_names[:2]]

    def digest(self, data: Any) -> str:
        """Hash the content; `data` is the user's object."""
        arrays = (array for part in self.used_parts for array in (part.x, part.y) if array is not None)
        arrays = (part for x in arrays for part in (x.list_contents() if isinstance(x, SparseRows) else [x]))
        return digest_arrays(map(_make_hashable, arrays))

    def list_settings(self, data: Any) -> tuple[str, ...]:
        """Return the names of the settings with which the user's `data` are read."""
        return DATASETS["npz"].uses

    def list_implied(self) -> dict[str, Any]:
        """Return the settings that follow from the names of the fields."""
        return {}

    def pad_texts(self) -> Self:
        """Pad the token ids of all clients and splits to one length, if they were padded to different lengths."""
        parts = [piece.data for piece in self.pieces]
        padded = self._pad(parts) if len(parts) > 1 else parts
        if all(map(operator.is_, padded, parts, strict=True)):
            return self
        return dataclasses.replace(self._with_parts(padded), notes=(PADDED_NOTE,))

    def _pad(self, parts: list[Any]) -> list[Any]:
        arrays = [part.x for part in parts]
        if parts[0].source or not all(map(may_be_tokens, arrays)) or len({x.shape[1] for x in arrays}) == 1:
            return parts
        return [part._replace(x=x) for part, x in zip(parts, pad_to_longest(arrays), strict=True)]

    def _with_parts(self, parts: Sequence[Any]) -> Self:
        pieces = [piece._replace(data=part) for piece, part in zip(self.pieces, parts, strict=True)]
        return dataclasses.replace(self, pieces=pieces)

    def splits(self, ignore_columns: str, sparse_above: int = 0) -> Splits:
        """Return the training data and the other splits as `Splits`, which has a reader function for each split."""
        parts = [piece.data for piece in self.pieces]
        if any(isinstance(part.x, SparseRows) for part in parts):
            return self._with_parts(resolve_sparse(parts, sparse_above)).splits(ignore_columns)
        return self._make_splits("the arrays", self._join_arrays, lambda part: len(part.x))

    def _make_splits(self, path: str, join: Callable[[str], Any], count: Callable[[Any], int]) -> Splits:
        places = {client: number for number, client in enumerate(self.clients)}
        tests = [piece for piece in self.pieces if piece.split in self.split_names[1:2] and piece.client is not None]
        test_owner = None
        if tests and places:
            test_owner = np.repeat([places.get(piece.client, -1) for piece in tests], [count(x.data) for x in tests])
        readers = {name: partial(join, name) for name in self.split_names}
        return Splits(path, readers, self.notes, tuple(map(str, self.clients)), test_owner)

    def _join_arrays(self, split: str) -> Examples:
        parts = [piece.data for piece in self.pieces if piece.split == split]
        if len(parts) == 1 and not (self.clients and split == "train"):
            return parts[0]
        parts = [part._replace(path=f"device {n}", owner=np.full(len(part.x), n)) for n, part in enumerate(parts)]
        return concatenate_examples("the arrays", parts)


def _collect_reference(data: Any) -> Objects:
    """Collect the examples of a reference set, which may have targets or not."""
    if isinstance(data, Mapping) and len(data) == 1 and data.keys() & {"train", "x", "x_train"}:
        return _collect_reference(next(iter(data.values())))
    if is_named_arrays(data) and any(isinstance(value, Mapping) for value in data.values()):
        return Objects("arrays", [Piece("train", None, Examples("the arrays", to_numpy(data, batched=True)))], [])
    is_single = isinstance(data, tuple | list) and (len(data) == 1 or (len(data) == 2 and data[1] is None))
    if is_single and (isinstance(data, tuple) or kind_of(data[0]) in ("ndarray", "Tensor")):
        return _collect_reference(data[0])
    try:
        kinds = {kind_of(piece.data) for piece in flatten_container(data)}
    except InputError:
        if isinstance(data, Mapping) or not (isinstance(data, list) or hasattr(data, "shape")):
            raise
        is_batch = not isinstance(data, list) or not all(is_instance(item, "torch", "Tensor") for item in data)
        x = to_numpy(data, batched=True) if is_batch else as_array([*map(to_numpy, data)])
        return Objects("arrays", [Piece("train", None, Examples("the arrays", x))], [])
    return _collect(data, unlabeled=bool(kinds & ITEM_KINDS))


def _collect(data: Any, unlabeled: bool = False, predicting: bool = False) -> Objects:
    """Separate in-memory data into splits and clients, and convert each dataset to `Examples` or to an Arrow table.

    If `unlabeled` is true, the items of a PyTorch dataset need not contain targets. `read_items` explains the other
    arguments.
    """
    pieces = [*flatten_container(data)]
    clients = [piece.client for piece in pieces if piece.split == "train" and piece.client is not None]
    places = {client: number for number, client in enumerate(clients)}
    order = {"train": 0, "test": 1, "validation": 2}
    pieces.sort(key=lambda piece: (order.get(piece.split, 3), piece.split, places.get(piece.client, len(places))))
    first = pieces[0].data[0] if kind_of(pieces[0].data) == "arrays" else None
    columns = [*first.columns] if is_instance(first, "pandas", "DataFrame") else []  # type: ignore[union-attr]
    as_tables = any(_has_text_columns(piece.data) for piece in pieces)
    converted = []
    predicted = next((piece.split for piece in pieces if piece.split != "train"), "train") if predicting else None
    for piece in pieces:
        read = partial(read_items, predicting=piece.split == predicted)
        try:
            if piece.client is None or piece.split == "train" or _count_examples(piece.data):
                converted.append(piece._replace(data=_convert(piece.data, unlabeled, columns, as_tables, read)))
            if piece.client is not None and piece.split == "train" and not _count_examples(piece.data):
                raise InputError("it has no example; remove this client")
        except InputError as error:
            raise error if piece.client is None else InputError(f"client {piece.client!r}: {error}") from None
    kinds = {kind_of(piece.data) for piece in pieces}
    if len({type(piece.data) for piece in converted}) > 1 or (len(kinds) > 1 and not kinds <= {"arrays", *ITEM_KINDS}):
        raise InputError(f"all parts of a dataset must be of one kind, but these are {' and '.join(sorted(kinds))}")
    collection = Objects if isinstance(converted[0].data, Examples) else OBJECTS["columns"].collection
    return collection(min(kinds), converted, clients)


def _count_examples(data: Any) -> int:
    data = data[1] if kind_of(data) == "arrays" else data
    while isinstance(data, Mapping):
        data = next(iter(data.values()))
    return len(data) if hasattr(data, "__len__") and getattr(data, "ndim", None) != 0 else 1


def _has_text_columns(data: Any) -> bool:
    """Return whether `data` is a pair `(x, y)` whose `x` is a DataFrame with columns that are not numbers."""
    is_frame = kind_of(data) == "arrays" and is_instance(data[0], "pandas", "DataFrame")
    return is_frame and any(dtype.kind not in "biuf" for dtype in data[0].dtypes)


def _convert(data: Any, unlabeled: bool, columns: list[Any], as_table: bool, read: Callable[[Any], Any]) -> Any:
    """Convert one dataset to `Examples`, or to an Arrow table if its fields have names.

    If `data` is a pair `(x, y)` and `x` is a DataFrame, its columns are put into the order of `columns`. With
    `as_table`, such a pair becomes a table, so that its categories are encoded. `read` reads a PyTorch dataset.
    """
    if (kind := kind_of(data)) in OBJECTS:
        return OBJECTS[kind].build(data)
    if kind in ITEM_KINDS:
        if isinstance(fields := read(data), dict):
            return OBJECTS["columns"].build(fields)
        if len(fields) != 2 and not unlabeled:
            raise InputError(f"each item of a dataset must be a pair (input, target), but one has {len(fields)}")
        return Examples("the arrays", fields[0], fields[1] if len(fields) == 2 else None)
    inputs, targets = data
    if columns and kind_of(inputs) == "dataframe" and [*inputs.columns] != columns:
        if different := {*inputs.columns} ^ {*columns}:
            raise InputError(f"only some of the DataFrames have the columns {join_names(sorted(map(repr, different)))}")
        inputs = inputs[columns]
    as_table = as_table and kind_of(inputs) == "dataframe"
    is_sparse = scipy.sparse.issparse(inputs) and inputs.ndim == 2
    y = np.atleast_1d(to_numpy(targets, True))
    x: Any
    if as_table:
        x = inputs
    elif is_sparse:
        x = SparseRows(inputs)
    else:
        x = np.atleast_1d(to_numpy(inputs, True))
    if len(x) != len(y):
        raise InputError(f"x and y must have the same number of examples, got {len(x)} and {len(y)}")
    if not as_table:
        return Examples("the arrays", x, y, source={"names": [*map(str, columns)]} if columns else {})
    if y.size != len(y) or TARGET in x:
        raise InputError("x has columns of categories, so pass one DataFrame, and name its target in --target_column")
    return OBJECTS["dataframe"].build(cast(Any, x).assign(**{TARGET: y.ravel()}))
