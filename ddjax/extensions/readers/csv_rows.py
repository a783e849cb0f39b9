"""Parsing of the rows of a CSV file with PyArrow, and the line on which each row begins.

Titles, headers, separators and totals are found by ddjax, from the ends of a file; PyArrow parses the rest. With
sniffing alone, pandas returned a wrong table without an error for 11 of 24 ordinary files.
"""

import csv
import io
import re
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from ddjax.data.preprocessing.parallel import map_in_parallel
from ddjax.errors import InputError
from ddjax.extensions.readers.csv_layouts import SEPARATORS, read_rows
from ddjax.extensions.tables.string_columns import may_contain
from ddjax.extensions.tables.table import name_by_position

if TYPE_CHECKING:
    import pyarrow as pa

LARGEST_BLOCK = 2**30
LINE_END = re.compile(rb"\r\n?|\n")


class Body(NamedTuple):
    """Where the rows of a file are, and what they must look like.

    Attributes:
      separator: the character between cells.
      line: number of the line on which the rows begin.
      width: number of cells in a row. Only the first `needed` must be present, and further ones must be empty.
      needed: number of named columns.
      has_header: whether the names come from the file.
      block: bytes that one thread parses at a time; a row must not be longer.
    """

    separator: str
    line: int
    width: int
    needed: int
    has_header: bool
    block: int


def parse_rows(path: str, content: bytes, body: Body) -> tuple[pa.Table, np.ndarray]:
    """Return the columns as strings, and the number of each row's line; empty cells and blank lines give nulls.

    Raises:
      InputError: a row has the wrong number of cells, or a quotation mark is not closed.
    """
    import pyarrow as pa  # slow to import

    data, irregular = _parse(path, content, body)
    if irregular:  # such as rows with a further separator at their end
        repairs = {row: _repair_row(path, content, row, body) for row in irregular}
        rows = _split_rows(content, body.separator) if any(map(LINE_END.search, irregular)) else content.splitlines()
        data, irregular = _parse(path, b"\n".join(repairs.get(row, row) for row in rows), body)
    for row in irregular:
        raise _row_error(path, content, row, body)
    last_line = content[content.rfind(b"\n", 0, len(content) - 2) + 1 :]
    if last_line.count(b'"') % 2:  # as in a file that was cut off
        check_quotes(path, content, body.separator)
    lines = body.line + np.arange(len(data))
    if b'"' in content and (breaks := _count_line_breaks(data)).any():
        check_quotes(path, content, body.separator)
        lines += np.cumsum(breaks) - breaks
    return pa.table(map_in_parallel(_trim, data.columns, len(data)), data.column_names), lines


def _parse(path: str, content: bytes, body: Body) -> tuple[pa.Table, dict[bytes, None]]:
    """Return the rows that have the expected number of cells, and the texts of the other rows."""
    import pyarrow as pa
    import pyarrow.csv

    irregular: dict[bytes, None] = {}

    def skip_row(row: Any) -> str:
        irregular[row.text.encode()] = None
        return "skip"

    start = 0
    for _ in range(body.line - 1):
        start = end.end() if (end := LINE_END.search(content, start)) else len(content)
    schema = pa.schema(dict.fromkeys(name_by_position(body.width), pa.string()))
    if start == len(content):
        return schema.empty_table(), irregular
    reading = pa.csv.ReadOptions(column_names=schema.names, block_size=body.block)
    parsing = pa.csv.ParseOptions(
        delimiter=body.separator,
        newlines_in_values=b'"' in content,
        ignore_empty_lines=False,
        invalid_row_handler=skip_row,
    )
    converting = pa.csv.ConvertOptions(
        check_utf8=False, column_types=schema, null_values=[""], strings_can_be_null=True
    )
    try:
        return pa.csv.read_csv(pa.py_buffer(content)[start:], reading, parsing, converting), irregular
    except pa.ArrowInvalid:
        check_quotes(path, content, body.separator)
        if body.block < min(len(content), LARGEST_BLOCK):
            return _parse(path, content, body._replace(block=min(8 * body.block, LARGEST_BLOCK)))
        raise InputError(f"{path} has a row of more than {body.block / 1e6:.2g} MB; save it as Parquet") from None


