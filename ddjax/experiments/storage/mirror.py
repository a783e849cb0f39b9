"""Folders at fsspec URLs: ddjax works in a temporary local copy, and uploads what has changed.

A bucket replaces single files atomically, but not folders. While the files of a *unit*, such as `checkpoints/500` or
`cells/NAME`, are uploaded or deleted, the unit therefore holds the file `.incomplete`, and downloads ignore it.
"""

import atexit
import contextlib
import re
import shutil
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from ddjax.backend.remote import Remote, RemoteError, as_url, transfer_all
from ddjax.backend.waits import waiting_for
from ddjax.errors import InputError

_INCOMPLETE = ".incomplete"
_LAST = "summary.json"  # says that a run is complete
_PAUSES = (0, 2, 8)  # seconds before each attempt at the first download, and at the last upload


class Mirror:
    """Local copy of a folder at a URL, and of folders beside it. For a local folder, all methods do nothing.

    Methods take the local path of a folder.

    Args:
      location: URL or path of the folder.
      warn: function that is told when the URL stops answering.

    Attributes:
      url: URL of the folder; empty if it is local.
      local: path of the local copy, or of the local folder.
    """

    def __init__(self, location: Any = "", warn: Callable[[str], None] = lambda text: None):
        self.url, self.local, self._warn = as_url(location).rstrip("/"), str(location), warn
        self._patterns: dict[Path, str] = {}  # folder → pattern of the names that are downloaded
        self._synced: dict[Path, dict[str, Any]] = {}  # folder → name → version of the local file that the URL has
        self._seen: dict[Path, dict[str, Any]] = {}  # folder → name → version of the remote file in the last listing
        self._error: RemoteError | None = None  # of the last transfer
        if not self.url:
            return
        parent, _, name = self.url.rpartition("/")
        if not parent.partition("://")[2] or _is_hidden(name):
            raise InputError(f"{self.url!r} is not a folder within a bucket; add a name, as in {self.url}/first")
        self._remote = Remote(parent, self.url)
        self._root = Path(tempfile.mkdtemp(prefix="ddjax-")).resolve()
        self._empty, self.local = self._root / ".empty", str(self._root / name)
        self._empty.touch()

    def locate(self, text: object) -> str:
        """Replace the paths of local copies in a text by their URLs."""
        return str(text).replace(f"{self._root}/", f"{self._remote.url}/") if self.url else str(text)

    def check_writable(self) -> None:
        """Raise `InputError` unless a file can be written at the URL, and deleted again."""
        try:
            self._remote.upload(probe := f"{Path(self.local).name}/.{uuid.uuid4().hex}", self._empty)
            self._remote.delete(probe)
        except RemoteError as error:
            raise InputError(f"cannot write to {self.url!r}: {error}") from None

    def track(self, folder: Path, pattern: str = ".*") -> None:
        """Attach a folder that is known to be empty, which needs no request."""
        self._patterns[folder], self._synced[folder], self._seen[folder] = pattern, {}, {}

    def attach(self, folder: Path, index: str, pattern: str = ".*") -> None:
        """Download a folder, whose changes later calls upload.

        Args:
          folder: the local copy.
          index: pattern of a file that the folder has unless it is empty, such as `config.json`.
          pattern: pattern of the names of the files to download.

        Raises:
          InputError: the folder cannot be read, or it has files but no `index`.
        """
        if not self.url:
            return
        self.track(folder, pattern)
        for pause in _PAUSES:  # another process may delete a file between the listing and the download
            time.sleep(pause)
            try:
                files = self._remote.list_files(folder.name)
                if (names := _select_complete(files)) and not any(re.fullmatch(index, name) for name in names):
                    raise InputError(
                        f"{self.locate(folder)!r} holds other files than ddjax writes; name another folder"
                    )
                return self._download(folder, files)
            except RemoteError as error:
                reason = str(error)
        raise InputError(f"cannot read {self.locate(folder)!r}: {reason}")

    def drop_incomplete(self, folder: Path) -> None:
        """Let the next upload delete the units that earlier uploads left incomplete; no other process may write."""
        files, self._seen[folder] = self._seen.get(folder, {}), {}
        for name in filter(_find_unit, files.keys() - {*_select_complete(files)}):
            self._synced[folder].setdefault(name, None)

    def list_names(self, folder: Path) -> list[str]:
        """Return the names of the files at the URL when it was last listed, including those not downloaded."""
        return [*self._seen.get(folder, ())]

    def pull(self, folder: Path) -> None:
        """Download the files that other processes have added or changed; after a failure, only warn."""
        self._attempt(lambda: self._download(folder, self._remote.list_files(folder.name)))

    def push(self, folder: Path) -> bool:
        """Upload the changes, and return whether that succeeded; after a failure, the next call tries again."""
        return self._attempt(lambda: self._upload(folder))

    def remove(self, folder: Path, names: Sequence[str]) -> None:
        """Delete files at the URL that were not downloaded."""
        if names:
            self._attempt(lambda: transfer_all(self._remote.delete, [f"{folder.name}/{name}" for name in names]))

    def _attempt(self, transfer: Callable[[], None]) -> bool:
        if not self.url:
            return True
        try:
            transfer()
            self._error = None
        except RemoteError as error:
            if not self._error:
                self._warn(f"{self.url!r} is not up to date ({error}); ddjax continues in {self.local!r}, and retries")
            self._error = error
        return not self._error

    def _download(self, folder: Path, files: dict[str, Any]) -> None:
        synced, seen, local = self._synced[folder], self._seen[folder], _list_versions(folder)
        names = [name for name in _select_complete(files) if re.fullmatch(self._patterns[folder], name)]
        # A unit never changes, and a local change takes precedence.
        names = [
            name
            for name in names
            if local.get(name) == synced.get(name)
            and (name not in local or (not _find_unit(name) and files[name] != seen.get(name)))
        ]
        with tempfile.TemporaryDirectory(dir=self._root) as staging, waiting_for(f"downloading {self.locate(folder)}"):
            transfer_all(
                lambda name: self._remote.download(f"{folder.name}/{name}", Path(staging, name), files[name]["size"]),
                names,
            )
            for name in names:
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                synced[name] = _read_version(Path(staging, name).replace(folder / name))
        self._seen[folder] = files

    def _upload(self, folder: Path) -> None:
        synced, local = self._synced[folder], _list_versions(folder)
        changed, gone = {name for name in local if local[name] != synced.get(name)}, synced.keys() - local.keys()

        def update(names: set[str]) -> None:
            transfer_all(lambda name: self._remote.upload(f"{folder.name}/{name}", folder / name), names & changed)
            transfer_all(lambda name: self._remote.delete(f"{folder.name}/{name}"), names & gone)

        def record(names: set[str]) -> None:
            synced.update({name: local[name] for name in names & changed})
            for name in names & gone:
                del synced[name]

        def update_units(names: set[str]) -> None:
            markers = {f"{folder.name}/{_find_unit(name)}/{_INCOMPLETE}" for name in names}
            transfer_all(lambda name: self._remote.upload(name, self._empty), markers)
            update({name for name in names if not name.endswith(_INCOMPLETE)})
            transfer_all(self._remote.delete, markers)

        # After each step, the folder can be opened: its settings come first, and rows precede their checkpoint.
        loose, living = {name for name in changed | gone if not _find_unit(name)}, {*map(_find_unit, local)}
        in_units = (changed | gone) - loose
        steps = [
            (update, gone & {_LAST}),
            (update, settings := {name for name in loose - {_LAST} if re.fullmatch(r"\w+\.json", name)}),
            (update, loose - settings - {_LAST}),
            (update_units, new := {name for name in in_units if _find_unit(name) in living}),
            (update, changed & {_LAST}),
            (update_units, in_units - new),
        ]
        with waiting_for(f"uploading to {self.locate(folder)}"):
            for transfer, names in steps:
                transfer(names)
                record(names)

    def finish(self) -> None:
        """Upload the last changes, with retries; raise `InputError` if that fails."""
        self._warn = lambda text: None
        for pause in _PAUSES:
            time.sleep(pause)
            if all(map(self.push, self._synced)):
                return
        raise InputError(
            f"cannot write to {self.url!r} ({self._error}); everything is kept in {self.local!r}, so copy that folder "
            "there"
        )

    def discard(self) -> None:
        """Delete the local copies."""
        if self.url:
            shutil.rmtree(self._root, ignore_errors=True)


