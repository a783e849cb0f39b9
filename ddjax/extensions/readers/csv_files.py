"""Tables in text files, such as CSV."""

import itertools
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from ddjax.backend.text_files import read_utf8
from ddjax.data.labels import join_names
from ddjax.data.texts import clean_text, read_numbers
from ddjax.errors import InputError
from ddjax.extensions.readers.csv_headers import count_title_rows, explain_data_row, is_header
from ddjax.extensions.readers.csv_layouts import SEPARATORS, find_layout, read_rows
from ddjax.extensions.readers.csv_rows import (
    LARGEST_BLOCK,
    LINE_END,
    Body,
    check_quotes,
    find_stray_quote,
    parse_rows,
    width_error,
)
from ddjax.extensions.tables.table import Table, encode_texts, make_table, name_by_position, parse_position
from ddjax.text import format_count

if TYPE_CHECKING:
    import pyarrow as pa

_HEAD_LINES = 120  # with the next limit, the least part of a file that shows its layout
_HEAD_BYTES = 2**17
_EXCEL = re.compile(rb'"?sep=([ -~\t])"?[;,\t]*(?=\r|\n)', re.IGNORECASE)
_ARFF = re.compile(r"(?:\s*+%[^\r\n]*+)*+\s*@relation", re.IGNORECASE)
_TOTAL = re.compile(r"((grand |sub)?totals?|sum|summe|gesamt(summe)?|insgesamt):?", re.IGNORECASE)
# How texts begin that are no tables; a download may yield a page about the file instead of the file.
_OTHERS = {"<!doctype": "a web page", "<html": "a web page", '{"': "JSON", "[{": "JSON",
           "[[": "JSON", "versionhttps://git-lfs": "a pointer of Git LFS, not the file itself"}  # fmt: skip


