"""Preprocessing of new rows in the same way as the training examples."""

import itertools
from collections.abc import Sequence
from typing import Any

import numpy as np

from ddjax.data.dataset import (
    Dataset,
)
from ddjax.data.examples import Examples
from ddjax.data.labels import join_names
from ddjax.data.new_examples import identify_examples, prepare_reference, read_new_targets
from ddjax.data.preprocessing.transform import (
    Encoded,
    Preprocessing,
    encode_split,
    select_arrays,
)
from ddjax.data.preprocessing.typical import format_columns
from ddjax.data.registry import ReadOptions
from ddjax.data.texts import no_text, unify_spellings
from ddjax.errors import InputError
from ddjax.extensions.tables.array_columns import read_array, to_examples
from ddjax.extensions.tables.cleaning import clean_columns
from ddjax.extensions.tables.columns import parse_as_trained, parse_columns
from ddjax.extensions.tables.encoding import encode_columns, read_target
from ddjax.extensions.tables.rearranging import drop_unlabelled_rows, join_texts
from ddjax.extensions.tables.roles import assign_roles
from ddjax.extensions.tables.table import (
    Table,
    find_target_column,
    match_ignoring_case,
    name_by_position,
    parse_column_names,
)


@encode_split.register
def _encode_table(table: Table, fitted: Preprocessing, options: ReadOptions) -> Encoded:
    if fitted.columns:
        table = _restore_positions(fitted, table)
    if fitted.columns and not fitted.inputs["tokens"]:
        return _encode_columns(fitted, table, options)
    return fitted.encode_selected(*_select_columns(table, fitted, options))


@select_arrays.register
def _select_columns(table: Table, fitted: Preprocessing, options: ReadOptions) -> tuple[Examples, tuple[str, ...]]:
    names = [column.name for column in fitted.columns if column.kind == "text"]
    notes: tuple[str, ...] = ()
    if table.file_names and fitted.inputs["tokens"]:
        names = [name for name in table.file_names if table.kind(name) == "values"]
        if not names:
            raise InputError(f"{table.path} holds images or audio, but the models learned from texts")
    key = "".join(names) or options.input_key
    if fitted.inputs["tokens"] and "+" in key and match_ignoring_case(key, table.names) not in table.names:
        used = _find_columns(fitted, table, key.split("+"))
        return Examples(table.path, np.array(join_texts(table, key).texts(key), np.dtypes.StringDType())), used
    if names := names or fitted.inputs.get("names", []):
        used = _find_columns(fitted, table, names)
    else:
        roles = assign_roles(table, options := options._replace(unlabeled=True))
        table.check_columns(used := (roles.input,) if roles.input else roles.remaining)
        if roles.input and table.kind(roles.input) != "values":
            if table.kind(roles.input) == "files":
                options = options._replace(sample_rate=fitted.inputs.get("sample_rate", 0))
            return to_examples(table, roles, options), used
        if table.untyped and len(used) > 1:
            notes = (f"the models learned from arrays, so the columns count in their order: {join_names(used)}",)
    if fitted.inputs["tokens"] and "vocabulary_size" not in fitted.inputs:
        if len(used) != 1:
            raise InputError(f"{table.path} must have one column of texts, but has {join_names(used) or 'none'}")
        return Examples(table.path, np.array(table.texts(used[0]), np.dtypes.StringDType())), used
    if not used:
        raise InputError(f"{table.path} has no column that can be an input")
    columns = [_read_numbers(table, name) for name in used]
    return Examples(table.path, np.column_stack(columns), notes=notes), used


@identify_examples.register
def _identify_rows(table: Table, used: Sequence[str], options: ReadOptions) -> tuple[Sequence[str], dict[str, Any]]:
    files = table.by_row("file")
    names = next(iter(table.file_names.values()), ())
    identifiers = {"file": files} if len({*files}) > 1 and files != names else {}
    if table.names != name_by_position(len(table.names)):
        explained = {*used, *table.classes, match_ignoring_case(options.target_column, table.names)}
        unused = [name for name in table.names if name not in explained and table.kind(name) == "values"]
        identifiers |= {name: table.texts(name) for name in unused}
    return names, identifiers


@read_new_targets.register
def _read_labelled_rows(
    table: Table, fitted: Preprocessing, options: ReadOptions
) -> tuple[Table, ReadOptions, np.ndarray, tuple[str, ...]]:
    table = table.without_empty_rows()
    options = options._replace(target_column=_find_target(table, fitted, options))
    table = drop_unlabelled_rows(table._replace(notes=()), options.target_column)
    return table, options, _read_targets(table, fitted, options.target_column), table.notes


@prepare_reference.register
def _prepare_reference_rows(
    table: Table, fitted: Preprocessing, dataset: Dataset, options: ReadOptions
) -> tuple[Table, Preprocessing]:
    table = table.without_empty_rows()
    has_public_categories = options.is_private and fitted.columns and not dataset.tokens
    return table, _take_categories(fitted, table) if has_public_categories else fitted


