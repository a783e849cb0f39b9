"""Folders into which only one process may write at a time, also on NFS and Lustre."""

import contextlib
import os
from pathlib import Path

import psutil

from ddjax.backend.leases import Lease
from ddjax.backend.waits import waiting_for
from ddjax.errors import InputError
from ddjax.storage.files import is_vacant

_LOCK = ".ddjax-lease"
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
        """Whether this process still has the folder; a file that cannot be read is no loss."""
        return self._lock.is_held

    def release(self) -> None:
        """Release the lock, and remove the folders that this object created if they are still empty."""
        with contextlib.suppress(OSError):
            self._lock.release()
            for folder in self._made:
                folder.rmdir()  # fails if the folder is not empty


def _acquire_lock(file: Path, name: str) -> Lease:
    """Take the lease on a file, and make its folder if that is missing; `name` describes the folder in errors."""
    for _ in range(_TRIES):
        lease = Lease(file, _LEASE_SECONDS)
        with contextlib.suppress(FileNotFoundError):  # another run found the folder empty and removed it
            if _wait_for_lease(lease, name):
                return lease
            holder = " (process {} on {})".format(*lease.holder) if lease.holder else ""
            raise InputError(f"{name} is in use by another process{holder}, which holds {_LOCK}; name another folder")
    raise InputError(f"{name} cannot be made: the folder is missing after {_TRIES} attempts")


def _wait_for_lease(lease: Lease, name: str) -> bool:
    """Take a lease, unless its holder lives on this host, or renews it from another; return whether that worked."""
    if lease.try_now():
        return True
    if _is_open_on_this_host(lease):
        return False
    with waiting_for(f"waiting for the lock of {name} to expire"):
        return lease.outwait()


def _is_open_on_this_host(lease: Lease) -> bool:
    """Return whether a process here has the lease's file open; a copy of its folder only names that process."""
    with contextlib.suppress(psutil.Error, OSError):
        files = psutil.Process(holder[0]).open_files() if (holder := lease.holder) else []
        return any(os.path.samefile(file.path, lease.file) for file in files if _LOCK in file.path)
    return False


def _new_folder(path: Path) -> Path:
    """Create and return the folder `path`; if it exists, append the first free suffix `-2`, `-3`, … to the name."""
    for name in [path.name, *(f"{path.name}-{number}" for number in range(2, _TRIES))]:
        path.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError, FileNotFoundError):  # the name is taken, or the parent is gone
            (folder := path.with_name(name)).mkdir()
            return folder
    raise InputError(f"output_dir {str(path)!r} cannot be made, nor any of the names up to {name!r}")
