"""The dry run of a sweep, which plans it with the functions that a real sweep uses, but trains and writes nothing."""

import dataclasses
import itertools
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import pandas as pd

from ddjax.backend import sharding
from ddjax.backend.accelerators import current_accelerator, predict_gpu_memory_limit
from ddjax.backend.compiler_threads import count_compiler_threads
from ddjax.backend.plan import UNDERESTIMATE, make_gpu_plan
from ddjax.backend.waits import waiting_for
from ddjax.experiments.construction import capacity, execution, inputs
from ddjax.experiments.construction.experiment import Experiment, build_experiment
from ddjax.settings.grids import blaming
from ddjax.settings.record import Record
from ddjax.settings.request import GivenSettings
from ddjax.sweeps import course, plan
from ddjax.sweeps.allocation import Layout
from ddjax.sweeps.batches import RunBatch, select_runs
from ddjax.sweeps.context import Context
from ddjax.sweeps.estimates import Estimate, estimate_experiment
from ddjax.sweeps.interpolation import find_family
from ddjax.sweeps.plan import SweepRun, SweepSettings
from ddjax.sweeps.pool import Pool, open_local_workers
from ddjax.sweeps.programs import EstimatedQueue, allocate_programs, filter_programs, group_programs, select_batches
from ddjax.sweeps.requirements import (
    Memory,
    choose_request,
    estimate_cached_data,
    estimate_host_peak,
    estimate_memory,
    estimate_result_bytes,
    select_largest,
)
from ddjax.sweeps.store import Store
from ddjax.sweeps.training_job import TrainingJob
from ddjax.text import format_bytes, format_count

_WORTH_COMPILING = 50 * 10**6  # bytes of a round's temporary arrays, as estimated from shapes
_SIZES = "run_bytes", "batch_bytes"


def plan_dry_run(command_line: GivenSettings, context: Context) -> pd.DataFrame:
    """Report the plan of the sweep that `open_sweep` has opened, and return its table; see `ddjax.sweep`.

    Raises:
      InputError: the sweep would be refused, or a run cannot fit into memory.
    """
    from ddjax.sweeps.selection import plan_trials  # slow to import

    command_line, settings, runs, context = course.plan_and_check(command_line, context)
    path = course.find_first_folder(settings, runs)
    if plan.selection_column(settings, runs):
        runs = plan_trials(runs, settings)
        context.reporter.say(
            "this plan lists only the trials; the test runs follow the selection, and need as much memory"
        )
    if settings.scheduler:
        context.reporter.say("note: this plan is for one worker with the accelerators below")
    context = context.place_shard(path)
    process = Record(host_devices=command_line.values["host_devices"], precision=plan.process_precision(runs))
    store = course.open_store(runs, path, context)
    with open_local_workers(process, context.reporter) as pool:
        job = pool.job = _MeasuringJob(settings, is_shared=context.shard.total > 1 or bool(settings.scheduler))
        course.check_stored_work(store, pool, context, has_work=not all(map(store.holds, store.distinct)))
        with waiting_for("loading the data and checking each program"):
            programs, shards = _plan_programs(store, pool, job, context)
    finished = {run.name for run in store.distinct if store.holds(run)}
    rows = _size_programs(programs, finished, shards)
    table = _tabulate_programs(rows, command_line.present)
    table.attrs = _sum_requirements(rows, pool.process_size, settings.model_megabytes)
    context.reporter.say(f"\n{_format_table(table)}\n\n{_describe_totals(table, pool, settings, context.shard.total)}")
    return table


def _leave_out_gpu_settings(settings: Record) -> Record:
    """Reset the settings that only a GPU can follow; they change no array's size or type."""
    changes: dict[str, Any] = {}
    if settings.precision in execution.REDUCED_PRECISIONS:
        changes["precision"] = "float32"
    if settings.cuda_graph:
        changes["cuda_graph"] = False
    return dataclasses.replace(settings, **changes) if changes else settings


