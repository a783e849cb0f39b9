"""Division of a sweep among processes that share only its folder, such as the tasks of an array job.

Shards divide the work by a nominal speed. They never talk to each other, so any measured number would let them disagree
and leave runs out.

`--array=0-1` after `--array=0-3` counts as a whole array. Slurm cannot tell it from a resubmission of two tasks, and
this reading leaves no run out.
"""

import heapq
import itertools
import os
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from typing import NamedTuple

import jax
import numpy as np

from ddjax.backend.limits import MOST_SHARDS, check_count
from ddjax.backend.waits import waiting_for
from ddjax.errors import InputError
from ddjax.experiments.construction import execution
from ddjax.settings.record import Record
from ddjax.sweeps.inventory import Division
from ddjax.sweeps.plan import parse_shard
from ddjax.sweeps.schedule import BatchQueue
from ddjax.text import format_count

_COMPILING = 3.0  # seconds, in the nominal time of `RunBatch.work`
_PATIENCE = 7 * 24 * 3600  # seconds that a process waits for the others of `jax.distributed`


class ArrayTask(NamedTuple):
    """Task of a Slurm array job, which knows the range and the number of the array's ids, but not their list."""

    id: int
    first: int
    last: int
    step: int
    size: int

    def list_ids(self) -> tuple[int, ...]:
        """Return the ids of all tasks; empty if the array has gaps."""
        ids = range(self.first, self.last + 1, self.step or 1)
        return tuple(ids) if self.id in ids and len(ids) == self.size else ()

    def is_resubmitted(self, tasks: Sequence[int]) -> bool:
        """Return whether the array repeats some of these tasks of an earlier array.

        Several tasks with which the earlier array begins, such as 0-1 after 0-3, count as a whole array instead.
        """
        if self.size >= len(tasks) or not {self.id, self.first, self.last} <= {*tasks}:
            return False
        return self.size == 1 or self.list_ids() != tuple(tasks[: self.size])


class _Share(NamedTuple):
    """Runs of one batch that go to the same shard, with the nominal seconds of each."""

    program: BatchQueue
    names: Sequence[str]
    work_each: float

    @property
    def work(self) -> float:
        return len(self.names) * self.work_each


def _rank_by_work(share: _Share) -> float:
    return -share.work


