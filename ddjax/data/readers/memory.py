"""In-memory datasets: arrays, DataFrames, datasets of PyTorch or Hugging Face, and containers of them."""

import contextlib
import hashlib
import json
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, cast

import numpy as np
import scipy.sparse

from ddjax.data.as_given import holds_numbers, is_records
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
    to_numpy_as_given,
)
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions
from ddjax.data.rows import Streamed
from ddjax.data.sparse import SparseRows, resolve_sparse
from ddjax.data.tabular.array_columns import read_array
from ddjax.data.tabular.table import Table, concatenate_tables, make_table
from ddjax.errors import InputError

TABLE_USES = (
    "target_column",
    "task",
    "ignore_columns",
    "keep_columns",
    "input_key",
    "sample_rate",
)  # settings of typed tables
# The usual keys of examples that are dictionaries.
_TARGET_KEYS = {"label", "labels", "target", "y"}
_INPUT_KEYS = {"pixel_values", "input_ids", "image", "img", "x", "input", "inputs", "features"}
_DTYPES = b"ddjax dtypes"  # key in the metadata of an Arrow table, for `Splits.dtypes`
_LARGEST_PADDED = 2**34  # bytes
_TARGET = "target"  # name of the column for `y`, if `x` is a table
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
    objects = _pad_texts(_collect_reference(data) if reference else _collect(data))
    parts = [piece.data for piece in objects.pieces if piece.split in objects.split_names[:2]]  # a run reads only these
    if isinstance(parts[0], Examples):
        arrays = (array for part in parts for array in (part.x, part.y) if array is not None)
        arrays = (part for x in arrays for part in (x.list_contents() if isinstance(x, SparseRows) else [x]))
        digest = digest_arrays(map(_make_hashable, arrays))
        uses = DATASETS["npz"].uses
    elif kind_of(data) == "dataframe":
        digest = _digest_frame(data) or _digest_tables(parts)
        uses = DATASETS["csv"].uses
    else:
        digest = _digest_tables(parts)
        uses = TABLE_USES
    entry = DatasetEntry(choose_name(objects.kind), objects.build, uses=uses, read=objects.read)
    if reference:
        return WrappedDataset(entry, digest[:12], {})
    implied: dict[str, Any] = {"devices": len(objects.clients), "partition": "natural"} if objects.clients else {}
    training = [piece.data for piece in flatten_container(data) if piece.split == "train"]
    size = find_batch_size([*filter(is_loader, training)])
    if isinstance(size, int):
        implied["batch_size"] = size
    if objects.target:
        implied["target_column"] = objects.target
    if objects.kind in ITEM_KINDS and not isinstance(parts[0], Examples):
        inputs = [field.name for field in parts[0].schema if field.name in _INPUT_KEYS and hasattr(field.type, "shape")]
        implied |= {"input_key": inputs[0]} if len(inputs) == 1 else {}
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
        return _pad_texts(_collect(data, unlabeled=True, predicting=True)).splits("")
    examples = Examples("the new examples", to_numpy(data, batched=True))
    return Splits(examples.path, {"train": lambda: examples})


def find_object_format(data: Any) -> str:
    """Return the name of the format in `DATASETS` that can read the object `data`; raise `InputError` if none can."""
    first = next(flatten_container(data)).data
    if (kind := kind_of(first)) == "dataframe" or _has_text_columns(first):
        return "csv"
    return "parquet" if kind == "huggingface" else "npz"


