"""What this machine's accelerators are, and how much memory they have. A CPU uses the memory of the host."""

import ctypes
import math
import os
import re
from typing import Any

import jax
from jax.sharding import Mesh

from ddjax.errors import InputError

_SMALL_GPU_BYTES = 12 * 10**9  # about what JAX may use of a T4


def find_platform(mesh: Mesh | None = None) -> str:
    """Return `cpu`, `gpu` or `tpu`: the platform of `mesh`, or by default of the mesh set with `jax.set_mesh`.

    Only `backend` asks for this name. Traced code reads the thresholds of its `plan.ExecutionPlan` instead.
    """
    if mesh is not None:
        name = mesh.devices.flat[0].platform
    else:
        ambient = jax.sharding.get_abstract_mesh().abstract_device
        name = ambient.platform if ambient else jax.default_backend()
    return name if name in ("cpu", "tpu") else "gpu"


def runs_on_host(mesh: Mesh | None = None) -> bool:
    """Return whether the accelerators of a mesh are cores of the host, which share its memory."""
    return find_platform(mesh) == "cpu"


def can_form_subsets() -> bool:
    """Return whether any subset of the accelerators can share a run; TPUs communicate only within whole rectangles."""
    return find_platform() != "tpu"


def describe_backend() -> dict[str, Any]:
    """Return the backend, the accelerators and the number of processes, for the records of a run."""
    return {
        "backend": jax.default_backend(),
        "accelerators": [device.device_kind for device in jax.devices()],
        "processes": jax.process_count(),
    }


def current_accelerator() -> Any:
    """Return the accelerator of this thread; each thread of a sweep has its own."""
    default = jax.config.values["jax_default_device"]
    return default if isinstance(default, jax.Device) else jax.local_devices()[0]


def cuda_compute_capability(accelerator: Any) -> float | None:
    """Return the compute capability of an NVIDIA GPU, such as 7.5 for a T4; `None` for other accelerators."""
    capability = getattr(accelerator, "compute_capability", "")  # AMD's GPUs have a name here, such as gfx90a
    return float(capability) if re.fullmatch(r"\d+\.\d", capability) else None


def has_unknown_memory(accelerator: Any) -> bool:
    """Return whether a GPU's allocator reports no limit, as `platform` does, and `cuda_async` without preallocation."""
    if stats := accelerator.memory_stats():
        return not stats.get("bytes_limit")
    return accelerator.platform != "cpu"


def accelerator_memory_limit(accelerator: Any) -> int:
    """Return the bytes that JAX may use on an idle accelerator, or those of a small GPU if unknown; 0 for a CPU."""
    if has_unknown_memory(accelerator):
        return _SMALL_GPU_BYTES
    return (accelerator.memory_stats() or {}).get("bytes_limit", 0)


def predict_gpu_memory_limit(capacity: float) -> int:
    """Return the bytes that JAX would use of a GPU with `capacity` bytes, given this process's environment.

    By default, JAX's pool may grow over all that the driver leaves. Without preallocation, it stays within 75 %.

    Raises:
      InputError: `XLA_CLIENT_MEM_FRACTION` is no fraction.
    """
    preallocates = os.environ.get("XLA_PYTHON_CLIENT_PREALLOCATE") not in ("false", "False", "0")
    text = os.environ.get("XLA_CLIENT_MEM_FRACTION") or os.environ.get("XLA_PYTHON_CLIENT_MEM_FRACTION")
    if not text:
        return int(capacity * (0.99 if preallocates else 0.75))
    try:
        fraction = float(text)
    except ValueError:
        fraction = math.nan
    if not 0 < fraction <= 1:
        raise InputError(f"XLA_CLIENT_MEM_FRACTION must be a positive number up to 1, got {text!r}")
    return int(capacity * fraction)


def obtainable_accelerator_memory(accelerator: Any) -> int:
    """Return the bytes that this process holds on an accelerator, plus those that it can still get; 0 for a CPU.

    JAX's limit is the whole memory of a GPU, including what the driver and other processes have taken.
    """
    limit = accelerator_memory_limit(accelerator)
    if has_unknown_memory(accelerator) or not cuda_compute_capability(accelerator):
        return limit
    stats = accelerator.memory_stats()
    reserved = stats.get("pool_bytes")
    if reserved is None:  # an allocator without a pool of its own
        return limit
    return min(limit, reserved + _query_unreserved_memory(accelerator.local_hardware_id))


def free_accelerator_memory(accelerator: Any) -> int | None:
    """Return the bytes that JAX can still allocate on an accelerator; `None` for a CPU, which uses host memory."""
    if has_unknown_memory(accelerator):
        return _SMALL_GPU_BYTES
    stats = accelerator.memory_stats()
    return obtainable_accelerator_memory(accelerator) - stats["bytes_in_use"] if stats else None


def _query_unreserved_memory(ordinal: int) -> int:
    """Ask NVIDIA's driver for the bytes of a GPU that no process has reserved.

    The driver numbers the GPUs as JAX does, also with `CUDA_VISIBLE_DEVICES` and MIG, and JAX has loaded it already.
    """
    driver = ctypes.CDLL("libcuda.so.1")

    def call(name: str, *arguments: Any) -> None:
        if code := getattr(driver, name)(*arguments):
            raise OSError(f"NVIDIA's driver has answered {name} with the error {code}")

    device = ctypes.c_int()
    context = ctypes.c_void_p()
    free = ctypes.c_size_t()
    total = ctypes.c_size_t()
    call("cuDeviceGet", ctypes.byref(device), ordinal)
    call("cuDevicePrimaryCtxRetain", ctypes.byref(context), device)  # the context that JAX uses
    call("cuCtxPushCurrent_v2", context)
    try:
        call("cuMemGetInfo_v2", ctypes.byref(free), ctypes.byref(total))
    finally:
        call("cuCtxPopCurrent_v2", ctypes.byref(context))
        call("cuDevicePrimaryCtxRelease_v2", device)
    return free.value
