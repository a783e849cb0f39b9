"""CPU cores, memory, XLA flags and the cache folder of this process, within the limits of its control group."""

import contextlib
import ctypes
import gc
import os
import platform
import re
import stat
import threading
from collections.abc import Iterator
from pathlib import Path

import jax
import psutil

from ddjax.backend.memo import is_sharing
from ddjax.errors import InputError, warn_user

_PROCESS = Path("/proc/self/cgroup")
_GROUPS = Path("/sys/fs/cgroup")
_CPUS = Path("/proc/cpuinfo")
# Options of mallopt(3), whose values are bytes.
_TRIM_THRESHOLD = -1
_TOP_PAD = -2
_MMAP_THRESHOLD = -3
_LARGE_COPY = 2**26  # bytes, beside which a garbage collection takes little time
_keeps_freed_memory = threading.Event()  # glibc does not tell its options


def read_xla_flags() -> str:
    """Return the user's flags for XLA, which reads `XLA_FLAGS` as the name of a file unless it begins with a dash."""
    text = os.environ.get("XLA_FLAGS", "").strip()
    if not text or text.startswith("-"):
        return text
    try:
        content = Path(text).read_text("utf-8-sig", "surrogateescape")
    except OSError as error:
        raise InputError(f"XLA_FLAGS={text!r} is neither flags nor a readable file ({error.strerror})") from None
    flags = re.sub(r"(^|\s)#.*", "", content).strip()  # XLA would stop reading at a comment
    if flags and not flags.startswith("-"):
        raise InputError(f"the file XLA_FLAGS={text!r} must begin with a flag, such as --xla_dump_to=FOLDER")
    return flags


