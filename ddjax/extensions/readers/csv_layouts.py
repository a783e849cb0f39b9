"""Detection of the layout of a CSV file: its separator, and the number of rows above its header."""

import contextlib
import csv
import io
import itertools
import re
from collections.abc import Iterator
from typing import NamedTuple

SEPARATORS = {",": "a comma", "\t": "a tab", ";": "a semicolon", "|": "a bar", " ": "a space"}
_SAMPLE = 50  # rows by which the separator and the header are recognized
_LETTERS = 2**20  # the most letters that these rows may have
_NUMBER = re.compile(r"\s*[-+−]?[\d.,]*\d\s*")
_YEAR = re.compile(r"(19|20)\d\d")


class _Layout(NamedTuple):
    """Evidence from a table's first rows for one candidate separator.

    Instances are compared as tuples, and the separator with the largest tuple is the most plausible.

    Attributes:
      clear: whether most rows have the same number of fields, and a plausible header was found.
      several: whether a typical row has several fields.
      numbers: number of fields that are numbers.
      skipped: number of rows above the header, as a negative number.
    """

    clear: bool
    several: bool
    numbers: int
    skipped: int


def find_layout(text: str, separator: str = "") -> tuple[str, int]:
    """Return the separator of the table in `text`, and the number of rows above its header.

    The separator is inferred if `separator` is empty.
    """
    layouts = {sign: _detect_header(text[:_LETTERS], sign) for sign in separator or SEPARATORS}
    best = max(layouts, key=lambda sign: layouts[sign])
    if best == " " and not (layouts[best].clear and layouts[best].numbers) and _is_one_column(text[:_LETTERS]):
        return ",", 0
    return best, -layouts[best].skipped


def _is_one_column(text: str) -> bool:
    """Return whether a table is a single column of sentences with a one-word header."""
    rows = list_first_rows(text, ",")
    return bool(rows) and len(rows[0][0].split()) == 1 and all(len(row) == 1 for row in rows)


def list_first_rows(text: str, separator: str) -> list[list[str]]:
    """Return the fields of the rows by which a layout is recognized."""
    return [row for _, row in itertools.islice(read_rows(text, separator), _SAMPLE)]


def has_columns(text: str) -> bool:
    """Return whether the beginning of a file looks like a table with several columns."""
    return any(_detect_header(text, sign).clear for sign in SEPARATORS)


def read_rows(text: str, separator: str) -> Iterator[tuple[int, list[str]]]:
    """Yield `(line number, fields)` for each row that is not blank, until the first row that is cut off."""
    begin = 1
    csv.field_size_limit(max(len(text), csv.field_size_limit()))  # a cell may hold a book; readers have no own limit
    reader = csv.reader(
        io.StringIO(text, newline=""), delimiter=separator, strict=True, skipinitialspace=separator != "\t"
    )
    with contextlib.suppress(csv.Error):
        for row in reader:
            if any(map(str.strip, row)):
                yield begin, row
            begin = reader.line_num + 1


def _detect_header(text: str, separator: str) -> _Layout:
    """Find the header row by comparing the numbers of non-empty fields in the first rows of `text`.

    The result also says how plausible the table looks with this `separator`.
    """
    rows = list_first_rows(text, separator)
    if not rows:
        return _Layout(False, False, 0, 0)
    filled = [max(place for place, field in enumerate(row, 1) if field.strip()) for row in rows]
    usual = sorted(filled)[len(rows) // 2]
    sparse = [2 * sum(map(bool, map(str.strip, row))) <= usual for row in rows]  # as a title, or names of groups
    start = next((row for row, count in enumerate(filled) if count >= usual and not sparse[row]), 0)
    titled = all(sparse[:start])
    named = not start or not any(_NUMBER.fullmatch(field) and not _YEAR.fullmatch(field) for field in rows[start])
    lengths = [len(row) for row in rows[start + 1 :]]
    steady = not lengths or 5 * max(map(lengths.count, set(lengths))) >= 4 * len(lengths)
    numbers = sum(bool(_NUMBER.fullmatch(field)) for row in rows for field in row[:_SAMPLE])
    clear = usual > 1 and titled and named and steady
    return _Layout(clear, usual > 1, numbers, -start if clear else 0)