class _MeasuringJob(TrainingJob):
    """Job that adds to each estimate what only a dry run needs; it is never executed."""

    largest: Collection[str] = ()  # names of the runs that have the most devices of their family

    def prepare(self, run: SweepRun, mesh: jax.sharding.Mesh) -> SweepRun:
        return run._replace(settings=_leave_out_gpu_settings(run.settings)) if self.settings.gpus else run

    def describe(self, run: SweepRun, experiment: Experiment, estimate: Estimate) -> Estimate:
        dataset = inputs.load_device_dataset(run.settings)
        arrays = [x for x in (dataset.x_train, dataset.x_test) if isinstance(x, np.ndarray)]
        estimate = estimate._replace(dataset_bytes=sum(x.nbytes for x in arrays))
        temporaries = estimate.temporary_bytes
        is_tight = 0 < estimate.accelerator_memory < UNDERESTIMATE * estimate.memory
        if not is_tight and (run.name not in self.largest or temporaries < _WORTH_COMPILING):
            return estimate
        compiled = capacity.count_compiled_temporaries(experiment.simulation, "advance")
        return estimate._replace(compiled_share=compiled / max(temporaries, 1))


def _estimate_for_gpus(run: SweepRun, job: _MeasuringJob) -> Estimate:
    """Build a run on any accelerator with the plan of the GPUs that the user has named, and fit it into these."""
    settings = job.settings
    memory = predict_gpu_memory_limit(settings.gpu_gigabytes * 1e9)
    mesh = sharding.make_device_mesh([current_accelerator()])
    run = job.prepare(run, mesh)
    with blaming(run.grid.name), blaming(f"run {run.label}"), execution.precision_scope(run.settings):
        experiment = build_experiment(run.settings, mesh, plan=make_gpu_plan(memory))
        estimate = estimate_experiment(experiment)._replace(accelerator_memory=memory, free_memory=memory)
        estimate = job.describe(run, experiment, estimate)
        temporaries = estimate.temporary_bytes
        needed = estimate.memory - (1 - (estimate.compiled_share or 1)) * temporaries
        gpus = settings.gpus if settings.all_accelerators or needed > memory else 1

        def divide(total: float) -> int:
            return round(estimate.replicated + (total - estimate.replicated) / gpus)

        place = "available on a GPU" if gpus == 1 else f"available on each of {gpus} GPUs"
        capacity.check_fits(divide(needed), memory, place, capacity.suggest_smaller_run(experiment.simulation))
    round_memory = estimate.state_bytes + temporaries // gpus
    return estimate._replace(accelerators=gpus, memory=divide(estimate.memory), round_memory=round_memory)


def _plan_programs(
    store: Store, pool: Pool, job: _MeasuringJob, context: Context
) -> tuple[list[EstimatedQueue], Mapping[str, int]]:
    """Return the programs with their batches, and name → shard for the runs, as `course.execute` finds them."""
    shard = context.shard
    settings = job.settings
    largest: dict[tuple, SweepRun] = {}
    for run in sorted(store.distinct, key=lambda run: -run.settings.devices):
        largest.setdefault(find_family(run), run)
    job.largest = {run.name for run in largest.values()}

    def measure_for_gpus(runs: Sequence[SweepRun], say: Callable[[str], None]) -> Iterator[tuple[SweepRun, Estimate]]:
        return ((run, pool.call(_estimate_for_gpus, run, job)) for run in runs)

    measure = pool.measure
    if settings.gpus:
        pool.process_size = settings.gpus
        pool.layout = Layout(are_cores=False)
        measure = measure_for_gpus  # type: ignore[assignment]
    programs = group_programs(store.distinct, store, pool, context.reporter, measure)
    if unchecked := _select_further_values(store.distinct, {program.name for program in programs}):
        list(measure(unchecked, context.reporter.say))  # only for its refusals
    division = shard.divide(programs, store.inventory.list_finished(), store.inventory.read_division())
    sources = store.inventory.find_sources()
    finished = {run.name for run in store.distinct if store.holds(run)}
    todo = division.runs.keys() - finished
    queues = []
    for share in _split_by_shard(programs, division.runs):
        queues += filter_programs(share, finished)
        queues += select_batches(share, todo, sources, pool)
    order = {program.name: number for number, program in enumerate(programs)}
    queues.sort(key=lambda queue: order[queue.name])
    return allocate_programs(queues, store, pool, settings.runs_at_once), division.runs