def available_cores() -> int:
    """Return the number of cores that this process may use."""
    count = os.process_cpu_count() or 1
    for group in _cgroup_directories("cpu"):
        quota = _read_words(group / "cpu.max") or _read_words(group / "cpu.cfs_quota_us") + _read_words(
            group / "cpu.cfs_period_us"
        )
        if len(quota) == 2 and quota[0] not in ("max", "-1"):
            count = min(count, max(int(quota[0]) // int(quota[1]), 1))
    return count


def cpu_name() -> str:
    """Return the model name of the CPU, or the machine's name if the operating system does not report the model."""
    names = re.findall(r"^model name\s*:\s*(.*)", _CPUS.read_text("utf-8"), re.MULTILINE) if _CPUS.exists() else []
    return names[0] if names else platform.node()


def available_host_memory() -> int:
    """Return the bytes of memory that this process can still allocate; the page cache counts as free."""
    memory = psutil.virtual_memory()
    # macOS keeps its memory filled, and compresses or swaps the pages of other programs on demand.
    free = memory.total if psutil.MACOS else memory.available
    for group in _cgroup_directories("memory"):
        limit = _read_words(group / "memory.max") or _read_words(group / "memory.limit_in_bytes")
        usage = _read_words(group / "memory.current") or _read_words(group / "memory.usage_in_bytes")
        if limit and usage and limit[0] != "max":
            words = _read_words(group / "memory.stat")
            parts = dict(zip(words[::2], words[1::2], strict=True))
            # In cgroup v1, only the entries that begin with `total_` include nested groups.
            cached = sum(
                int(parts.get(f"total_{name}", parts.get(name, 0))) for name in ("active_file", "inactive_file")
            )
            free = min(free, max(int(limit[0]) - int(usage[0]) + cached, 0))
    return free


def cache_folder() -> Path | None:
    """Return the folder in which ddjax keeps compiled code; `None` if there is no suitable folder.

    This is JAX's compilation cache if the user has set one, and otherwise `ddjax` in the user's cache. The folder must
    be local, writable and private (see `is_private`), because its content is executed.
    """
    default = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache") / "ddjax"
    chosen = jax.config.values["jax_compilation_cache_dir"]
    for candidate in (Path(chosen), default) if chosen and "://" not in str(chosen) else (default,):
        with contextlib.suppress(OSError, RuntimeError):
            folder = candidate.expanduser()
            folder.mkdir(0o700, parents=True, exist_ok=True)
            if not is_private(folder.stat()):
                warn_user(
                    f"ddjax keeps no compiled code in {str(folder)!r}, because other users can write to it; remove "
                    "their permission with chmod go-w"
                )
            elif os.access(folder, os.W_OK):
                return folder
    return None


def is_private(status: os.stat_result) -> bool:
    """Return whether the current user is the only one who can write to a file or folder.

    Write permission for the group is accepted if this user is the group's only member.
    """
    if not hasattr(os, "geteuid"):  # Windows
        return True
    import grp
    import pwd

    personal_group = False
    with contextlib.suppress(KeyError):
        group = grp.getgrgid(status.st_gid)
        personal_group = group.gr_name == pwd.getpwuid(status.st_uid).pw_name and not group.gr_mem
    forbidden_bits = stat.S_IWOTH
    if not personal_group:
        forbidden_bits |= stat.S_IWGRP
    return status.st_uid == os.geteuid() and not status.st_mode & forbidden_bits


def keep_freed_memory() -> None:
    """Let glibc keep memory that XLA frees, because XLA soon asks for it again.

    Otherwise, the operating system keeps clearing new pages, which takes a fifth of a short run with `cnn`.
    """
    _keeps_freed_memory.set()
    _call_glibc("mallopt", _TRIM_THRESHOLD, 2**31 - 1)
    _call_glibc("mallopt", _TOP_PAD, 2**26)
    for threshold in (2**25, 2**31 - 1):  # glibc before 2.35 refuses the second
        _call_glibc("mallopt", _MMAP_THRESHOLD, threshold)


def release_freed_memory() -> None:
    """Return freed memory to the operating system; glibc keeps much of it after data loading and compilation."""
    if not is_sharing():  # otherwise, the next run of the sweep needs the memory again
        _call_glibc("malloc_trim", 0)


@contextlib.contextmanager
def shrink_arenas(own_process: bool) -> Iterator[None]:
    """Return the memory that is freed in the `with` block, even if other threads have allocated it.

    glibc shrinks the end of a thread's arena only during a call of `free`, and never after `keep_freed_memory`, which
    only ddjax's own processes have called. An option of glibc cannot be reset, so no other process gets one.
    """
    for option in (_TRIM_THRESHOLD, _TOP_PAD) if own_process else ():
        _call_glibc("mallopt", option, 0)
    try:
        yield
    finally:
        release_freed_memory()
        if own_process:
            keep_freed_memory()


@contextlib.contextmanager
def make_room_for_copies(size: int) -> Iterator[None]:
    """Keep the copies of `size` bytes that a `with` block makes from adding up over its repetitions.

    After `keep_freed_memory`, each thread of a library would keep its largest buffers, and reference cycles can hold
    the copies of the last repetition.
    """
    is_large = size >= _LARGE_COPY
    maps_buffers = is_large and _keeps_freed_memory.is_set()
    if is_large:
        gc.collect()
        _call_glibc("malloc_trim", 0)
    if maps_buffers:
        _call_glibc("mallopt", _MMAP_THRESHOLD, 2**20)
    try:
        yield
    finally:
        if maps_buffers:
            keep_freed_memory()


def _call_glibc(function: str, *arguments: int) -> None:
    with contextlib.suppress(AttributeError, OSError, TypeError):  # another C library
        getattr(ctypes.CDLL(None), function)(*arguments)


def _cgroup_directories(controller: str) -> Iterator[Path]:
    """Yield the directories of this process's cgroup and of its ancestors, in cgroup v1 or v2."""
    lines = _PROCESS.read_text("utf-8").splitlines() if _PROCESS.exists() else []
    for _, controllers, path in (line.split(":", 2) for line in lines):
        if controllers and controller not in controllers.split(","):
            continue
        root = _GROUPS / controller if controllers else _GROUPS
        names = [name for name in path.split("/") if name not in ("", "..")]
        yield from (root.joinpath(*names[:depth]) for depth in range(len(names), -1, -1))


def _read_words(path: Path) -> list[str]:
    """Return the whitespace-separated words of a file, or an empty list if the file is missing or unreadable."""
    try:
        return path.read_text("utf-8").split()
    except OSError:
        return []
