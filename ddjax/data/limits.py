"""Memory checks, which reject a dataset that is too large before it is decoded."""

import contextlib
from collections.abc import Iterator

import psutil

from ddjax.backend import host
from ddjax.errors import InputError

_REMEDY = "save fewer examples, or leave out columns of a table with --ignore_columns"


def check_memory(path: str, size: int, remedy: str = _REMEDY) -> None:
    """Raise `InputError` if the dataset in `path`, which needs `size` bytes, does not fit into memory."""
    if (free := min([host.available_host_memory(), *_free_address_space()])) < size:
        raise InputError(
            f"{path} needs at least {size / 1e9:.3g} GB of memory, but only {free / 1e9:.3g} GB are free; {remedy}"
        )


def _free_address_space() -> list[int]:
    """Return a list with one item, the bytes that `ulimit -v` still allows; the list is empty if there is no limit."""
    if not psutil.LINUX:
        return []
    limit = (process := psutil.Process()).rlimit(psutil.RLIMIT_AS)[0]
    return [] if limit == psutil.RLIM_INFINITY else [max(0, limit - process.memory_info().vms)]


@contextlib.contextmanager
def report_memory_errors(path: str) -> Iterator[None]:
    """Turn a `MemoryError` inside this `with` block into an `InputError` that names the dataset `path`."""
    try:
        yield
    except MemoryError:
        raise InputError(f"{path} does not fit into memory; {_REMEDY}") from None
