"""How many accelerators each run of a sweep gets, so that the sweep ends soonest.

Spreading a run over accelerators changes its results by rounding, and so does splitting a batch. The allocation
therefore depends only on the whole list of runs and on the accelerators of one process. It never depends on timings,
free memory, the number of processes or the runs that have finished. All times are nominal, as in `Estimate.work`.

`sweep.json` records the nominal costs of each program. Accelerators are allocated for the whole sweep, but a process
then builds only the runs that it executes.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

from ddjax.sweeps.schedule import BatchQueue, replay_schedule, sum_work

_COMPILING = 10.0  # a few real seconds, because small models compute faster than their nominal speed
_WORTHWHILE = 0.96  # the estimates are rough, so a wider allocation must shorten the sweep to this fraction
_SIMILAR = 0.9  # batches that take this fraction of the longest batch's time are divided together with it


class Workload(NamedTuple):
    """Nominal costs of the runs that share a program.

    Attributes:
      divisible: seconds of one run that accelerators can divide among themselves.
      latency: seconds that the rounds of a batch take besides. Exchanges add as much for each doubling of accelerators.
      parts: number of equal parts of a round, such as the devices of an architecture that train in it.
      runs: number of runs.
      width: number of runs in a batch, before any batch is split.
    """

    divisible: float
    latency: float
    parts: int
    runs: int = 1
    width: int = 1


class Layout(NamedTuple):
    """How the accelerators of a process can share runs.

    Attributes:
      are_cores: whether they are cores of a CPU, on which XLA executes only one spread run at a time.
      has_subsets: whether a run can use some of them, and not only one or all.
    """

    are_cores: bool = True
    has_subsets: bool = True


class Allocation(NamedTuple):
    """Number of runs in a batch, and number of its accelerators; at least one of them is 1."""

    width: int = 1
    accelerators: int = 1


def estimate_batch_seconds(workload: Workload, allocation: Allocation) -> float:
    """Return the nominal seconds of one batch, without its compilation."""
    largest_share = math.ceil(workload.parts / allocation.accelerators) / workload.parts
    latency = workload.latency * (1 + math.log2(allocation.accelerators))
    return allocation.width * workload.divisible * largest_share + latency


def list_allocations(workload: Workload, accelerators: int, layout: Layout) -> list[Allocation]:
    """List ever faster allocations: first smaller batches, then more accelerators, as long as these are half busy.

    A run gets all accelerators or a power of two, so that runs fit beside each other. The chips of a TPU communicate
    only within whole rectangles, so a run gets one or all of them.
    """
    allocations = [Allocation(workload.width)]
    while allocations[-1].width > 1:
        allocations.append(Allocation(math.ceil(allocations[-1].width / 2)))
    subsets = [2**power for power in range(1, (accelerators - 1).bit_length())] if layout.has_subsets else []
    for count in [*subsets, accelerators]:
        seconds = estimate_batch_seconds(workload, Allocation(1, count))
        is_busy = count <= workload.parts and 2 * workload.divisible > count * seconds
        if is_busy and seconds < estimate_batch_seconds(workload, allocations[-1]):
            allocations.append(Allocation(1, count))
    return allocations


def queue_workload(workload: Workload, allocation: Allocation, layout: Layout) -> BatchQueue:
    """Return a program with the nominal times of a workload."""
    batches = range(math.ceil(workload.runs / allocation.width))
    seconds = estimate_batch_seconds(workload, allocation)
    if allocation.accelerators > 1:  # each run may get other accelerators, for which it compiles again
        return BatchQueue(batches, 0, seconds + _COMPILING, 0.0, allocation.accelerators, layout.are_cores)
    return BatchQueue(batches, 0, seconds, _COMPILING)


def allocate_accelerators(
    workloads: Mapping[str, Workload], accelerators: int, layout: Layout
) -> dict[str, Allocation]:
    """Divide the longest batches again and again, and return the allocation of each workload in the best schedule."""
    options = {name: list_allocations(workloads[name], accelerators, layout) for name in sorted(workloads)}
    best: dict[str, Allocation] = {}
    to_beat = math.inf
    while True:
        current = {name: allocations[0] for name, allocations in options.items()}
        programs = {name: queue_workload(workloads[name], current[name], layout) for name in current}
        if sum_work(programs.values()) / accelerators >= to_beat:  # dividing further only adds work
            return best
        end = replay_schedule([*programs.values()], accelerators)
        if end < to_beat:
            best = current
            to_beat = _WORTHWHILE * end
        divisible = [name for name, allocations in options.items() if len(allocations) > 1]
        if not divisible:
            return best
        seconds = {name: estimate_batch_seconds(workloads[name], current[name]) for name in divisible}
        seconds |= _scale_to_turns(seconds, programs)
        threshold = _SIMILAR * max(seconds.values())
        for name in divisible:
            if seconds[name] >= threshold:
                del options[name][0]


def _scale_to_turns(seconds: Mapping[str, float], programs: Mapping[str, BatchQueue]) -> dict[str, float]:
    """Scale the `seconds` of batches that take turns, so that the longest of them stands for all their turns."""
    turns = sum(len(program.cells) * program.seconds for program in programs.values() if program.takes_turns)
    waiting = {name: duration for name, duration in seconds.items() if programs[name].takes_turns}
    return {name: turns * duration / max(waiting.values()) for name, duration in waiting.items()}
