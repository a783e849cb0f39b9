"""Execution settings that commands share: cores, accelerators, processes, precision and the compilation cache."""

import contextlib
import functools
import importlib.metadata
import mmap
import os
import re
import sys
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path

import jax
import jaxlib

from ddjax.backend import unstable
from ddjax.backend.accelerators import cuda_compute_capability, describe_backend, runs_on_host
from ddjax.backend.compilation_cache import remove_truncated_entries
from ddjax.backend.host import available_cores, cache_folder, keep_freed_memory, read_xla_flags
from ddjax.backend.mistakes import allow_rank_promotion
from ddjax.backend.muting import share_between_threads
from ddjax.backend.precision import matmul_precision, supports_float64
from ddjax.errors import InputError, unknown_name_error, warn_user
from ddjax.settings.record import Record
from ddjax.text import format_count

# Precisions of matrix multiplications. With float64, all other operations have that precision too.
PRECISIONS = ("float32", "tf32", "bfloat16", "float64")
REDUCED_PRECISIONS = ("tf32", "bfloat16")  # which a CPU lacks
_COLLECTIVE_TIMEOUTS = (
    "xla_cpu_collective_call_terminate_timeout_seconds",
    "xla_cpu_collective_timeout_seconds",
    "xla_gpu_nccl_termination_timeout_seconds",
)
_CACHE_OPTIONS = (
    "jax_enable_compilation_cache",
    "jax_compilation_cache_dir",
    "jax_persistent_cache_min_compile_time_secs",
)
_AMPERE = 8.0  # compute capability from which XLA multiplies in tf32 and bfloat16


class JoinError(InputError):
    """Failure to start `jax.distributed`."""


def configure_jax(
    settings: Record,
    warn: Callable[[str], None] = warn_user,
    *,
    own_process: bool = True,
    shares_run: bool = True,
) -> None:
    """Configure JAX before anything is computed: cores, processes, precision and cache.

    Args:
      settings: settings of the run.
      warn: function that is called with each warning about the machine.
      own_process: whether the process belongs to a ddjax command. If false, the precision, the allocator and the stdout
        of the process are left unchanged.
      shares_run: whether the processes of `jax.distributed` compute one run together; in a sweep, they do not.

    Raises:
      InputError: a setting is wrong, or this backend does not support it.
    """
    check_precision(settings)
    address, processes, process = settings.coordinator_address, settings.num_processes, settings.process_id
    if address in ("", "auto") and (processes, process) != (0, -1):
        raise InputError("--num_processes and --process_id need --coordinator_address=HOST:PORT")
    if address not in ("", "auto") and (":" not in address or not 0 <= process < processes):
        raise InputError(
            "--coordinator_address=HOST:PORT needs --num_processes=P and --process_id from 0 to P - 1, got "
            f"{address}, {processes} and {process}"
        )
    _check_cuda_plugins(warn)
    if own_process:
        keep_freed_memory()
    _enable_compilation_cache()
    _host_devices(settings.host_devices or available_cores())
    with _extend_collective_timeout():
        if address:
            _init_distributed(address, processes, process, warn, own_process and shares_run)
        _start_backend()
    check_backend(settings)
    if shares_run and jax.process_count() > 1:
        _disable_compilation_cache()
    if not own_process:
        return
    jax.config.update("jax_default_matmul_precision", matmul_precision(settings.precision))
    jax.config.update("jax_enable_x64", settings.precision == "float64")
    if shares_run and jax.process_index():
        silence_stdout()


def _check_cuda_plugins(warn: Callable[[str], None]) -> None:
    """Warn of a CUDA plugin that pip has left behind when it changed the version of JAX."""
    requirements = [distribution.requires for distribution in importlib.metadata.distributions(name="jax")]
    for name in sorted({*re.findall(r"jax-cuda\d+-plugin", str(requirements))}):
        plugin = next(iter(importlib.metadata.distributions(name=name)), None)
        if plugin and _find_release(plugin.version) != _find_release(jaxlib.__version__):
            warn(
                f"{name} {plugin.version} does not match jaxlib {jaxlib.__version__}, so programs may fail to compile "
                f"for GPUs; run: pip install {name}=={jaxlib.__version__}"
            )


