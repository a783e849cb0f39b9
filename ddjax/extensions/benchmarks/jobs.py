"""Jobs of a benchmark: each job measures or predicts the costs of one workload, in a fresh process."""

import dataclasses
import multiprocessing
from collections.abc import Callable, Iterable
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from functools import partial

from ddjax.extensions.benchmarks.measuring import measure_row
from ddjax.extensions.benchmarks.planning import plan_row
from ddjax.extensions.benchmarks.settings import BenchmarkSettings
from ddjax.extensions.benchmarks.targets import Target
from ddjax.extensions.benchmarks.workloads import Case
from ddjax.settings.extensions import include_files
from ddjax.settings.record import Record

Job = tuple[Case, Callable[[], dict]]  # a workload, and the function that computes its row


def measurement_jobs(settings: BenchmarkSettings, execution: Record, cases: Iterable[Case]) -> list[Job]:
    """Return one job per workload; the job measures the workload on this machine with the settings `execution`."""
    return [
        (case, partial(measure_row, settings, dataclasses.replace(execution, precision=case.precision), case))
        for case in cases
    ]


def planning_jobs(planned: Iterable[tuple[Target, Case]]) -> list[Job]:
    """Return one job per `(target, workload)` pair; the job compiles the workload for the target without running it."""
    return [(case, partial(plan_row, target, case)) for target, case in planned]


def run_in_fresh_process(compute_row: Callable[[], dict], include: Iterable[str] = ()) -> dict:
    """Call `compute_row` in a new process, and return its result, one row of a benchmark's table.

    Rows thus share no configuration, cache or peak memory. The process first imports the Python files in `include`.

    Raises:
      MemoryError: the process was killed.
    """
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        try:
            process.submit(include_files, include).result()
            return process.submit(compute_row).result()
        except BrokenProcessPool:
            raise MemoryError(
                "the process of a row was killed, perhaps for lack of memory; use fewer devices or a smaller model"
            ) from None
