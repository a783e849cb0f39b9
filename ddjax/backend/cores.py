"""How many of the host's cores the programs of a run may use, if other runs are active beside it."""

from contextlib import AbstractContextManager
from contextvars import ContextVar

import jax

from ddjax.backend.host import available_cores

_ONE_CORE: ContextVar[bool] = ContextVar("one_core", default=False)


def keep_kernels_on_one_core() -> AbstractContextManager[object]:
    """Make programs that are compiled inside this `with` block leave the other cores to other runs."""
    return _ONE_CORE.set(True)


def count_kernel_threads() -> int:
    """Return the number of threads that one of ddjax's CPU kernels may use."""
    return 1 if _ONE_CORE.get() else available_cores()


def has_idle_cores(local_shards: int) -> bool:
    """Return whether XLA may hand parts of an operation to cores that have neither a shard nor another run."""
    busy_cores = jax.local_device_count() if _ONE_CORE.get() else local_shards
    return busy_cores < max(2, available_cores())
