"""The compiled programs of a sweep, each with its batches, their estimated costs and their accelerators."""

import collections
import dataclasses
import functools
import math
from collections.abc import Callable, Collection, Iterator, Sequence

from ddjax.experiments.construction.autotuning import LONG_RUN
from ddjax.experiments.construction.derived import record_strategies
from ddjax.settings.record import describe_decisions
from ddjax.settings.usage import needs_reference
from ddjax.sweeps import estimates
from ddjax.sweeps.allocation import Allocation, Workload, allocate_accelerators
from ddjax.sweeps.batches import RunBatch, find_first_run, restore_batch, select_runs, split_batch
from ddjax.sweeps.interpolation import check_networks, estimate_programs
from ddjax.sweeps.inventory import Inventory
from ddjax.sweeps.plan import SweepRun
from ddjax.sweeps.pool import Pool
from ddjax.sweeps.reporter import SILENT, Reporter
from ddjax.sweeps.schedule import BatchQueue, count_parallel_batches
from ddjax.sweeps.store import Store
from ddjax.sweeps.training_job import TrainingJob
from ddjax.text.phrases import format_count


class EstimatedQueue(BatchQueue):
    """Queue of batches with the estimate from which its costs follow.

    Args:
      name: name of the program's first run.
      batches: its batches, which have equally many accelerators.
      estimate: costs of that run.
    """

    def __init__(self, name: str, batches: Sequence[RunBatch], estimate: estimates.Estimate):
        self.name = name
        self.estimate = estimate
        width = max(batch.width for batch in batches)
        accelerators = batches[0].accelerators
        speed = estimate.accelerators * estimate.plan.hardware.flops
        arithmetic, _ = estimates.estimate_time_components(estimate.operations, 0, speed)
        seconds = width * (arithmetic + estimate.overhead)
        memory = math.inf
        if not estimate.is_spread:
            seconds /= accelerators
            memory = width * estimate.memory + (accelerators - 1) * estimate.replicated
        takes_turns = accelerators > 1 and not estimate.accelerator_memory
        super().__init__(batches, memory, seconds, estimate.compiling, accelerators, takes_turns)

    def with_batches(self, batches: Sequence[RunBatch]) -> EstimatedQueue:
        """Return the program for another division of its runs."""
        return EstimatedQueue(self.name, batches, self.estimate)


def _group_runs(store: Store) -> dict[tuple, list[SweepRun]]:
    by_program: dict[tuple, list[SweepRun]] = {}
    for run in store.distinct:
        by_program.setdefault(run.program, []).append(run)
    return by_program


def group_programs(
    cells: Sequence[SweepRun],
    store: Store,
    pool: Pool,
    reporter: Reporter = SILENT,
    measure: Callable[..., Iterator[tuple[SweepRun, estimates.Estimate]]] | None = None,
) -> list[EstimatedQueue]:
    """Divide the runs of `store` that share a program with any of `cells` into batches, and estimate their costs.

    A description of the runs' data is sent to `reporter`. `measure` replaces `Pool.measure`.

    One run of each group is built here, before any run starts, so that mistakes in the settings are reported early;
    `interpolation` limits this if there are many numbers of devices.
    With `autotune`, the fastest execution strategies are found for that run and applied to its whole group. This does
    not change the names of the runs.
    """
    by_program = _group_runs(store)
    names = {run.name for run in cells}
    firsts = [group[0] for group in by_program.values() if any(run.name in names for run in group)]
    programs: list[EstimatedQueue] = []
    headings: set[tuple] = set()
    warnings: list[str] = []
    decided = []
    uses_reference = any(needs_reference(run.settings.entry, run.settings) for run in firsts)
    build = functools.partial(measure or pool.measure, say=reporter.say)
    interpolable = [group[0] for group in by_program.values()] if isinstance(pool.job, TrainingJob) else []
    by_name = estimate_programs(firsts, interpolable, build, functools.partial(pool.call, check_networks))
    for run in firsts:
        estimate = by_name[run.name]
        store.check_data(estimate.files)
        store.record_traces(run, estimate.traces)
        group = by_program[run.program]
        warnings += estimate.warnings
        # `describe_formulas` reports the values of formulas.
        decided.append({name: x for name, x in estimate.decisions.items() if name not in run.grid.formulas})
        if estimate.tuning:
            reporter.say(f"{run.label}: autotune picked {estimate.tuning.note}")
            tuned = (record_strategies(member.settings, estimate.tuning.strategies) for member in group)
            group = [
                member._replace(settings=dataclasses.replace(settings, autotune=False))
                for member, settings in zip(group, tuned, strict=True)
            ]
        batches = pool.job.divide(group, estimate, len(store.cells))
        batches = [_add_costs(batch, estimate, pool.process_size) for batch in batches]
        programs.append(EstimatedQueue(run.name, batches, estimate))
        store.workloads[run.name] = _count_workload(batches, estimate.workload)
        _describe_data(run, estimate if uses_reference else _omit_reference(estimate), headings, reporter)
    if lines := describe_decisions(decided):
        reporter.say("\n".join(lines))
    for warning in dict.fromkeys(warnings):  # only now, so that a mistake in a later run stays the only message
        reporter.warn(warning)
    return programs


