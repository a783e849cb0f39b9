"""Division of a sweep into batches, whose runs are computed in one program.

Batching changes results by rounding. The division therefore depends only on the whole list of runs and on the execution
plan, and never on timings or the number of workers. A batch is only a way to execute runs, however: `programs` forms
other batches where runs have finished or have checkpoints, and `allocation` and `shards` may split batches.
"""

import dataclasses
import hashlib
import math
from collections.abc import Collection, Iterable, Sequence
from typing import Any, NamedTuple

from ddjax.errors import InputError
from ddjax.settings.fields import Role
from ddjax.sweeps.estimates import Estimate
from ddjax.sweeps.plan import SweepRun
from ddjax.text import format_bytes

# A batch has more rounds than this only if the sweep keeps enough batches for several workers.
_MOST_ROUNDS, _FEWEST_BATCHES = 100_000, 8


class RunBatch(NamedTuple):
    """Runs that a worker executes together.

    Attributes:
      runs: the runs, which share a program.
      width: number of runs for which that program is compiled; at least the number of `runs`.
      is_spread: whether the batch must use all accelerators of its process.
      work: nominal seconds of the batch, by which shards divide a sweep (see `Estimate.work`).
      source: the checkpoint that has the runs, which an earlier process may have written for another batch.
      repeats: the `key` of the batch of which this one is a further attempt, for some or all of its runs.
      maps: memory maps that its programs need (see `Estimate.maps`).
      accelerators: number of accelerators that the sweep has allocated to it.
      data_bytes: bytes of the data and the constants of its runs, if each run has its own.
    """

    runs: Sequence[SweepRun]
    width: int = 1
    is_spread: bool = False
    work: float = 0.0
    source: SavedBatch | None = None
    repeats: str = ""
    maps: int = 0
    accelerators: int = 1
    data_bytes: int = 0

    @property
    def name(self) -> str:
        """Name of the first run."""
        return self.runs[0].name

    @property
    def key(self) -> str:
        """Name of the folder for the batch's checkpoints, into which no batch with other runs writes."""
        digest = hashlib.sha256(repr([run.name for run in self.runs]).encode()).hexdigest()
        return self.repeats or f"{self.name}-{digest[:6]}"

    @property
    def label(self) -> str:
        """Label of the first run, with the number of further runs."""
        if len(self.runs) == 1:
            return self.runs[0].label
        return f"{self.runs[0].label} and {len(self.runs) - 1} more"


class SavedBatch(NamedTuple):
    """Batch that has a checkpoint.

    Attributes:
      key: its `RunBatch.key`.
      rounds: name → round, for its runs in their order; `None` for a run that has ended.
      width: its `RunBatch.width`.
      record: what the checkpoint records about its first run.
    """

    key: str
    rounds: dict[str, int | None]
    width: int
    record: dict[str, Any]


def find_first_run(key: str) -> str:
    """Return the name of the first run of the batch with this `RunBatch.key`."""
    return key.rpartition("-")[0]


def measure_progress(round: int | None) -> float:
    """Return a number by which the checkpoints of a run are ordered, given a value of `SavedBatch.rounds`."""
    return math.inf if round is None else round


def find_sources(saved: Iterable[SavedBatch]) -> dict[str, SavedBatch]:
    """Return name → the checkpoint in which the run has come furthest; among equals, the one with the fewest runs."""
    sources: dict[str, SavedBatch] = {}
    for batch in sorted(saved, key=lambda batch: len(batch.rounds)):
        for name, round in batch.rounds.items():
            best = sources.setdefault(name, batch)
            if measure_progress(round) > measure_progress(best.rounds[name]):
                sources[name] = batch
    return sources


def replace_runs(batch: RunBatch, runs: Sequence[SweepRun], width: int) -> RunBatch:
    """Return a batch of other runs of the same program, with the costs of these runs."""
    work = batch.work * width / batch.width
    data_bytes = batch.data_bytes * len(runs) // len(batch.runs)
    return batch._replace(runs=runs, width=width, work=work, data_bytes=data_bytes)


