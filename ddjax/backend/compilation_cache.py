"""Repair of JAX's persistent compilation cache, which never replaces an entry that a full disk has truncated."""

import contextlib
import os
import re
import time
from pathlib import Path

from ddjax.backend import unstable

_VERIFIED = "ddjax-verified-entries.txt"
_ENTRY = re.compile(r".+-[0-9a-f]{64}-cache")  # as JAX names a program; the folder may hold other files
_SECONDS = 1.0  # per call, so that a large cache is verified over several starts


def remove_truncated_entries(folder: Path) -> None:
    """Delete the entries that cannot be decompressed, so that JAX writes them again; each is verified only once."""
    if not (unstable.compress_executable.find() and unstable.decompress_executable.find()):
        return
    index = folder / _VERIFIED
    with contextlib.suppress(OSError):  # the disk may still be full, or another process may be removing an entry
        names = {name for name in os.listdir(folder) if _ENTRY.fullmatch(name)}
        listed = {*index.read_text("utf-8", "replace").splitlines()} if index.exists() else set()
        verified = names & listed
        newest_first = sorted(names - verified, key=lambda name: -(folder / name).stat().st_mtime)
        deadline = time.monotonic() + _SECONDS
        for name in newest_first:
            if time.monotonic() > deadline:
                break
            if _is_truncated((folder / name).read_bytes()):
                (folder / name).unlink()
            else:
                verified.add(name)
        if verified != listed:
            index.write_text("\n".join(verified), "utf-8")


def _is_truncated(content: bytes) -> bool:
    if not content:
        return True
    if content[0] != unstable.compress_executable(b"")[0]:  # another installation has compressed it in another way
        return False
    try:
        unstable.decompress_executable(content)
    except Exception:  # of the type that the installed compressor raises
        return True
    return False