def _find_release(version: str) -> list[str]:
    """Return the first three numbers of a version, without a suffix such as `.dev1` or `+cluster`."""
    return re.findall(r"\d+", version)[:3]


def _start_backend() -> None:
    try:
        jax.devices()
    except (RuntimeError, AssertionError) as error:
        platforms = os.environ.get("JAX_PLATFORMS", "")
        raise InputError(
            f"JAX cannot run with JAX_PLATFORMS={platforms!r}: {str(error) or 'there is no such backend here'}"
        ) from None


def check_precision(settings: Record) -> None:
    """Raise `InputError` if the precision is unknown."""
    if settings.precision not in PRECISIONS:
        raise unknown_name_error("precision", settings.precision, PRECISIONS)


@contextlib.contextmanager
def precision_scope(settings: Record) -> Iterator[None]:
    """Set the precision of an experiment in this thread while the context lasts, and allow rank promotion."""
    check_precision(settings)
    is_double = settings.precision == "float64"
    with (
        jax.default_matmul_precision(matmul_precision(settings.precision)),
        jax.enable_x64(is_double),
        allow_rank_promotion(),
    ):
        yield


def check_backend(settings: Record) -> None:
    """Raise `InputError` if the settings ask for a precision or for CUDA graphs that this backend lacks."""
    if settings.cuda_graph and not cuda_compute_capability(jax.local_devices()[0]):
        raise InputError(f"--cuda_graph is only for GPUs, but this run is on a {describe_backend()['backend'].upper()}")
    if settings.precision == "float64" and not supports_float64():
        raise InputError(
            "precision 'float64' is not available on TPUs, which only emulate a part of its operations; use "
            "--precision=float32, or compute on the CPU with JAX_PLATFORMS=cpu"
        )
    if settings.precision not in REDUCED_PRECISIONS:
        return
    if runs_on_host():
        raise InputError(
            f"precision {settings.precision!r} is only available on GPUs and TPUs; a CPU supports float32 and float64"
        )
    for accelerator in jax.local_devices():
        if (capability := cuda_compute_capability(accelerator)) and capability < _AMPERE:
            raise InputError(
                f"precision {settings.precision!r} needs a GPU of compute capability {_AMPERE} (Ampere) or higher, but "
                f"{accelerator.device_kind} has {capability}; use --precision=float32"
            )


def _init_distributed(address: str, processes: int, process: int, warn: Callable[[str], None], silences: bool) -> None:
    if jax.distributed.is_initialized():  # by a user's program, or by its earlier run
        return
    if process > 0 and silences:
        silence_stdout()
    jax.config.update("jax_enable_preemption_service", False)  # it would catch SIGTERM, which the commands handle
    try:
        if address == "auto":
            jax.distributed.initialize(local_device_ids=_devices_here(warn))
        else:
            jax.distributed.initialize(address, processes, process, _devices_here(warn))
    except (ValueError, RuntimeError) as error:
        raise JoinError(f"cannot join the processes of --coordinator_address={address}: {error}") from None


def _devices_here(warn: Callable[[str], None]) -> list[int] | None:
    """Return the `local_device_ids` for `jax.distributed`: `[]` for all of the node's GPUs, `None` for JAX's choice.

    Under Slurm and Open MPI, JAX's choice is one GPU per process, even if only one process runs on a node, and even
    with an explicit address. That GPU has the process's number on its node, which is wrong if Slurm shows each process
    only its own GPUs, as with `--gpus-per-task`.
    """
    if "JAX_LOCAL_DEVICE_IDS" in os.environ:
        return None
    processes = _processes_here()
    visible = len([*filter(None, os.environ.get("CUDA_VISIBLE_DEVICES", "").split(","))])
    if processes == 1 or "SLURM_GPUS_PER_TASK" in os.environ or 0 < visible < processes:
        return []
    idle = int(os.environ.get("SLURM_GPUS_ON_NODE") or 0) - processes
    if processes and idle > 0 and os.environ.get("SLURM_LOCALID") == "0":  # said once per node
        warn(
            f"{format_count(idle, 'GPU')} of this node will stay idle, because each of its {processes} processes uses "
            "one GPU; srun --ntasks-per-node=1 uses all GPUs"
        )
    return None