class Cells(NamedTuple):
    """A table as texts.

    Attributes:
      data: the columns, whose names are 1, 2, … if the table has no header. Empty cells are null.
      lines: number of each row's line.
      has_header: whether the names come from the file.
      notes: remarks for the user on the layout.
    """

    data: pa.Table
    lines: np.ndarray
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
      ignore_columns: names of unused columns, joined by `+`.
      column: the user's name or position of a column, or an empty text; `None` if the table must have a header. The
        columns of a table without a header are named 1, 2, ….

    Raises:
      InputError: the file is missing or cannot be read, or the header or a row is malformed.
    """
    data, lines, _, notes = split_cells(path, read_utf8(path, ".csv", encoding), comment, column)
    table = make_table(path, data, ignore_columns)
    # A comma at the end of each row makes an empty column.
    names = [name for name in table.names if name not in table.unnamed or table.data[name].null_count < len(lines)]
    part = table.parts[0]._replace(lines=lines, unit="line", columns=frozenset(names))
    return table._replace(data=table.data.select(names), parts=(part,), untyped=frozenset(names), notes=notes)


def split_cells(path: str, content: bytes, comment: str = "", column: str | None = None, separator: str = "") -> Cells:
    """Find the header and the rows in the UTF-8 `content` of a file, as `read_table` describes it.

    The `separator` is inferred if it is empty.
    """
    _refuse_other_formats(path, _decode_head(content))
    comments: list[int] = []
    if comment:  # empty lines replace comments, so that lines keep their numbers
        written = content.splitlines()
        comments = [number for number, line in enumerate(written, 1) if line.lstrip().startswith(comment.encode())]
        for number in comments:
            written[number - 1] = b""
        content = b"\n".join(written)
    notes: list[str] = []
    if excel := _EXCEL.match(content):
        content = content[excel.end() :]
    content = _protect_stray_quotes(content)
    separator, skipped = find_layout(_decode_head(content), excel[1].decode() if excel else separator)
    if separator != "," and not excel:
        notes.append(f"{SEPARATORS[separator]} separates the columns")
    content = _remove_padding(content, separator)
    head, body = _read_head(path, content, separator, skipped, column, notes)
    data, lines = parse_rows(path, content, body)
    if not body.has_header:
        ends_with_separator = body.width > 1 and data.columns[-1].null_count == len(data)
        head = name_by_position(body.width - ends_with_separator)
        notes.append(f"the table has no header, so its columns are numbered from 1 to {len(head)}")
    for extra in data.columns[len(head) :]:
        if extra.null_count < len(data):
            raise width_error(path, lines[extra.is_valid().index(True).as_py()], body.width, body)
    data = data.select(range(len(head))).rename_columns(head)
    repeated = _find_repeated_headers(data) if body.has_header else np.zeros(0, int)
    if len(repeated):
        notes.append(
            f"left out {format_count(len(repeated), 'repeated header')} (the first is line {lines[repeated[0]]})"
        )
    if len(unwanted := np.union1d(repeated, _find_blank_lines(data, lines, content, separator, comments)).astype(int)):
        data = data.filter(~np.isin(np.arange(len(data)), unwanted))  # `take` fails beyond 2 GB of text
        lines = np.delete(lines, unwanted)
    _refuse_totals(path, data, lines)
    return Cells(data, lines, body.has_header, tuple(notes))


def _decode_head(content: bytes) -> str:
    """Return the first lines of a file."""
    ends = [match.end() for match in itertools.islice(LINE_END.finditer(content), _HEAD_LINES)]
    end = LINE_END.search(content, max(_HEAD_BYTES, *ends, 0))
    return content[: end.end() if end else None].decode()


def _refuse_other_formats(path: str, head: str) -> None:
    if _ARFF.match(head):
        raise InputError(f"{path} is an ARFF file; open it with scipy.io.arff.loadarff, and save its table as .csv")
    start = "".join(head[:1000].lower().split())
    if kind := next((name for sign, name in _OTHERS.items() if start.startswith(sign)), ""):
        raise InputError(f"{path} is {kind}; a table with a header is needed, such as a .csv")


def _protect_stray_quotes(content: bytes) -> bytes:
    """Quote all fields of a TSV file whose quotation marks are plain text, and would break or merge its rows."""
    has_tabs = "\t" in _decode_head(content).lstrip("\r\n").partition("\n")[0]
    if not (has_tabs and b'"' in content) or find_stray_quote(content, "\t", r"\t\r\n") is None:
        return content
    lines = content.splitlines()
    if len({line.count(b"\t") for line in lines if line.strip()}) > 1:
        return content
    return b"\n".join(line and b'"' + line.replace(b'"', b'""').replace(b"\t", b'"\t"') + b'"' for line in lines)


def _remove_padding(content: bytes, separator: str) -> bytes:
    """Remove the spaces that PyArrow would take for empty cells, or that would hide the quotes of a cell."""
    if separator == " ":
        while b"  " in content:
            content = content.replace(b"  ", b" ")
        return content.replace(b"\n ", b"\n").replace(b"\r ", b"\r").removeprefix(b" ")
    sign = re.escape(separator)
    head = _decode_head(content)
    if separator != "\t" and re.search(rf'{sign} +"(?!")', re.sub(rf'(?m)(^|(?<={sign}))"([^"]|"")*+"', "", head)):
        return re.sub(rf'({sign}) +"'.encode(), rb'\1"', content)
    return content


def _read_head(
    path: str, content: bytes, separator: str, skipped: int, column: str | None, notes: list[str]
) -> tuple[list[str], Body]:
    """Return the names in the header, which follows `skipped` rows, and the layout of the rows; add to the `notes`."""
    text = _decode_head(content)
    numbered = [*read_rows(text, separator)]
    if len(numbered) <= skipped + 1:
        check_quotes(path, content, separator)
    if not numbered:
        raise InputError(f"{path} is not a readable .csv: it is empty")
    lines = [line for line, _ in numbered]
    rows = [row for _, row in numbered]
    block = int(np.clip(8 * len(text), 2**20, LARGEST_BLOCK))
    if column is not None and (titles := count_title_rows(rows, column)):
        title = clean_text(" ".join(rows[0]))
        notes.append(f"the table begins on line {lines[titles]}; what is above it ({title!r}) is not read")
        del rows[:titles], lines[:titles]
        skipped = 0
    head = [clean_text(name) for name in rows[skipped]]
    if column is not None and not is_header(head, rows[skipped + 1 :], column):
        needed = len(rows[0]) if any(row[-1].strip() for row in rows) else len(rows[0]) - 1
        return [], Body(separator, lines[0], len(rows[0]), needed, False, block)
    if skipped:
        title = next(filter(str.strip, rows[0]))
        notes.append(f"the header is on line {lines[skipped]}; what is above it ({clean_text(title)!r}) is not read")
    first_line = lines[skipped] + 1 + len(LINE_END.findall("".join(rows[skipped]).encode()))
    rows = rows[skipped + 1 :]
    if reason := explain_data_row(head, rows):
        raise InputError(
            f"{path}: line {lines[skipped]} {reason}; add a header with the names of the columns above it"
            + ("" if column is None else ", or give a position, as in --target_column=-1")
        )
    if _has_row_names(head, rows, separator):
        head = ["", *head]
        notes.append(f"the header has one name less than the rows have values; {rows[0][0]!r}, … name the rows")
    while len(head) > 1 and not head[-1]:
        head.pop()
    if parse_position(column or "") is not None or np.isfinite(read_numbers(head).values).any():
        notes.append(f"the columns are named {join_names(head)}")
    widths = sorted(map(len, rows)) or [0]
    return head, Body(separator, first_line, max(len(head), widths[len(widths) // 2]), len(head), True, block)


def _find_repeated_headers(data: pa.Table) -> np.ndarray:
    """Return the numbers of the rows that equal the header; a single column may have its name as a value."""
    import pyarrow.compute as pc

    rows = np.arange(len(data) if sum(map(bool, data.column_names)) > 1 else 0)
    for column, cell in zip(data.columns, data.column_names, strict=True):
        if cell and len(rows):
            rest = column.take(rows) if len(rows) < len(column) else column
            rows = rows[pc.equal(pc.utf8_ltrim(rest, "\ufeff"), cell).fill_null(False).to_numpy()]
    return rows


def _find_blank_lines(
    data: pa.Table, lines: np.ndarray, content: bytes, separator: str, comments: Sequence[int]
) -> np.ndarray:
    """Return the numbers of the rows that are no examples.

    A row of empty cells is an example to predict; so is an empty line between the rows of a single column.
    """
    if not all(column.null_count for column in data.columns):
        return np.zeros(0, int)
    is_empty = np.logical_and.reduce([column.is_null().to_numpy() for column in data.columns])
    rows = np.flatnonzero(is_empty)
    written = [*content.splitlines(), b""]
    texts = [written[line - 1] for line in lines[rows]]
    if data.num_columns > 1:
        return rows[[text.count(separator.encode()) + 1 < data.num_columns for text in texts]]
    is_outside = (rows > np.flatnonzero(~is_empty).max(initial=-1)) | np.isin(lines[rows], comments)
    return rows[is_outside & np.array([not text for text in texts], bool)]


def _refuse_totals(path: str, data: pa.Table, lines: np.ndarray) -> None:
    last = len(data) - 1
    while last > 0 and not any(column[last].is_valid for column in data.columns):
        last -= 1
    for column in data.columns if len(data) else ():
        total = clean_text(column[last].as_py() or "")
        if _TOTAL.fullmatch(total) and encode_texts(column).tolist().count(total) == 1:
            raise InputError(f"{path}: line {lines[last]} seems to hold totals ({total!r}); remove this line")


def _has_row_names(head: Sequence[str], rows: Sequence[Sequence[str]], separator: str) -> bool:
    """Return whether each row starts with a row name or number that has no header field, as in files from R."""
    names = [row[0] for row in rows if len(row) == len(head) + 1 > 2]  # a single name may be a title
    if len({*names}) < len(rows) or not any(row[-1].strip() for row in rows):  # a separator may end each row
        return False
    # A comma or a semicolon may also be part of a text or a number.
    return separator in " \t" or names == [str(number) for number in range(1, len(rows) + 1)]
