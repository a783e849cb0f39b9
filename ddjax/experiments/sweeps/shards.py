"""Division of a sweep among processes that share only its folder, such as the tasks of an array job."""

import os
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import NamedTuple

import jax

from ddjax.backend.waits import waiting_for
from ddjax.errors import InputError
from ddjax.experiments.construction import execution
from ddjax.experiments.options.settings import Settings
from ddjax.experiments.sweeps.batches import RunBatch
from ddjax.experiments.sweeps.plan import parse_shard
from ddjax.experiments.sweeps.pool import Program

_COMPILING = 3.0  # seconds, in the nominal time of `RunBatch.work`
_PATIENCE = 7 * 24 * 3600  # seconds that a process waits for the others of `jax.distributed`


class Shard(NamedTuple):
    """Share `number` of `total`, counted from 0; `is_joined` says whether its process belongs to `jax.distributed`."""

    number: int = 0
    total: int = 1
    is_joined: bool = False

    def __str__(self) -> str:
        return f"{self.number}/{self.total}"

    def select_batches(self, programs: Sequence[Program]) -> list[RunBatch]:
        """Return this shard's batches among those of all `programs`, which every shard must list alike.

        The batches are taken from the longest to the shortest, and each goes to the shard that would finish it first.
        A shard compiles each of its programs once.
        """
        loads, compiled, batches = [0.0] * self.total, set[tuple[int, Program]](), []
        pairs = [(program, batch) for program in programs for batch in program.cells]
        for program, batch in sorted(pairs, key=lambda pair: -pair[1].work):
            ends = [load + batch.work + _COMPILING * ((n, program) not in compiled) for n, load in enumerate(loads)]
            number = ends.index(min(ends))
            loads[number] = ends[number]
            compiled.add((number, program))
            batches += [batch] * (number == self.number)
        return batches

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

    Raises:
      InputError: the text is malformed, or it is `auto` and there are neither an array job nor several processes.
    """
    if text != "auto":
        return Shard(*parse_shard(text))
    task = _find_array_task(os.environ)
    if not task or int(os.environ.get("SLURM_STEP_NUM_TASKS", 1)) > 1:
        try:
            settings = Settings(coordinator_address="auto", host_devices=host_devices)
            execution.configure_jax(settings, warn, own_process=False, shares_run=False)
        except execution.JoinError as error:
            raise InputError(
                "--shard=auto needs an array job of Slurm, or processes that jax.distributed finds, as under srun or "
                "on a TPU pod; elsewhere, give --shard=i/n"
            ) from error
    number, total = task or (0, 1)
    if not jax.distributed.is_initialized():
        return Shard(number, total)
    return Shard(number * jax.process_count() + jax.process_index(), total * jax.process_count(), True)


def _find_array_task(variables: Mapping[str, str]) -> tuple[int, int] | None:
    """Return the number of this task of a Slurm array job, counted from 0, and the number of tasks."""
    if "SLURM_ARRAY_TASK_ID" not in variables:
        return None
    names = ("ID", "MIN", "MAX", "STEP", "COUNT")
    index, first, last, step, count = (int(variables.get(f"SLURM_ARRAY_TASK_{name}", 1)) for name in names)
    if index not in (indices := range(first, last + 1, step or 1)) or len(indices) != count:
        raise InputError("--shard=auto needs an array job without gaps, such as --array=0-7; or give --shard=i/n")
    return indices.index(index), count