def select_runs(batches: Iterable[RunBatch], names: Collection[str]) -> list[RunBatch]:
    """Keep only the runs with these names; a batch that loses runs gets narrower."""
    selected = []
    for batch in batches:
        runs = [run for run in batch.runs if run.name in names]
        if len(runs) == len(batch.runs):
            selected.append(batch)
        elif runs:
            selected.append(replace_runs(batch, runs, len(runs)))
    return selected


def split_batch(batch: RunBatch, width: int) -> list[RunBatch]:
    """Split a batch into batches of at most `width` runs."""
    if batch.width <= width:
        return [batch]
    starts = range(0, len(batch.runs), width)
    return [replace_runs(batch, batch.runs[start : start + width], width) for start in starts]


def divide_into_batches(
    runs: Sequence[SweepRun], estimate: Estimate, requested: int, total: int, is_shared: bool = False
) -> list[RunBatch]:
    """Divide the runs of one program into batches, in an order in which runs on the same data follow each other.

    Args:
      runs: all runs of the program, including the finished ones.
      estimate: costs of the first of these runs.
      requested: value of `--runs_at_once`; 0 to choose the number.
      total: number of runs of the whole sweep.
      is_shared: whether other processes execute a part of the sweep.

    Raises:
      InputError: the requested number of runs does not fit into memory.
    """
    if estimate.is_spread:
        return [RunBatch([run]) for run in runs]
    groups = _group_by_data(runs)
    # Runs that differ only in hyperparameters share their data, so that each needs only the memory of its round.
    bytes_each = estimate.memory if len(groups) > 1 else estimate.round_memory
    if requested or not estimate.plan.hardware.batch_bytes:  # runs on different data would not stay in a cache
        groups = _group_by_roles([run for group in groups for run in group], {Role.EVALUATION})
    largest = min(requested or _choose_width(runs, estimate, total, is_shared), max(map(len, groups)))
    if requested and largest > 1 and largest * bytes_each > estimate.free_memory:
        raise InputError(
            f"--runs_at_once={requested} needs about {format_bytes(largest * bytes_each)} for runs such as "
            f"{runs[0].label}, but only {format_bytes(estimate.free_memory)} is free; choose a smaller number"
        )
    batches = []
    for group in groups:
        num_batches = math.ceil(len(group) / largest)
        width = math.ceil(len(group) / num_batches)  # as even as possible, because all compute the full width
        batches += [RunBatch(group[start : start + width], width) for start in range(0, len(group), width)]
    return batches


def _choose_width(runs: Sequence[SweepRun], estimate: Estimate, total: int, is_shared: bool) -> int:
    if not estimate.takes_hyperparameters:
        return 1
    plan = estimate.plan
    if is_shared and estimate.accelerator_memory:  # all shards must divide alike, whatever runs beside them
        plan = dataclasses.replace(plan, memory=estimate.accelerator_memory)
    rounds = runs[0].settings.rounds
    width = plan.choose_batch_width(rounds * len(runs), estimate.parameters, estimate.round_memory, estimate.memory)
    if not (is_shared or plan.hardware.batch_bytes):  # the cores of a CPU are workers too
        return width
    leaves_work_for_others = max(1, _MOST_ROUNDS // max(rounds, 1), total // _FEWEST_BATCHES)
    return min(width, leaves_work_for_others)


def count_datasets(runs: Sequence[SweepRun]) -> int:
    """Count the copies of the data that runs hold; those that differ only in hyperparameters share one."""
    return len(_group_by_data(runs))


def _group_by_data(runs: Sequence[SweepRun]) -> list[list[SweepRun]]:
    return _group_by_roles(runs, {*Role} - {Role.HYPERPARAMETER})


def _group_by_roles(runs: Sequence[SweepRun], roles: set[Role]) -> list[list[SweepRun]]:
    """Group the runs that agree in all settings with these roles."""
    names = [name for name, field in runs[0].fields.items() if field.role in roles]
    groups: dict[tuple, list[SweepRun]] = {}
    for run in runs:
        groups.setdefault(tuple(map(run.values.get, names)), []).append(run)
    return [*groups.values()]