def _find_unit(name: str) -> str:
    """Return the unit to which a file belongs: the first two folders in its name; empty if it has fewer."""
    return "/".join(parts[:2]) if len(parts := name.split("/")) > 2 else ""


def _is_hidden(name: str) -> bool:
    """Return whether a file is a lock, a marker or unfinished; this also holds for a name that leaves its folder."""
    return any(part[:1] in (".", "") or "\\" in part for part in name.split("/"))


def _select_complete(files: dict[str, Any]) -> list[str]:
    incomplete = {_find_unit(name) for name in files if name.endswith(f"/{_INCOMPLETE}")} - {""}
    return [name for name in files if not _is_hidden(name) and _find_unit(name) not in incomplete]


def _read_version(path: Path) -> tuple[int, ...]:
    status = path.stat()
    return status.st_ino, status.st_size, status.st_mtime_ns


def _list_versions(folder: Path) -> dict[str, Any]:
    paths = {path.relative_to(folder).as_posix(): path for path in folder.rglob("*")}
    return {name: _read_version(path) for name, path in paths.items() if not _is_hidden(name) and path.is_file()}


@contextlib.contextmanager
def open_mirror(location: Any, warn: Callable[[str], None], probe: bool = True) -> Iterator[Mirror]:
    """Yield the `Mirror` of a folder; afterwards, upload the last changes, and delete the copy if that succeeds.

    Raises:
      InputError: the URL cannot be written. With `probe`, this is tried at the start.
    """
    mirror = Mirror(location, warn)
    try:
        if mirror.url and probe:
            with waiting_for(f"connecting to {mirror.url}"):
                mirror.check_writable()
        yield mirror
    except InputError as error:
        error.args = (mirror.locate(error),)
        raise
    finally:
        mirror.finish()
        mirror.discard()


def download_folder(location: Any, pattern: str) -> Path:
    """Return a run's or a sweep's folder; for a URL, a copy of the files that match `pattern`.

    The copy lasts as long as the process.

    Raises:
      InputError: the URL cannot be read, or holds neither a run nor a sweep.
    """
    mirror = Mirror(location)
    if mirror.url:
        atexit.register(mirror.discard)
    mirror.attach(folder := Path(mirror.local).expanduser(), r"(config|sweep)\.json", pattern)
    if mirror.url and not folder.exists():
        raise InputError(f"there is no run and no sweep at {mirror.url!r}")
    return folder
