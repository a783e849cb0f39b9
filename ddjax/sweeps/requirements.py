"""The memory and the disk space that the batches of a sweep need.

The constants were fitted to the peak resident memory and to the files of sweeps on a CPU, on Linux with glibc 2.36.
"""

from collections.abc import Iterable
from typing import NamedTuple

from ddjax.sweeps.batches import RunBatch, count_datasets
from ddjax.sweeps.estimates import Estimate
from ddjax.sweeps.plan import SweepRun

_PROCESS = 540 * 10**6  # Python, JAX, and the compilation of a small model
_ACCELERATOR_LIBRARIES = 2 * 10**9  # a guess
_KERNEL_BUFFERS = 15 * 10**6  # per device with convolutions on a CPU
_BUFFERED_DEVICES = 32  # beyond which these buffers stop growing
_FRAGMENTATION = 0.4  # of the state; XLA's aligned allocations in loops over devices leave holes in glibc's heap
_DEVICE_RECORDS = 1500  # bytes of a device's counts and rows, as Python objects
_RUN_FILES = 45_000  # bytes on disk
_ROW = 1000  # bytes on disk of an evaluation
_DEVICE_ROW = 60  # bytes on disk of a device's scores


class Memory(NamedTuple):
    """Bytes that a batch needs.

    Attributes:
      process: on the host, which the batches of a process share.
      host: on the host, for this batch alone.
      accelerator: on each of its GPUs or TPUs; 0 on a CPU.
      accelerators: number of accelerators or cores that the batch occupies.
      checkpoint: on disk, for one checkpoint.
    """

    process: float
    host: float
    accelerator: float
    accelerators: int
    checkpoint: int

    @property
    def limiting(self) -> int:
        """Bytes on each GPU or TPU or, on a CPU, of a process that executes only this batch."""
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
    process = _PROCESS + estimate.dataset_bytes
    if not estimate.accelerator_memory:
        buffers = _KERNEL_BUFFERS * min(devices, _BUFFERED_DEVICES) if estimate.calls_kernels else 0
        host = arrays + buffers + _FRAGMENTATION * checkpoint + records
        return Memory(process, host, 0, batch.accelerators, checkpoint)
    share = arrays if estimate.is_spread else arrays / batch.accelerators
    return Memory(process + _ACCELERATOR_LIBRARIES, data + checkpoint + records, share, batch.accelerators, checkpoint)


def select_largest(batches: Iterable[Memory], accelerators: int) -> list[Memory]:
    """Return the largest batches that a process with so many accelerators or cores can execute at the same time."""
    active = []
    for batch in sorted(batches, key=lambda batch: -batch.host):
        if batch.accelerators <= accelerators:
            active.append(batch)
            accelerators -= batch.accelerators
    return active


def estimate_result_bytes(run: SweepRun, estimate: Estimate, model_megabytes: int) -> int:
    """Estimate the bytes that a finished run adds to the folder of its sweep."""
    settings = run.settings
    evaluations = settings.rounds // settings.eval_every + 2
    models = min(model_megabytes * 10**6, estimate.state_bytes)
    return _RUN_FILES + evaluations * _ROW + settings.devices * _DEVICE_ROW + models