def _split_by_shard(programs: Sequence[EstimatedQueue], shards: Mapping[str, int]) -> list[list[EstimatedQueue]]:
    """Return the programs of each shard, with only its runs."""
    shares: dict[int, list[EstimatedQueue]] = {}
    for program in programs:
        batches: dict[int, list[RunBatch]] = {}
        for batch in program.cells:
            for number in {shards[run.name] for run in batch.runs}:
                names = {run.name for run in batch.runs if shards[run.name] == number}
                batches.setdefault(number, []).extend(select_runs([batch], names))
        for number, shard_batches in batches.items():
            shares.setdefault(number, []).append(program.with_batches(shard_batches))
    return [shares[number] for number in sorted(shares)]


def _select_further_values(runs: Sequence[SweepRun], built: Collection[str]) -> list[SweepRun]:
    """Choose the runs to build besides those named `built`, so that each value is checked with its most devices."""
    checked: set[tuple[str, Any]] = set()
    selected = []
    for run in sorted(runs, key=lambda run: (-run.settings.devices, run.name not in built)):
        ignored = {"seed", "devices", *run.grid.formulas}
        values = {item for item in run.values.items() if item[0] not in ignored}
        if not values <= checked and run.name not in built:
            selected.append(run)
        checked |= values
    return selected


class _Batch(NamedTuple):
    batch: RunBatch
    memory: Memory
    shard: int
    finished: int


class _Program(NamedTuple):
    estimate: Estimate
    run_bytes: int
    batches: list[_Batch]

    @property
    def runs(self) -> list[SweepRun]:
        return [run for sized in self.batches for run in sized.batch.runs]


def _size_programs(
    queues: Sequence[EstimatedQueue], finished: Collection[str], shards: Mapping[str, int]
) -> list[_Program]:
    """Estimate the memory of all batches; smaller runs get the `compiled_share` of their family's largest."""
    shares = {}
    for queue in sorted(queues, key=lambda queue: queue.cells[0].runs[0].settings.devices):
        if queue.estimate.compiled_share is not None:
            shares[find_family(queue.cells[0].runs[0])] = queue.estimate.compiled_share
    programs: dict[str, _Program] = {}
    for queue in queues:
        first = queue.cells[0]
        estimate = queue.estimate
        share = estimate.compiled_share or shares.get(find_family(first.runs[0]), 1.0)
        alone = estimate_memory(first._replace(runs=first.runs[:1], width=1), estimate, share)
        program = programs.setdefault(queue.name, _Program(estimate, alone.limiting, []))
        for batch in queue.cells:
            done = sum(run.name in finished for run in batch.runs)
            program.batches.append(_Batch(batch, estimate_memory(batch, estimate, share), shards[batch.name], done))
    return [*programs.values()]


def _tabulate_programs(programs: Sequence[_Program], listed: Collection[str]) -> pd.DataFrame:
    """Make a row for each program, which begins with the `listed` settings in which the programs differ."""
    groups = [program.runs for program in programs]
    named = {*listed, *(name for runs in groups for run in runs for name in run.grid.lists)} - {"seed"}
    columns: dict[str, list[Any]] = {}
    for name in dict.fromkeys(("algorithm", "devices", *(name for name in groups[0][0].values if name in named))):
        cells = [_join_values([run.values.get(name) for run in runs]) for runs in groups]
        if name in ("algorithm", "devices") or len({*cells} - {""}) > 1:
            columns[name] = cells
    amounts = [
        {
            "runs": len(runs),
            "finished": sum(sized.finished for sized in program.batches),
            "batch_width": max(sized.batch.width for sized in program.batches),
            "accelerators": max(sized.batch.accelerators for sized in program.batches),
            "run_bytes": program.run_bytes,
            "batch_bytes": max(sized.memory.limiting for sized in program.batches),
            "shards": _join_ranges({sized.shard for sized in program.batches}),
        }
        for program, runs in zip(programs, groups, strict=True)
    ]
    return pd.concat([pd.DataFrame(columns), pd.DataFrame(amounts)], axis=1)


def _join_values(values: Sequence[Any]) -> Any:
    distinct = [value for value in dict.fromkeys(values) if value is not None]
    return distinct[0] if len(distinct) == 1 else ",".join(map(str, distinct))


