"""Conversion of the columns of a table to model inputs, targets, and the owners of the rows (such as users)."""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ddjax.backend.commands import quote
from ddjax.data.dataset import Column, list_input_names
from ddjax.data.limits import check_memory
from ddjax.data.preprocessing.parallel import map_in_parallel
from ddjax.data.texts import (
    Texts,
    differ_in_zeros,
    match_spellings,
    may_group_thousands,
    no_text,
    quote_text,
    read_numbers,
)
from ddjax.errors import InputError
from ddjax.extensions.readers.formats import find_medium
from ddjax.extensions.tables.columns import MAX_CATEGORIES, ParsedColumn
from ddjax.extensions.tables.roles import Roles
from ddjax.extensions.tables.table import Table, is_string
from ddjax.text import format_count

_LARGEST = 1e100  # far below 1e154, beyond which squares are infinite
_BLOCK_NUMBERS = 2**17  # that are transposed at a time, within the cache
_MOST_REASONS = 5


class _Fault(NamedTuple):
    """Why a column is unusable, what the user can do besides leaving it out, and whether it could be categories."""

    reason: str
    remedy: str = ""
    has_texts: bool = True


def fit_columns(
    table: Table, parsed: Mapping[str, ParsedColumn], roles: Roles, train: np.ndarray
) -> tuple[tuple[Column, ...], list[str]]:
    """Choose an encoding for each column except the target, based on the training rows `train`.

    Return the encoding of each column, and notes for the user.

    Raises:
      InputError: columns have no value, malformed values, or too many different texts; the message names them all.
    """
    is_training = np.zeros(table.rows, bool)
    is_training[train] = True

    def fit(name: str) -> Column | _Fault:
        fault = _find_fault(table, name, parsed[name])
        return fault or _fit_column(name, parsed[name], is_training, name in roles.verbatim)

    inputs = [name for name in parsed if name != roles.target]
    fitted = dict(zip(inputs, map_in_parallel(fit, inputs, table.rows), strict=True))
    columns = list[Column]()
    notes = list[str]()
    faults: dict[str, _Fault] = {}
    for name in table.names:
        if name in roles.ignored:
            columns.append(Column(name, "ignored", why=roles.ignored[name]))
        elif name == roles.input:
            columns.append(Column(name, "text"))
        elif name not in parsed and name != roles.target:
            faults[name] = _Fault(f"holds {table.data.field(name).type}, not single numbers or texts", has_texts=False)
        elif name != roles.target:
            column = fitted[name]
            if isinstance(column, _Fault):
                faults[name] = column
                continue
            columns.append(column)
            notes += filter(None, [parsed[name].note])
            if column.categories:
                notes += _category_notes(table, name, parsed[name].texts, column.categories)
    if faults:
        raise _unusable_columns_error(table, faults, roles)
    return tuple(columns), notes


