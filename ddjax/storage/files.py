"""Files that are written completely or not at all, and folders into which only one process may write at a time."""

import contextlib
import csv
import io
import os
import re
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO

import filelock

from ddjax.errors import InputError, warn_user

_LOCK = ".ddjax-lock"  # other tools, such as uv, keep a file `.lock`
_FORMULA = re.compile(r"\s*[=+\-@]\s*\S")
_TRIES = 1000  # attempts to make a folder that other runs keep removing, or whose names they keep taking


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


class FolderLock:
    """Exclusive right of a process to write into a folder, until the process releases the folder or ends.

    The process locks the file `.ddjax-lock` in the folder. The operating system drops the lock when the process ends,
    even if it is killed. On a file system without locks, the existence of the file serves as the lock.

    Args:
      output_dir: path of a new or empty folder; an empty text makes a new folder at `default`.
      default: path of the folder if `output_dir` is empty; if this path exists, a number is added to its name.
      resume: whether the folder may hold files, because a run continues there.
      hint: advice that is appended to the error message if the folder is not empty.

    Attributes:
      path: path of the folder.

    Raises:
      InputError: the path is a file, the folder cannot be created, or another process holds the lock. Unless `resume`
        is true, a folder that is not empty is an error too.
    """

    def __init__(self, output_dir: str, default: str, resume: bool = False, hint: str = ""):
        try:
            self.path = path = Path(output_dir or default).expanduser()
            self._made = [folder for folder in (path, *path.parents) if not folder.exists()]
            if not output_dir:
                self.path = _new_folder(path)
                self._made[:1] = [self.path]
            name = f"output_dir {str(self.path)!r}"
            if self.path.is_symlink() and not self.path.exists():
                raise InputError(f"{name} is a link to {os.readlink(self.path)!r}, which does not exist")
            if self.path.exists() and not self.path.is_dir():
                raise InputError(f"{name} is a file; name a folder")
            self._lock = _acquire_lock(self.path / _LOCK, name)
            if not resume and not is_vacant(self.path):
                self.release()
                raise InputError(f"{name} is not empty; name a new one{hint}")
        except (OSError, ValueError, RuntimeError) as error:
            if isinstance(error, InputError):
                raise
            reason = getattr(error, "strerror", None) or error
            raise InputError(f"output_dir {output_dir or default!r}: {reason}") from None

    def release(self) -> None:
        """Release the lock, and remove the folders that this object created if they are still empty."""
        with contextlib.suppress(OSError):
            try:
                (self.path / _LOCK).unlink()
            except PermissionError:  # Windows removes a file only if no process has it open
                self._lock.release()
                (self.path / _LOCK).unlink(missing_ok=True)
            for folder in self._made:
                folder.rmdir()  # fails if the folder is not empty
        self._lock.release()


def _acquire_lock(file: Path, name: str) -> filelock.BaseFileLock:
    """Lock a file, and make its folder if that is missing; `name` describes the folder in errors."""
    for _ in range(_TRIES):
        lock = filelock.FileLock(file, timeout=0.1, thread_local=False)
        try:
            with contextlib.suppress(FileNotFoundError):  # another run found the folder empty and removed it
                lock.acquire()
                return lock
        except filelock.Timeout:
            raise InputError(f"{name} is in use by another process; name another folder") from None
    raise InputError(f"{name} cannot be made: the folder is missing after {_TRIES} attempts")


def _new_folder(path: Path) -> Path:
    """Create and return the folder `path`; if it exists, append the first free suffix `-2`, `-3`, … to the name."""
    for name in [path.name, *(f"{path.name}-{number}" for number in range(2, _TRIES))]:
        path.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError, FileNotFoundError):  # the name is taken, or the parent is gone
            (folder := path.with_name(name)).mkdir()
            return folder
    raise InputError(f"output_dir {str(path)!r} cannot be made, nor any of the names up to {name!r}")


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
