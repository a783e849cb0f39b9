"""Tables in text files, such as CSV."""

import csv
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from ddjax.data.labels import join_names
from ddjax.data.readers.csv_headers import count_title_rows, explain_data_row, is_header
from ddjax.data.readers.csv_layouts import SEPARATORS, find_layout, protect_stray_quotes, read_rows
from ddjax.data.tabular.table import Table, make_table, name_by_position, parse_position
from ddjax.data.texts import clean_text, read_numbers
from ddjax.errors import InputError
from ddjax.text_files import read_text

# A text up to this length, such as the value of a pixel, is stored once, however often a table repeats it.
_SHORT = 3
_EXCEL = re.compile(r'\ufeff?"?sep=(.)"?[;,\t]*(?=\r|\n)', re.IGNORECASE)
_ARFF = re.compile(r"(?:\s*+%[^\r\n]*+)*+\s*@relation", re.IGNORECASE)
_TOTAL = re.compile(r"((grand |sub)?totals?|sum|summe|gesamt(summe)?|insgesamt):?", re.IGNORECASE)
# How texts begin that are no tables; a download may yield a page about the file instead of the file.
_OTHERS = {"<!doctype": "a web page", "<html": "a web page", '{"': "JSON", "[{": "JSON",
           "[[": "JSON", "versionhttps://git-lfs": "a pointer of Git LFS, not the file itself"}  # fmt: skip


class Cells(NamedTuple):
    """A table as texts.

    Attributes:
      head: names of the columns; 1, 2, … if the table has no header.
      rows: cells of each row, which may have further empty cells at its end.
      lines: number of each row's line.
      has_header: whether the names come from the file.
      notes: remarks for the user on the layout.
    """

    head: list[str]
    rows: list[list[str]]
    lines: list[int]
    has_header: bool
    notes: tuple[str, ...]


def read_table(
    path: str,
    encoding: str = "",
    comment: str = "",
    ignore_columns: str = "",
    column: str | None = None,
) -> Table:
    """Read a table from a file, which may be compressed; cells are read as strings, and empty cells become null.

    The separator is inferred from the first rows: a separator is preferred if it splits every row into the same number
    of fields, and if some of these fields are numbers. Leading rows with fewer non-empty fields than the header are
    treated as titles and skipped.

    Args:
      path: path of the file.
      encoding: encoding of the file; empty to use the file's byte-order mark, or else UTF-8.
      comment: prefix of the lines that are skipped; empty to skip no line.
      ignore_columns: names of unused columns, joined by `+`; all other column names must be unique in the header.
      column: the user's name or position of a column, or an empty text; `None` if the table must have a header. The
        columns of a table without a header are named 1, 2, ….

    Raises:
      InputError: the file is missing or cannot be read, or the header or a row is malformed.
    """
    import pyarrow as pa  # slow to import

    text = read_text(path, ".csv", encoding)
    head, rows, lines, _, notes = split_cells(path, text, comment, column)
    columns = [_make_column([row[place] for row in rows]) for place in range(len(head))]
    table = make_table(path, pa.table(columns, head), ignore_columns)
    # A comma at the end of each row makes an empty column.
    names = [name for name in table.names if name not in table.unnamed or table.data[name].null_count < len(rows)]
    part = table.parts[0]._replace(lines=np.array(lines, int), unit="line", columns=frozenset(names))
    return table._replace(data=table.data.select(names), parts=(part,), untyped=frozenset(names), notes=notes)


