"""Columns that would inflate the accuracy: identifiers, and codes that give the target away."""

import re
from collections.abc import Mapping

import numpy as np

from ddjax.data.texts import read_numbers
from ddjax.extensions.tables.columns import MAX_CATEGORIES, ParsedColumn
from ddjax.extensions.tables.table import Table

_IDENTIFIER = re.compile(r"(.*[\W_])?(?i:(uu?|gu)?id)|.*[a-z](Id|ID)")  # names such as patient_id and PassengerId
_LONGEST_SERIES = 100  # consecutive numbers that may be ages or doses, unless they begin with 0 or 1
_EXCEPTIONS = 0.005  # share of the minority classes' rows that a code may miss, because some labels are wrong
_MOST_NUMBERED = 32  # kinds that a column may give by their numbers
_CHANCE = 1e-6  # largest probability with which unrelated codes are said to determine the classes


def is_named_identifier(table: Table, name: str) -> bool:
    """Return whether a column is named like an identifier, has no fractions, and has more values than half its rows."""
    if not _IDENTIFIER.fullmatch(name) or table.kind(name) != "values":
        return False
    has_fractions = (np.nan_to_num(read_numbers(table.sample(name)).values) % 1).any()
    return not has_fractions and len(table.data[name].unique()) > table.rows / 2


def numbers_the_rows(column: ParsedColumn, rows: int) -> bool:
    """Return whether a column has row numbers or identifiers in its first `rows` rows, which are the training split."""
    values = column.numbers.values[:rows]
    if (
        column.kind != "numbers"
        or column.form
        or any((part != np.round(part)).any() for part in (values[:100], values))
    ):
        return False
    are_years = 1500 < values.min() <= values.max() < 2200
    if are_years or not np.isfinite(values).all() or (len(values) <= _LONGEST_SERIES and values.min() not in (0, 1)):
        return False
    # Fewer than one in a thousand samples of measurements would lack equal values in so small a range.
    is_dense = len(values) ** 2 > 14 * (np.ptp(values) + 1)
    if not is_dense:
        return False
    differs = np.diff(np.sort(values)) > 0  # unlike a counter that restarts
    return bool(differs.all() or min(differs.mean(), np.mean(np.diff(values) == 1)) > 0.98)


def find_target_leaks(inputs: Mapping[str, ParsedColumn], target: ParsedColumn, labels: np.ndarray | None) -> list[str]:
    """Return the columns that copy the target, or whose codes determine its `labels` `[M]`, if it has classes."""

    def is_leak(column: ParsedColumn) -> bool:
        if column.kind == target.kind == "numbers" and np.array_equal(column.values, target.values):
            return True
        return labels is not None and _determines_labels(column, labels)

    return [name for name, column in inputs.items() if is_leak(column)]


def _determines_labels(column: ParsedColumn, labels: np.ndarray) -> bool:
    classes = int(labels.max()) + 1
    codes = column.values
    if column.kind != "texts":
        if len(np.unique(codes[:1000])) > max(classes, MAX_CATEGORIES):
            return False
        values, codes = np.unique(codes, return_inverse=True)
    count = int(codes.max()) + 1
    if count > max(classes, MAX_CATEGORIES):
        return False
    pairs = np.bincount(codes * classes + labels, minlength=count * classes).reshape(count, classes)
    majority = pairs.sum(0).max()
    exceptions = len(labels) - pairs.max(1).sum()
    if (
        exceptions > _EXCEPTIONS * (len(labels) - majority)
        or (majority / len(labels)) ** (len(labels) - count) > _CHANCE
    ):
        return False
    if column.kind == "texts" or count == classes:
        return True
    # A measurement has its classes in intervals of several values, and may have one class at both ends.
    are_numbered = count <= _MOST_NUMBERED and values[0] in (0, 1) and (np.diff(values) == 1).all()
    changes = np.count_nonzero(np.diff(pairs.argmax(1)))
    has_single_code = np.bincount(pairs.argmax(1)).min() == 1
    return bool(are_numbered and (changes > classes or has_single_code))