def _restore_positions(fitted: Preprocessing, table: Table) -> Table:
    """Give the columns of a table without a header the numbers that they had beside the target."""
    names = [column.name for column in fitted.columns if "+" not in column.name]  # without joined texts
    positions = name_by_position(len(names) + 1)
    if table.names not in (positions, positions[:-1]) or not {*names} < {*positions}:
        return table
    data = table.data.select(names) if table.names == positions else table.data.rename_columns(names)
    parts = tuple(part._replace(columns=frozenset(names)) for part in table.parts)
    return table._replace(data=data, parts=parts, untyped=frozenset(names))


def _find_columns(fitted: Preprocessing, table: Table, names: Sequence[str]) -> tuple[str, ...]:
    """Return the name that each of the training columns `names` has in `table`, where letter case may differ."""
    present = {*table.names}
    spelled = {name: match_ignoring_case(name, present) for name in names}
    if missing := [name for name in names if spelled[name] not in present]:
        raise InputError(
            f"{table.path} lacks {format_columns(missing)}, from which the models learned; add an empty column if "
            "its values are missing"
        )
    table.check_columns(spelled.values())
    return tuple(spelled.values())


def _take_categories(fitted: Preprocessing, table: Table) -> Preprocessing:
    """Replace the categories of each column by those that occur in `table`."""
    table = _restore_positions(fitted, table)
    columns = []
    for column in fitted.columns:
        if column.categories:
            (name,) = _find_columns(fitted, table, [column.name])
            texts = unify_spellings(table.encode(name))[0].distinct
            column = column._replace(categories=tuple(sorted({*itertools.compress(texts, ~no_text(texts))})))
        columns.append(column)
    return fitted._replace(columns=tuple(columns))


def _encode_columns(fitted: Preprocessing, table: Table, options: ReadOptions) -> Encoded:
    columns = [column for column in fitted.columns if column.kind != "ignored"]
    used = _find_columns(fitted, table, [column.name for column in columns])
    columns = [column._replace(name=name) for column, name in zip(columns, used, strict=True)]
    verbatim = parse_column_names(options.keep_columns, table.names)
    parsed, notes = clean_columns(table.path, parse_as_trained(table, columns), verbatim, columns)
    x, missing, category_notes = encode_columns(table, parsed, columns, np.arange(table.rows))
    notes += category_notes
    trained = {column.name.casefold() for column in fitted.columns} | {options.target_column.strip().casefold()}
    explained = (*table.unnamed, *table.classes)
    if new := [name for name in table.names if name.casefold() not in trained and name not in explained]:
        notes.insert(0, f"{format_columns(new)} did not occur in training, and {'are' if new[1:] else 'is'} not used")
    return Encoded(x, tuple(notes), used, missing)


def _find_target(table: Table, fitted: Preprocessing, options: ReadOptions) -> str:
    """Return the name of the column that holds a table's targets: `options.target_column` if it is set.

    Otherwise, choose the first column that was not an input during training, preferring columns of type `ClassLabel`.
    Raise `InputError` if there is no candidate, or if there are several and the run recorded no table columns.
    """
    if options.target_column:
        return find_target_column(str(options.target_column), table.names)
    if table.file_names and "label" in table.names:
        return "label"
    raw = fitted.raw
    inputs = [*(column.name for column in raw.columns), *raw.inputs.get("names", ()), *table.unnamed, *table.file_names]
    inputs += [options.input_key, options.owner_key, *options.ignore_columns.split("+")]
    names = [name for name in table.names if name.casefold() not in map(str.casefold, inputs)]
    names = [name for name in names if name in table.classes] or [
        name for name in names if table.kind(name) == "values"
    ]
    if not names or (names[1:] and not raw.columns):
        raise InputError(f"{table.path}: --target_column must name the column with the targets")
    return names[0]


def _read_targets(table: Table, fitted: Preprocessing, name: str) -> np.ndarray:
    """Return the targets in the column `name`, not yet encoded as labels.

    A `ClassLabel` column yields class names instead of indices if the training data used any of these names.
    """
    table.check_columns([name])
    if table.kind(name) != "values" or table.file_names or {*table.classes.get(name, ())} & {*fitted.classes}:
        return read_array(table, name, table.rows) if name not in table.classes else np.array(table.texts(name))
    numbers = [column.name for column in fitted.columns if column.kind == "number" and column.name in table.untyped]
    return read_target(table, name, parse_columns(table, [name, *numbers], name)[name])  # they show the decimal sign


def _read_numbers(table: Table, name: str) -> np.ndarray:
    """Return the column `name` as numbers `[M]`; raise `InputError` if a value is missing or is not a number."""
    values = read_array(table, name, table.rows)
    try:
        return values.astype(float) if values.dtype.kind == "U" else values
    except ValueError:
        raise InputError(f"{table.path}: column {name!r} holds texts, but the models learned from numbers") from None
