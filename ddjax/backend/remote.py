"""Files behind fsspec URLs, such as `gs://bucket/name`; every transfer has a time limit."""

import base64
import collections
import contextlib
import hashlib
import os
import re
import shutil
import threading
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from ddjax.backend.host import cache_folder
from ddjax.backend.retries import FULL_DISK, RemoteError, TransferQueue, TransientError
from ddjax.errors import InputError, missing_file_error, warn_user

_SECONDS, _BYTES_PER_SECOND = 60.0, 2e5  # a request may take these seconds, and the time of its bytes at this rate
_LISTING_BYTES = 2**26  # assumed for the time limit of a listing
_TRANSFERS = 8  # at the same time
_ATTEMPTS = 3  # at a file that arrives damaged, before that counts as an outage
_VALIDATORS = {"ETag", "Content-MD5", "Digest", "Last-Modified"}  # the HTTP headers that tell a file's version
_GCS_MULTIPART_BYTES = 5 * 2**20  # gcsfs uploads larger files without a MIME message


def as_url(location: object) -> str:
    """Return the URL that a text or a path stands for; empty for a local path."""
    text = os.fspath(location) if isinstance(location, str | os.PathLike) else ""
    if not (match := re.match(r"(?:[a-z]+::)*([a-z][a-z0-9+]+):/(/?)", text)):
        return ""
    import fsspec  # slow to import

    if match[2]:
        return text
    # `pathlib` merges the two slashes. `hf:/folder` is no URL, but a local dataset for the package `datasets`.
    return text.replace(":/", "://", 1) if match[1] in {*fsspec.available_protocols()} - {"hf"} else ""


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
            raise InputError(f"{typed or url!r} cannot be opened: {_describe_error(error)}") from None
        self._root = root.rstrip("/")

    @property
    def is_object_store(self) -> bool:
        """Whether the file system replaces a file atomically, and has no folders."""
        return self._files.async_impl

    def _request(self, method: str, *arguments: Any, size: int = 0, **options: Any) -> Any:
        if self._files.async_impl:
            options["timeout"] = _compute_time_limit(size)

        def request() -> Any:
            self._files.invalidate_cache()
            return getattr(self._files, method)(*arguments, **options)

        return _call_with_time_limit(request, size)

    def _join(self, name: str) -> str:
        return f"{self._root}/{name}" if name else self._root

    def describe(self) -> dict[str, Any]:
        """Return fsspec's information on the file, such as its `type` and its `size` in bytes."""
        return self._request("info", self._root)

    def list_files(self, folder: str) -> dict[str, dict[str, Any]]:
        """Return name within `folder` → fsspec's information, for all files below that folder."""
        prefix = self._join(folder) + "/"
        files = self._walk(prefix[:-1]) if self._hides_errors() else self._find(prefix[:-1])
        return {
            path.removeprefix(prefix): info
            for path, info in files.items()
            if path.startswith(prefix) and info["type"] == "file" and not path.endswith("/")
        }

    def _hides_errors(self) -> bool:
        """Return whether the file system has fsspec's generic `find`, which omits the folders that it cannot list.

        Its option `on_error` does not reach subfolders.
        """
        from fsspec.asyn import AbstractFileSystem, AsyncFileSystem

        kind = type(self._files)
        if isinstance(self._files, AsyncFileSystem):
            return kind._find is AsyncFileSystem._find
        return kind.find is AbstractFileSystem.find

    def _find(self, path: str) -> dict[str, dict[str, Any]]:
        try:
            return self._request("find", path, detail=True, size=_LISTING_BYTES)
        except RemoteError as error:
            if not error.is_missing:
                raise
            return {}

    def _walk(self, path: str) -> dict[str, dict[str, Any]]:
        try:
            entries = self._request("ls", path, detail=True)
        except RemoteError as error:
            if not error.is_missing:
                raise
            return {}
        files = {}
        for info in entries:
            name = info["name"].rstrip("/")
            if info["type"] != "directory":
                files[info["name"]] = info
            elif name != path:
                files |= self._walk(name)
        return files

    def download(self, name: str, path: Path, info: Mapping[str, Any]) -> None:
        """Copy a file to a local path, and check the copy against fsspec's `info` on the file.

        Raises:
          TransientError: the local disk is full.
        """
        source = self._join(name)
        for _ in range(_ATTEMPTS):
            size = _read_size(info) if info else 0
            with _explain_full_disk(path.parent):
                path.parent.mkdir(parents=True, exist_ok=True)
                self._request("get_file", source, str(path), size=2**32 if size is None else size)
            if info and _is_copy(path, info):
                return
            info = self._request("info", source)  # another process may have replaced the file
            if _is_copy(path, info):
                return
        raise RemoteError(f"{source} arrives damaged")

    def upload(self, name: str, path: Path) -> None:
        """Copy a local file, completely or not at all; raise `FileNotFoundError` if there is none."""
        target = self._join(name)
        size = path.stat().st_size
        if self.is_object_store:
            self._put_checked(path, target)
            return
        temporary = f"{target.rpartition('/')[0]}/.{uuid.uuid4().hex}"
        self._request("makedirs", target.rpartition("/")[0], exist_ok=True)
        self._put_checked(path, temporary)
        try:
            self._request("mv", temporary, target, size=size)
        except RemoteError as error:
            if error.is_refusal:
                self.delete(temporary.removeprefix(f"{self._root}/"))
            raise

    def _put_checked(self, path: Path, target: str) -> None:
        for _ in range(_ATTEMPTS):
            version = read_version(path)
            size = path.stat().st_size
            if "gcs" in self._files.protocol and _may_lose_last_byte(path, size):
                self._stream(target, path.read_bytes())
            else:
                self._request("put_file", str(path), target, size=size)
            if not size or _is_copy(path, self._request("info", target)):
                return
            if read_version(path) not in (version, None):  # a table has grown meanwhile, and is uploaded again later
                return
        raise RemoteError(f"{target} arrives damaged")

    def _stream(self, target: str, content: bytes) -> None:
        def write() -> None:
            with self._files.open(target, "wb") as file:
                file.write(content)

        _call_with_time_limit(write, len(content))

    def delete(self, name: str) -> None:
        """Delete a file if it exists."""
        try:
            self._request("rm_file", self._join(name))
        except RemoteError as error:
            if not error.is_missing:
                raise


