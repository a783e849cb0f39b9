"""The memory and the disk space that the batches of a sweep need.

The constants were fitted to the peak resident memory and to the files of sweeps on a CPU, on Linux with glibc 2.36.
"""

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from ddjax.backend.host import available_host_memory
from ddjax.sweeps.batches import RunBatch, count_datasets
from ddjax.sweeps.estimates import Estimate
from ddjax.sweeps.plan import SweepRun
from ddjax.sweeps.program_cache import count_cached_programs
from ddjax.sweeps.worker import CACHED_SHARE

_PROCESS = 490 * 10**6  # Python, JAX, and the compiler's memory for a small model
_PROGRAM = 7 * 10**6  # of a compiled and traced program, per second of `Estimate.compiling`
_COMPILATION = 10 * 10**6  # likewise, while a further thread compiles it
_DRAW = 56  # bytes of a device's example while the data are divided
_MARGIN = 1.3  # for the error of the estimate
_ACCELERATOR_LIBRARIES = 2 * 10**9  # a guess
_KERNEL_BUFFERS = 15 * 10**6  # per device with convolutions on a CPU
_BUFFERED_DEVICES = 32  # beyond which these buffers stop growing
_FRAGMENTATION = 0.4  # of the state; XLA's aligned allocations in loops over devices leave holes in glibc's heap
_CHECKPOINT_COPIES = 3  # of the state while it is saved or restored: one in NumPy, and two in Orbax and TensorStore
_DEVICE_RECORDS = 1500  # bytes of a device's counts and rows, as Python objects
_RUN_FILES = 45_000  # bytes on disk
_ROW = 1000  # bytes on disk of an evaluation
_DEVICE_ROW = 60  # bytes on disk of a device's scores
_LOCAL_TEST_ROW = 8  # bytes on disk of a local test example's score


class Memory(NamedTuple):
    """Bytes that a batch needs.

    Attributes:
      process: on the host, which the batches of a process share.
      host: on the host, for this batch alone.
      accelerator: on each of its GPUs or TPUs; 0 on a CPU.
      accelerators: number of accelerators or cores that the batch occupies.
      checkpoint: on disk, for one checkpoint.
      data: of the data of one of its runs.
      compiling: its `Estimate.compiling`, which measures the size of its programs.
      saving: on the host beyond `host`, while it writes a checkpoint; a signal makes even a short job write one.
    """

    process: float
    host: float
    accelerator: float
    accelerators: int
    checkpoint: int
    data: float
    compiling: float
    saving: float = 0

    @property
    def limiting(self) -> int:
        """Bytes on each GPU or TPU or, on a CPU, of a process that trains only this batch, without its programs."""
        return round(self.accelerator or self.process + self.host)


def estimate_memory(batch: RunBatch, estimate: Estimate, compiled_share: float) -> Memory:
    """Estimate the memory of a batch; `compiled_share` is as in `Estimate`."""
    temporaries = estimate.temporary_bytes
    state = estimate.state_bytes
    if estimate.is_spread and estimate.accelerator_memory:
        state //= estimate.accelerators
    data = max(0, estimate.memory - temporaries - state)
    arrays = count_datasets(batch.runs) * data + batch.width * (state + compiled_share * temporaries)
    if not estimate.is_spread:
        arrays += (batch.accelerators - 1) * estimate.replicated
    checkpoint = batch.width * estimate.state_bytes
    devices = batch.runs[0].settings.devices
    records = len(batch.runs) * devices * _DEVICE_RECORDS
    dividing = _DRAW * (estimate.examples + estimate.local_tests)
    process = _PROCESS + estimate.dataset_bytes
    if not estimate.accelerator_memory:
        buffers = _KERNEL_BUFFERS * min(devices, _BUFFERED_DEVICES) if estimate.calls_kernels else 0
        host = arrays + buffers + _FRAGMENTATION * checkpoint + records + dividing
        freed = batch.width * compiled_share * temporaries + _FRAGMENTATION * checkpoint
        saving = max(0, _CHECKPOINT_COPIES * checkpoint - freed)
        return Memory(process, host, 0, batch.accelerators, checkpoint, data, estimate.compiling, saving)
    share = arrays if estimate.is_spread else arrays / batch.accelerators
    host = data + checkpoint + records + dividing
    process += _ACCELERATOR_LIBRARIES
    saving = (_CHECKPOINT_COPIES - 1) * checkpoint
    return Memory(process, host, share, batch.accelerators, checkpoint, data, estimate.compiling, saving)


def estimate_host_peak(programs: Sequence[Sequence[Memory]], accelerators: int, compilers: int) -> float:
    """Estimate the peak bytes on the host of a process.

    Args:
      programs: the batches that the process executes, for each of its programs.
      accelerators: its number of accelerators or cores, each of which compiles and keeps programs for itself.
      compilers: its number of threads that compile beside these.
    """
    active = select_largest((batch for batches in programs for batch in batches), accelerators)
    copies = [batch.compiling for batches in programs for batch in batches[:accelerators]]
    copies.sort(reverse=True)
    cached_programs = copies[: accelerators * count_cached_programs(accelerators) + 2 * compilers]
    compiled_beside = copies[1 : accelerators + compilers]
    code = _PROGRAM * sum(cached_programs) + _COMPILATION * sum(compiled_beside)
    return max(batch.process for batch in active) + sum(batch.host + batch.saving for batch in active) + code


def estimate_cached_data(batches: Iterable[tuple[RunBatch, Memory]]) -> float:
    """Estimate the bytes of the divided data that a process keeps for later runs, if it has this machine's memory."""
    sizes = {_identify_data(run): memory.data for batch, memory in batches for run in batch.runs}
    kept_beside = sum(sizes.values()) - max(sizes.values())
    return min(kept_beside, CACHED_SHARE * available_host_memory())


def _identify_data(run: SweepRun) -> tuple:
    values = (run.values.get(name) for name, field in run.fields.items() if field.section == "Data")
    return run.settings.seed, run.settings.devices, *values


def choose_request(peak: float) -> int:
    """Return the bytes to request for an estimated peak: whole GB, unless rounding would add much to the margin."""
    needed = _MARGIN * peak
    unit = 10**9 if needed > 2.5e9 else 10**8
    return unit * math.ceil(needed / unit)


def select_largest(batches: Iterable[Memory], accelerators: int) -> list[Memory]:
    """Return the largest batches that a process with so many accelerators or cores can execute at the same time."""
    active = []
    for batch in sorted(batches, key=lambda batch: -batch.host - batch.saving):
        if batch.accelerators <= accelerators:
            active.append(batch)
            accelerators -= batch.accelerators
    return active


def estimate_result_bytes(run: SweepRun, estimate: Estimate, model_megabytes: int) -> int:
    """Estimate the bytes that a finished run adds to the folder of its sweep."""
    settings = run.settings
    evaluations = settings.rounds // settings.eval_every + 2
    models = min(model_megabytes * 10**6, estimate.state_bytes)
    scores = settings.devices * _DEVICE_ROW + estimate.local_tests * _LOCAL_TEST_ROW
    return _RUN_FILES + evaluations * _ROW + scores + models
