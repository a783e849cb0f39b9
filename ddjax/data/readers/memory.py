"""In-memory datasets: arrays, DataFrames, datasets of PyTorch or Hugging Face, or a list of them."""

import contextlib
import hashlib
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from ddjax.data.assembly import assemble_dataset
from ddjax.data.digests import digest_arrays
from ddjax.data.examples import SPLIT_WORDS, Examples, Splits, concatenate_examples
from ddjax.data.labels import join_names
from ddjax.data.preprocessing.arrays import as_array
from ddjax.data.registry import DATASETS, DatasetEntry
from ddjax.data.tabular.table import Table, concatenate_tables, make_table
from ddjax.errors import InputError
from ddjax.phrases import format_count

TABLE_USES = ("target_column", "task", "ignore_columns", "input_key", "sample_rate")  # settings of typed tables
_KINDS = {"arrays", "dataframe", "pytorch", "huggingface"}
_ACCEPTED = (
    "a name, a path, arrays (x, y), a DataFrame, a dataset of PyTorch or Hugging Face, a list with one of these "
    "objects per device, or {'train': …, 'test': …}"
)
_HINTS = {
    "DataLoader": "pass its attribute dataset, and set --batch_size",
    "ndarray": "pass the inputs with their targets, as (x, y)",
    "Tensor": "pass the inputs with their targets, as (x, y)",
    "Series": "pass the inputs with their targets, as (x, y)",
    "IterableDataset": "load it without streaming, because ddjax holds it in memory",
    "pair of datasets": "write {'train': …, 'test': …}",
}


class WrappedDataset(NamedTuple):
    """In-memory dataset, wrapped in a registry entry so that the settings of a run can refer to it by name.

    Attributes:
      entry: entry for the registry `DATASETS`; it builds the dataset from the data.
      digest: hash of the content of the data.
      devices: number of devices if the data are a list with one dataset per device; otherwise 0.
    """

    entry: DatasetEntry
    digest: str
    devices: int


def is_per_device(data: Any) -> bool:
    """Return whether `data` is a list of datasets, as opposed to a list of arrays or of names."""
    return isinstance(data, list) and bool(data) and all(_kind(part) in _KINDS for part in data)


def wrap_dataset(data: Any, choose_name: Callable[[str], str]) -> WrappedDataset:
    """Wrap in-memory data in an entry for the dataset registry `DATASETS`.

    Args:
      data: the data; `ddjax.train` lists the accepted types.
      choose_name: function that returns the name of the entry, given the type of the data, such as `arrays` or
        `dataframe`.

    Raises:
      InputError: the data have an unsupported type, or mix incompatible types, such as arrays and DataFrames.
    """
    objects = _collect(data)
    if objects.kind in ("arrays", "pytorch"):
        arrays = (array for part in objects.all for array in (part.x, part.y))
        digest = digest_arrays(array.astype(str) if array.dtype.kind in "OT" else array for array in arrays)
        uses = DATASETS["npz"].uses
    elif _kind(data) == "dataframe":
        digest, uses = _digest_frame(data) or _digest_tables(objects.all), (*DATASETS["csv"].uses, "sample_rate")
    else:
        digest, uses = _digest_tables(objects.all), TABLE_USES
    entry = DatasetEntry(
        choose_name(objects.kind),
        lambda options: assemble_dataset(objects.splits(options.ignore_columns), options),
        uses=uses,
        read=lambda options: objects.splits(options.ignore_columns),
    )
    return WrappedDataset(entry, digest[:12], len(objects.train) * objects.per_device)


def open_objects(data: Any, ignore_columns: str = "") -> Splits:
    """Return the splits (training, test, …) of in-memory data; `ddjax.train` lists the accepted types."""
    return _collect(data).splits(ignore_columns)


def open_arrays(arrays: Any) -> Splits:
    """Return the splits of the arrays `(x, y)` or `(x_train, y_train, x_test, y_test)`.

    PyTorch tensors are converted to NumPy arrays without moving their channel axis.
    """
    if isinstance(arrays, tuple | list) and not is_per_device(arrays):
        if len(arrays) not in (2, 4):
            raise InputError(
                "expected the arrays (x, y) or (x_train, y_train, x_test, y_test), got "
                f"{format_count(len(arrays), 'array')}"
            )
        arrays = tuple(array.numpy(force=True) if _is_instance(array, "torch", "Tensor") else array for array in arrays)
    return open_objects(arrays)


