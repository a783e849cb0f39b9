"""Pool of accelerators, in this process or on Dask workers, each of which works on one batch at a time."""

import collections
import contextlib
import dataclasses
import functools
import math
import queue
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, Executor, Future
from typing import Any, NamedTuple

from ddjax.backend.retries import OutageError, TransientError
from ddjax.backend.thread_pools import ReusedPool
from ddjax.errors import InputError
from ddjax.settings.record import Record
from ddjax.storage import records
from ddjax.storage.scalars import Scalars
from ddjax.sweeps import worker
from ddjax.sweeps.allocation import Layout
from ddjax.sweeps.batches import RunBatch
from ddjax.sweeps.cells import RunUpdate, Stopped, failed_outcome
from ddjax.sweeps.estimates import Estimate
from ddjax.sweeps.plan import SweepRun
from ddjax.sweeps.reporter import SILENT, Reporter, SweepDisplay
from ddjax.sweeps.schedule import BatchQueue, can_start_beside, choose_program, predict_order
from ddjax.sweeps.store import COLLECT_EVERY, Store
from ddjax.sweeps.worker import WorkerInfo
from ddjax.text import format_duration

_LOOK_EVERY = 1.0  # seconds between two polls of the list of processes
_HINT = 10  # polls without an event after which a note says what the sweep waits for
_DEATHS = 3  # a run is postponed after this many processes have died in it without a new checkpoint
_COLLECTING_SHARE = 0.01  # of a sweep's time, for updating its tables before the end
PATIENCE = 24 * 3600.0  # seconds without an event after which a sweep ends


@dataclasses.dataclass(eq=False)
class Lane:
    """Accelerator of a process, with the program of its last run and the programs that are compiled ahead for it."""

    last: BatchQueue | None = None
    upcoming: list[BatchQueue] = dataclasses.field(default_factory=list)


class Process(NamedTuple):
    """Process that executes runs.

    Attributes:
      executor: executor that calls functions in the process.
      greeting: versions, host, accelerators and free memory that the process reported when it joined.
      idle: the idle accelerators.
    """

    executor: Executor
    greeting: WorkerInfo
    idle: list[Lane]

    def occupy(self, program: BatchQueue) -> list[Lane]:
        """Take the accelerators for a batch from the idle ones, preferably those that have its program."""
        ranked = sorted(self.idle, key=lambda lane: (program not in lane.upcoming, lane.last is not program))
        lanes = ranked[: self.count_needed(program)]
        self.idle[:] = [lane for lane in self.idle if lane not in lanes]
        return lanes

    def count_needed(self, program: BatchQueue) -> int:
        """Return how many accelerators of this process a batch of `program` occupies."""
        return min(program.accelerators, len(self.greeting.accelerators))


class _Task(NamedTuple):
    """Run or batch that a process is executing, and whether its accelerators had its program when it began."""

    process: Process
    program: BatchQueue
    run: Any
    lanes: list[Lane]
    is_compiled: bool
    began: float


class _Call(NamedTuple):
    name: str
    label: str
    function: Callable[..., Any]
    arguments: tuple


def _call_on_worker(task: _Call) -> Any:
    return worker.call_on_worker(task.function, task.arguments)


