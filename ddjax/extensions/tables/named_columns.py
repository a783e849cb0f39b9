"""Columns that a model takes as they are: several arrays, or all data for a user's own loss."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import jax.numpy as jnp
import numpy as np

from ddjax.data.as_given import make_records, read_inputs
from ddjax.data.dataset import INPUT_FIELDS
from ddjax.data.examples import Examples, Splits
from ddjax.data.labels import join_names
from ddjax.data.registry import ReadOptions
from ddjax.errors import InputError
from ddjax.extensions.tables.array_columns import read_array
from ddjax.extensions.tables.table import Table, find_column, is_number, parse_column_names, storage_type


def read_named_columns(splits: Splits, train: Table, options: ReadOptions) -> Splits | None:
    """Return the splits of a table whose columns the model takes as they are; `None` if they are to be encoded.

    This is so if `input_key` names several columns, and for a user's loss if the columns are arrays. The inputs are a
    dictionary, unless there is only one column. So are the targets.

    Raises:
      InputError: a column is missing, or the target is unclear.
    """
    kinds = {train.kind(name) for name in train.names}
    has_arrays = "arrays" in kinds or bool(splits.dtypes)
    requested = _parse_columns(options.input_key, train.names)
    if len(requested) < 2 and not (
        options.as_given and has_arrays and "files" not in kinds and not options.sample_rate
    ):
        return None
    targets = _parse_columns(options.target_column, train.names)
    if not targets and len(train.classes) == 1:
        targets = [*train.classes]
    if not targets:
        raise InputError(
            f"{train.path}: --target_column must name the column to predict: {join_names(train.names, 30)}"
        )
    owner = find_column("owner column", options.owner_key, train.names) if options.owner_key else ""
    ignored = _parse_columns(options.ignore_columns, train.names)
    candidates = [name for name in train.names if name not in (*targets, owner, *ignored, *train.unnamed)]
    inputs = requested or [name for name in candidates if _has_numbers(train, name)]
    if not (len(inputs) > 1 or any(_has_numbers(train, name) for name in inputs)):
        return None

    def read(split: str) -> Examples:
        table: Any = splits.readers[split]()
        x, y = (read_columns(table, names, splits.dtypes) for names in (inputs, targets))
        owners = np.array(table.by_row("device")) if table.parts[0].device else None
        if owner and owner in table.names:
            owners = read_array(table, owner, table.rows)
        return Examples(table.path, x, y, owners, classes=table.classes.get(targets[0], ()))

    note = f"the inputs are {_name_columns(inputs)}, and the targets are {_name_columns(targets)}"
    if unused := [name for name in candidates if name not in inputs]:
        note += f"; not used: {join_names(unused)}"
    return splits._replace(readers={name: partial(read, name) for name in splits.readers}, notes=(*splits.notes, note))


def read_columns(table: Table, names: Sequence[str], dtypes: Mapping[str, str]) -> np.ndarray:
    """Return one column of a table as an array, or several as records; `dtypes` has the types that Arrow lacks."""
    arrays = {}
    for name in names:
        array = read_array(table, find_column("column", name, table.names), table.rows)
        arrays[name] = array.astype(jnp.dtype(dtypes[name])) if name in dtypes else array
    return make_records(arrays) if len(names) > 1 else arrays[names[0]]


def _parse_columns(text: str, names: Sequence[str]) -> list[str]:
    return [find_column("column", name, names) for name in parse_column_names(text, names)]


def _has_numbers(table: Table, name: str) -> bool:
    stored = storage_type(table.data.field(name).type)
    return table.kind(name) == "arrays" or is_number(stored) or stored == "bool"


def _name_columns(names: Sequence[str]) -> str:
    return f"the columns {join_names([*names])}" if len(names) > 1 else f"the column {names[0]}"


@read_inputs.register
def _read_fields(table: Table, inputs: Mapping[str, Any]) -> np.ndarray:
    names = [".".join(field["path"]) for field in inputs[INPUT_FIELDS]]
    if missing := [name for name in names if name not in table.names]:
        raise InputError(f"{table.path} lacks the array {missing[0]!r}, from which the models learned")
    return make_records({name: read_array(table, name, table.rows) for name in names})
