"""Functions that estimate and execute the runs of a sweep, either in the main process or on a Dask worker."""

import contextlib
import dataclasses
import functools
import gc
import itertools
import math
import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import jax

from ddjax.backend import host, sharding
from ddjax.backend.accelerators import can_form_subsets, free_accelerator_memory, runs_on_host
from ddjax.backend.compiler_threads import count_compiler_threads, spans_gpus, use_compiler_threads
from ddjax.backend.cores import keep_kernels_on_one_core
from ddjax.backend.memo import Memo, share_results
from ddjax.backend.memory_maps import SHORTAGE, count_spare_maps
from ddjax.backend.retries import TransientError
from ddjax.errors import InputError
from ddjax.experiments.construction import execution, inputs
from ddjax.experiments.construction.capacity import is_out_of_memory
from ddjax.experiments.construction.experiment import Experiment, build_experiment
from ddjax.settings import extensions
from ddjax.settings.record import Record
from ddjax.simulation import Simulation, memory
from ddjax.storage import records
from ddjax.storage.changes.traces import trace_users_code
from ddjax.sweeps import estimates
from ddjax.sweeps.allocation import Layout
from ddjax.sweeps.batches import RunBatch, select_runs
from ddjax.sweeps.cells import Outcome, RunUpdate
from ddjax.sweeps.lookahead import Lookahead
from ddjax.sweeps.plan import SweepRun
from ddjax.sweeps.program_cache import ProgramCache, count_cached_programs
from ddjax.sweeps.training_job import TrainingJob

CACHED_SHARE = 1 / 8  # of the free memory, in which a process keeps the data of earlier runs


class Job(Protocol):
    """What a worker does with each run: it trains it, or takes the measurements of a convergence study."""

    @property
    def spreading(self) -> tuple[bool, ...]:
        """Whether a run uses all accelerators of its process; the first value with which it fits applies."""

    def prepare(self, run: SweepRun, mesh: jax.sharding.Mesh) -> SweepRun:
        """Return a run with the settings with which it is built."""

    def divide(self, runs: Sequence[SweepRun], estimate: estimates.Estimate, total: int) -> list[RunBatch]:
        """Divide the runs of one program into batches; the whole sweep has `total` runs."""

    def describe(self, run: SweepRun, experiment: Experiment, estimate: estimates.Estimate) -> estimates.Estimate:
        """Adapt an estimate and its lines for the console to this job, or raise `InputError`, before any run starts."""

    def precompile(self, batch: RunBatch, mesh: jax.sharding.Mesh, like: Simulation | None) -> Simulation:
        """Begin to compile the programs of a batch, and return the simulation with which `execute` finds them."""

    def execute(
        self, batch: RunBatch, mesh: jax.sharding.Mesh, like: Simulation | None, report: Callable[[RunUpdate], None]
    ) -> tuple[list[Outcome], Simulation | None]:
        """Execute a batch; return the outcome of each run, even if it fails, and a simulation for the next batch.

        Args:
          batch: the runs.
          mesh: accelerators that execute them.
          like: earlier simulation whose compiled code may be reused.
          report: function that gets the progress about every half second, and raises `Stopped` if the sweep ends.

        Raises:
          Stopped: `report` has raised it.
        """


TRAINING = TrainingJob()


class WorkerInfo(NamedTuple):
    """Software, hardware and input files of a worker process, which it reports when it joins the pool of a sweep.

    Attributes:
      environment: versions and backend.
      host: name of the machine.
      accelerators: names of the accelerators; an accelerator has the same name in all processes that share it.
      memory: bytes that are free for runs on the host; infinite if accelerators have their own memory.
      files: path → digest, for each file that the sweep reads, as the process sees the file.
      unused: number of GPUs or TPUs of the process that it has no thread for.
      lookahead: number of programs that it compiles ahead for each accelerator; 0 if it has no idle core.
      layout: how its accelerators can share runs.
    """

    environment: dict[str, Any]
    host: str
    accelerators: list[str]
    memory: float
    files: dict[str, str]
    unused: int = 0
    lookahead: int = 0
    layout: Layout = Layout()


