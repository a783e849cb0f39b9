"""Conversion of the columns of a table to model inputs, targets, and the owners of the rows (such as users)."""

import collections
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ddjax.commands import quote
from ddjax.data.dataset import Column
from ddjax.data.labels import differ_in_case
from ddjax.data.preprocessing.sentinels import sentinel_notes
from ddjax.data.readers.formats import find_medium
from ddjax.data.tabular.columns import MAX_CATEGORIES, ParsedColumn
from ddjax.data.tabular.roles import Roles
from ddjax.data.tabular.table import Table, is_string
from ddjax.data.texts import no_text, quote_text, read_numbers
from ddjax.errors import InputError
from ddjax.phrases import format_count

_LARGEST = 1e100  # far below 1e154, beyond which squares are infinite
_IDENTIFIER = re.compile(r"(.*[\W_])?(?i:id)|.*[a-z](Id|ID)")  # names such as patient_id and PassengerId

_MOST_REASONS = 5


class _Fault(NamedTuple):
    """Why a column is unusable, and what the user can do besides leaving it out."""

    reason: str
    remedy: str = ""


def fit_columns(
    table: Table, parsed: Mapping[str, ParsedColumn], roles: Roles, train: np.ndarray
) -> tuple[tuple[Column, ...], list[str]]:
    """Choose an encoding for each column except the target, based on the training rows `train`.

    Return the encoding of each column, and notes for the user.

    For a numeric column, `Column.filled` (the replacement for missing values) is left as NaN; `impute_median` later
    sets it to the median.

    Raises:
      InputError: columns have no value, malformed values, or too many different texts; the message names them all.
    """
    columns = list[Column]()
    notes = list[str]()
    faults: dict[str, _Fault] = {}
    for name in table.names:
        if name in roles.ignored:
            columns.append(Column(name, "ignored", why=roles.ignored[name]))
        elif name == roles.input:
            columns.append(Column(name, "text"))
        elif name not in (*parsed, roles.target):
            faults[name] = _Fault(f"holds {table.data.field(name).type}, not single numbers or texts")
        elif name != roles.target:
            column = _find_fault(table, name, parsed[name]) or _fit_column(table, name, parsed[name], train)
            if isinstance(column, _Fault):
                faults[name] = column
                continue
            columns.append(column)
            notes += filter(None, [parsed[name].note])
            if column.categories:
                notes += _category_notes(table, name, table.texts(name), column.categories)
            else:
                notes += _number_notes(name, parsed[name])
    if faults:
        raise _unusable_columns_error(table, faults, [name for name, why in roles.ignored.items() if why == "asked"])
    return tuple(columns), notes