def _processes_here() -> int:
    """Return how many processes of this run are on this node, according to Open MPI or Slurm; 0 without either."""
    if size := os.environ.get("OMPI_COMM_WORLD_LOCAL_SIZE"):
        return int(size)
    counts = re.findall(r"(\d+)(?:\(x(\d+)\))?", os.environ.get("SLURM_STEP_TASKS_PER_NODE", ""))  # as in 2(x3),1
    nodes = [int(count) for count, times in counts for _ in range(int(times or 1))]
    return nodes[int(os.environ.get("SLURM_NODEID", 0))] if nodes else 0


def silence_stdout() -> None:
    """Silence stdout until the process ends, including output of libraries; errors still go to stderr."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


@share_between_threads
def restore_cache_options() -> Iterator[None]:
    """Undo what `configure_jax` does to the compilation cache in the `with` block, which is not for a user's code."""
    before = {name: jax.config.values[name] for name in _CACHE_OPTIONS}
    yield
    if before != {name: jax.config.values[name] for name in _CACHE_OPTIONS}:
        for name, value in before.items():
            jax.config.update(name, value)
        _reread_cache_options()


def _reread_cache_options() -> None:
    if reset_cache := unstable.reset_cache.find():
        reset_cache()


def _enable_compilation_cache() -> None:
    """Store compiled programs in the user's cache folder if possible, unless JAX already has a cache folder."""
    # A program is half written while another process writes it, or after that was killed; JAX then compiles it again.
    warnings.filterwarnings("ignore", "Error reading persistent compilation cache entry")
    threshold = jax.config.values["jax_persistent_cache_min_compile_time_secs"]
    if threshold == 1 and "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS" not in os.environ:  # JAX's default
        jax.config.update("jax_persistent_cache_min_compile_time_secs", 0.03)  # below, reading takes as long
    if not jax.config.values["jax_compilation_cache_dir"] and (folder := cache_folder()):
        jax.config.update("jax_compilation_cache_dir", str(folder))
        _reread_cache_options()  # JAX may already have found that it has no cache
    if (location := jax.config.values["jax_compilation_cache_dir"]) and "://" not in str(location):
        remove_truncated_entries(Path(location))


def _disable_compilation_cache() -> None:
    """Let every process compile its programs itself.

    JAX stores programs only from process 0, and on a CPU, every process has its own keys. With a filled cache, process
    0 thus loads a program that the others compile. With JAX 0.12.1, the collectives of these two programs then wait
    for each other without end. On GPUs, processes that compile wait for all others, with which they share XLA's
    autotuning.
    """
    jax.config.update("jax_enable_compilation_cache", False)
    unstable.reset_cache()  # JAX reads that option only once


@share_between_threads
def _extend_collective_timeout() -> Iterator[None]:
    """Let a backend that starts in the `with` block wait an hour in collective operations, unless `XLA_FLAGS` differs.

    On a CPU, the default of 40 s is too short for a busy or suspended machine. GPUs would wait without end for a GPU
    that never joins the operation. XLA reads its flags only once. They must not stay in the environment, because the
    XLA of another library, such as TensorFlow, aborts the process if it does not know one of them.
    """
    variable = os.environ.get("XLA_FLAGS", "")
    users_flags = read_xla_flags()
    missing = [name for name in _COLLECTIVE_TIMEOUTS if name not in users_flags and _has_flag(name)]
    os.environ["XLA_FLAGS"] = " ".join([users_flags, *(f"--{name}=3600" for name in missing)]).strip()
    yield
    if variable:
        os.environ["XLA_FLAGS"] = variable
    else:
        del os.environ["XLA_FLAGS"]


@functools.cache
def _has_flag(name: str) -> bool:
    """Return whether the installed XLA knows a flag, by searching its library file for the name.

    The flag cannot simply be tried, because an unknown flag ends the process.
    """
    for library in Path(jaxlib.__file__).parent.glob("*jax_common.*"):
        with library.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
            return content.find(name.encode()) >= 0
    return False


def _host_devices(count: int) -> None:
    if "xla_force_host_platform_device_count" in read_xla_flags():
        return
    with contextlib.suppress(RuntimeError):  # the backend is running already, as in a notebook
        jax.config.update("jax_num_cpu_devices", count)