@dataclasses.dataclass(eq=False)
class _Accelerator:
    """An accelerator, together with the simulation of its last run and the programs of earlier runs, for reuse."""

    device: jax.Device
    cache: ProgramCache
    program: tuple = ()
    simulation: Simulation | None = None
    free_at_start: int = 0  # bytes, before the sweep has kept anything
    is_training: bool = False
    reserved_maps: int = 0  # for programs that are not compiled yet

    def switch(self, run: SweepRun) -> Simulation | None:
        """Return the simulation that `run` can most likely reuse; the data of another program are dropped."""
        if self.program != run.program:
            self.program = run.program
            self.simulation = self.cache.find(run)
        return self.simulation

    def keep(self, run: SweepRun, simulation: Simulation | None) -> None:
        """Keep the simulation of `run` for later runs."""
        self.simulation = simulation
        if simulation:
            self.cache.add(run, simulation)

    def forget(self) -> None:
        """Drop all simulations."""
        self.program = ()
        self.simulation = None
        self.cache.clear()


_accelerators: list[_Accelerator] = []
_idle: list[_Accelerator] = []
_changed = threading.Condition()
_memo = Memo(0)
_lookahead = Lookahead(0, 0)
_is_own_process = False


def start_worker(settings: Record, own_process: bool = True) -> int:
    """Start JAX in this process, and return the number of its accelerators."""
    global _is_own_process
    _is_own_process = own_process
    execution.configure_jax(settings, own_process=own_process, shares_run=False)
    devices = jax.local_devices()
    capacity = count_cached_programs(len(devices))
    _accelerators[:] = _idle[:] = [_Accelerator(device, ProgramCache(capacity)) for device in devices]
    return len(_accelerators)


def forget_sweep() -> None:
    """Drop the data and the programs of earlier runs; the next runs may keep data in a share of the free memory."""
    global _memo, _lookahead
    with host.shrink_arenas(_is_own_process):
        _lookahead.close()
        for accelerator in _accelerators:
            accelerator.forget()
        _memo.clear()
    free = min(memory.available_run_memory(), host.available_host_memory())
    _memo = Memo(CACHED_SHARE * free)
    _lookahead = Lookahead(count_compiler_threads(), free / 16)
    for accelerator in _accelerators:
        accelerator.free_at_start = free_accelerator_memory(accelerator.device) or 0


def _count_programs_ahead() -> int:
    """Return how many programs per accelerator keep the idle cores compiling."""
    if host.available_cores() <= len(_accelerators):
        return 0
    return math.ceil(2 * count_compiler_threads() / len(_accelerators))


def _start_on_worker() -> None:
    """Start JAX with an accelerator per thread of this Dask worker, unless JAX has already been started here."""
    if not _accelerators:
        from distributed import get_worker  # an optional extra

        threads = get_worker().state.nthreads
        start_worker(Record(host_devices=threads))
        del _accelerators[threads:], _idle[threads:]


@contextlib.contextmanager
def _borrow_accelerators(
    program: tuple, spread: bool, keeps_caches: bool = True, count: int = 1
) -> Iterator[tuple[_Accelerator, jax.sharding.Mesh]]:
    """Reserve `count` idle accelerators, or with `spread` all of them; yield the first, and the mesh of all.

    An accelerator is preferred if it has the programs for the key `program`.
    Unless `keeps_caches` is true, the data and programs of earlier runs are dropped first.
    """
    with _changed:
        _start_on_worker()  # Dask may repeat a run on a successor of its worker
        count = len(_accelerators) if spread else min(count, len(_accelerators))
        _changed.wait_for(lambda: len(_idle) >= count)
        prepared = _lookahead.list_devices(program)

        def rank(idle: _Accelerator) -> tuple[bool, ...]:
            return idle.device not in prepared, idle.program != program, program not in idle.cache

        preferred = sorted(_idle, key=rank)[:count]
        borrowed = [accelerator for accelerator in _accelerators if accelerator in preferred]
        _drop_spread_simulations(borrowed)
        _idle[:] = [accelerator for accelerator in _idle if accelerator not in borrowed]
    for accelerator in borrowed[1:]:
        accelerator.simulation = None  # its memory is needed
        accelerator.program = program
    if not keeps_caches:
        for accelerator in borrowed:
            accelerator.forget()
        _lookahead.clear()
        _memo.clear()
        gc.collect()  # the traceback of a failed attempt holds its data
    mesh = sharding.make_device_mesh([accelerator.device for accelerator in borrowed])
    try:
        with _lookahead.pause() if spans_gpus(mesh) else contextlib.nullcontext(), _working_on(mesh):
            yield borrowed[0], mesh
    finally:
        _memo.trim()
        with _changed:
            _idle.extend(borrowed)
            _changed.notify_all()