def split_cells(
    path: str,
    text: str,
    comment: str = "",
    column: str | None = None,
    separator: str = "",
) -> Cells:
    """Find the header and the rows in the `text` of a file, as `read_table` describes it.

    The `separator` is inferred if it is empty.
    """
    if _ARFF.match(text):
        raise InputError(f"{path} is an ARFF file; open it with scipy.io.arff.loadarff, and save its table as .csv")
    start = "".join(text[:1000].lower().split())
    if kind := next((name for sign, name in _OTHERS.items() if start.startswith(sign)), ""):
        raise InputError(f"{path} is {kind}; a table with a header is needed, such as a .csv")
    comments: set[int] = set()
    if comment:  # empty lines replace comments, so that lines keep their numbers
        written = text.split("\n")
        comments = {number for number, line in enumerate(written, 1) if line.lstrip().startswith(comment)}
        text = "\n".join("" if number in comments else line for number, line in enumerate(written, 1))
    excel = _EXCEL.match(text)
    text = text[excel.end() :] if excel else text
    text = protect_stray_quotes(text)
    separator, skipped = find_layout(text, excel[1] if excel else separator)
    rows: list[list[str]] = []
    lines: list[int] = []
    seen: dict[str, str] = {}
    empty: dict[int, int] = {}  # line without a value → number of its fields
    try:
        for begin, row in read_rows(text, separator, empty):
            rows.append([cell if len(cell) > _SHORT else seen.setdefault(cell, cell) for cell in row])
            lines.append(begin)
    except csv.Error as error:
        raise InputError(f"{path} is not a readable .csv: {error}") from None
    if not rows:
        raise InputError(f"{path} is not a readable .csv: it is empty")
    notes: tuple[str, ...] = ()
    if separator != "," and not excel:
        notes = (f"{SEPARATORS[separator]} separates the columns",)
    if column is not None and (titles := count_title_rows(rows, column)):
        title = clean_text(" ".join(rows[0]))
        notes += (f"the table begins on line {lines[titles]}; what is above it ({title!r}) is not read",)
        del rows[:titles], lines[:titles]
        skipped = 0
    has_header = column is None or is_header([*map(clean_text, rows[skipped])], rows[skipped + 1 :], column)
    if not has_header:
        skipped = 0
        width = len(rows[0]) if any(row[-1].strip() for row in rows) else len(rows[0]) - 1
        rows.insert(0, name_by_position(width))
        lines.insert(0, lines[0])
        notes += (f"the table has no header, so its columns are numbered from 1 to {width}",)
    elif skipped:
        title = next(filter(str.strip, rows[0]))
        notes += (f"the header is on line {lines[skipped]}; what is above it ({clean_text(title)!r}) is not read",)
    head = [clean_text(name) for name in rows[skipped]]
    rows = rows[skipped + 1 :]
    lines = lines[skipped:]
    if has_header and (reason := explain_data_row(head, rows)):
        raise InputError(
            f"{path}: line {lines[0]} {reason}; add a header with the names of the columns above it, or remove a "
            "header that is repeated" + ("" if column is None else ", or give a position, as in --target_column=-1")
        )
    if has_header and _has_row_names(head, rows, separator):
        head = ["", *head]
        notes += (f"the header has one name less than the rows have values; {rows[0][0]!r}, … name the rows",)
    while len(head) > 1 and not head[-1]:
        head.pop()
    if has_header and (parse_position(column or "") is not None or np.isfinite(read_numbers(head).values).any()):
        notes += (f"the columns are named {join_names(head)}",)
    for row, line in zip(rows, lines[1:], strict=True):
        if len(row) < len(head) or any(map(str.strip, row[len(head) :])):
            raise InputError(
                f"{path}: line {line} has {len(row)} values, but {'the header names' if has_header else 'there are'} "
                f"{len(head)} columns; correct the line "
                f"({SEPARATORS.get(separator, repr(separator))} inside a text needs quotes)"
            )
    # A row of empty cells is an example to predict; so is an empty line between the rows of a single column.
    by_line = dict(zip(lines[1:], rows, strict=True))
    for line, fields in empty.items():
        if line > lines[0] and line not in comments and (fields >= len(head) or (len(head) == 1 and line < lines[-1])):
            by_line[line] = [""] * len(head)
    numbers = sorted(by_line)
    rows = [by_line[line] for line in numbers]
    for place, cell in enumerate(by_line[lines[-1]] if lines[1:] else ()):
        if _TOTAL.fullmatch(total := clean_text(cell)) and sum(clean_text(row[place]) == total for row in rows) == 1:
            raise InputError(f"{path}: line {lines[-1]} seems to hold totals ({total!r}); remove this line")
    return Cells(head, rows, numbers, has_header, notes)


def _make_column(cells: list[str]) -> Any:
    import pyarrow as pa

    complete = all(map(str.strip, cells))
    return pa.array(cells if complete else [cell.strip() or None for cell in cells], pa.large_string())


def _has_row_names(head: Sequence[str], rows: Sequence[Sequence[str]], separator: str) -> bool:
    """Return whether each row starts with a row name or number that has no header field, as in files from R."""
    names = [row[0] for row in rows if len(row) == len(head) + 1 > 2]  # a single name may be a title
    if len({*names}) < len(rows) or not any(row[-1].strip() for row in rows):  # a separator may end each row
        return False
    # A comma or a semicolon may also be part of a text or a number.
    return separator in " \t" or names == [str(number) for number in range(1, len(rows) + 1)]