def read_version(path: Path) -> tuple[int, ...] | None:
    """Return numbers that change whenever a local file is written; `None` if there is no such file."""
    try:
        status = path.stat()
    except FileNotFoundError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns


def _read_size(info: Mapping[str, Any]) -> int | None:
    """Return the bytes of a remote file; `None` if they are unknown, for which some HTTP servers state 0."""
    return None if "url" in info and not info["size"] else info.get("size")


def _is_copy(path: Path, info: Mapping[str, Any]) -> bool:
    """Return whether a local file has the size and the MD5 of a remote one, as far as the service states them."""
    if info.get("contentEncoding") == "gzip":  # GCS describes the compressed file, but sends its content
        return True
    if _read_size(info) not in (None, path.stat().st_size):
        return False
    checksum = info.get("md5Hash") or info.get("Content-MD5")
    if not checksum:
        return True
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, lambda: hashlib.md5(usedforsecurity=False))
    return checksum in (base64.b64encode(digest.digest()).decode(), digest.hexdigest())


@contextlib.contextmanager
def _explain_full_disk(folder: Path) -> Iterator[None]:
    """Keep a full local disk from counting as an outage of the service."""
    try:
        yield
    except (OSError, RemoteError) as error:
        if getattr(error.__cause__ or error, "errno", None) not in FULL_DISK:
            raise
        raise TransientError(
            f"the local disk of {str(folder.parent)!r} is full; free some space, or name another disk by TMPDIR (for "
            "runs) or XDG_CACHE_HOME (for datasets)"
        ) from None


def _may_lose_last_byte(path: Path, size: int) -> bool:
    """Return whether gcsfs's `put_file` could truncate a file.

    It sends a small file as a part of a MIME message, followed by a bare line feed. A server that follows RFC 2046
    takes a carriage return before it for a part of the delimiter. Orbax's files end with a checksum, and so with any
    byte.
    """
    if not 0 < size < _GCS_MULTIPART_BYTES:
        return False
    with path.open("rb") as file:
        file.seek(-1, os.SEEK_END)
        return file.read() == b"\r"


def _compute_time_limit(size: int) -> float:
    return _SECONDS + size / _BYTES_PER_SECOND


def _call_with_time_limit(request: Callable[[], Any], size: int) -> Any:
    """Make a request that transfers `size` bytes; raise `RemoteError` if it fails or takes too long."""
    try:
        return _call_in_background(request).result(_compute_time_limit(size))
    except Exception as error:  # of many types, from the package of the protocol
        cause = _classify_error(error)
        raise RemoteError(_describe_error(cause)) from cause