@contextlib.contextmanager
def _working_on(mesh: jax.sharding.Mesh) -> Iterator[None]:
    """Let this thread build and compile runs for a mesh, with what the runs of the sweep share."""
    with (
        jax.default_device(mesh.devices.flat[0]),
        contextlib.nullcontext() if mesh.size == len(_accelerators) > 1 else keep_kernels_on_one_core(),
        share_results(_memo),
        use_compiler_threads(_lookahead.compiler),
    ):
        yield


def _drop_spread_simulations(borrowed: Sequence[_Accelerator]) -> None:
    """Drop the simulations that other idle accelerators keep, if these occupy memory of the borrowed ones."""
    devices = {accelerator.device for accelerator in borrowed}
    for accelerator in _idle:
        simulation = accelerator.simulation
        if accelerator not in borrowed and simulation and devices.intersection(simulation.mesh.devices.flat):
            accelerator.simulation = None


@contextlib.contextmanager
def _reserve_maps(accelerator: _Accelerator, maps: int, report: Callable[[RunUpdate], None]) -> Iterator[None]:
    """Free enough memory maps for a batch, by dropping unused programs, or by waiting for other batches to end.

    XLA aborts the process if it cannot map a kernel.

    Raises:
      TransientError: the maps do not even suffice for this batch alone.
    """

    def has_room() -> bool:
        reserved = _lookahead.count_maps() + sum(neighbor.reserved_maps for neighbor in _accelerators)
        return count_spare_maps() >= maps + reserved

    with _changed:
        while not has_room():
            if _drop_unused_programs(accelerator):
                continue
            if not any(neighbor.is_training for neighbor in _accelerators):
                jax.clear_caches()
                gc.collect()
                if count_spare_maps() < maps / 2:  # without the margin
                    raise TransientError(SHORTAGE)
                break
            report(
                RunUpdate(0, note="some runs wait for others, because vm.max_map_count limits the compiled programs")
            )
            _changed.wait()  # until a batch has compiled or ended, which it also does when the sweep stops
        accelerator.is_training = True
        accelerator.reserved_maps = maps
    try:
        yield
    finally:
        accelerator.is_training = False
        _release_maps(accelerator)


def _release_maps(accelerator: _Accelerator) -> None:
    with _changed:
        accelerator.reserved_maps = 0
        _changed.notify_all()


def _drop_unused_programs(asking: _Accelerator) -> bool:
    """Drop the simulations that are kept for later runs, those of `asking` last; return whether there were any."""
    resting = [accelerator for accelerator in _accelerators if accelerator.simulation and not accelerator.is_training]
    if any(accelerator.cache for accelerator in _accelerators):
        for accelerator in _accelerators:
            accelerator.cache.clear()
    elif resting:
        for accelerator in [accelerator for accelerator in resting if accelerator is not asking] or resting:
            accelerator.simulation = None
    else:
        return False
    gc.collect()  # programs have reference cycles
    return True


def dask_setup(worker: Any) -> None:
    """Make this worker ignore the signals that stop a sweep, so that the command that started it controls the shutdown.

    Dask calls this function when it preloads the module.
    """
    for name in {"SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2"} & vars(signal).keys():
        signal.signal(getattr(signal, name), signal.SIG_IGN)


