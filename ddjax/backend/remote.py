"""Files behind fsspec URLs, such as `gs://bucket/name`; every transfer has a time limit."""

import hashlib
import os
import re
import shutil
import uuid
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from ddjax.backend.host import cache_folder
from ddjax.backend.waits import waiting_for
from ddjax.errors import InputError, missing_file_error

_SECONDS, _BYTES_PER_SECOND = 60.0, 2e5  # a request may take these seconds, and the time of its bytes at this rate
_TRANSFERS = 8  # at the same time


def as_url(location: object) -> str:
    """Return the URL that a text or a path stands for; empty for a local path."""
    text = os.fspath(location) if isinstance(location, str | os.PathLike) else ""
    if not (match := re.match(r"([a-z][a-z0-9+]+):/(/?)", text)):
        return ""
    import fsspec  # slow to import

    if match[2]:
        return text
    # `pathlib` merges the two slashes. `hf:/folder` is no URL, but a local dataset for the package `datasets`.
    return text.replace(":/", "://", 1) if match[1] in {*fsspec.available_protocols()} - {"hf"} else ""


class RemoteError(InputError):
    """Failure of a request to a remote file system."""


class Remote:
    """File or folder at a URL. Methods take names relative to the URL, and raise `RemoteError` if a request fails.

    `typed` is the URL that the user wrote, if it is another one.
    """

    def __init__(self, url: str, typed: str = ""):
        import fsspec  # slow to import

        self.url = url.rstrip("/")
        try:
            self._files, root = fsspec.url_to_fs(url)
        except Exception as error:  # of many types, from the package of the protocol
            raise RemoteError(f"{typed or url!r} cannot be opened: {_describe_error(error)}") from None
        self._root = root.rstrip("/")

    def _request(self, method: str, *arguments: Any, size: int = 0, **options: Any) -> Any:
        if self._files.async_impl:
            options["timeout"] = _SECONDS + size / _BYTES_PER_SECOND
        try:
            self._files.invalidate_cache()
            return getattr(self._files, method)(*arguments, **options)
        except Exception as error:  # of many types, from the package of the protocol
            raise RemoteError(_describe_error(error)) from error

    def _join(self, name: str) -> str:
        return f"{self._root}/{name}" if name else self._root

    def describe(self) -> dict[str, Any]:
        """Return fsspec's information on the file, such as its `type` and its `size` in bytes."""
        return self._request("info", self._root)

    def list_files(self, folder: str) -> dict[str, dict[str, Any]]:
        """Return name within `folder` → fsspec's information, for all files below that folder."""
        prefix = self._join(folder) + "/"
        try:
            files = self._request("find", prefix[:-1], detail=True, size=2**26)
        except RemoteError as error:
            if not isinstance(error.__cause__, FileNotFoundError):
                raise
            files = {}
        return {
            path.removeprefix(prefix): info
            for path, info in files.items()
            if path.startswith(prefix) and info["type"] == "file" and not path.endswith("/")
        }

    def download(self, name: str, path: Path, size: int) -> None:
        """Copy a file of `size` bytes to a local path."""
        path.parent.mkdir(parents=True, exist_ok=True)
        self._request("get_file", self._join(name), str(path), size=size)

    def upload(self, name: str, path: Path) -> None:
        """Copy a local file, completely or not at all."""
        target = self._join(name)
        if self._files.async_impl:  # object stores replace a file atomically, and have no folders
            self._request("put_file", str(path), target, size=path.stat().st_size)
            return
        temporary = f"{target.rpartition('/')[0]}/.{uuid.uuid4().hex}"
        self._request("makedirs", target.rpartition("/")[0], exist_ok=True)
        self._request("put_file", str(path), temporary)
        self._request("mv", temporary, target)

    def delete(self, name: str) -> None:
        """Delete a file if it exists."""
        try:
            self._request("rm_file", self._join(name))
        except RemoteError as error:
            if not isinstance(error.__cause__, FileNotFoundError):
                raise


def _describe_error(error: Exception) -> str:
    if isinstance(error, FileNotFoundError):
        return "there is no such file or bucket"
    if isinstance(error, TimeoutError):
        return "no answer came in time"
    return " ".join(str(error).split())[:200] or repr(error)


def transfer_all(transfer: Callable[[str], None], names: Iterable[str]) -> None:
    """Call `transfer` for several files at a time; after an error, no further transfer begins."""
    threads = ThreadPoolExecutor(_TRANSFERS)
    try:
        [*threads.map(transfer, names)]
    finally:
        threads.shutdown(cancel_futures=True)


def find_local_copy(location: Any, refresh: bool = True) -> Any:
    """Return the path of a cached copy if `location` is the URL of a file, and otherwise `location` itself.

    The file is downloaded if it is new or has changed. If `refresh` is false, any earlier copy suffices.

    Raises:
      InputError: the URL names no readable file, or there is no cache folder.
    """
    if not (url := as_url(location)):
        return location
    if not (cache := cache_folder()):
        raise InputError(f"{url!r} needs a cache folder for its local copy; set XDG_CACHE_HOME to a private folder")
    folder, name = cache / "downloads" / _hash(url), url.partition("?")[0].rstrip("/").rpartition("/")[2]
    if not refresh and (copies := [*folder.glob("[!.]*/*")]):
        return str(copies[0])
    remote, staging = Remote(url), folder / f".{uuid.uuid4().hex}"
    try:
        if (info := remote.describe())["type"] != "file":
            raise InputError(f"{url!r} is a folder; a URL must name a dataset in one file, so copy the folder here")
        if not (path := folder / _hash(sorted(info.items())) / name).exists():
            with waiting_for(f"downloading {url}"):
                remote.download("", staging, info["size"] or 2**32)
            path.parent.mkdir(exist_ok=True)
            staging.replace(path)
            for outdated in {*folder.glob("[!.]*")} - {path.parent}:
                shutil.rmtree(outdated, ignore_errors=True)
    except RemoteError as error:
        missing = isinstance(error.__cause__, FileNotFoundError)
        raise missing_file_error(url) if missing else InputError(f"{url!r} cannot be read: {error}") from None
    finally:
        staging.unlink(missing_ok=True)
    return str(path)


def _hash(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]