def _split_shares(shares: Sequence[_Share], count: int) -> list[_Share]:
    """Split the longest shares evenly, until there are `count` of them or each has one run."""
    parts = [1] * len(shares)
    divisible = [(-share.work, index) for index, share in enumerate(shares) if len(share.names) > 1]
    heapq.heapify(divisible)
    for _ in range(count - len(shares)):
        if not divisible:
            break
        _, index = heapq.heappop(divisible)
        parts[index] += 1
        if parts[index] < len(shares[index].names):
            heapq.heappush(divisible, (-shares[index].work / parts[index], index))
    split = []
    for share, number in zip(shares, parts, strict=True):
        bounds = [len(share.names) * part // number for part in range(number + 1)]
        split += [share._replace(names=share.names[start:end]) for start, end in itertools.pairwise(bounds)]
    return split


class Shard(NamedTuple):
    """Share of a sweep that one process executes.

    Attributes:
      number: number of the share, counted from 0.
      total: number of shares.
      is_joined: whether the process belongs to `jax.distributed`.
      tasks: the `Division.tasks`; empty before `place`.
      array: the task of an array job, until `place` has taken it into account. Meanwhile, `number` and `total` count
        only the processes of this task.
    """

    number: int = 0
    total: int = 1
    is_joined: bool = False
    tasks: tuple[int, ...] = ()
    array: ArrayTask | None = None

    def __str__(self) -> str:
        return f"{self.number}/{self.total}"

    def place(self, division: Division | None, has_begun: bool, warn: Callable[[str], None]) -> Shard:
        """Return the shard within the whole sweep, given the recorded `division` and whether the sweep has begun.

        Raises:
          InputError: the array has gaps, and is no part of the recorded array; or its tasks have other numbers of
            processes than then.
        """
        array = self.array
        if array is None:
            tasks = division.tasks if division and division.total == self.total else tuple(range(self.total))
            return self._replace(tasks=self.tasks or tasks)
        check_count(array.size * self.total, MOST_SHARDS, "shards", "give --shard=auto a smaller array job")
        if division and array.is_resubmitted(division.tasks):
            tasks = division.tasks
            if len(tasks) * self.total != division.total:
                processes = format_count(division.total // len(tasks), "shard")
                raise InputError(f"each task of this sweep had {processes}; give it as many processes, or submit all")
        elif not (tasks := array.list_ids()):
            raise InputError(
                "--shard=auto needs an array job without gaps, such as --array=0-7, or some tasks of the array that "
                "has divided this sweep; or give --shard=i/n"
            )
        elif division and len(tasks) != len(division.tasks):
            warn(
                f"the array has {format_count(len(tasks), 'task')} instead of {len(division.tasks)}, so the remaining "
                f"runs are divided anew; to repeat one of the earlier shards, give --shard=i/{division.total}"
            )
        elif has_begun and not division and len(tasks) == 1:
            warn("the folder records no shards, so this task executes all runs; for one shard, give --shard=i/n")
        number = tasks.index(array.id) * self.total + self.number
        return Shard(number, len(tasks) * self.total, self.is_joined, tasks)

    def divide(self, programs: Sequence[BatchQueue], finished: Collection[str], earlier: Division | None) -> Division:
        """Give each run of `programs` to a shard; shards that start together must list the programs alike.

        An `earlier` division into as many shards stays. The other runs are taken batch by batch, from the longest to
        the shortest, the unfinished ones first, and go to the shard that would finish them first. A shard compiles each
        of its programs once. Batches are split only if a shard would otherwise have no work.
        """
        owners = dict(earlier.runs) if earlier and earlier.total == self.total else {}
        loads = np.zeros(self.total)
        is_busy = np.zeros(self.total, bool)
        compiled: dict[BatchQueue, list[int]] = {program: [] for program in programs}
        waiting = []
        ended = []
        for program in programs:
            for batch in program.cells:
                work = batch.work / len(batch.runs)
                names = [run.name for run in batch.runs]
                for number in (owners[name] for name in names if name in owners and name not in finished):
                    loads[number] += work
                    is_busy[number] = True
                new = [name for name in names if name not in owners]
                waiting.append(_Share(program, [name for name in new if name not in finished], work))
                ended.append(_Share(program, [name for name in new if name in finished], work))
        waiting = _split_shares([share for share in waiting if share.names], int((~is_busy).sum()))
        ended = [share for share in ended if share.names]
        for share in (*sorted(waiting, key=_rank_by_work), *sorted(ended, key=_rank_by_work)):
            ends = loads + share.work + _COMPILING
            ends[compiled[share.program]] -= _COMPILING
            number = int(ends.argmin() if is_busy.all() else is_busy.argmin())
            loads[number] = ends[number]
            is_busy[number] = True
            if number not in compiled[share.program]:
                compiled[share.program].append(number)
            owners |= dict.fromkeys(share.names, number)
        return Division(self.total, self.tasks, owners)

    def wait_for_others(self, stage: str) -> None:
        """Wait until all processes of `jax.distributed` have finished their runs of this stage of the sweep.

        At its end, a process waits only five minutes for the others, and then JAX ends them all.
        """
        from orbax.checkpoint import multihost  # slow to import; JAX's own barrier is a collective with a time limit

        passed: Future[None] = Future()

        def wait() -> None:
            try:
                passed.set_result(multihost.get_barrier_sync_fn()(key=f"ddjax{stage}", timeout_ms=1000 * _PATIENCE))
            except RuntimeError as error:
                passed.set_exception(InputError(f"another process has not finished its shard: {error}"[:300]))

        threading.Thread(target=wait, daemon=True).start()  # so that signals still reach the main thread
        with waiting_for("waiting for the other shards"):
            passed.result()


def find_shard(text: str, host_devices: int, warn: Callable[[str], None]) -> Shard:
    """Return the shard that `--shard` names. For `auto`, this may start `jax.distributed`, so call it early.

    The shard of an array job is complete only after `Shard.place`.

    Raises:
      InputError: the text is malformed, or it is `auto` and there are neither an array job nor several processes.
    """
    if text != "auto":
        return Shard(*parse_shard(text))
    task = _find_array_task(os.environ)
    if not task or int(os.environ.get("SLURM_STEP_NUM_TASKS", 1)) > 1:  # a task with one process has none to join
        try:
            settings = Record(coordinator_address="auto", host_devices=host_devices)
            execution.configure_jax(settings, warn, own_process=False, shares_run=False)
        except execution.JoinError as error:
            raise InputError(
                "--shard=auto needs an array job of Slurm, or processes that jax.distributed finds, as under srun or "
                "on a TPU pod; elsewhere, give --shard=i/n"
            ) from error
    if not jax.distributed.is_initialized():
        return Shard(array=task)
    return Shard(jax.process_index(), jax.process_count(), True, array=task)


def _find_array_task(variables: Mapping[str, str]) -> ArrayTask | None:
    if "SLURM_ARRAY_TASK_ID" not in variables:
        return None
    names = ("ID", "MIN", "MAX", "STEP", "COUNT")
    return ArrayTask(*(int(variables.get(f"SLURM_ARRAY_TASK_{name}", 1)) for name in names))
