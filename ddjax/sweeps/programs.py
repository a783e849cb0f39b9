"""The compiled programs of a sweep, each with its batches, their estimated costs and their accelerators."""

import dataclasses
import functools
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

from ddjax.experiments.construction.autotuning import LONG_RUN
from ddjax.experiments.construction.derived import record_strategies
from ddjax.settings.record import describe_decisions
from ddjax.settings.usage import needs_reference
from ddjax.sweeps import estimates
from ddjax.sweeps.allocation import Allocation, Workload, allocate_accelerators
from ddjax.sweeps.batches import RunBatch, SavedBatch, replace_runs, select_runs, split_batch
from ddjax.sweeps.interpolation import check_networks, estimate_programs
from ddjax.sweeps.plan import SweepRun
from ddjax.sweeps.pool import Pool
from ddjax.sweeps.reporter import SILENT, Reporter
from ddjax.sweeps.schedule import BatchQueue, count_parallel_batches
from ddjax.sweeps.store import Store
from ddjax.sweeps.training_job import TrainingJob
from ddjax.text import format_count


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


def select_batches(
    programs: Sequence[EstimatedQueue], todo: Collection[str], sources: Mapping[str, SavedBatch], pool: Pool
) -> list[EstimatedQueue]:
    """Return the batches that execute exactly the runs `todo`, each from its checkpoint in `sources`.

    A batch stays as it is unless it has lost runs, so that an interruption changes no bit of the results.
    """
    selected = []
    for program in programs:
        widest = max(batch.width for batch in program.cells)
        batches = [*_continue_batches(program, todo, sources), *_begin_batches(program, todo, sources, pool)]
        if batches:
            selected.append(program.with_batches([part for batch in batches for part in split_batch(batch, widest)]))
    return selected


def _continue_batches(
    program: EstimatedQueue, todo: Collection[str], sources: Mapping[str, SavedBatch]
) -> Iterator[RunBatch]:
    """Yield a batch for each checkpoint from which runs of the program continue."""
    runs = {run.name: run for batch in program.cells for run in batch.runs if run.name in todo and run.name in sources}
    for saved in {sources[name].key: sources[name] for name in runs}.values():
        members = [runs[name] for name in saved.rounds if name in runs and sources[name] is saved]
        width = len(members)
        if len(members) == len(saved.rounds):
            width = max(width, saved.width)
        yield replace_runs(program.cells[0], members, width)._replace(source=saved)


def _begin_batches(
    program: EstimatedQueue, todo: Collection[str], begun: Collection[str], pool: Pool
) -> list[RunBatch]:
    """Return the batches of the runs that have not begun; those whose batches have lost runs are divided anew."""
    intact_batches = []
    remaining: list[SweepRun] = []
    for batch in program.cells:
        runs = [run for run in batch.runs if run.name in todo and run.name not in begun]
        if len(runs) == len(batch.runs):
            intact_batches.append(batch)
        else:
            remaining += runs
    if not remaining:
        return intact_batches
    joined = pool.job.divide(remaining, program.estimate, len(todo))
    return [*intact_batches, *(_add_costs(batch, program.estimate, pool.process_size) for batch in joined)]


def filter_programs(programs: Sequence[EstimatedQueue], names: Collection[str]) -> list[EstimatedQueue]:
    """Keep only the runs with these names, and the programs that have any."""
    selections = ((program, select_runs(program.cells, names)) for program in programs)
    return [program.with_batches(batches) for program, batches in selections if batches]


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
    allocated: list[EstimatedQueue] = []
    for program in programs:
        if program.estimate.is_spread or allocations[program.name] == Allocation(workloads[program.name].width):
            allocated.append(program)
        else:
            allocated.append(_apply_allocation(program, allocations[program.name]))
    return allocated


def _keep_batches_whole(workload: Workload) -> Workload:
    """Return a workload in which a batch of several runs counts as one run that cannot be divided."""
    if workload.width == 1:
        return workload
    return Workload(workload.divisible * workload.width, workload.latency, 1, math.ceil(workload.runs / workload.width))


def _apply_allocation(program: EstimatedQueue, allocation: Allocation) -> EstimatedQueue:
    batches = [batch._replace(accelerators=allocation.accelerators) for batch in program.cells]
    return program.with_batches([part for batch in batches for part in split_batch(batch, allocation.width)])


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