def describe_worker(name: str, sample: Sequence[SweepRun], versions: Mapping[str, str]) -> WorkerInfo:
    """Return this worker's package versions, accelerators, free memory, and digests of the sweep's input files.

    Args:
      name: name of the process, unique in its pool.
      sample: enough runs to cover all input files of the sweep.
      versions: package → version in the main process of the sweep.

    Raises:
      InputError: a package has a different version here, a file is missing, or a Python file of `--include` differs
        from the main process's copy.
    """
    with _changed:
        _start_on_worker()
    forget_sweep()
    local_versions = records.package_versions() | {"python": versions.get("python")}  # which may differ
    if names := [name for name, version in versions.items() if local_versions[name] != version]:
        differing = ", ".join(f"{name} {local_versions[name]} instead of {versions[name]}" for name in names)
        raise InputError(f"it has {differing}; install the same versions everywhere")
    files: dict[str, str] = {}
    for run in sample:
        files |= _run_file_digests(run)
    devices = [accelerator.device for accelerator in _accelerators]
    if runs_on_host():
        names = [f"{name} {device.id}" for device in devices]
        free = float(memory.available_run_memory())
        unused = 0
    else:
        names = [_name_accelerator(device) for device in devices]
        free = float("inf")
        unused = jax.local_device_count() - len(devices)
    environment = records.describe_environment()
    layout = Layout(runs_on_host(), can_form_subsets())
    return WorkerInfo(environment, socket.gethostname(), names, free, files, unused, _count_programs_ahead(), layout)


def _name_accelerator(device: jax.Device) -> str:
    """Return the name of a GPU or TPU, which is the same in all processes that share it."""
    place = socket.gethostname()
    # Within the cgroup of a Slurm job or step, its first GPU has the number 0.
    if granted := os.environ.get("SLURM_STEP_GPUS") or os.environ.get("SLURM_JOB_GPUS"):
        place += f" (GPUs {granted})"
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
    number = device.local_hardware_id
    if number < len(visible) and visible[number]:
        return f"{place} {visible[number]}"
    return f"{place} {number}"


def _run_file_digests(run: SweepRun) -> dict[str, str]:
    """Return path → digest for the input files of a run, as this worker sees them.

    Raise `InputError` if a file is missing, or if a Python file of `--include` differs from the main process's copy.
    """
    try:
        extensions.include_files(run.settings.include)
        if run.settings.include and not run.values["include"].startswith(
            extensions.include_digests(run.settings.include)
        ):
            raise InputError(f"{', '.join(run.settings.include)} differs from what the client includes")
        return inputs.file_digests(run.settings)
    except (OSError, InputError) as error:
        reason = f"{error.filename!r}: {error.strerror}" if isinstance(error, OSError) else error
        raise InputError(
            f"{reason}; workers need the client's files under the same paths, and this worker runs in {os.getcwd()!r}"
        ) from None


def estimate_on_worker(
    cell: SweepRun, report: Callable[[str, RunUpdate], None] = lambda name, report: None, job: Job = TRAINING
) -> estimates.Estimate:
    """Estimate the costs of a run (see `estimates.estimate_experiment`)."""
    choices = job.spreading if len(_accelerators) > 1 else job.spreading[-1:]
    *preferred, last = itertools.product(choices, (True, False))
    for spread, keeps_caches in preferred:
        try:
            return _estimate(cell, report, job, spread, keeps_caches)
        except Exception as error:
            if not is_out_of_memory(error):
                raise
    return _estimate(cell, report, job, *last)


def _estimate(
    cell: SweepRun, report: Callable[[str, RunUpdate], None], job: Job, spread: bool, keeps_caches: bool
) -> estimates.Estimate:
    with (
        _borrow_accelerators((), spread, keeps_caches) as (accelerator, mesh),
        execution.precision_scope(cell.settings),
    ):
        cell = job.prepare(cell, mesh)
        experiment = estimates.build_first_run(
            cell, mesh, lambda text: report(cell.name, RunUpdate(0, note=text)), accelerator.switch(cell)
        )
        accelerator.keep(cell, experiment.simulation)
        estimate = job.describe(cell, experiment, estimates.estimate_experiment(experiment))
        data_bytes = estimate.memory - estimate.round_memory
        free_without_caches = max(estimate.free_memory, accelerator.free_at_start - data_bytes)
        return estimate._replace(free_memory=free_without_caches)