def open_inputs(data: Any) -> Splits:
    """Wrap in-memory examples for prediction as `Splits`.

    `data` is an array, a list of texts, or a dataset such as a DataFrame. It need not contain targets.
    """
    kinds = {_kind(part) for part in (data if isinstance(data, list) else [data])}
    labeled = isinstance(data, tuple) and len({getattr(array, "shape", None) for array in data}) > 1  # (x, y)
    if labeled or isinstance(data, Mapping) or (kinds and kinds <= _KINDS - {"arrays"}):
        return _collect(data, unlabeled=True).splits("")
    if _kind(data) in ("DataLoader", "IterableDataset"):
        raise InputError(f"new examples cannot be a {_kind(data)}; {_HINTS[_kind(data)].partition(',')[0]}")
    examples = Examples("the new examples", _to_numpy(data, batched=True))
    return Splits(examples.path, {"train": lambda: examples})


def find_object_format(data: Any) -> str:
    """Return the name of the format in `DATASETS` that can read the object `data`; raise `InputError` if none can."""
    while (isinstance(data, Mapping) and "train" in data) or is_per_device(data):
        data = data["train" if isinstance(data, Mapping) else 0]
    if (kind := _kind(data)) in ("dataframe", "huggingface"):
        return "csv" if kind == "dataframe" else "parquet"
    if not (kind == "pytorch" or isinstance(data, tuple | list | Mapping)):
        raise _unknown_kind_error(kind)
    return "npz"


class _Objects(NamedTuple):
    """In-memory data as `Examples`, or as Arrow tables.

    Attributes:
      kind: type of the user's data: `arrays`, `dataframe`, `pytorch` or `huggingface`.
      train: training data; one item for each device if `per_device`.
      tests: the other splits, by name; the first of them is the test set.
      per_device: whether the user passed a list with the data of each device.
    """

    kind: str
    train: list[Any]
    tests: dict[str, Any]
    per_device: bool

    @property
    def all(self) -> list[Any]:
        """The training data and the test set; any further splits are left out, because a run does not read them."""
        return [*self.train, *[*self.tests.values()][:1]]

    def splits(self, ignore_columns: str) -> Splits:
        """Return the training data and the other splits as `Splits`, which has a reader function for each split."""
        if self.kind in ("arrays", "pytorch"):
            readers: dict[str, Any] = {name: part._replace for name, part in self.tests.items()}
            return Splits("the arrays", {"train": self._join_arrays, **readers})
        readers = {
            name: partial(make_table, f"the {name} data", data, ignore_columns) for name, data in self.tests.items()
        }
        return Splits("the table", {"train": partial(self._join_tables, ignore_columns), **readers})

    def _join_arrays(self) -> Examples:
        if not self.per_device:
            return self.train[0]
        parts = [part._replace(path=f"device {n}", owner=np.full(len(part.x), n)) for n, part in enumerate(self.train)]
        return concatenate_examples("the arrays", parts)

    def _join_tables(self, ignore_columns: str) -> Table:
        if not self.per_device:
            return make_table("the table", self.train[0], ignore_columns)
        tables = []
        for number, data in enumerate(self.train):
            table = make_table(f"the table of device {number}", data, ignore_columns)
            device = f"{number:0{len(str(len(self.train) - 1))}}"  # of equal lengths, in case they are sorted as texts
            tables.append(table._replace(parts=(table.parts[0]._replace(device=device),)))
        return concatenate_tables("the table", tables)


def _collect(data: Any, unlabeled: bool = False) -> _Objects:
    """Separate in-memory data into splits, and convert each split to `Examples` or to an Arrow table.

    If `unlabeled` is true, the items of a PyTorch dataset need not contain targets.
    """
    tests = {}
    if isinstance(data, Mapping):
        of_hub = all(_kind(part) == "huggingface" for part in data.values())  # may have splits such as unsupervised
        if "train" not in data or (data.keys() - SPLIT_WORDS.keys() and not of_hub):
            raise InputError(f"a dictionary of data needs the key 'train', and may have 'test'; got {[*data]}")
        names = sorted(data.keys() - {"train"}, key=lambda name: (name != "test", name != "validation", name))
        data, tests = data["train"], {name: data[name] for name in names}
    elif isinstance(data, tuple | list) and len(data) == 4 and not is_per_device(data):
        data, tests = tuple(data[:2]), {"test": tuple(data[2:])}
    elif isinstance(data, list) and len(data) == 2 and not is_per_device(data):
        data = tuple(data)
    per_device = is_per_device(data)
    train = data if per_device else [data]
    kinds = {_kind(part) for part in (*train, *tests.values())}
    if unknown := kinds - _KINDS:
        raise _unknown_kind_error(min(unknown))
    convert: Callable[[Any], Any] = _to_arrow
    if kinds <= {"arrays", "pytorch"}:
        first: Any = train[0][0] if _kind(train[0]) == "arrays" else None
        convert = partial(_to_examples, unlabeled, [*first.columns] if _kind(first) == "dataframe" else [])
    elif len(kinds) > 1:
        raise InputError(f"all parts of a dataset must be of one kind, but these are {' and '.join(sorted(kinds))}")
    return _Objects(
        min(kinds), [*map(convert, train)], {name: convert(part) for name, part in tests.items()}, per_device
    )


