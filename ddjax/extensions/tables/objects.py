"""In-memory data whose fields have names: DataFrames, datasets of Hugging Face, and dictionaries of columns."""

import contextlib
import hashlib
import json
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from ddjax.data.as_given import holds_numbers, is_records
from ddjax.data.examples import Examples, Splits
from ddjax.data.preprocessing.arrays import as_array
from ddjax.data.preprocessing.padding import may_be_tokens, pad_to_longest
from ddjax.data.readers.containers import (
    ITEM_KINDS,
    kind_of,
)
from ddjax.data.readers.items import (
    read_items,
    to_numpy_as_given,
)
from ddjax.data.readers.memory import TARGET, Objects
from ddjax.data.registry import OBJECTS, ObjectEntry
from ddjax.errors import InputError
from ddjax.extensions.tables.array_columns import read_array
from ddjax.extensions.tables.settings import CSV_USES, TABLE_USES
from ddjax.extensions.tables.table import Table, concatenate_tables, make_table

# The usual keys of examples that are dictionaries.
_TARGET_KEYS = {"label", "labels", "target", "y"}
_INPUT_KEYS = {"pixel_values", "input_ids", "image", "img", "x", "input", "inputs", "features"}
_DTYPES = b"ddjax dtypes"  # key in the metadata of an Arrow table, for `Splits.dtypes`


class _Tables(Objects):
    """In-memory data as Arrow tables."""

    @staticmethod
    def name_columns(examples: Examples) -> Table:
        """Return the columns of a DataFrame that was given as the array `x`, with their names."""
        import pyarrow as pa  # slow to import

        return make_table(examples.path, pa.table([*np.asarray(examples.x).T.copy()], examples.source["names"]))

    @property
    def _target(self) -> str:
        """Name of the target column of a table that was made from `(x, y)` or from dictionaries; else empty."""
        names = [*_TARGET_KEYS.intersection(self.pieces[0].data.column_names)]
        if self.kind == "arrays" and names:
            return TARGET
        return names[0] if self.kind in ITEM_KINDS and len(names) == 1 else ""

    def digest(self, data: Any) -> str:
        return (_digest_frame(data) if kind_of(data) == "dataframe" else "") or _digest_tables(self.used_parts)

    def list_settings(self, data: Any) -> tuple[str, ...]:
        return CSV_USES if kind_of(data) == "dataframe" else TABLE_USES

    def list_implied(self) -> dict[str, Any]:
        implied = {"target_column": self._target} if self._target else {}
        fields = self.pieces[0].data.schema if self.kind in ITEM_KINDS else ()
        inputs = [field.name for field in fields if field.name in _INPUT_KEYS and hasattr(field.type, "shape")]
        return implied | ({"input_key": inputs[0]} if len(inputs) == 1 else {})

    def _pad(self, parts: list[Any]) -> list[Any]:
        return _pad_columns(parts)

    def splits(self, ignore_columns: str, sparse_above: int = 0) -> Splits:
        splits = self._make_splits("the table", partial(self._join, ignore_columns), len)
        metadata = self.pieces[0].data.schema.metadata or {}
        return splits._replace(target=self._target, dtypes=json.loads(metadata.get(_DTYPES, "{}")))

    def _join(self, ignore_columns: str, split: str) -> Table:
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


def _columns_to_arrow(columns: Mapping[str, Any]) -> Any:
    return _fields_to_arrow(_convert_columns(columns))


OBJECTS.add(ObjectEntry("dataframe", _frame_to_arrow, collection=_Tables, format="csv"))
OBJECTS.add(ObjectEntry("huggingface", _hub_dataset_to_arrow, collection=_Tables, format="parquet"))
OBJECTS.add(ObjectEntry("columns", _columns_to_arrow, collection=_Tables, format="npz"))
