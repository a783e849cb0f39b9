"""Tables in JSON: an object per line, a list of objects, or an object of columns."""

import contextlib
import io
import itertools
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from ddjax.backend.text_files import read_utf8
from ddjax.data.registry import ReadOptions
from ddjax.errors import InputError
from ddjax.extensions.readers.arrow_files import shrink_lists
from ddjax.extensions.tables.table import Part, Table, concatenate_tables, make_table, parse_column_names

if TYPE_CHECKING:
    import pyarrow as pa

_ROWS = 1000  # that become Python objects at the same time
_DEEPEST = 64  # levels of lists and objects
_STRING = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"')
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_OTHER_BYTES = bytes(set(range(256)) - set(b"[{]}"))


def read_json_content(file: Path) -> bytes:
    """Return the content of a JSON file as UTF-8 bytes; the file may be compressed.

    Raises:
      InputError: the file cannot be read, is too large, or is nested too deeply.
    """
    content = read_utf8(str(file), "JSON file")
    if _nesting(content) > _DEEPEST and _nesting(_STRING.sub(b"", content)) > _DEEPEST:
        raise InputError(f"{file} nests lists or objects more than {_DEEPEST} levels deep; save a flat table")
    return content


def _nesting(content: bytes) -> int:
    """Return the maximum nesting depth of brackets and braces."""
    return int(np.frombuffer(content.translate(_STEPS, _OTHER_BYTES), np.int8).cumsum(dtype=np.int32).max(initial=0))


def read_json_file(file: Path, options: ReadOptions) -> Table:
    """Read a table in one of pandas's JSON layouts: an object per line, a list of objects, or an object of columns.

    Raises:
      InputError: the file cannot be read, or does not hold a table.
    """
    import pyarrow as pa  # slow to import

    path = str(file)
    content = read_json_content(file)
    rows = _parse_lines(path, content) if _has_lines(file, content) else _parse_document(path, content)
    blocks = []
    while block := [*itertools.islice(rows, _ROWS)]:
        names = [*dict.fromkeys(name for row in block for name in row)]
        ignored = parse_column_names(options.ignore_columns, names)
        columns = [_make_column([row.get(name) for row in block], name in ignored) for name in names]
        data = pa.table(columns if options.new else [*map(shrink_lists, columns)], [*map(_as_unicode, names)])
        blocks.append(make_table(path, data)._replace(parts=(Part(path, np.arange(len(block))),)))
    if not blocks:
        raise InputError(f"{path} is not a readable JSON file: it is empty")
    table = concatenate_tables(path, blocks)
    return table._replace(parts=(Part(path, np.arange(table.rows)),), untyped=frozenset(table.names))


def _has_lines(file: Path, content: bytes) -> bool:
    """Return whether a file is in the JSON Lines format.

    A `.json` file with a single line does not count, because that line may be one object that holds whole columns.
    """
    lines = filter(bytes.strip, io.BytesIO(content))
    whole_objects = [line.strip()[-1:] == b"}" for line in itertools.islice(lines, 2)]
    return not {".jsonl", ".ndjson"}.isdisjoint(file.suffixes) or whole_objects == [True, True]


def _parse_lines(path: str, content: bytes) -> Iterator[dict[str, Any]]:
    for number, line in enumerate(io.BytesIO(content), 1):
        if line.strip():
            yield _check_row(path, f"line {number}", _parse_json(path, f"line {number}", line))


def _parse_document(path: str, content: bytes) -> Iterator[dict[str, Any]]:
    """Yield the rows of a JSON document that is a list of row objects, or an object that maps names to columns.

    A column may itself be an object that maps row keys to values. Such columns are aligned by their row keys.
    """
    document = _parse_json(path, "it", content) if content.strip() else []
    if isinstance(document, list):
        return (_check_row(path, f"entry {number}", row) for number, row in enumerate(document))
    columns: list[Any] = [*document.values()] if isinstance(document, dict) else [None]
    keys = dict.fromkeys(key for column in columns if isinstance(column, dict) for key in column)
    columns = [[*map(column.get, keys)] if isinstance(column, dict) else column for column in columns]
    if not all(isinstance(column, list) and len(column) == len(columns[0]) for column in columns):
        raise InputError(
            f"{path} holds an object that is no table; save an object per line, in pandas with "
            "to_json(path, orient='records', lines=True)"
        )
    return (dict(zip(document, values, strict=True)) for values in zip(*columns, strict=True))


def _parse_json(path: str, place: str, text: bytes) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        raise InputError(f"{path}: {place} is not readable JSON: {error}") from None


def _check_row(path: str, place: str, row: Any) -> dict[str, Any]:
    if not isinstance(row, dict):
        raise InputError(f'{path}: {place} is no object, such as {{"age": 31, "town": "Bern"}}')
    return row


def _make_column(values: list[Any], ignored: bool) -> pa.Array:
    """Convert `values` to an Arrow array; if numbers and strings are mixed, all become strings, as in a CSV file.

    The values of an `ignored` column always become strings, so that its type may change within the file.
    """
    import pyarrow as pa

    with contextlib.suppress(pa.ArrowException, OverflowError, UnicodeError):
        if not ignored:
            return pa.array(values)
    return pa.array([value if value is None else _as_unicode(str(value)) for value in values], pa.large_string())


def _as_unicode(text: str) -> str:
    """Replace unpaired surrogates, which remain if a text was truncated in the middle of an emoji."""
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