def _classify_error(error: Exception) -> Exception:
    """Return an error whose type says whether a file is missing, access is refused, or a later attempt may succeed.

    For HTTP, fsspec raises `FileNotFoundError` from any failure. gcsfs raises a plain `OSError` for the status 403.
    """
    cause = error.__cause__ if isinstance(error, FileNotFoundError) else error
    status = getattr(cause, "status", None) or getattr(cause, "code", None)
    if status in (401, 403) or (type(error) is OSError and str(error).startswith("Forbidden: ")):
        return PermissionError(f"access is refused: {cause}")
    if isinstance(status, int):
        is_temporary = status in (408, 425, 429) or status >= 500
        return ConnectionError(str(cause)) if is_temporary else error
    if isinstance(cause, TimeoutError):
        return cause
    is_of_network = type(cause).__module__.startswith("aiohttp") and not isinstance(cause, ValueError)
    return ConnectionError(str(cause)) if is_of_network or isinstance(cause, ConnectionError) else error


def _describe_error(error: Exception) -> str:
    if isinstance(error, FileNotFoundError):
        return "there is no such file or bucket"
    if isinstance(error, TimeoutError):
        return "no answer came in time"
    return " ".join(str(error).split())[:200] or repr(error)


def _call_in_background(function: Callable[[], Any]) -> Future:
    """Call a function in a daemon thread; at the end of a process, Python would wait for the threads of an executor."""
    future: Future = Future()

    def call() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=call, daemon=True).start()
    return future


def transfer_all(transfer: Callable[[str], None], names: Iterable[str]) -> None:
    """Call `transfer` for several files at a time; after an error, no further transfer begins."""
    waiting = collections.deque(names)

    def transfer_next() -> None:
        while True:
            try:
                name = waiting.popleft()
            except IndexError:
                return
            try:
                transfer(name)
            except Exception:
                waiting.clear()
                raise

    threads = [_call_in_background(transfer_next) for _ in range(min(_TRANSFERS, len(waiting)))]
    errors = [thread.exception() for thread in threads]
    for error in errors:
        if error:
            raise error


def find_local_copy(location: Any, refresh: bool = True) -> Any:
    """Return the path of a cached copy if `location` is the URL of a file, and otherwise `location` itself.

    The file is downloaded if it is new or has changed. If `refresh` is false, any earlier copy suffices. During an
    outage, an earlier copy is used with a warning.

    Raises:
      InputError: the URL names no readable file, or there is no cache folder.
    """
    if not (url := as_url(location)):
        return location
    if not (cache := cache_folder()):
        raise InputError(f"{url!r} needs a cache folder for its local copy; set XDG_CACHE_HOME to a private folder")
    folder = cache / "downloads" / _hash(url)
    if not refresh and (copy := _find_copy(folder)):
        return copy
    remote = Remote(url)
    failures: list[RemoteError] = []

    def update() -> None:
        try:
            _update_copy(remote, folder)
        except RemoteError as error:
            if error.is_refusal or not _find_copy(folder):
                raise
            failures.append(error)

    try:
        TransferQueue().run(update, f"downloading {url}")
    except RemoteError as error:
        if error.is_missing:
            raise missing_file_error(url) from None
        raise TransientError(f"{url!r} cannot be read: {error}") from None
    if failures:
        warn_user(f"{url!r} cannot be read ({failures[0]}), so its cached copy is used")
    return _find_copy(folder)


def _find_copy(folder: Path) -> str:
    """Return the path of the file that `_update_copy` has put into a folder; empty if there is none."""
    return str(next(folder.glob("[!.]*/*"), ""))


def _update_copy(remote: Remote, folder: Path) -> None:
    """Download a file into a subfolder that is named after its version, and delete its other versions."""
    info = remote.describe()
    if info["type"] != "file":
        raise InputError(f"{remote.url!r} is a folder; a URL must name a dataset in one file, so copy the folder here")
    name = remote.url.partition("?")[0].rstrip("/").rpartition("/")[2]
    path = folder / _hash_version(info) / name
    if not path.exists():
        staging = folder / f".{uuid.uuid4().hex}"
        try:
            remote.download("", staging, info)
            path.parent.mkdir(exist_ok=True)
            staging.replace(path)
        finally:
            staging.unlink(missing_ok=True)
    for outdated in {*folder.glob("[!.]*")} - {path.parent}:
        shutil.rmtree(outdated, ignore_errors=True)


def _hash_version(info: dict[str, Any]) -> str:
    """Hash the information on a file; the `url` to which a server redirects may have a new signature each time."""
    if info.get("url", info["name"]) != info["name"]:
        info = info | {"url": "" if info.keys() & _VALIDATORS else info["url"].partition("?")[0]}
    return _hash(sorted(info.items()))


def _hash(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]