class Pool:
    """Accelerators of one or several processes, including processes that join later.

    Args:
      place: where the processes run, for use in errors and warnings.
      list_processes: returns the names of the current processes.
      connect: maps the name of a process to its executor.
      report: function that a remote run calls with its name and a progress report; `None` if runs are executed in this
        process.
      sample: enough runs to cover all input files of the sweep.
      check: called with the digests of these files in each process; raises `InputError` if they are wrong.
      patience: seconds to wait for a usable process before giving up.
      warn: called with a warning when a process dies or is rejected, or when the pool waits for a process.
      stop: makes `report` raise `Stopped` in remote runs.

    Attributes:
      processes: name → process, for each process that is used.
      environment: versions and backend of the first process that has joined.
      process_size: number of accelerators of that process.
      layout: how they can share runs.
      job: what the workers do with each run.
      closed: whether the pool has been closed; no run begins then, and active runs save themselves and stop.
      seconds_busy: wall-clock seconds during which `run` has had a batch on a worker.
    """

    def __init__(
        self,
        place: str,
        list_processes: Callable[[], Collection[str]],
        connect: Callable[[str], Executor],
        report: Any = None,
        sample: Sequence[SweepRun] = (),
        check: Callable[[Mapping[str, str]], None] = lambda files: None,
        patience: float = PATIENCE,
        warn: Callable[[str], None] = SILENT.warn,
        stop: Callable[[], None] = lambda: None,
    ):
        self._place = place
        self._list_processes = list_processes
        self._connect = connect
        self._patience = patience
        self._sample = sample
        self._check = check
        self._report = report or self._hear_here
        self._warn = warn
        self._stop = stop
        self.processes: dict[str, Process] = {}
        self.environment: dict[str, Any] = {}
        self.process_size = 0
        self.layout = Layout()
        self.job: worker.Job = worker.TRAINING
        self.closed, self.seconds_busy = False, 0.0
        self._executors: dict[str, Executor] = {}  # of all processes
        self._greetings: dict[Future, str] = {}  # pending `WorkerInfo` → name of the process
        self._refused: dict[str, str] = {}  # name → why the process is not used
        self._running: dict[Future, _Task] = {}
        self._news: queue.SimpleQueue[Any] = queue.SimpleQueue()  # futures that have ended, and reports
        self._looked = -math.inf

    def count(self) -> int:
        """Return the number of accelerators of all processes."""
        return sum(len(process.greeting.accelerators) for process in self.processes.values())

    def close(self) -> None:
        """Begin no further run, and let the active runs save themselves and stop."""
        if not self.closed:
            self.closed = True
            self._stop()

    def hear(self, name: str, report: RunUpdate) -> None:
        """Queue a report of the run `name`, which `Pool.results` will yield; any thread may call this method."""
        self._news.put((name, report))

    def _hear_here(self, name: str, report: RunUpdate) -> None:
        self.hear(name, report)
        if self.closed:
            raise Stopped

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Return `function(*arguments)` from a worker, or raise its exception."""
        return self._execute_task(_call_on_worker, _Call(function.__name__, "planning", function, arguments))

    def trace(self, run: SweepRun) -> dict[str, Any]:
        """Return the fingerprints of the user's code in a run, from a worker."""
        return self._execute_task(functools.partial(worker.trace_on_worker, job=self.job), run)

    def _execute_task(self, function: Callable, task: _Call | SweepRun) -> Any:
        for _, event in self.results(function, [BatchQueue([task])]):
            if isinstance(event, Exception):
                raise event
            if not isinstance(event, RunUpdate):
                return event

    def measure(
        self, cells: Sequence[SweepRun], say: Callable[[str], None] = SILENT.say
    ) -> Iterator[tuple[SweepRun, Estimate]]:
        """Estimate the costs of the runs on the pool's workers, and yield each run with its estimate.

        If estimating a run raises an exception, it is raised again here.

        `say` is called with the progress of autotuning.
        """
        estimate = functools.partial(worker.estimate_on_worker, report=self._report, job=self.job)
        for run, event in self.results(estimate, [BatchQueue([run]) for run in cells]):
            if isinstance(event, Exception):
                raise event
            if not isinstance(event, RunUpdate):
                yield run, event
            elif event.note:
                say(f"{run.label}: {event.note}")

    def run(
        self,
        programs: Sequence[BatchQueue],
        store: Store,
        display: SweepDisplay,
        interrupted: Callable[[], bool] = lambda: False,
    ) -> None:
        """Execute all batches in `programs` and save their runs in `store`.

        The sweep's tables of results are updated about once a minute, or less often if they are large. If
        `interrupted` returns true, or if a worker has given up the bucket, the method returns as soon as the active
        runs have saved themselves.
        """
        scalars: dict[str, Scalars] = {}  # of the active runs
        warn_once = functools.cache(self._warn)
        next_collection = time.monotonic() + COLLECT_EVERY

        def begin(batch: RunBatch) -> bool:
            runs = batch.runs
            display.begin_batch(batch)
            if all(map(store.holds, runs)):
                display.end_batch(batch, False)
                for run in runs:
                    display.end(run, "done by another process", False)
                return False
            scalars.update({run.name: store.scalars(run) for run in runs})
            return True

        def end(batch: RunBatch, result: Any) -> None:
            display.end_batch(batch, isinstance(result, list) and any(run.trained is not None for run in result))
            if isinstance(result, OutageError):
                self.close()

        execute = functools.partial(worker.run_batch_on_worker, report=self._report, job=self.job)
        began = time.monotonic()
        for batch, event in self.results(execute, programs, begin, end, interrupted, looks_ahead=True):
            self.seconds_busy = time.monotonic() - began
            if isinstance(event, RunUpdate):
                _show_report(batch, event, display, scalars, warn_once)
            elif not isinstance(event, Stopped):
                outcomes = [failed_outcome(event)] * len(batch.runs) if isinstance(event, Exception) else event
                for run, outcome in zip(batch.runs, outcomes, strict=True):
                    scalars.pop(run.name).close()
                    display.end(run, store.keep(run, outcome), outcome.trained is not None)
                store.release_checkpoints(batch)
                start = time.monotonic()
                if start > next_collection:
                    store.update_tables(interrupted)
                    next_collection = start + max(COLLECT_EVERY, (time.monotonic() - start) / _COLLECTING_SHARE)
            store.upload_if_idle()
        for writer in scalars.values():
            writer.close()

    def results(
        self,
        function: Callable,
        programs: Sequence[BatchQueue],
        begin: Callable[[Any], bool] = lambda run: True,
        end: Callable[[Any, Any], None] = lambda run, result: None,
        interrupted: Callable[[], bool] = lambda: False,
        looks_ahead: bool = False,
    ) -> Iterator[tuple[Any, Any]]:
        """Call `function` on a worker process for every run, and yield progress reports and results as they arrive.

        While runs are left and no worker process is available, wait for one. Without any runs, only wait for a worker.

        If a process dies, each of its runs is retried alone on a machine, so that no run is blamed for a crash that
        another run caused. A process that has saved a checkpoint of a run does not use up one of its attempts.

        Args:
          function: function from the module `worker` that takes a run as its argument.
          programs: the runs, grouped by the compiled JAX program that they share.
          begin: called before a run begins; returns whether the run must be executed.
          end: called with a run and its result or exception, before the next run begins.
          interrupted: polled every second; if it returns true, the pool is closed.
          looks_ahead: whether `function` also takes the first runs of the programs that its accelerators get next.

        Yields:
          Pairs of a run and an event: a progress report, the run's result, or the exception that it raised.

        Raises:
          InputError: no process can be used, no process has responded for too long, or the scheduler is gone.
        """
        programs = [*programs]
        deaths: collections.Counter[str] = collections.Counter()
        has_runs = any(program.cells for program in programs)
        idle_polls = 0
        while True:
            if interrupted():
                self.close()
            if self._running or not has_runs or any(program.cells for program in programs):
                self._look()
                self._fill(function, programs, begin, looks_ahead)
            is_done = has_runs and not any(program.cells for program in programs)
            # If there is a process but nothing runs, then nothing is left, since `_fill` would have started it.
            awaits_process = not (self.processes or self.closed or is_done)
            if not awaits_process and not self._running:
                return
            try:
                event = self._news.get(timeout=_LOOK_EVERY)
            except queue.Empty:
                idle_polls += 1
                self._wait(idle_polls)
                continue
            idle_polls = 0
            if isinstance(event, tuple):
                name, report = event
                if report.is_saved:
                    deaths[name] = -1  # so that even the next death does not count
                yield from [(task.run, report) for task in self._running.values() if task.run.name == name]
            elif event in self._greetings:
                self._greet(self._greetings.pop(event), event)
            else:
                process, program, run, lanes, is_compiled, began = self._running.pop(event)
                process.idle.extend(lanes)
                if is_compiled:  # with too low an estimate, accelerators would stay idle
                    program.seconds = max(program.seconds, time.monotonic() - began)
                result = self._read_result(event, run, deaths)
                if isinstance(result, RunUpdate):
                    programs.append(
                        BatchQueue([run], accelerators=program.accelerators, takes_turns=program.takes_turns)
                    )
                else:
                    end(run, result)
                self._fill(function, programs, begin, looks_ahead)  # the accelerator need not wait for the caller
                yield run, result

    def _read_result(self, future: Future, run: SweepRun, deaths: collections.Counter[str]) -> Any:
        """Return the result or the exception of a run; or a `RunUpdate` if it has lost its process and gets another."""
        try:
            return future.result()
        except CancelledError:  # the process or the scheduler is gone
            self._look(at_once=True)
            deaths[run.name] += 1
            if deaths[run.name] >= _DEATHS:
                return TransientError(f"{_DEATHS} workers died, one after another, while they executed this run")
            self._warn(f"a worker is gone; another one takes over run {run.label}")
            return RunUpdate(0)
        except Exception as error:
            return error

    def _look(self, at_once: bool = False) -> None:
        """Ask new processes to describe themselves, and cancel the runs of processes that are gone."""
        if not at_once and time.monotonic() - self._looked < _LOOK_EVERY:
            return
        names = set(self._list_processes())
        for name in self._executors.keys() - names:
            self.processes.pop(name, None)
            self._refused.pop(name, None)
            self._executors.pop(name).shutdown(wait=False)  # cancels its futures
        for name in names - self._executors.keys():
            executor = self._executors[name] = self._connect(name)
            info = executor.submit(worker.describe_worker, name, self._sample, records.package_versions())
            self._greetings[info] = name
            info.add_done_callback(self._news.put)
        if self._refused and len(self._refused) == len(self._executors):
            raise InputError(f"no worker of {self._place} can be used; {min(self._refused.values())}")
        self._looked = time.monotonic()

    def _greet(self, name: str, future: Future) -> None:
        """Add a new worker process to the pool, or warn with the reason why it is rejected.

        `future` holds the `WorkerInfo` that the process reported.
        """
        if name not in self._executors:  # it is gone
            return
        try:
            info = future.result()
            self._check(info.files)
            used = {accelerator for process in self.processes.values() for accelerator in process.greeting.accelerators}
            if shared := used.intersection(info.accelerators):
                raise InputError(f"another worker uses {min(shared)}; set CUDA_VISIBLE_DEVICES for each worker")
            if info.unused > 0:
                self._warn(f"worker {name} leaves {info.unused} of its accelerators idle; give it a thread for each")
            if not self.environment:
                self.environment = info.environment
                self.process_size = len(info.accelerators)
                self.layout = info.layout
            self.processes[name] = Process(self._executors[name], info, [Lane() for _ in info.accelerators])
        except Exception as error:
            self._refused[name] = f"worker {name}: {' '.join(str(error).split()) or type(error).__name__}"
            self._warn(f"not used: {self._refused[name]}")

    def _fill(
        self, function: Callable, programs: Sequence[BatchQueue], begin: Callable[[SweepRun], bool], looks_ahead: bool
    ) -> None:
        """Assign waiting runs to idle accelerators."""
        candidates = [program for program in programs if program.cells and not self.closed]
        starting: list[_Task] = []
        for process in self.processes.values():
            while process.idle and (program := self._choose(process, candidates, starting)):
                run = program.cells.popleft()
                if begin(run):
                    lanes = process.occupy(program)
                    starting.append(_Task(process, program, run, lanes, lanes[0].last is program, time.monotonic()))
                    program.has_begun = True
                    for lane in lanes:
                        lane.last = program
        if looks_ahead and starting:
            self._plan_ahead(starting, candidates)
        for task in starting:
            upcoming = [program.cells[0] for program in task.lanes[0].upcoming]
            arguments = (task.run, upcoming) if upcoming else (task.run,)
            future = task.process.executor.submit(function, *arguments)
            self._running[future] = task
            future.add_done_callback(self._news.put)

    def _plan_ahead(self, starting: Sequence[_Task], programs: Sequence[BatchQueue]) -> None:
        """Deal the next programs out to the accelerators that begin a batch, as far as these compile ahead."""
        waiting = {program: None for program in predict_order(programs) if program.cells and not program.has_begun}
        for task in starting:
            first, *further = task.lanes
            first.upcoming = [p for p in first.upcoming if p in waiting and p.accelerators == task.program.accelerators]
            for lane in further:
                lane.upcoming = []
        lanes = [lane for task in (*starting, *self._running.values()) for lane in task.lanes]
        lanes += [lane for process in self.processes.values() for lane in process.idle]
        dealt = {program for lane in lanes for program in lane.upcoming}
        for program in (program for program in waiting if program not in dealt):
            tasks = [task for task in starting if task.program.accelerators == program.accelerators]
            takers = [task.lanes[0] for task in tasks if len(task.lanes[0].upcoming) < task.process.greeting.lookahead]
            if takers:
                min(takers, key=lambda lane: len(lane.upcoming)).upcoming.append(program)

    def _choose(self, process: Process, programs: Sequence[BatchQueue], starting: Sequence[_Task]) -> BatchQueue | None:
        """Choose the compiled program from which `process` takes its next run; `None` if no run can start now.

        If other runs are active on the machine, only programs that fit into its remaining memory are considered.
        """
        host = process.greeting.host
        tasks = [*self._running.values(), *starting]
        reserved = [task.program.memory for task in tasks if task.process.greeting.host == host]
        neighbors = [task.program for task in tasks if task.process is process]

        def fits(program: BatchQueue) -> bool:
            has_memory = not reserved or sum(reserved) + program.memory < process.greeting.memory
            has_accelerators = process.count_needed(program) <= len(process.idle)
            return has_memory and has_accelerators and can_start_beside(program, neighbors)

        fitting = [program for program in programs if program.cells and fits(program)]
        active = [task.program for task in tasks]
        compiled = {lane.last for lane in process.idle}
        prepared = {program for lane in process.idle for program in lane.upcoming}
        return choose_program(fitting, active, compiled, self.count(), prepared)

    def _wait(self, polls: int) -> None:
        """After `polls` polls without news, warn if no worker is ready; raise `InputError` after too long a wait."""
        if self._running:
            awaited = "an active run"
        elif self._executors:
            awaited = "an answer of a worker"
        else:
            awaited = "a worker"
        if polls == _HINT and not self._running:
            self._warn(f"waiting for {awaited} of {self._place}")
        if polls * _LOOK_EVERY >= (PATIENCE if self._running else self._patience):
            raise InputError(
                f"waited {format_duration(polls * _LOOK_EVERY)} for {awaited} of {self._place}; finished runs are "
                "kept, and the same command continues the sweep"
            )


def _show_report(
    batch: RunBatch,
    report: RunUpdate,
    display: SweepDisplay,
    scalars: Mapping[str, Scalars],
    warn: Callable[[str], None],
) -> None:
    """Pass the report of an active batch to the console, or to the TensorBoard writer of its run."""
    if report.note:
        warn(report.note)
    elif report.resumes:
        display.resume_batch(batch, report.round)
    elif report.row:
        if writer := scalars.get(batch.runs[report.position].name):
            writer.add(report.row)
    elif not report.is_saved:
        display.follow_batch(batch, report.round, report.compiling)


@contextlib.contextmanager
def open_local_workers(settings: Record, reporter: Reporter = SILENT) -> Iterator[Pool]:
    """Yield a `Pool` of this process's accelerators; runs that are still active stop soon after the context exits.

    Raises:
      InputError: a setting that configures JAX, such as `precision`, is invalid or unsupported by this backend.
    """
    executor = ReusedPool(worker.start_worker(settings, reporter.own_process))
    pool = Pool("this process", lambda: ["here"], lambda name: executor, warn=reporter.warn)
    try:
        yield pool
    finally:
        pool.closed = True
        executor.shutdown()
        worker.forget_sweep()
