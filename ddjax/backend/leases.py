"""Locks that need nothing from the file system but a file, and that expire if nobody renews them."""

import contextlib
import functools
import os
import threading
from pathlib import Path

import filelock

_TOLERANCE = 3  # seconds for which a contender waits beyond the duration of a lease


class Lease:
    """Exclusive right to whatever a file stands for. A thread renews it, also after an outage of the file system.

    Args:
      file: the file, which exists while a process holds the lease.
      seconds: time without a renewal after which another process may take the lease.
    """

    def __init__(self, file: Path, seconds: float):
        self.file = file
        self._seconds = seconds
        self._released = threading.Event()
        keep_renewing = functools.partial(_keep_renewing, self._released, seconds / 3)
        self._lock = filelock.SoftFileLease(
            file, lease_duration=seconds, on_compromise=keep_renewing, thread_local=False
        )

    @property
    def is_held(self) -> bool:
        """Whether this object has the lease; it counts as lost only if the file is gone or names another holder."""
        return self._lock.token is not None and not _is_lost(self.file, self._lock.token)

    @property
    def holder(self) -> tuple[int, str] | None:
        """The id and the host of the process that the file names; `None` if it names none."""
        owner = self._lock.owner
        return (owner.pid, owner.hostname) if owner else None

    def try_now(self) -> bool:
        """Take the lease if it is free, or if its holder on this host has ended; return whether that worked."""
        return self._try(0.5)

    def outwait(self) -> bool:
        """Take the lease unless its holder renews it within its duration; return whether that worked."""
        before = _find_renewal(self.file)
        if self._try(self._seconds + _TOLERANCE):
            return True
        if _find_renewal(self.file) != before:
            return False
        self.file.unlink(missing_ok=True)  # filelock never takes an empty file, nor one with a second hard link
        return self.try_now()

    def release(self) -> None:
        """Give up the lease."""
        self._released.set()
        self._lock.release()

    def _try(self, seconds: float) -> bool:
        with contextlib.suppress(filelock.Timeout):
            return bool(self._lock.acquire(timeout=seconds))
        return False


def _find_renewal(file: Path) -> tuple[int, int] | None:
    with contextlib.suppress(FileNotFoundError):
        with file.open("rb") as opened:  # NFS refreshes its cache of attributes when a file is opened
            status = os.fstat(opened.fileno())
        return status.st_ino, status.st_mtime_ns
    return None


def _is_lost(file: Path, token: str) -> bool:
    try:
        content = file.read_bytes()
    except OSError as error:
        return isinstance(error, FileNotFoundError)  # a later holder has come and gone
    return bool(content) and token.encode() not in content


def _keep_renewing(released: threading.Event, interval: float, compromise: filelock.LeaseCompromise) -> None:
    """Go on in filelock's thread, which gives up after failed renewals, although nobody may have taken the lease."""
    file = Path(compromise.lock_file)
    while not (released.is_set() or _is_lost(file, compromise.token)):
        with contextlib.suppress(OSError):
            os.utime(file)
        released.wait(interval)
