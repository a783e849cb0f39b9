"""Folders at fsspec URLs: ddjax works in a temporary local copy, and uploads what it writes.

The bucket is the truth, and the local copy may vanish at any time. A file that is missing locally therefore means
nothing: only `Mirror.remove`, `Mirror.set_aside` and the arrival of a newer checkpoint delete anything in the bucket.

A run in a bucket is finished once it has `summary.json`, but a checkpoint is marked while it is incomplete. Two
processes may upload one run, and a marker would hide the finished copy. A checkpoint has one writer, and must also be
hidden while it is deleted.
"""

import atexit
import contextlib
import functools
import os
import re
import shutil
import tempfile
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from ddjax.backend import retries
from ddjax.backend.checksums import find_damage
from ddjax.backend.remote import Remote, as_url, read_version, transfer_all
from ddjax.backend.retries import OutageError, RemoteError, TransferQueue, TransientError
from ddjax.errors import InputError
from ddjax.storage import layout
from ddjax.storage.layout import MARKER, SUMMARY
from ddjax.text import format_duration

# Errors while the local copy is being deleted; `mkdir(exist_ok=True)` raises the second if a folder goes meanwhile.
_VANISHED = FileNotFoundError, FileExistsError


class _Folder:
    """A folder in a bucket and its local copy. Each method is one attempt at a transfer, and may be repeated.

    Args:
      remote: the parent of the folder in the bucket.
      path: the local copy.
      note_progress: function that is called after each file.

    Attributes:
      files: name → fsspec's information, for the files in the bucket, from the last listing and from later transfers.
    """

    def __init__(self, remote: Remote, path: Path, note_progress: Callable[[], None]):
        self._remote, self._path, self._note_progress = remote, path, note_progress
        self.files: dict[str, Any] = {}
        self._synced: dict[str, Any] = {}  # name → version of the local file that was last transferred
        self._downloaded: dict[str, Any] = {}  # name → information on the remote file that was last downloaded

    def is_changed(self, name: str) -> bool:
        """Return whether a local file exists, and was written after its last transfer."""
        version = read_version(self._path / name)
        return version is not None and version != self._synced.get(name)

    def update_listing(self) -> None:
        """List the bucket, and drop the copies of files that other processes have deleted there."""
        self.files = self._remote.list_files(self._path.name)
        for name in self._synced.keys() - self.files.keys():
            if not layout.find_unit(name) and not self.is_changed(name):
                (self._path / name).unlink(missing_ok=True)

    def download(self, names: Iterable[str]) -> None:
        """Download those of these files whose copies are missing or outdated; skip files that have been deleted."""
        transfer_all(self._download_file, [name for name in names if self._is_outdated(name)])

    def _is_outdated(self, name: str) -> bool:
        if name not in self.files:
            return False
        if not (self._path / name).exists():
            return True
        if layout.find_unit(name) or self.is_changed(name):  # a unit never changes, and a local change is newer
            return False
        return self.files[name] != self._downloaded.get(name)

    def _download_file(self, name: str) -> None:
        info = self.files[name]
        path = self._path / name
        staging = self._path.with_name(f".{uuid.uuid4().hex}")
        try:
            self._remote.download(f"{self._path.name}/{name}", staging, info)
            self._note_progress()
            version = read_version(staging)
            path.parent.mkdir(parents=True, exist_ok=True)
            staging.replace(path)
        except RemoteError as error:
            if not error.is_missing:
                raise
        except _VANISHED:  # the caller notices that the file is missing
            pass
        else:
            self._synced[name], self._downloaded[name] = version, info
        finally:
            staging.unlink(missing_ok=True)

    def upload(self, names: Sequence[str]) -> None:
        """Upload files in an order in which the folder can be opened after each step.

        The settings come first, rows precede their checkpoint, and the summary is the last. A unit that has lost a
        local file stays incomplete.

        Raises:
          FileNotFoundError: a local file outside the units is missing.
        """
        units = layout.group_by_unit(names)
        loose = [name for name in units.pop("", []) if name != SUMMARY]
        transfer_all(self._upload_file, [name for name in loose if re.fullmatch(r"\w+\.json", name)])
        transfer_all(self._upload_file, loose)
        transfer_all(lambda unit: self._upload_unit(unit, units[unit]), units)
        if SUMMARY in names:
            self._upload_file(SUMMARY)
        if not all(map(layout.is_run, units)):
            for unit in layout.list_outdated_checkpoints(self.files):
                self.delete_unit(unit)

    def _upload_unit(self, unit: str, names: Sequence[str]) -> None:
        is_sent = all(name in self.files and name in self._synced for name in names)
        with contextlib.suppress(FileNotFoundError):
            if layout.is_run(unit) and not is_sent:
                self._upload_run(unit, names)
            elif not is_sent:  # a repetition must not hide a checkpoint that has arrived
                self._mark_incomplete(unit)
                transfer_all(self._upload_file, names)
            self._delete_file(f"{unit}/{MARKER}")

    def _upload_run(self, unit: str, names: Sequence[str]) -> None:
        listing = self._remote.list_files(f"{self._path.name}/{unit}")
        self.files.update({f"{unit}/{name}": info for name, info in listing.items()})
        if SUMMARY in listing and MARKER not in listing:  # another process has finished the run first
            self.files.pop(f"{unit}/{MARKER}", None)
            return
        summary = f"{unit}/{SUMMARY}"
        transfer_all(self._upload_file, [name for name in names if name != summary])
        self._upload_file(summary)

    def _upload_file(self, name: str) -> None:
        path = self._path / name
        version = read_version(path)
        if name in self.files and name in self._synced and version in (self._synced[name], None):
            return
        self._remote.upload(f"{self._path.name}/{name}", path)
        self.files[name], self._synced[name] = {}, version
        self._note_progress()

    def _mark_incomplete(self, unit: str) -> None:
        self.files[f"{unit}/{MARKER}"] = {}  # even a request that fails may have its effect
        _upload_empty_file(self._remote, f"{self._path.name}/{unit}/{MARKER}", self._path.parent)

    def delete(self, names: Sequence[str]) -> None:
        """Delete files and checkpoints."""
        units = layout.group_by_unit(names)
        transfer_all(self._delete_file, units.pop("", []))
        assert not any(map(layout.is_run, units))
        transfer_all(self.delete_unit, units)

    def delete_unit(self, unit: str) -> None:
        """Delete a unit, which counts as incomplete from the first step on."""
        marker = f"{unit}/{MARKER}"
        if names := [name for name in list(self.files) if name.startswith(f"{unit}/") and name != marker]:
            self._mark_incomplete(unit)
            transfer_all(self._delete_file, names)
        self._delete_file(marker)

    def _delete_file(self, name: str) -> None:
        if name in self.files:
            self._remote.delete(f"{self._path.name}/{name}")
            del self.files[name]
            self._note_progress()