def _fit_column(name: str, column: ParsedColumn, is_training: np.ndarray, is_verbatim: bool) -> Column | _Fault:
    missing = int(np.count_nonzero(column.missing))
    present = column.values[is_training & ~column.missing]
    if column.kind != "texts" and len(present):
        median = _compute_median(present)
        return Column(name, "number", missing, median, (), "", column.numbers.decimal, column.form, column.sentinels)
    texts = column.texts.distinct
    categories = tuple(sorted(itertools.compress(texts, np.bincount(present.astype(int)))))
    if categories and (is_verbatim or len(categories) <= np.clip(len(present) // 2, 1, MAX_CATEGORIES)):
        return Column(name, "category", missing, categories=categories)
    if len(categories) <= MAX_CATEGORIES and 2 * len(present) < is_training.sum():
        count = f"a value in only {len(present)}" if len(present) else "no value in any"
        return _Fault(f"has {count} of the {is_training.sum()} training rows", has_texts=bool(categories))
    spelling = column.note.partition(" holds ")[2] if max(map(len, texts)) <= 30 else ""
    remedy = f"--input_key={quote(name)} to learn from texts" + (f" (it holds {spelling})" if spelling else "")
    return _Fault(f"has {len(categories)} different texts, too many for categories", remedy)


def _compute_median(values: np.ndarray) -> float:
    """Reorder the values, and return their median; `np.median` takes five times as long."""
    middle = len(values) // 2
    values.partition(middle)
    return float(values[middle] if len(values) % 2 else (values[:middle].max() + values[middle]) / 2)


def refuse_target_leaks(table: Table, leaks: Sequence[str], roles: Roles) -> None:
    """Raise `InputError` for the columns that give the target away, unless the user keeps them."""
    if names := [name for name in leaks if name not in roles.verbatim]:
        remedy = (
            f"--keep_columns={quote('+'.join([*roles.verbatim, *names]))} if such values are known before the target"
        )
        fault = _Fault(f"determines the target {roles.target!r}", remedy, has_texts=False)
        raise _unusable_columns_error(table, dict.fromkeys(names, fault), roles)


def refuse_missing_files(table: Table, inputs: Sequence[str]) -> None:
    """Raise `InputError` if one of these input columns has a different name of a file in most rows."""
    for name in inputs:
        sample = table.data[name][:MAX_CATEGORIES].drop_null().to_pylist() if is_string(table.data[name].type) else []
        if (
            sample
            and all(find_medium((text.strip(),)) for text in sample)
            and 2 * len(table.encode(name).distinct) > table.rows
        ):
            raise InputError(
                f"{table.path}: column {name!r} names files that were not found, such as {sample[0]!r}; set --dataset "
                "to the folder that holds both the table and these files (to learn from the other columns instead of "
                "the files, name this one in --ignore_columns)"
            )


def _unusable_columns_error(table: Table, faults: Mapping[str, _Fault], roles: Roles) -> InputError:
    """Name the columns and their faults, with the flag that leaves out both them and those that it has named."""
    ignored = [name for name, why in roles.ignored.items() if why == "asked"]
    reasons = [f"column {name!r} {fault.reason}" for name, fault in faults.items()]
    if len(reasons) > _MOST_REASONS:
        reasons[_MOST_REASONS - 1 :] = [f"{len(reasons) - _MOST_REASONS + 1} more columns are unusable"]
    flag = f"--ignore_columns={quote('+'.join([*ignored, *faults]))}"
    alternative = next((f", or {fault.remedy}" for fault in faults.values() if fault.remedy), "")
    if readable := [name for name, fault in faults.items() if fault.has_texts]:
        alternative += f"; --keep_columns={quote('+'.join([*roles.verbatim, *readable]))} makes each text a category"
    return InputError(f"{table.path}: {'; '.join(reasons)}; use {flag}{alternative}")


def encode_columns(
    table: Table, parsed: Mapping[str, ParsedColumn], columns: Sequence[Column], places: np.ndarray, rows: str = "rows"
) -> tuple[np.ndarray, np.ndarray | None, list[str]]:
    """Encode all rows of a table as inputs `[M, P]`, with medians in the place of missing numbers.

    Args:
      table: training rows, test rows or new rows.
      parsed: each input column, parsed as numbers, dates or texts.
      columns: encoding of the columns, from `fit_columns`.
      places: the position `[M]` that each row gets among the inputs.
      rows: name for the rows, such as `test rows`, that is used in warnings about unknown categories.

    Returns:
      The inputs, the mask `[M, P]` of the missing numbers or `None` if there are none, and notes for the user.

    Raises:
      InputError: a numeric column holds a text that is not a number.
    """
    width = len(list_input_names(columns))
    check_memory(table.path, 10 * table.rows * width)
    x = np.empty((table.rows, width))
    mask = np.zeros(x.shape, bool)
    has_gaps = False
    features: list[np.ndarray] = []
    notes = []
    for column in columns:
        if column.kind == "number":
            values, missing, strange, *_ = parsed[column.name].numbers
            if strange.any():
                form = f"values written like {column.form!r}" if column.form else "plain numbers"
                cell = _quote_cell(table, column.name, int(strange.argmax()))
                raise InputError(
                    f"{table.path}: column {column.name!r} holds {cell}, but the training rows hold {form}"
                )
            if missing.any():
                has_gaps = True
                mask[places[missing], len(features)] = True
                values = np.where(missing, column.filled or 0.0, values)
            features.append(values)
        elif column.kind == "category":
            texts = parsed[column.name].texts
            missing = parsed[column.name].missing
            matches = np.array(match_spellings(texts.distinct, column.categories), np.int32)
            codes = np.where(missing, -1, matches[texts.codes])
            if len(unknown := np.flatnonzero((codes < 0) & ~missing)):
                notes.append(
                    f"column {column.name!r}: {len(unknown)} of the {rows} "
                    f"{'has a text' if len(unknown) == 1 else 'have texts'} that no training row has (the first is "
                    f"{_quote_cell(table, column.name, int(unknown[0]))}); all inputs of the column are 0 there"
                )
            features += [codes == code for code in range(len(column.categories))]
    step = max(2048, _BLOCK_NUMBERS // len(features))

    def fill_block(start: int) -> None:
        block = slice(start, start + step)
        x[places[block]] = np.array([feature[block] for feature in features], float).T

    map_in_parallel(fill_block, range(0, table.rows, step), table.rows)
    return x, mask if has_gaps else None, notes


def _quote_cell(table: Table, name: str, row: int) -> str:
    return f"{quote_text(table.texts(name)[row])} on {table.at(row)}"


def _find_fault(table: Table, name: str, column: ParsedColumn) -> _Fault | None:
    """Return why a column cannot be used as an input or as the target; `None` if it can.

    A column is unusable if it is empty, mixes texts with numbers or dates, has dates whose day and month are ambiguous,
    or has an extremely large number.
    """
    if column.missing.all():
        return _Fault("has no value", has_texts=False)
    if column.kind == "texts":
        return None
    if len(strange := np.flatnonzero(column.numbers.strange)):
        text = table.texts(name)[strange[0]]
        if not column.numbers.decimal and text.count(",") == 1 and may_group_thousands([text]):
            meanings = f"{text.replace(',', '')} or {text.replace(',', '.')}"
            reason = f"holds {_quote_cell(table, name, int(strange[0]))}, which may be {meanings}"
            return _Fault(reason, "write numbers with decimal points, and without thousands separators")
        more = f" and {format_count(len(strange) - 1, 'more text')}" if len(strange) > 1 else ""
        reason = f"holds {column.kind}, except {_quote_cell(table, name, int(strange[0]))}{more}"
        return _Fault(reason, f"write plain {column.kind}, and leave missing ones empty")
    if column.unsure:
        row, meanings = column.unsure
        return _Fault(
            f"holds {_quote_cell(table, name, row)}, which may be {meanings}", "write dates as year-month-day"
        )
    if (enormous := (column.values > _LARGEST) | (column.values < -_LARGEST)).any():
        reason = f"holds {_quote_cell(table, name, int(enormous.argmax()))}, which is beyond {_LARGEST:g}"
        return _Fault(reason, "correct this number, or leave it empty if it is missing", has_texts=False)
    return None


def _category_notes(table: Table, name: str, texts: Texts, categories: Sequence[str]) -> Iterator[str]:
    if once := sorted({*itertools.compress(texts.distinct, texts.count_rows() == 1)}.intersection(categories)):
        row = int(np.argmax(texts.codes == texts.distinct.index(once[0])))
        yield (
            f"column {name!r}: {len(once)} of {len(categories)} texts occur in a single row (the first is "
            f"{_quote_cell(table, name, row)})"
        )


def read_target(table: Table, name: str, column: ParsedColumn) -> np.ndarray:
    """Return the targets `[M]`, numbers or texts.

    Raises:
      InputError: a target is missing or malformed, or the targets are mostly distinct texts with digits, which suggests
        numbers that could not be parsed.
    """
    if column.missing.any() and not column.missing.all():
        first = int(column.missing.argmax())
        sign = f" ({text!r})" if (text := table.texts(name)[first]) else ""
        remedy = ", or name their class if they have one" if column.kind == "texts" else ""
        if column.sentinels:
            remedy = ", or use --task=classification if it is a class"
            remedy += f", or --keep_columns={quote(name)} if it is a real quantity"
        raise InputError(
            f"{table.path}: {name!r} is missing{sign} in {format_count(column.missing.sum(), 'row')}, beginning with "
            f"{table.at(first)}; remove these rows{remedy}"
        )
    if fault := _find_fault(table, name, column):
        raise InputError(f"{table.path}: column {name!r} {fault.reason}; {fault.remedy or 'choose another target'}")
    if column.kind != "texts":
        return column.numbers.values
    if column.note and 2 * len(column.texts.distinct) > table.rows:
        raise InputError(f"{table.path}: {column.note}; write plain numbers")
    return np.array(column.texts.distinct)[column.texts.codes]


def read_owners(table: Table, name: str) -> tuple[np.ndarray | None, tuple[str, ...]]:
    """Read the owner of each row, such as a user or a hospital, from the column `name`.

    Return the index of each row's owner, `[M]`, and the names of the owners. If all names are numbers, they are sorted
    numerically.

    If `name` is empty and the table has a file per device, these devices are the owners. Without owners, the result is
    `(None, ())`.
    """
    if name:
        texts, codes = table.encode(name)
    else:
        parts = [part for part in table.parts if part.device and len(part.lines)]
        rows = np.repeat(np.arange(len(parts)), [len(part.lines) for part in parts])
        texts, codes = Texts([], rows).merge([part.device for part in parts])
    if not len(codes):
        return None, ()
    numbers = read_numbers(texts)
    missing = numbers.missing if numbers.take(codes).mostly else no_text(texts)
    if name and missing.any():
        raise InputError(
            f"{table.path}: the owner {name!r} is missing on {table.at(int(missing[codes].argmax()))}; fill it in, or "
            "remove the row"
        )
    owners, place = np.unique(numbers.values, return_inverse=True)
    # The files 1.1.csv and 1.10.csv are two devices, and long identifiers differ beyond the precision of a number.
    merged = len(owners) < len(texts) and (not name or np.abs(owners).max() >= 2**53 or differ_in_zeros(texts))
    if (numbers.strange | numbers.missing).any() or merged:
        owners, place = np.unique(texts, return_inverse=True)
    return place[codes], tuple(f"{value:.16g}" if isinstance(value, float) else str(value) for value in owners)