def _add_costs(batch: RunBatch, estimate: estimates.Estimate, process_size: int) -> RunBatch:
    data_bytes = len(batch.runs) * (estimate.memory - estimate.round_memory)
    batch = batch._replace(work=estimate.work * batch.width, maps=estimate.maps, data_bytes=data_bytes)
    return batch._replace(is_spread=True, accelerators=process_size) if estimate.is_spread else batch


def _count_workload(batches: Sequence[RunBatch], single: Workload) -> Workload:
    """Return the workload of all batches of a program, given that of a single run."""
    width = max(batch.width for batch in batches)
    if width > max(len(batch.runs) for batch in batches):  # a search fills its batch with trials
        return _keep_batches_whole(single._replace(runs=width * len(batches), width=width))
    return single._replace(runs=sum(len(batch.runs) for batch in batches), width=width)


def _omit_reference(estimate: estimates.Estimate) -> estimates.Estimate:
    return estimate._replace(lines=[line for line in estimate.lines if not line.startswith("reference ")])


def _describe_data(run: SweepRun, estimate: estimates.Estimate, described: set[tuple], reporter: Reporter) -> None:
    """Report the data and the details of a run, unless their keys are already in `described`; add them there."""
    settings = run.settings
    data_key = settings.dataset, settings.epsilon > 0, *estimate.lines[:2]  # the same for all numbers of devices
    if estimate.lines and data_key not in described:
        described.add(data_key)
        heading = f"{settings.dataset}, with {format_count(settings.devices, 'device')}"
        reporter.say("\n".join([heading, *(f"  {line}" for line in estimate.lines)]))
    details_key = settings.dataset, *estimate.details
    if estimate.details and details_key not in described:
        described.add(details_key)
        reporter.say("\n".join([run.label, *(f"  {line}" for line in estimate.details)]))


def restore_batches(
    programs: Sequence[BatchQueue], inventory: Inventory, runs_at_once: int, warn: Callable[[str], None]
) -> None:
    """Keep together the runs of each checkpoint that an earlier division into batches has left."""
    keys = inventory.list_checkpoints().keys()
    batches = [batch for program in programs for batch in program.cells]
    program_of = {run.name: program for program in programs for batch in program.cells for run in batch.runs}
    continued = {run.name for batch in batches if batch.key in keys for run in batch.runs}
    earlier = {key for key in keys - {batch.key for batch in batches} if find_first_run(key) in program_of}
    finished = inventory.list_finished()
    for saved in inventory.read_checkpoints(earlier):
        names = saved.rounds.keys()
        if names <= finished or names & continued:
            continue
        program = program_of[find_first_run(saved.key)]
        is_too_wide = 0 < runs_at_once < saved.width
        shares_program = all(program_of.get(name) is program for name in names)
        if is_too_wide or not shares_program:
            warn(
                f"the checkpoint {saved.key} belongs to a batch of {format_count(saved.width, 'run')}, which this "
                "command does not train together, so they begin again"
            )
        else:
            program.cells = collections.deque(restore_batch(program.cells, saved))
            continued |= names


def select_batches(programs: Sequence[BatchQueue], todo: Collection[str], allowed: Collection[str]) -> list[BatchQueue]:
    """Keep only the batches that contain a run of `todo`, and in them only the `allowed` runs; both are names."""
    for program in programs:
        batches = [batch for batch in program.cells if any(run.name in todo for run in batch.runs)]
        program.cells = collections.deque(select_runs(batches, allowed))
    return [program for program in programs if program.cells]


