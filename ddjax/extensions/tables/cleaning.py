"""Defects of a table's columns that have one meaning: several spellings of a value, and numbers for missing values."""

from collections.abc import Collection, Mapping, Sequence

import numpy as np

from ddjax.backend.commands import quote
from ddjax.data.dataset import Column
from ddjax.data.preprocessing.parallel import map_in_parallel
from ddjax.data.preprocessing.sentinels import Sentinel, describe_sentinels, find_sentinels
from ddjax.data.texts import Numbers, unify_spellings
from ddjax.errors import InputError
from ddjax.extensions.tables.columns import ParsedColumn
from ddjax.text import format_count

_FEWEST_MEASUREMENTS = 10  # different numbers; among fewer, such as the prices 9, 19 and 99, none stands out


def clean_columns(
    path: str, parsed: Mapping[str, ParsedColumn], verbatim: Collection[str], trained: Sequence[Column] = ()
) -> tuple[dict[str, ParsedColumn], list[str]]:
    """Unify spellings, and make infinities and numbers such as −999 missing; also return notes for the user.

    Args:
      path: name of the table in error messages.
      parsed: the columns.
      verbatim: names of the columns whose texts and finite numbers stay as they are.
      trained: for new rows, the columns of the training table; only their sentinels are then missing.

    Raises:
      InputError: new rows have a code such as −999 that the training table lacks.
    """
    names = [name for name, column in parsed.items() if column.kind == "numbers" and name not in verbatim]
    numbers = [parsed[name].numbers for name in names]
    sentinels = dict(
        zip(names, map_in_parallel(_find_sentinels, numbers, len(numbers[0].values) if names else 0), strict=True)
    )
    marks_of = {column.name: {*column.sentinels} for column in trained} or _select_marks(sentinels)
    cleaned = {}
    notes = []
    for name, column in parsed.items():
        remedy = f"--keep_columns={quote(name)} prevents this"
        if column.kind == "texts" and not (trained or name in verbatim):
            texts, changes = unify_spellings(column.texts)
            column = column._replace(texts=texts)
            notes += [f"column {name!r} is read with {changes}; {remedy}"] if changes else []
        elif column.kind == "numbers":
            marks = marks_of.get(name, set())
            doubtful = [item for item in sentinels.get(name, ()) if item.value not in marks]
            if new_codes := [item for item in doubtful if item.is_usual_code]:
                advice = f"leave it empty, and otherwise train with --keep_columns={quote(name)}"
                raise InputError(next(describe_sentinels(f"{path}: column {name!r}", new_codes, (), advice)))
            notes += describe_sentinels(f"column {name!r}", doubtful, (), "leave it empty")
            values = column.numbers.values
            for mark in (*sorted(marks), np.inf):
                if (is_marked := np.isinf(values) if mark == np.inf else values == mark).any():
                    values = np.where(is_marked, np.nan, values)
                    note = f"column {name!r}: {mark:g} counts as missing in {format_count(int(is_marked.sum()), 'row')}"
                    notes.append(note if mark == np.inf or trained else f"{note}; {remedy}")
                    column = column._replace(
                        numbers=column.numbers._replace(values=values, missing=column.missing | is_marked)
                    )
            column = column._replace(sentinels=tuple(sorted(marks)))
        cleaned[name] = column
    return cleaned, notes


def _select_marks(sentinels: Mapping[str, list[Sentinel]]) -> dict[str, set[float]]:
    """Return the numbers that are missing in each column; a negative one that is certain anywhere holds everywhere."""
    codes = {item.value for items in sentinels.values() for item in items if item.is_certain and item.value < 0}
    return {
        name: {item.value for item in items if item.is_certain or item.value in codes}
        for name, items in sentinels.items()
    }


def _find_sentinels(numbers: Numbers) -> list[Sentinel]:
    values = numbers.values
    is_finite = np.isfinite(values)
    values = values if is_finite.all() else values[is_finite]
    low = values.min(initial=np.inf)
    high = values.max(initial=-np.inf)
    may_have_some = low <= -99 or np.count_nonzero((values == low) | (values == high)) > 2  # much quicker to see
    sentinels = find_sentinels(values) if may_have_some else []
    if not sentinels:
        return []
    ordinary = np.setdiff1d(values, [item.value for item in sentinels])
    if len(ordinary) >= _FEWEST_MEASUREMENTS or (len(ordinary) > 2 and (np.diff(ordinary) == 1).all()):
        return sentinels
    return [item._replace(is_certain=item.is_usual_code) for item in sentinels]