class _Objects(NamedTuple):
    """In-memory data as `Examples`, or as Arrow tables.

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
    def target(self) -> str:
        """Name of the target column of a table that was made from `(x, y)` or from dictionaries; else empty."""
        table = self.pieces[0].data
        names = [] if isinstance(table, Examples) else [*_TARGET_KEYS.intersection(table.column_names)]
        if self.kind == "arrays" and names:
            return _TARGET
        if self.kind in ITEM_KINDS and len(names) == 1:
            return names[0]
        return ""

    def splits(self, ignore_columns: str, sparse_above: int = 0) -> Splits:
        """Return the training data and the other splits as `Splits`, which has a reader function for each split."""
        arrays = isinstance(self.pieces[0].data, Examples)
        if arrays and any(isinstance(piece.data.x, SparseRows) for piece in self.pieces):
            parts = resolve_sparse([piece.data for piece in self.pieces], sparse_above)
            pieces = [piece._replace(data=part) for piece, part in zip(self.pieces, parts, strict=True)]
            return self._replace(pieces=pieces).splits(ignore_columns)
        join: Any = self._join_arrays if arrays else partial(self._join_tables, ignore_columns)
        places = {client: number for number, client in enumerate(self.clients)}
        tests = [piece for piece in self.pieces if piece.split in self.split_names[1:2] and piece.client is not None]
        sizes = [len(piece.data.x if arrays else piece.data) for piece in tests]
        return Splits(
            "the arrays" if arrays else "the table",
            {name: partial(join, name) for name in self.split_names},
            notes=self.notes,
            clients=tuple(map(str, self.clients)),
            target=self.target,
            test_owner=np.repeat([places.get(piece.client, -1) for piece in tests], sizes)
            if tests and places
            else None,
            dtypes={} if arrays else json.loads((self.pieces[0].data.schema.metadata or {}).get(_DTYPES, "{}")),
        )

    def _join_arrays(self, split: str) -> Examples:
        parts = [piece.data for piece in self.pieces if piece.split == split]
        if len(parts) == 1 and not (self.clients and split == "train"):
            return parts[0]
        parts = [part._replace(path=f"device {n}", owner=np.full(len(part.x), n)) for n, part in enumerate(parts)]
        return concatenate_examples("the arrays", parts)

    def _join_tables(self, ignore_columns: str, split: str) -> Table:
        parts = [piece.data for piece in self.pieces if piece.split == split]
        path = "the table" if split == "train" else f"the {split} data"
        if len(parts) == 1 and not (self.clients and split == "train"):
            return make_table(path, parts[0], ignore_columns)
        tables = []
        for number, data in enumerate(parts):
            table = make_table(f"{path} of device {number}", data, ignore_columns)
            device = f"{number:0{len(str(len(parts) - 1))}}"  # of equal lengths, in case they are sorted as texts
            tables.append(table._replace(parts=(table.parts[0]._replace(device=device),)))
        return concatenate_tables(path, tables)


def _collect_reference(data: Any) -> _Objects:
    """Collect the examples of a reference set, which may have targets or not."""
    if isinstance(data, Mapping) and len(data) == 1 and data.keys() & {"train", "x", "x_train"}:
        return _collect_reference(next(iter(data.values())))
    if is_named_arrays(data) and any(isinstance(value, Mapping) for value in data.values()):
        return _Objects("arrays", [Piece("train", None, Examples("the arrays", to_numpy(data, batched=True)))], [])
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
        return _Objects("arrays", [Piece("train", None, Examples("the arrays", x))], [])
    return _collect(data, unlabeled=bool(kinds & ITEM_KINDS))


def _pad_texts(objects: _Objects) -> _Objects:
    """Pad the token ids of all clients and splits to one length, if they were padded to different lengths."""
    parts = [piece.data for piece in objects.pieces]
    if len(parts) == 1:
        return objects
    if isinstance(parts[0], Examples):
        arrays = [part.x for part in parts]
        if parts[0].source or not all(map(may_be_tokens, arrays)) or len({x.shape[1] for x in arrays}) == 1:
            return objects
        parts = [part._replace(x=x) for part, x in zip(parts, pad_to_longest(arrays), strict=True)]
    else:
        parts = _pad_columns(parts)
        if all(part is piece.data for part, piece in zip(parts, objects.pieces, strict=True)):
            return objects
    pieces = [piece._replace(data=part) for piece, part in zip(objects.pieces, parts, strict=True)]
    return objects._replace(pieces=pieces, notes=(PADDED_NOTE,))


def _pad_columns(tables: list[Any]) -> list[Any]:
    """Pad each column of Arrow tables whose lists of integers have one length per table, but not in all tables."""
    for name in set.intersection(*({*table.column_names} for table in tables)):
        columns = [table.column(table.column_names.index(name)) for table in tables]
        types = [getattr(column.type, "value_type", None) for column in columns]
        if not all(len(column) and "int" in str(kind)[:4] for column, kind in zip(columns, types, strict=True)):
            continue
        with contextlib.suppress(InputError):  # lists that differ within a table are refused when they are read
            arrays = [read_array(make_table("", table.select([name]), ""), name, len(table)) for table in tables]
            if all(map(may_be_tokens, arrays)) and len({x.shape[1] for x in arrays}) > 1:
                tables = [
                    table.set_column(table.column_names.index(name), name, _fields_to_arrow({name: x})[name])
                    for table, x in zip(tables, pad_to_longest(arrays), strict=True)
                ]
    return tables


def _collect(data: Any, unlabeled: bool = False, predicting: bool = False) -> _Objects:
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
    return _Objects(min(kinds), converted, clients)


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
    if (kind := kind_of(data)) == "dataframe":
        return _frame_to_arrow(data)
    if kind == "huggingface":
        return _hub_dataset_to_arrow(data)
    if kind == "columns":
        return _fields_to_arrow(_convert_columns(data))
    if kind in ITEM_KINDS:
        if isinstance(fields := read(data), dict):
            return _fields_to_arrow(fields)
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
    if y.size != len(y) or _TARGET in x:
        raise InputError("x has columns of categories, so pass one DataFrame, and name its target in --target_column")
    return _frame_to_arrow(cast(Any, x).assign(**{_TARGET: y.ravel()}))


def _convert_columns(columns: Mapping[str, Any]) -> dict[str, np.ndarray]:
    arrays = {name: np.atleast_1d(to_numpy_as_given(column)) for name, column in columns.items()}
    if len({*map(len, arrays.values())}) > 1:
        lengths = ", ".join(f"{name!r} has {len(array)}" for name, array in arrays.items())
        raise InputError(f"all columns must have the same number of examples, but {lengths}")
    return arrays


def _frame_to_arrow(frame: Any) -> Any:
    import pyarrow as pa  # slow to import

    return pa.table([_to_arrow_column(series) for _, series in frame.items()], [*map(str, frame.columns)])


def _hub_dataset_to_arrow(data: Any) -> Any:
    """Return the rows of a Hugging Face dataset, after its transform and with the columns that its format selects."""
    if data.format["type"] == "custom":
        table = _fields_to_arrow(read_items(data))  # type: ignore[arg-type]
        plain = data.with_format("arrow")[:]
        unchanged = [n for n in table.column_names if n in plain.column_names and table[n].equals(plain[n])]
        features = {name: feature for name, feature in data.features.to_dict().items() if name in unchanged}
        return table.replace_schema_metadata({"huggingface": json.dumps({"info": {"features": features}})})
    if not data.format["output_all_columns"]:
        data = data.select_columns([name for name in data.column_names if name in data.format["columns"]])
    # The metadata name the classes and mark the images.
    return data.with_format("arrow")[:].replace_schema_metadata(data.features.arrow_schema.metadata)


def _fields_to_arrow(fields: Mapping[str, np.ndarray]) -> Any:
    import pyarrow as pa

    def to_column(array: np.ndarray) -> Any:
        if is_records(array):
            raise InputError("the columns of a dataset cannot be dictionaries; give each example as a pair (x, y)")
        if array.dtype.kind == "V":  # such as bfloat16
            array = array.astype(float)
        if array.ndim > 1 and array.dtype.kind in "biuf":
            return pa.FixedShapeTensorArray.from_numpy_ndarray(
                array.astype(np.uint8 if array.dtype == bool else array.dtype, "C")
            )
        return pa.array(array if array.dtype.kind in "biuf" else array.tolist())

    dtypes = {name: array.dtype.name for name, array in fields.items() if holds_numbers(array)}
    columns = {name: to_column(array) for name, array in fields.items()}
    return pa.table(columns, metadata={_DTYPES: json.dumps(dtypes)})


def _to_arrow_column(series: Any) -> Any:
    """Convert a pandas column to Arrow; mixed values and pandas-specific types, such as periods, become texts."""
    import pyarrow as pa

    if series.dtype == object and getattr(next(iter(series), None), "ndim", 0) > 1:  # such as images
        return pa.FixedShapeTensorArray.from_numpy_ndarray(as_array([*series]))
    with contextlib.suppress(pa.ArrowException, ValueError, TypeError, OverflowError):
        column = pa.array(series, from_pandas=True)
        values = column.type.value_type if pa.types.is_dictionary(column.type) else column.type
        if not getattr(values, "extension_name", "").startswith("pandas."):
            return column
    return pa.array(series.astype(object).map(str).mask(series.isna()), pa.large_string(), from_pandas=True)


def _digest_frame(frame: Any) -> str:
    """Compute the digest of a DataFrame; empty if pandas cannot hash its cells."""
    try:
        rows = sys.modules["pandas"].util.hash_pandas_object(frame, index=False).to_numpy().tobytes()
    except TypeError, ValueError:
        return ""
    return hashlib.sha256(repr([*frame.columns]).encode() + rows).hexdigest()


def _digest_tables(tables: Sequence[Any]) -> str:
    digest = hashlib.sha256()
    for table in tables:
        is_named = _DTYPES in (table.schema.metadata or {})  # the digests of stored runs do not cover these metadata
        digest.update((table.schema.remove_metadata() if is_named else table.schema).serialize())
        for batch in table.combine_chunks().to_batches():
            digest.update(batch.serialize())
    return digest.hexdigest()