def allocate_programs(
    programs: Sequence[EstimatedQueue], store: Store, pool: Pool, runs_at_once: int
) -> list[EstimatedQueue]:
    """Split the batches and spread the runs that would otherwise keep the sweep waiting; see `allocation`."""
    if runs_at_once == 1 or pool.process_size < 2:
        return [*programs]
    names = {group[0].name for group in _group_runs(store).values()}
    workloads = {name: workload for name, workload in store.workloads.items() if name in names}
    if runs_at_once:
        workloads = {name: _keep_batches_whole(workload) for name, workload in workloads.items()}
    allocations = allocate_accelerators(workloads, pool.process_size, pool.layout)
    saved = store.inventory.list_checkpoints()
    allocated: list[EstimatedQueue] = []
    for program in programs:
        if program.estimate.is_spread or allocations[program.name] == Allocation(workloads[program.name].width):
            allocated.append(program)
        else:
            allocated += _apply_allocation(program, allocations[program.name], saved)
    return allocated


def _keep_batches_whole(workload: Workload) -> Workload:
    """Return a workload in which a batch of several runs counts as one run that cannot be divided."""
    if workload.width == 1:
        return workload
    return Workload(workload.divisible * workload.width, workload.latency, 1, math.ceil(workload.runs / workload.width))


def _apply_allocation(program: EstimatedQueue, allocation: Allocation, saved: Collection[str]) -> list[EstimatedQueue]:
    """Divide the batches of a program; several runs stay together if the key of their checkpoint is in `saved`."""
    continued = []
    divided = []
    for batch in program.cells:
        if batch.width > allocation.width and batch.key in saved:
            continued.append(batch)
        else:
            divided += split_batch(batch._replace(accelerators=allocation.accelerators), allocation.width)
    return [program.with_batches(batches) for batches in (continued, divided) if batches]


def describe_execution(programs: Sequence[BatchQueue], todo: Sequence[SweepRun], pool: Pool, runs_at_once: int) -> str:
    """Say how the runs `todo` use the accelerators of the pool."""
    batches: list[RunBatch] = [batch for program in programs for batch in program.cells]
    unit = "core" if pool.layout.are_cores else pool.environment["backend"].upper()
    lines = [
        f"{format_count(len(todo), 'run')} to execute in {format_count(len(programs), 'compiled program')}, "
        f"on {format_count(pool.count(), unit)}"
    ]
    for count in sorted({batch.accelerators for batch in batches}, reverse=True):
        group = [batch for batch in batches if batch.accelerators == count]
        takes_turns = count > 1 and pool.layout.are_cores
        lanes = len(pool.processes) if takes_turns else pool.count() // count
        useful = sum(count_parallel_batches(program) for program in programs if program.accelerators == count)
        lines.append(f"  {_describe_batches(group, unit, min(lanes, useful))}")
    has_batches = any(len(batch.runs) > 1 for batch in batches)
    if has_batches or any(batch.accelerators > 1 and not batch.is_spread for batch in batches):
        lines.append(f"  this changes results by rounding; --runs_at_once=1 trains each run alone on one {unit}")
    if runs_at_once > 1 and not has_batches:
        lines.append("not used: --runs_at_once, because no runs can share a batch")
    longest = max(program.seconds * len(program.cells) for program in programs)
    if longest > LONG_RUN and not todo[0].settings.autotune:
        lines.append("note: these runs will take long; --autotune may find faster execution strategies")
    return "\n".join(lines)


def _describe_batches(batches: Sequence[RunBatch], unit: str, lanes: int) -> str:
    """Describe batches that have equally many accelerators, called `unit`; at most `lanes` are active at a time."""
    sizes = [len(batch.runs) for batch in batches]
    count = batches[0].accelerators
    text = f"{format_count(sum(sizes), 'run')} on {format_count(count, unit)}"
    if len(batches) > 1:
        text += " each"
    if max(sizes) > 1:
        text += f", in batches of up to {max(sizes)} runs at once"
    if len(batches) > 1:
        text += f", {max(1, lanes)} at a time"
    if count > 1:
        devices = sorted({batch.runs[0].settings.devices for batch in batches})
        text += f" (devices={','.join(map(str, devices))})"
    return text