class Mirror:
    """Local copy of a folder at a URL, and of folders beside it. For a local folder, nothing is transferred.

    Methods take the local path of a folder, and names of files within it. Transfers are executed in order, in the
    background, and are repeated if they fail. A method that waits for them raises `OutageError` if the bucket stays
    away (see `TransferQueue`).

    Args:
      location: URL or path of the folder.
      warn: function that is told when the URL stops answering.

    Attributes:
      url: URL of the folder; empty if it is local.
      local: path of the local copy, or of the local folder.
      queue: the transfers that are not done yet.
      is_behind: whether the mirror was closed before all uploads had arrived.
    """

    def __init__(self, location: Any = "", warn: Callable[[str], None] = lambda text: None):
        self.url = as_url(location).rstrip("/")
        self.local = str(location)
        self._warn = warn
        self.queue = TransferQueue(self._announce_outage)
        self.is_behind = False
        self._folders: dict[Path, _Folder] = {}
        self._sent_units: set[Path] = set()
        if not self.url:
            return
        if re.search(r"^\w+::|::\w+:/", self.url):
            raise InputError(f"a folder cannot be a chained URL, got {self.url!r}; give only the part after '::'")
        parent, _, name = self.url.rpartition("/")
        if not parent.partition("://")[2] or layout.is_hidden(name):
            raise InputError(f"{self.url!r} is not a folder within a bucket; add a name, as in {self.url}/first")
        self._remote = Remote(parent, self.url)
        self._root = Path(tempfile.mkdtemp(prefix="ddjax-")).resolve()
        self.local = str(self._root / name)

    def _announce_outage(self, error: RemoteError) -> None:
        patience = format_duration(retries.OUTAGE)
        self._warn(f"{self.url!r} is not up to date ({error}); ddjax continues, and retries for up to {patience}")

    def _find_folder(self, folder: Path) -> _Folder:
        if folder not in self._folders:
            self._folders[folder] = _Folder(self._remote, folder, self.queue.note_progress)
        return self._folders[folder]

    def locate(self, text: object) -> str:
        """Replace the paths of local copies in a text by their URLs."""
        return str(text).replace(f"{self._root}/", f"{self._remote.url}/") if self.url else str(text)

    def check_writable(self) -> None:
        """Raise `InputError` unless a file can be written at the URL, replaced and deleted."""
        probe = f"{Path(self.local).name}/.{uuid.uuid4().hex}"

        def write_and_delete() -> None:
            _upload_empty_file(self._remote, probe, self._root)
            try:
                if not self._remote.is_object_store:
                    _upload_empty_file(self._remote, probe, self._root)
            finally:
                self._remote.delete(probe)

        try:
            self.queue.run(write_and_delete, f"connecting to {self.url}")
        except RemoteError as error:
            reason = "it cannot replace a file" if isinstance(error.__cause__, FileExistsError) else error
            raise InputError(f"cannot write to {self.url!r}: {reason}") from None
        self.queue.is_connected = True

    def attach(self, folder: Path, index: str, pattern: str = ".*") -> None:
        """List a folder for the first time, and download some of its files.

        Args:
          folder: the local copy.
          index: pattern of a file that the folder has unless it is empty, such as `config.json`.
          pattern: pattern of the names of the files to download.

        Raises:
          InputError: the folder cannot be read, or it has files but no `index`.
        """
        self.pull(folder, pattern, index=index)

    def pull(self, folder: Path, pattern: str, *, index: str = ".*", patient: bool = True) -> bool:
        """Wait for the uploads, list a folder, and bring the copies of the files that match `pattern` up to date.

        Returns:
          Whether that has succeeded; unless `patient`, the method gives up at the first failure.
        """
        if not self.url:
            return True
        files = self._find_folder(folder)

        def list_and_download() -> None:
            files.update_listing()
            names = layout.select_complete(files.files)
            if names and not any(re.fullmatch(index, name) for name in names):
                raise InputError(f"{self.locate(folder)!r} holds other files than ddjax writes; name another folder")
            names = [name for name in names if re.fullmatch(pattern, name)]
            files.download(names)
            if not all((folder / name).exists() for name in names):
                raise RemoteError("a file was deleted during the download")

        return self._download(list_and_download, folder, patient)

    def fetch(self, folder: Path, names: Sequence[str]) -> None:
        """Download files of the last listing; a file that has been deleted since then is skipped."""
        if self.url and names:
            self._download(functools.partial(self._find_folder(folder).download, names), folder)

    def _download(self, transfer: Callable[[], None], folder: Path, patient: bool = True) -> bool:
        if not self._wait_for_uploads(patient):
            return False
        try:
            return self.queue.run(transfer, f"downloading {self.locate(folder)}", patient)
        except RemoteError as error:
            raise OutageError(f"cannot read {self.locate(folder)!r} ({error}); repeat the command later") from None

    def list_names(self, folder: Path, complete: bool = True) -> list[str]:
        """Return the files that the last listing and later uploads have shown to be at the URL.

        Unless `complete` is false, hidden files and those of incomplete units are left out.
        """
        if not self.url:
            return []
        files = self._find_folder(folder).files.copy()
        return layout.select_complete(files) if complete else list(files)

    @contextlib.contextmanager
    def guard(self, folder: Path, names: Iterable[str]) -> Iterator[None]:
        """Raise `TransientError` if the copy of one of these files is missing after the `with` block has read them.

        The error replaces any error of the block, which may take a missing file for a damaged one.
        """
        try:
            yield
        except Exception:
            self.require(folder, names)
            raise
        self.require(folder, names)

    def require(self, folder: Path, names: Iterable[str]) -> None:
        """Raise `TransientError` if the local copy of one of these files is missing."""
        if self.url and not all((folder / name).exists() for name in names):
            raise self.explain_loss()

    def explain_loss(self) -> TransientError:
        """Make the error for a local copy from which files have vanished."""
        return TransientError(
            f"files were deleted from the local copy of {self.url!r} in {str(self._root.parent)!r}; the bucket is "
            "intact, so continue from there, and set TMPDIR to a folder that is not cleaned during a job"
        )

    def list_changes(self, folder: Path, within: str = "") -> list[str]:
        """Return the local files that were written after their last transfer, in a folder or its subfolder `within`.

        A unit is listed only until it is pushed, because it might later have lost files.
        """
        if not self.url:
            return []
        names = []
        for parent, subfolders, files in os.walk(folder / within):
            subfolders[:] = [name for name in subfolders if Path(parent, name) not in self._sent_units]
            names += [Path(parent, name).relative_to(folder).as_posix() for name in files]
        names = [name for name in names if not layout.is_hidden(name)]
        # Orbax writes a checkpoint under another name first.
        names = [name for name in names if layout.find_unit(name) or not name.startswith("checkpoints/")]
        return [name for name in names if self._find_folder(folder).is_changed(name)]

    def push(self, folder: Path, names: Sequence[str]) -> None:
        """Begin to upload files, which must include all files of their units; a finished run is never replaced."""
        if not (self.url and names):
            return
        files = self._find_folder(folder)
        self._sent_units.update(folder / unit for unit in layout.group_by_unit(names) if unit)

        def upload() -> None:
            try:
                files.upload(names)
            except FileNotFoundError:
                raise self.explain_loss() from None

        self.queue.submit(upload)

    def remove(self, folder: Path, names: Sequence[str]) -> None:
        """Begin to delete files of the last listing, after the earlier transfers; a checkpoint is deleted whole."""
        if self.url and names:
            self.queue.submit(functools.partial(self._find_folder(folder).delete, names))

    def list_sizes(self, folder: Path) -> dict[str, dict[str, int | None]]:
        """Return unit → name within it → bytes, for the complete units at the URL; `None` if not listed yet."""
        files = self._find_folder(folder).files.copy()
        units = layout.group_by_unit(layout.select_complete(files))
        return {
            unit: {name.removeprefix(f"{unit}/"): files[name].get("size") for name in names}
            for unit, names in units.items()
        }

    def confirm_damage(self, folder: Path, names: Sequence[str], check: Callable[[], str]) -> str:
        """Return the damage that `check` finds in the copies of these files, unless a new download cures it."""
        with self.guard(folder, names):
            damage = check()
        if not (damage and self.url):
            return damage
        for name in names:
            (folder / name).unlink(missing_ok=True)
        self.fetch(folder, names)
        with self.guard(folder, names):
            return check()

    def verify_unit(self, folder: Path, unit: str) -> str:
        """Say which file of a downloaded unit does not match its checksum; empty if all do."""
        return self.confirm_damage(folder, self._list_unit(folder, unit), lambda: find_damage(folder / unit))

    def _list_unit(self, folder: Path, unit: str) -> list[str]:
        return [name for name in self.list_names(folder) if name.startswith(f"{unit}/")]

    def set_aside(self, folder: Path, unit: str, destination: str = "") -> str:
        """Move a damaged unit to a path or a URL, by default within its folder, and return that place."""
        destination = destination or self.locate(folder / layout.name_damaged(unit))
        if not self.url:
            Path(destination).parent.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(FileNotFoundError):  # another process has moved it
                shutil.move(folder / unit, destination)
            return destination
        names = self._list_unit(folder, unit)
        remote = Remote(destination)

        def copy(name: str) -> None:
            remote.upload(name.removeprefix(f"{unit}/"), folder / name)

        self.fetch(folder, names)
        with self.guard(folder, names):
            for name in names:
                self.queue.submit(functools.partial(copy, name))
            self.flush()
        self.queue.submit(functools.partial(self._find_folder(folder).delete_unit, unit))
        self.flush()
        shutil.rmtree(folder / unit, ignore_errors=True)
        self._sent_units.discard(folder / unit)
        return destination

    def flush(self, patient: bool = True) -> bool:
        """Wait for the uploads, and return whether they are done; unless `patient`, do not wait during an outage."""
        return not self.url or self._wait_for_uploads(patient)

    def _wait_for_uploads(self, patient: bool) -> bool:
        try:
            return self.queue.wait(f"uploading to {self.url}", patient)
        except RemoteError as error:
            raise OutageError(f"cannot write to {self.url!r} ({error}); repeat the command later") from None

    def should_stop(self, interrupted: Callable[[], bool]) -> bool:
        """Return whether training must stop, because of a signal or because the bucket has stayed away.

        From the first call on, waits poll `interrupted` too.
        """
        self.queue.interrupted = interrupted
        if interrupted():
            self.queue.hurry()
            return True
        return self.queue.has_given_up()

    def discard(self) -> None:
        """Cancel the transfers, and delete the local copies."""
        if self.url:
            self.queue.cancel()
            shutil.rmtree(self._root, ignore_errors=True)

    def close(self) -> None:
        """Wait for the uploads, and delete the local copies; raise `OutageError` if they hold more than the URL."""
        try:
            if self.url:
                self.queue.wait(f"uploading to {self.url}")
        except RemoteError as error:
            if len(self.queue):
                raise OutageError(
                    f"cannot write to {self.url!r} ({error}); continue later from what has arrived there; everything "
                    f"is kept in {self.local!r}"
                ) from None
        finally:
            self.is_behind = len(self.queue) > 0
            if self.is_behind:
                self.queue.cancel()
            else:
                self.discard()