def trace_on_worker(cell: SweepRun, job: Job) -> dict[str, Any]:
    """Build a run, and return the fingerprints of the user's code."""
    with _borrow_accelerators((), job.spreading[-1]) as (_, mesh), execution.precision_scope(cell.settings):
        cell = job.prepare(cell._replace(settings=dataclasses.replace(cell.settings, autotune=False)), mesh)
        return trace_users_code(build_experiment(cell.settings, mesh))


def call_on_worker(function: Callable[..., Any], arguments: tuple) -> Any:
    """Call a function that needs JAX, so that the client leaves the accelerators to its workers."""
    with _borrow_accelerators((), spread=False):
        return function(*arguments)


def run_batch_on_worker(
    batch: RunBatch, upcoming: Sequence[RunBatch] = (), *, report: Callable[[str, RunUpdate], None], job: Job = TRAINING
) -> list[Outcome]:
    """Execute a batch on idle accelerators, and pass its name and progress to `report`.

    Meanwhile, idle cores compile the programs of the `upcoming` batches for the same accelerators.

    If memory runs out, the runs concerned get a second attempt without what the sweep has kept of earlier runs. A run
    that was spread only for speed gets a last attempt on one accelerator, where it needs neither copies of shared data
    nor collective operations. Each attempt continues from the last checkpoint.
    """
    outcomes = _run_batch(batch, upcoming, report, job, keeps_caches=True)
    if positions := [position for position, outcome in enumerate(outcomes) if outcome.lacks_memory]:
        for position, outcome in zip(positions, _repeat_runs(batch, positions, report, job), strict=True):
            outcomes[position] = outcome
    first = outcomes[0]
    if batch.accelerators > 1 and not batch.is_spread and (first.lacks_memory or first.has_runtime_error):
        note = f"run {batch.label} failed on {batch.accelerators} accelerators, and is repeated on one: {first.reason}"
        report(batch.name, RunUpdate(0, note=note))
        outcomes = _repeat_runs(batch._replace(accelerators=1), range(len(batch.runs)), report, job)
    return outcomes


def _repeat_runs(
    batch: RunBatch, positions: Sequence[int], report: Callable[[str, RunUpdate], None], job: Job
) -> list[Outcome]:
    """Execute the runs at these positions of a batch again; the sweep gets their reports as those of that batch."""

    def report_for_batch(name: str, update: RunUpdate) -> None:
        report(batch.name, update._replace(position=positions[update.position]))

    (part,) = select_runs([batch], {batch.runs[position].name for position in positions})
    return _run_batch(part._replace(repeats=batch.key), (), report_for_batch, job, keeps_caches=False)


def _run_batch(
    batch: RunBatch,
    upcoming: Sequence[RunBatch],
    report: Callable[[str, RunUpdate], None],
    job: Job,
    keeps_caches: bool,
) -> list[Outcome]:
    first = batch.runs[0]

    def report_progress(progress: RunUpdate) -> None:
        has_compiled = progress.round and not (progress.resumes or progress.row)
        if has_compiled and accelerator.reserved_maps:
            _release_maps(accelerator)
        report(batch.name, progress)

    borrowing = _borrow_accelerators(first.program, batch.is_spread, keeps_caches, batch.accelerators)
    with borrowing as (accelerator, mesh), execution.precision_scope(first.settings):
        accelerator.switch(first)
        accelerator.simulation = _lookahead.claim(first.program, mesh) or accelerator.simulation
        with _reserve_maps(accelerator, batch.maps, report_progress):
            _lookahead.expect(upcoming, mesh, functools.partial(_precompile, job, accelerator, mesh))
            outcomes, simulation = job.execute(batch, mesh, accelerator.simulation, report_progress)
            accelerator.keep(first, simulation)
        return outcomes


def _precompile(job: Job, accelerator: _Accelerator, mesh: jax.sharding.Mesh, batch: RunBatch) -> Simulation:
    """Begin to compile the programs of a batch, while another batch occupies its accelerators."""
    first = batch.runs[0]
    with _working_on(mesh), execution.precision_scope(first.settings):
        return job.precompile(batch, mesh, accelerator.cache.find(first))
