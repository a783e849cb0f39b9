"""A lock for users' readers, partitions, topologies and model constructors, which may use global random generators.

A sweep builds runs in several threads. If two of them called such code at the same time, each would take numbers from
the sequence that the other has seeded.
"""

import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

_LOCK = threading.RLock()
_THREAD = threading.local()


def run_exclusively() -> contextlib.AbstractContextManager:
    """Return a context that only one thread can be in at a time; that thread may enter it again."""
    return getattr(_THREAD, "lock", _LOCK)


def call_in_new_thread(function: Callable[[], None]) -> None:
    """Call a function in a new thread and wait for it; meanwhile, only the new thread can `run_exclusively`."""
    with (
        run_exclusively(),
        ThreadPoolExecutor(1, initializer=setattr, initargs=(_THREAD, "lock", threading.RLock())) as pool,
    ):
        pool.submit(function).result()