def _join_ranges(numbers: Collection[int]) -> str:
    """Write numbers as Slurm's `--array` takes them, as in `0-3,7`."""
    firsts = sorted(number for number in numbers if number - 1 not in numbers)
    lasts = sorted(number for number in numbers if number + 1 not in numbers)
    return ",".join(
        str(first) if first == last else f"{first}-{last}" for first, last in zip(firsts, lasts, strict=True)
    )


def _sum_requirements(programs: Sequence[_Program], accelerators: int, model_megabytes: int) -> dict[Any, int]:
    """Return the peak bytes of a shard's host, of an accelerator and of the folder, for the unfinished batches.

    If all are finished, all count, because the test runs of a selection may follow.
    """
    is_finished = all(sized.finished == len(sized.batch.runs) for program in programs for sized in program.batches)
    by_shard: dict[int, dict[int, list[_Batch]]] = {}  # shard → number of a program → its batches
    results = 0
    for number, program in enumerate(programs):
        results += sum(estimate_result_bytes(run, program.estimate, model_megabytes) for run in program.runs)
        for sized in program.batches:
            if is_finished or sized.finished < len(sized.batch.runs):
                by_shard.setdefault(sized.shard, {}).setdefault(number, []).append(sized)
    shares = [[*share.values()] for share in by_shard.values()]
    host = max(_estimate_shard_peak(share, accelerators) for share in shares)
    batches = [[sized.memory for sized in itertools.chain(*share)] for share in shares]
    active = [batch for memories in batches for batch in select_largest(memories, accelerators)]
    checkpoints = 2 * sum(batch.checkpoint for batch in active)  # while one replaces the last
    return {
        "host_bytes": round(host),
        "request_bytes": choose_request(host),
        "accelerator_bytes": round(max(batch.accelerator for batch in itertools.chain(*batches))),
        "result_bytes": results,
        "checkpoint_bytes": checkpoints,
        "busy_shards": len(by_shard),
    }


def _estimate_shard_peak(programs: Sequence[Sequence[_Batch]], accelerators: int) -> float:
    """Estimate the peak bytes on the host of a shard, given its batches for each program."""
    memories = [[sized.memory for sized in batches] for batches in programs]
    cached = estimate_cached_data((sized.batch, sized.memory) for sized in itertools.chain(*programs))
    return estimate_host_peak(memories, accelerators, count_compiler_threads()) + cached


def _format_table(table: pd.DataFrame) -> str:
    texts = table.assign(**{name: table[name].map(format_bytes) for name in _SIZES})
    return texts.rename(columns={"run_bytes": "run_memory", "batch_bytes": "batch_memory"}).to_string(index=False)


def _describe_totals(table: pd.DataFrame, pool: Pool, settings: SweepSettings, shards: int) -> str:
    totals = table.attrs
    if settings.gpus:
        hardware = f"{format_count(settings.gpus, 'GPU')} with {settings.gpu_gigabytes:g} GB"
    else:
        unit = "core" if pool.layout.are_cores else pool.environment["backend"].upper()
        hardware = f"{format_count(pool.process_size, unit)}, as on this machine"
    lines = [
        f"{format_count(table['runs'].sum(), 'run')} in {format_count(len(table), 'compiled program')}; "
        f"{table['finished'].sum():,} done already",
        f"hardware   {hardware}{f', for each of {shards:,} shards' if shards > 1 else ''}",
    ]
    if idle := shards - totals["busy_shards"]:
        lines.append(f"           {idle:,} of the shards would have no run to execute")
    host = totals["host_bytes"]
    gigabytes, rest = divmod(totals["request_bytes"], 10**9)
    request = f"{totals['request_bytes'] // 10**6} MB" if rest else f"{gigabytes} GB"  # as Slurm takes no fractions
    lines.append(f"memory     request {request} per process; the host's peak is about {format_bytes(host)}")
    if accelerator := totals["accelerator_bytes"]:
        lines.append(f"           the largest batch takes about {format_bytes(accelerator)} of each accelerator")
    results = totals["result_bytes"]
    checkpoints = totals["checkpoint_bytes"]
    lines.append(
        f"disk       request {math.ceil((results + checkpoints) / 1e9):,} GB; results take {format_bytes(results)}, "
        f"and the checkpoints of active runs {format_bytes(checkpoints)}"
    )
    return "\n".join([*lines, "this was a dry run, so nothing was trained or written"])