def _unknown_kind_error(kind: str) -> InputError:
    if kind in _HINTS:
        return InputError(f"a dataset is needed, but got a {kind}; {_HINTS[kind]}")
    return InputError(f"a dataset must be {_ACCEPTED}; got a {kind}")


def _is_instance(value: Any, module: str, name: str) -> bool:
    """Return whether `value` is an instance of `module.name`, without importing this optional module."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def _kind(data: Any) -> str:
    if _is_instance(data, "pandas", "DataFrame"):
        return "dataframe"
    if _is_instance(data, "datasets", "Dataset"):
        return "huggingface"
    if _is_instance(data, "torch.utils.data", "Dataset"):
        return "pytorch"
    if isinstance(data, tuple) and len(data) == 2:
        nested = any(isinstance(part, str | os.PathLike) or _kind(part) in ("pytorch", "huggingface") for part in data)
        return "pair of datasets" if nested else "arrays"
    return type(data).__name__


def _to_numpy(value: Any, batched: bool = False) -> np.ndarray:
    """Convert an array of any library to NumPy; the channels of images in PyTorch tensors move to the last axis."""
    if not _is_instance(value, "torch", "Tensor"):
        return as_array(value)
    array = value.numpy(force=True)
    return np.moveaxis(array, -3, -1) if array.ndim == 3 + batched else array


def _to_examples(unlabeled: bool, columns: list[Any], data: Any) -> Examples:
    """Convert a PyTorch dataset or a pair `(x, y)` to `Examples`.

    If `x` is a DataFrame, its columns are put into the order of `columns`.
    """
    if not isinstance(data, tuple):
        return Examples("the arrays", *_read_torch_dataset(data, 1 if unlabeled else 2))
    inputs, targets = data
    if columns and _kind(inputs) == "dataframe" and [*inputs.columns] != columns:
        if different := {*inputs.columns} ^ {*columns}:
            raise InputError(f"only some of the DataFrames have the columns {join_names(sorted(map(repr, different)))}")
        inputs = inputs[columns]
    x, y = (np.atleast_1d(_to_numpy(array, batched=True)) for array in (inputs, targets))
    if len(x) != len(y):
        raise InputError(f"x and y must have the same number of examples, got {len(x)} and {len(y)}")
    return Examples("the arrays", x, y, source={"names": [*map(str, columns)]} if columns else {})


def _read_torch_dataset(data: Any, columns: int) -> list[Any]:
    """Stack the items of a PyTorch dataset into `[inputs]` if `columns` is 1, or `[inputs, targets]` if it is 2."""
    iterable = _is_instance(data, "torch.utils.data", "IterableDataset")
    if not hasattr(data, "__len__") or not len(data):
        raise InputError("a PyTorch dataset must have a length of at least 1, because ddjax holds it in memory")
    rows = []
    for item in data if iterable else (data[index] for index in range(len(data))):
        item = item if isinstance(item, tuple | list) else (item,)
        if len(item) < columns or (columns == 2 and len(item) > 2):
            raise InputError(f"each item of a PyTorch dataset must be a pair (input, target), but one has {len(item)}")
        rows.append([_to_numpy(value) for value in item[:columns]])
    return [as_array(column) for column in zip(*rows, strict=True)]


def _to_arrow(data: Any) -> Any:
    """Return the rows of a DataFrame or of a Hugging Face dataset as a table of Arrow."""
    import pyarrow as pa  # slow to import

    if _kind(data) == "huggingface":  # its metadata name the classes and mark the images
        return data.with_format("arrow")[:].replace_schema_metadata(data.features.arrow_schema.metadata)
    return pa.table([_to_arrow_column(series) for _, series in data.items()], [*map(str, data.columns)])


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
    except (TypeError, ValueError):
        return ""
    return hashlib.sha256(repr([*frame.columns]).encode() + rows).hexdigest()


def _digest_tables(tables: Sequence[Any]) -> str:
    digest = hashlib.sha256()
    for table in tables:
        digest.update(table.schema.serialize())
        for batch in table.combine_chunks().to_batches():
            digest.update(batch.serialize())
    return digest.hexdigest()
