"""Memory and compute capability of this machine's accelerators (GPUs or TPUs)."""

import contextlib
import re
from contextvars import ContextVar
from typing import Any

import jax

from ddjax.backend.contexts import set_temporarily

_ASSUMED: ContextVar[int] = ContextVar("free_memory", default=0)
_SMALL_GPU_BYTES = 12 * 10**9  # about what JAX may use of a T4


def has_unknown_memory(accelerator: Any) -> bool:
    """Return whether a GPU's allocator reports no limit, as `platform` does, and `cuda_async` without preallocation."""
    if stats := accelerator.memory_stats():
        return not stats.get("bytes_limit")
    return accelerator.platform != "cpu"


def accelerator_memory_limit(accelerator: Any) -> int:
    """Return the bytes that JAX may use on an accelerator, or those of a small GPU if that is unknown; 0 for a CPU."""
    if has_unknown_memory(accelerator):
        return _SMALL_GPU_BYTES
    return (accelerator.memory_stats() or {}).get("bytes_limit", 0)


def free_accelerator_memory(accelerator: Any) -> int | None:
    """Return the bytes that JAX can still allocate on an accelerator; `None` for a CPU, which uses host memory."""
    if has_unknown_memory(accelerator):
        return _SMALL_GPU_BYTES
    stats = accelerator.memory_stats()
    return stats["bytes_limit"] - stats["bytes_in_use"] if stats else None


def current_accelerator() -> Any:
    """Return the accelerator of this thread; each thread of a sweep has its own."""
    default = jax.config.values["jax_default_device"]
    return default if isinstance(default, jax.Device) else jax.local_devices()[0]


def assume_free_memory(size: int) -> contextlib.AbstractContextManager[None]:
    """Trace for `size` free bytes, unless that is 0, so that a program does not depend on the runs beside it."""
    return set_temporarily(_ASSUMED, size)


def plannable_memory() -> int | None:
    """Return the memory budget, in bytes per accelerator, of the function being traced; `None` for a CPU.

    With one process, this is the accelerator's free memory. With several processes, it is JAX's memory limit, because
    free memory may differ between processes, and all of them must compile the same computation.
    """
    accelerator = current_accelerator()
    if jax.process_count() > 1:
        return accelerator_memory_limit(accelerator) or None
    return _ASSUMED.get() or free_accelerator_memory(accelerator)


def cuda_compute_capability(accelerator: Any) -> float | None:
    """Return the compute capability of an NVIDIA GPU, such as 7.5 for a T4; `None` for other accelerators."""
    capability = getattr(accelerator, "compute_capability", "")  # AMD's GPUs have a name here, such as gfx90a
    return float(capability) if re.fullmatch(r"\d+\.\d", capability) else None
