"""Thread pools whose freed memory can be returned to the operating system, without setting an option of glibc.

glibc gives each thread an arena, and `malloc_trim` skips the free end of such an arena. The threads of the next sweep
usually get other arenas, so every sweep would leave up to 64 MiB for each of its threads.
"""

import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import numpy as np

_BLOCK_BYTES = 2**16  # glibc maps larger blocks on their own, outside the arena
_BLOCKS = 2**11  # twice the largest end of an arena, because the first blocks fill its gaps


def make_trimmable_pool(threads: int, name: str = "") -> ThreadPoolExecutor:
    """Return a pool whose threads, when they exit, occupy the ends of their arenas for as long as the pool exists."""
    local = threading.local()
    last_blocks = []

    def occupy_end_of_arena() -> None:
        blocks = [np.empty(_BLOCK_BYTES, np.uint8) for _ in range(_BLOCKS)]
        last_blocks.append(blocks[-1])

    def watch_exit() -> None:
        local.sentinel = set()  # Python deletes it inside the exiting thread
        weakref.finalize(local.sentinel, occupy_end_of_arena)

    return ThreadPoolExecutor(threads, name, watch_exit)