def _fit_column(table: Table, name: str, column: ParsedColumn, train: np.ndarray) -> Column | _Fault:
    missing = int(column.missing.sum())
    present = train[~column.missing[train]]
    if column.kind != "texts" and len(present):
        return Column(name, "number", missing, np.nan, (), "", column.numbers.decimal, column.form)
    texts = table.texts(name)
    categories = tuple(sorted({texts[row] for row in present.tolist()}))
    if categories and len(categories) <= min(MAX_CATEGORIES, len(present) // 2):
        return Column(name, "category", missing, categories=categories)
    if len(categories) <= MAX_CATEGORIES and 2 * len(present) < len(train):
        count = f"a value in only {len(present)}" if len(present) else "no value in any"
        return _Fault(f"has {count} of the {len(train)} training rows")
    spelling = column.note.partition(" holds ")[2] if max(map(len, texts)) <= 30 else ""
    remedy = f"--input_key={quote(name)} to learn from texts" + (f" (it holds {spelling})" if spelling else "")
    return _Fault(f"has {len(categories)} different texts, too many for categories", remedy)


def refuse_missing_files(table: Table, inputs: Sequence[str]) -> None:
    """Raise `InputError` if one of these input columns has a different name of a file in most rows."""
    for name in inputs:
        sample = table.data[name][:MAX_CATEGORIES].drop_null().to_pylist() if is_string(table.data[name].type) else []
        if (
            sample
            and all(find_medium((text.strip(),)) for text in sample)
            and 2 * len({*table.texts(name)}) > table.rows
        ):
            raise InputError(
                f"{table.path}: column {name!r} names files that were not found, such as {sample[0]!r}; set --dataset "
                "to the folder that holds both the table and these files (to learn from the other columns instead of "
                "the files, name this one in --ignore_columns)"
            )


def _unusable_columns_error(table: Table, faults: Mapping[str, _Fault], ignored: Sequence[str]) -> InputError:
    """Name the columns and their faults, with the flag that leaves out both them and the `ignored` ones."""
    reasons = [f"column {name!r} {fault.reason}" for name, fault in faults.items()]
    if len(reasons) > _MOST_REASONS:
        reasons[_MOST_REASONS - 1 :] = [f"{len(reasons) - _MOST_REASONS + 1} more columns are unusable"]
    flag = f"--ignore_columns={quote('+'.join([*ignored, *faults]))}"
    alternative = next((f", or {fault.remedy}" for fault in faults.values() if fault.remedy), "")
    return InputError(f"{table.path}: {'; '.join(reasons)}; use {flag}{alternative}")


def encode_columns(
    table: Table,
    parsed: Mapping[str, ParsedColumn],
    columns: Sequence[Column],
    rows: str = "rows",
) -> tuple[np.ndarray, list[str]]:
    """Encode all rows of a table as inputs `[M, P]`, with NaN for missing numbers; also return notes for the user.

    Args:
      table: training rows, test rows or new rows.
      parsed: each input column, parsed as numbers, dates or texts.
      columns: encoding of the columns, from `fit_columns`.
      rows: name for the rows, such as `test rows`, that is used in warnings about unknown categories.

    Raises:
      InputError: a numeric column holds a text that is not a number.
    """
    inputs, notes = [], []
    for column in columns:
        if column.kind == "number":
            numbers = parsed[column.name].numbers
            if numbers.strange:
                form = f"values written like {column.form!r}" if column.form else "plain numbers"
                cell = _quote_cell(table, column.name, numbers.strange[0])
                raise InputError(
                    f"{table.path}: column {column.name!r} holds {cell}, but the training rows hold {form}"
                )
            inputs.append(numbers.values[None])
        elif column.kind == "category":
            texts = table.texts(column.name)
            missing = parsed[column.name].missing
            codes = np.where(missing, -1, _match_categories(texts, column.categories))
            if len(unknown := np.flatnonzero((codes < 0) & ~missing)):
                notes.append(
                    f"column {column.name!r}: {len(unknown)} of the {rows} "
                    f"{'has a text' if len(unknown) == 1 else 'have texts'} that no training row has (the first is "
                    f"{_quote_cell(table, column.name, int(unknown[0]))}); all inputs of the column are 0 there"
                )
            inputs.append(codes == np.arange(len(column.categories))[:, None])
    return np.concatenate(inputs, dtype=float).T.copy(), notes


def _match_categories(texts: Sequence[str], categories: Sequence[str]) -> list[int]:
    """Return the place of each text's category, or −1; letter case matters only where it tells categories apart."""
    places = {category: place for place, category in enumerate(categories)}
    spellings = collections.Counter(map(str.casefold, categories))
    folded = {text.casefold(): place for text, place in places.items() if spellings[text.casefold()] == 1}
    return [places.get(text, folded.get(text.casefold(), -1)) for text in texts]


def list_input_names(columns: Sequence[Column]) -> list[str]:
    """Return, for each of the `P` input features, the name of the table column from which it is derived."""
    names = []
    for column in columns:
        if column.categories:
            names += [column.name] * len(column.categories)
        elif column.kind == "number":
            names.append(column.name)
    return names


def _quote_cell(table: Table, name: str, row: int) -> str:
    return f"{quote_text(table.texts(name)[row])} on {table.at(row)}"


def _find_fault(table: Table, name: str, column: ParsedColumn) -> _Fault | None:
    """Return why a column cannot be used as an input or as the target; `None` if it can.

    A column is unusable if it is empty, mixes texts with numbers or dates, has dates whose day and month are ambiguous,
    or has an extremely large number.
    """
    strange = column.numbers.strange
    if column.missing.all():
        return _Fault("has no value")
    if column.kind == "texts":
        return None
    if strange:
        more = f" and {len(strange) - 1} more texts" if len(strange) > 1 else ""
        reason = f"holds {column.kind}, except {_quote_cell(table, name, strange[0])}{more}"
        return _Fault(reason, f"write plain {column.kind}, and leave missing ones empty")
    if column.unsure:
        row, meanings = column.unsure
        return _Fault(
            f"holds {_quote_cell(table, name, row)}, which may be {meanings}", "write dates as year-month-day"
        )
    if (enormous := np.abs(column.numbers.values) > _LARGEST).any():
        reason = f"holds {_quote_cell(table, name, int(enormous.argmax()))}, which is beyond {_LARGEST:g}"
        return _Fault(reason, "correct this number, or leave it empty if it is missing")
    return None


def _number_notes(name: str, column: ParsedColumn) -> Iterator[str]:
    """Yield warnings if a column seems to hold placeholders for missing values (such as −999) or row identifiers."""
    values = column.numbers.values
    yield from sentinel_notes(f"column {name!r}", values[~column.missing, None], "leave it empty")
    if column.kind != "numbers" or (values != np.round(values)).any():  # consecutive dates are usual
        return
    # Fewer than one in a thousand samples of measurements would lack equal values in so small a range.
    dense = len(values) ** 2 > 14 * (np.ptp(values) + 1)
    if (np.diff(values) == 1).all():
        yield f"column {name!r} seems to number the rows; --ignore_columns={name} leaves it out"
    elif (dense or _IDENTIFIER.fullmatch(name)) and len(np.unique(values)) == len(values):
        yield f"column {name!r} seems to hold unique identifiers; --ignore_columns={name} leaves it out"


def _category_notes(table: Table, name: str, texts: list[str], categories: Sequence[str]) -> Iterator[str]:
    yield from (f"column {name!r}: {note}" for note in differ_in_case("texts", categories))
    counts = collections.Counter(texts)
    if once := [text for text in categories if counts[text] == 1]:
        yield (
            f"column {name!r}: {len(once)} of {len(categories)} texts occur in a single row (the first is "
            f"{_quote_cell(table, name, texts.index(once[0]))})"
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
        raise InputError(
            f"{table.path}: {name!r} is missing{sign} in {format_count(column.missing.sum(), 'row')}, beginning with "
            f"{table.at(first)}; remove these rows"
        )
    if fault := _find_fault(table, name, column):
        raise InputError(f"{table.path}: column {name!r} {fault.reason}; {fault.remedy or 'choose another target'}")
    if column.kind != "texts":
        return column.numbers.values
    texts = table.texts(name)
    if column.note and 2 * len(set(texts)) > len(texts):
        raise InputError(f"{table.path}: {column.note}; write plain numbers")
    return np.array(texts)


def read_owners(table: Table, name: str) -> tuple[np.ndarray | None, tuple[str, ...]]:
    """Read the owner of each row, such as a user or a hospital, from the column `name`.

    Return the index of each row's owner, `[M]`, and the names of the owners. If all names are numbers, they are sorted
    numerically.

    If `name` is empty and the table has a file per device, these devices are the owners. Without owners, the result is
    `(None, ())`.
    """
    texts = table.texts(name) if name else table.by_row("device")
    if not texts:
        return None, ()
    numbers = read_numbers(texts)
    missing = numbers.missing if numbers.mostly else no_text(texts)
    if name and missing.any():
        raise InputError(
            f"{table.path}: the owner {name!r} is missing on {table.at(int(missing.argmax()))}; fill it in, or "
            "remove the row"
        )
    owners, place = np.unique(numbers.values, return_inverse=True)
    # The files 1.1.csv and 1.10.csv are two devices, and long identifiers differ beyond the precision of a number.
    merged = len(owners) < len(set(texts)) and (not name or np.abs(owners).max() >= 2**53)
    if numbers.strange or numbers.missing.any() or merged:
        owners, place = np.unique(texts, return_inverse=True)
    return place, tuple(f"{value:.16g}" if isinstance(value, float) else str(value) for value in owners)


def target_leak_notes(
    table: Table, parsed: Mapping[str, ParsedColumn], roles: Roles, target: np.ndarray
) -> Iterator[str]:
    """Yield a warning for each input column that copies the target `[M]` or maps one-to-one to its classes."""
    classes, labels = np.unique(target, return_inverse=True)
    for name in roles.remaining:
        values = np.array(table.texts(name)) if parsed[name].kind == "texts" else parsed[name].numbers.values
        leaks = values.dtype.kind == target.dtype.kind and np.array_equal(values, target)
        if 2 * len(classes) <= len(values) and len(np.unique(values[: 2 * len(classes)])) <= len(classes):
            different, codes = np.unique(values, return_inverse=True)
            leaks |= len(different) == len(classes) == len(np.unique(codes * len(classes) + labels))
        if leaks:
            remedy = f"to leave it out of the inputs, use --ignore_columns={name}"
            yield f"column {name!r} determines {roles.target!r}; {remedy}"
