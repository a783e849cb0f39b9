"""Files that are written completely or not at all."""

import contextlib
import csv
import io
import os
import re
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO

from ddjax.errors import warn_user

_FORMULA = re.compile(r"\s*[=+\-@]\s*\S")


def csv_text(rows: Iterable[Mapping[str, Any]]) -> str:
    """Format rows, which all have the same columns, as CSV; return an empty text if there are no rows."""
    text = io.StringIO(newline="")
    writer = None
    for row in rows:
        if writer is None:
            writer = csv.DictWriter(text, row)
            writer.writeheader()
        writer.writerow({name: escape_formula(value) for name, value in row.items()})
    return text.getvalue()


def align_columns(rows: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Give each row the columns of all rows; a missing value becomes an empty text."""
    columns = dict.fromkeys((name for row in rows for name in row), "")
    return [{**columns, **row} for row in rows]


def escape_formula(value: Any) -> Any:
    """Quote a string that a spreadsheet would evaluate as a formula; return other values unchanged."""
    if not isinstance(value, str) or not _FORMULA.match(value):
        return value
    try:
        float(value)
    except ValueError:
        return f"“{value}”"
    return value


def unescape_formula(text: str) -> str:
    """Undo `escape_formula`."""
    return text[1:-1] if len(text) > 2 and escape_formula(text[1:-1]) == text else text


def is_vacant(path: Path) -> bool:
    """Return whether a folder is missing or empty, ignoring hidden files, which a killed process may leave behind."""
    return not path.exists() or (path.is_dir() and all(file.name.startswith(".") for file in path.iterdir()))


def write_and_sync(path: Path, content: str | bytes) -> None:
    """Write a file and flush it to disk, so that a later rename never exposes a partial file, even after a crash."""
    with errors_with_filename(path), path.open("wb") as file:
        file.write(content if isinstance(content, bytes) else content.encode())
        file.flush()
        os.fsync(file.fileno())


@contextlib.contextmanager
def errors_with_filename(path: Path) -> Iterator[None]:
    """Add the file's name to an `OSError`, because the error for a full disk lacks the name."""
    try:
        yield
    except OSError as error:
        error.filename = str(path)
        raise


def write_atomically(path: Path, content: str | bytes) -> None:
    """Write a file completely or not at all."""
    with atomic_output_path(path) as temporary, errors_with_filename(path):
        write_and_sync(temporary, content)


@contextlib.contextmanager
def open_atomically(path: Path) -> Iterator[BinaryIO]:
    """Yield a file to write to, which replaces `path` if the `with` block raises no exception."""
    with atomic_output_path(path) as temporary, errors_with_filename(path), temporary.open("wb") as file:
        yield file
        file.flush()
        os.fsync(file.fileno())


@contextlib.contextmanager
def atomic_output_path(path: Path) -> Iterator[Path]:
    """Yield a temporary path to write to, and rename that file to `path` if the `with` block raises no exception."""
    temporary = path.with_name(f".{path.name}-{uuid.uuid4().hex[:8]}")
    try:
        yield temporary
        with errors_with_filename(path):
            _replace_file(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)


def _replace_file(new: Path, path: Path) -> None:
    """Rename a file; a table goes beside `path` while another program locks that, as spreadsheets do on Windows."""
    if path.suffix != ".csv":
        new.replace(path)
        return
    spare = _name_spare(path)
    if spare.exists():  # readers prefer the spare, so it must never be older than the table
        new.replace(spare)
        with contextlib.suppress(PermissionError):
            spare.replace(path)
        return
    try:
        new.replace(path)
    except PermissionError:
        warn_user(f"{str(path)!r} is open in another program or read-only, so its new rows are in {spare.name}")
        new.replace(spare)


def _name_spare(table: Path) -> Path:
    """Return the path of a locked table's newer copy; the name tells it from any copy that a user has made."""
    return table.with_suffix(".ddjax-spare.csv")


def find_newest(table: Path) -> Path:
    """Return the file that was written beside a table while that was locked, or else the table itself."""
    spare = _name_spare(table)
    return spare if spare.exists() else table


def find_writable(table: Path) -> Path:
    """Return the file in which to change a table: the table itself or, while that is locked, a copy beside it."""
    try:
        if find_newest(table) != table:
            _name_spare(table).replace(table)
        elif table.exists():
            table.open("ab").close()
    except PermissionError:
        if find_newest(table) == table:
            write_atomically(table, table.read_bytes())
    return find_newest(table)


def truncate_file(path: Path, length: int) -> None:
    """Truncate a file to its first `length` bytes, completely or not at all, and flush it to disk."""
    with errors_with_filename(path), path.open("r+b") as file:
        file.truncate(length)
        os.fsync(file.fileno())
