"""The memory maps of this process, which Linux limits; on a CPU, each compiled kernel takes a few.

A batch reserves memory maps until it has compiled. XLA aborts the process if it cannot map a kernel, so a retry would
come too late.
"""

import math
from pathlib import Path

_LIMIT = Path("/proc/sys/vm/max_map_count")
_MAPS = Path("/proc/self/maps")
_BLOCK = 2**15  # bytes
_FEWEST_MAPS = 250  # the smallest run needs this many memory maps
SHORTAGE = "this process has too few memory maps left; lower --host_devices, or have vm.max_map_count raised"


def count_spare_maps() -> float:
    """Return how many more maps this process may have; infinitely many on a system that reports no limit."""
    try:
        with _MAPS.open("rb") as file:  # in small blocks, because a large buffer would need a map itself
            blocks = iter(lambda: file.read(_BLOCK), b"")
            return int(_LIMIT.read_text("utf-8")) - sum(block.count(b"\n") for block in blocks)
    except OSError, ValueError:
        return math.inf


def is_shortage(error: BaseException) -> bool:
    """Return whether XLA or Python could not allocate something while hardly any maps were left."""
    return isinstance(error, RuntimeError | MemoryError | OSError) and count_spare_maps() < _FEWEST_MAPS