def _split_rows(content: bytes, separator: str) -> list[bytes]:
    """Split a file at the line ends that are outside quoted cells."""
    quoted = rf'(?<![^{re.escape(separator)}\r\n])"(?:[^"]++|"")*+"'
    return re.findall(rf'(?!\Z)((?:{quoted}|[^"\r\n]++|")*+)(?:\r\n?|\n|\Z)'.encode(), content)


def _split_row(row: bytes, separator: str) -> list[str]:
    return next((cells for _, cells in read_rows(row.decode(), separator)), [])


def _repair_row(path: str, content: bytes, row: bytes, body: Body) -> bytes:
    """Return a row with the expected number of cells, if only empty cells differ."""
    if not row.strip(b' \t"' + body.separator.encode()):
        return b""
    cells = _split_row(row, body.separator)
    if len(cells) < body.needed or any(map(str.strip, cells[body.needed :])):
        raise _row_error(path, content, row, body)
    text = io.StringIO()
    cells = cells[: body.needed] + [""] * (body.width - body.needed)
    csv.writer(text, delimiter=body.separator, lineterminator="", quoting=csv.QUOTE_ALL).writerow(cells)
    return text.getvalue().encode()


def _row_error(path: str, content: bytes, row: bytes, body: Body) -> InputError:
    check_quotes(path, content, body.separator)
    lines = content.splitlines()
    first = row.splitlines()[0]
    line = lines.index(first, body.line - 1) + 1
    return width_error(path, line, len(_split_row(row, body.separator)), body)


def width_error(path: str, line: int, cells: int, body: Body) -> InputError:
    """Make the error for a line with the wrong number of cells."""
    return InputError(
        f"{path}: line {line} has {cells} values, but {'the header names' if body.has_header else 'there are'} "
        f"{body.needed} columns; correct the line "
        f"({SEPARATORS.get(body.separator, repr(body.separator))} inside a text needs quotes)"
    )


def find_stray_quote(content: bytes, separator: str, forbidden: str = "") -> int | None:
    """Return the position of the first cell whose quotes are not closed at its end, or enclose a `forbidden` sign."""
    ends = re.escape(separator) + r"\r\n"
    quoted = rf'(?<![^{ends}])"(?:[^"{forbidden}]++|"")*+" *+(?![^{ends}])'
    match = re.match(rf'(?:[^"]++|{quoted}|(?<=[^{ends}])")*+'.encode(), content)
    return match.end() if match and match.end() < len(content) else None


def check_quotes(path: str, content: bytes, separator: str) -> None:
    """Raise `InputError` for a quotation mark that is not closed, because its cell would swallow further rows."""
    if (position := find_stray_quote(content, separator)) is not None:
        line = len(content[: position + 1].splitlines())
        raise InputError(f"{path} is not a readable .csv: a cell on line {line} does not end with its quotation mark")


def _count_line_breaks(data: pa.Table) -> np.ndarray:
    import pyarrow.compute as pc

    breaks = np.zeros(len(data), int)
    for column in data.columns:
        if any(may_contain(chunk, b"\r\n") for chunk in column.chunks):
            breaks += pc.count_substring_regex(column, LINE_END.pattern).fill_null(0).to_numpy()
    return breaks


def _trim(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Remove the spaces around cells, and make blank cells null."""
    import pyarrow.compute as pc

    if not any(may_contain(chunk, b" \t") for chunk in column.chunks):
        return column
    column = pc.utf8_trim_whitespace(column)
    is_blank = pc.equal(pc.binary_length(column), 0)
    return pc.if_else(is_blank, None, column) if pc.any(is_blank).as_py() else column