def _upload_empty_file(remote: Remote, name: str, scratch: Path) -> None:
    try:
        scratch.mkdir(mode=0o700, exist_ok=True)
        (scratch / ".empty").touch()
        remote.upload(name, scratch / ".empty")
    except _VANISHED:
        raise RemoteError("the local copy was deleted during an upload") from None


@contextlib.contextmanager
def open_mirror(location: Any, warn: Callable[[str], None], writes: bool = True) -> Iterator[Mirror]:
    """Yield the `Mirror` of a folder; afterwards, wait for its uploads, and delete the copy if they succeed.

    After a signal, an upload that fails causes only a warning, so that the process ends with the signal's exit code.

    Raises:
      InputError: the URL cannot be written, which is tried at the start if the caller `writes`.
    """
    mirror = Mirror(location, warn)
    try:
        if mirror.url and writes:
            mirror.check_writable()
        yield mirror
        if len(mirror.queue):  # a signal during this wait must still leave time for the uploads
            with contextlib.suppress(RemoteError):
                mirror.queue.wait(f"uploading to {mirror.url}")
    except KeyboardInterrupt:
        mirror.queue.hurry()
        raise
    except InputError as error:
        error.args = (mirror.locate(error),)
        raise
    finally:
        try:
            mirror.close()
        except TransientError as error:
            if not mirror.queue.is_hurried:
                raise
            warn(str(error))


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
