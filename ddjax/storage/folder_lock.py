"""Folders into which only one process may write at a time, on any file system of a cluster."""

import contextlib
import os
from pathlib import Path

import filelock
import psutil

from ddjax.backend.waits import waiting_for
from ddjax.errors import InputError
from ddjax.storage.files import is_vacant

_LOCK = ".ddjax-lease"  # filelock never takes an empty file, such as one that `flock` has left
_TRIES = 1000  # attempts to make a folder that other runs keep removing, or whose names they keep taking
_LEASE_SECONDS = 30.0


class FolderLock:
    """Exclusive right of a process to write into a folder, until the process releases the folder or ends.

    The right is a lease on the file `.ddjax-lease`, which needs no locks of the file system. A thread renews it. On the
    same host, another process gets the folder as soon as the holder has ended. Another host cannot tell an ended holder
    from a suspended one, and takes the folder after 30 seconds without a renewal; so a holder asks `is_held` before it
    writes.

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

    @property
    def is_held(self) -> bool:
        """Whether the file still names this process; the lease itself learns of a loss only with its next renewals."""
        owner = self._lock.owner
        return owner is not None and owner.token == self._lock.token

    def release(self) -> None:
        """Release the lock, and remove the folders that this object created if they are still empty."""
        with contextlib.suppress(OSError):
            self._lock.release()
            for folder in self._made:
                folder.rmdir()  # fails if the folder is not empty


def _acquire_lock(file: Path, name: str) -> filelock.SoftFileLease:
    """Take the lease on a file, and make its folder if that is missing; `name` describes the folder in errors."""
    for _ in range(_TRIES):
        lock = filelock.SoftFileLease(file, lease_duration=_LEASE_SECONDS, thread_local=False)
        with contextlib.suppress(FileNotFoundError):  # another run found the folder empty and removed it
            if _wait_for_lease(lock, name):
                return lock
            raise InputError(f"{name} is in use by another process; name another folder")
    raise InputError(f"{name} cannot be made: the folder is missing after {_TRIES} attempts")


def _wait_for_lease(lock: filelock.SoftFileLease, name: str) -> bool:
    """Take a lease, unless its holder lives on this host, or renews it from another; return whether that worked."""
    with contextlib.suppress(filelock.Timeout):
        return bool(lock.acquire(timeout=0.5))
    if _is_open_on_this_host(lock):
        return False
    with contextlib.suppress(filelock.Timeout), waiting_for(f"waiting for the lock of {name} to expire"):
        return bool(lock.acquire(timeout=_LEASE_SECONDS + 3))
    return False


def _is_open_on_this_host(lock: filelock.SoftFileLease) -> bool:
    """Return whether a process here has the lease's file open; a copy of its folder only names that process."""
    with contextlib.suppress(psutil.Error, OSError):
        files = psutil.Process(owner.pid).open_files() if (owner := lock.owner) else []
        return any(os.path.samefile(file.path, lock.lock_file) for file in files if _LOCK in file.path)
    return False


def _new_folder(path: Path) -> Path:
    """Create and return the folder `path`; if it exists, append the first free suffix `-2`, `-3`, … to the name."""
    for name in [path.name, *(f"{path.name}-{number}" for number in range(2, _TRIES))]:
        path.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError, FileNotFoundError):  # the name is taken, or the parent is gone
            (folder := path.with_name(name)).mkdir()
            return folder
    raise InputError(f"output_dir {str(path)!r} cannot be made, nor any of the names up to {name!r}")
