"""Driver of a sweep: plans its runs, optionally tunes hyperparameters, and executes the unfinished runs."""

import dataclasses
import functools
import hashlib
import itertools
import json
import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, NamedTuple

import pandas as pd

from ddjax.backend.waits import waiting_for
from ddjax.errors import InputError
from ddjax.experiments.construction import execution
from ddjax.experiments.file_names import WARNINGS
from ddjax.settings.checks import check_settings, describe_idle_settings
from ddjax.settings.conditions import BINDING, find_withheld
from ddjax.settings.distillation_weight import (
    describe_missed_settings,
    is_own_distillation,
)
from ddjax.settings.equal_work import check_equal_work, select_work
from ddjax.settings.grids import blaming, describe_grids
from ddjax.settings.presets import pin_presets
from ddjax.settings.record import Record
from ddjax.settings.request import GivenSettings
from ddjax.settings.usage import IGNORED_NO_REFERENCE, required_datasets
from ddjax.storage.changes.data_changes import check_stored_data, may_hide_changes
from ddjax.storage.migration.corrections import describe_errors, explain_other_division
from ddjax.storage.migration.inputs import is_divided_differently_now, is_read_differently
from ddjax.storage.migration.origins import predates_corrections
from ddjax.storage.migration.presets import restore_presets
from ddjax.storage.migration.sweeps import is_planned_by, keeps_earlier_defaults
from ddjax.storage.mirror import Mirror
from ddjax.storage.records import check_prng_options, read_prng_options
from ddjax.storage.scalars import check_tensorboard
from ddjax.sweeps import plan
from ddjax.sweeps.cells import Stopped
from ddjax.sweeps.checkpoints import CheckpointFolder
from ddjax.sweeps.cluster import connect_cluster
from ddjax.sweeps.context import Context
from ddjax.sweeps.inventory import Division, Inventory
from ddjax.sweeps.plan import LISTED, WHOLE, SweepRun, SweepSettings
from ddjax.sweeps.pool import Pool, open_local_workers
from ddjax.sweeps.programs import (
    allocate_programs,
    describe_execution,
    filter_programs,
    group_programs,
    select_batches,
)
from ddjax.sweeps.reporter import Reporter
from ddjax.sweeps.schedule import BatchQueue
from ddjax.sweeps.shards import Shard
from ddjax.sweeps.store import Store
from ddjax.sweeps.stored_plan import StoredPlan, read_plan
from ddjax.sweeps.tables import frame_to_csv
from ddjax.sweeps.training_job import TrainingJob
from ddjax.sweeps.worker import Job
from ddjax.text import format_count, join_with_and


def resolve_sweep_folder(output_dir: str, cells: Sequence[SweepRun], selection: str = "") -> Path:
    """Return the folder of a sweep: `output_dir` or, if that is empty, `runs/sweep-<hash>`.

    The hash covers the names of the runs and the text `selection`, which holds the options of hyperparameter tuning.
    """
    names = "".join(sorted(run.name for run in cells)) + selection
    try:
        return Path(output_dir or f"runs/sweep-{hashlib.sha256(names.encode()).hexdigest()[:8]}").expanduser()
    except RuntimeError as error:
        raise InputError(f"output_dir {output_dir!r}: {error}") from None


def _selection_folders(settings: SweepSettings, cells: Sequence[SweepRun]) -> tuple[Path, Path]:
    """Return the folders of the runs on the test set and of the trials, for a sweep with `--select`."""
    options = f"{settings.select} {settings.select_per} {settings.trials} {settings.trial_seeds}"
    if settings.select_megabytes:  # the text is hashed, so that without this option it must stay as it is
        options += f" {settings.select_megabytes}"
    path = resolve_sweep_folder(settings.output_dir, cells, options).resolve()
    return path, path.with_name(f"{path.name}-trials")


def find_first_folder(settings: SweepSettings, cells: Sequence[SweepRun]) -> Path:
    """Return the folder of the runs with which a sweep begins, which are the trials if it has `--select`."""
    if settings.select:
        return _selection_folders(settings, cells)[1]
    return resolve_sweep_folder(settings.output_dir, cells)


def check_runs(cells: Sequence[SweepRun]) -> None:
    """Check the settings of every run; raise `InputError` with the label of a run whose settings are wrong."""
    first_seeds = {run.name for run in _keep_first_seeds(cells)}
    for run in cells:
        with blaming(run.grid.name), blaming(f"run {run.label}"):
            run.settings.check()
            if run.name in first_seeds:
                check_settings(run.settings)


def check_comparison(runs: Sequence[SweepRun], stored: StoredPlan) -> None:
    """Refuse runs whose defaults make them unequal, unless they continue a `stored` sweep, which may be older."""
    configurations = _keep_first_seeds(runs)
    if not keeps_earlier_defaults(stored.content) and any(run.name not in stored.runs for run in configurations):
        check_equal_work(select_work(run.settings.list_used().decisions) for run in configurations)


def _keep_first_seeds(runs: Sequence[SweepRun]) -> list[SweepRun]:
    """Return one run of each configuration in each grid, for the checks that do not depend on the seed."""
    first: dict[tuple[str, str], SweepRun] = {}
    for run in runs:
        first.setdefault((run.grid.name, repr(run.values | {"seed": 0})), run)
    return [*first.values()]


def plan_from_command_line(
    command_line: GivenSettings,
    settings: SweepSettings,
    warn: Callable[[str], None],
) -> list[SweepRun]:
    """Expand a command line into the runs of a sweep; `warn` is as in `plan.plan_runs`."""
    common = {name: command_line.values[name] for name in WHOLE if name not in LISTED}
    lists = {name: command_line.values[name] for name in LISTED if name in command_line.present}
    with pin_presets(command_line.presets):
        return plan.plan_runs(
            lists,
            common,
            settings,
            command_line.inherited,
            warn=warn,
            grids=command_line.grids,
            from_file=command_line.from_file,
        )


class _Planner:
    """Plans the runs of a command line, after reading once the stored sweeps that it may continue.

    Attributes:
      plans: folder → its plan, for the folders that may hold the first runs; a default name depends on the runs.
    """

    def __init__(self, settings: SweepSettings):
        folders = [find_first_folder(settings, [])] if settings.output_dir else sorted(Path("runs").glob("sweep-*"))
        self.plans = {folder: read_plan(folder) for folder in folders}
        self._last: tuple[GivenSettings, list[SweepRun], list[str]] | None = None

    def _plan(self, request: GivenSettings) -> tuple[list[SweepRun], list[str]]:
        """Return the runs of a request, and the warnings about them."""
        if not (self._last and self._last[0] is request):
            warnings: list[str] = []
            runs = plan_from_command_line(request, request.take(SweepSettings), warnings.append)
            self._last = request, runs, warnings
        return self._last[1:]

    def _locate(self, request: GivenSettings) -> tuple[SweepSettings, list[SweepRun]]:
        """Return the settings of a sweep, with the folder that it continues, and its runs or its trials."""
        from ddjax.sweeps.selection import plan_trials  # slow to import

        settings = request.take(SweepSettings)
        runs = self._plan(request)[0]
        first_runs = plan_trials(runs, settings) if settings.select else runs
        if settings.output_dir or find_first_folder(settings, runs).exists():
            return settings, first_runs
        for folder, stored in self.plans.items():  # a translation may have changed the names of the runs
            if is_planned_by(stored.content, first_runs):
                return dataclasses.replace(settings, output_dir=str(folder).removesuffix("-trials")), first_runs
        return settings, first_runs

    def continues(self, request: GivenSettings, mirror: Mirror) -> bool:
        """Return whether the folder of a request holds a sweep; raise `InputError` if that has other runs."""
        settings, first_runs = self._locate(request)
        folder = find_first_folder(settings, self._plan(request)[0])
        stored = self.plans.get(folder) or read_plan(folder)
        if stored.runs and stored.runs.keys() <= {run.name for run in first_runs}:
            return True
        return Store(stored.folder, first_runs, mirror, plan=stored).inventory.has_plan()

    def is_stored(self, request: GivenSettings) -> bool:
        """Return whether the folder of a request lists as many configurations as the request has."""
        settings, first_runs = self._locate(request)
        folder = find_first_folder(settings, self._plan(request)[0])
        stored = (self.plans.get(folder) or read_plan(folder)).runs.values()
        return len({repr(values | {"seed": 0}) for values in stored}) >= len(_keep_first_seeds(first_runs))

    def plan_runs(self, request: GivenSettings, reporter: Reporter) -> tuple[SweepSettings, list[SweepRun]]:
        """Return the settings of the sweep and its runs."""
        runs, warnings = self._plan(request)
        for warning in warnings:
            reporter.warn(warning)
        settings = request.take(SweepSettings)
        return self._locate(request)[0] if self.plans and not settings.output_dir else settings, runs


def plan_or_continue(
    command_line: GivenSettings, context: Context
) -> tuple[GivenSettings, SweepSettings, list[SweepRun], Context]:
    """Expand a command line into the runs of a sweep, which may continue a stored sweep.

    A stored sweep keeps its presets.

    Returns:
      The command line with those presets, the settings of the sweep, its runs, and the context with the stored plans.
    """
    planner = _Planner(command_line.take(SweepSettings))
    contents = [stored.content for stored in planner.plans.values() if stored.content]
    continues = functools.partial(planner.continues, mirror=context.mirror)
    command_line = restore_presets(command_line, contents, continues, context.reporter.say, planner.is_stored)
    settings, runs = planner.plan_runs(command_line, context.reporter)
    return command_line, settings, runs, context._replace(plans=planner.plans)


def plan_and_check(
    command_line: GivenSettings, context: Context
) -> tuple[GivenSettings, SweepSettings, list[SweepRun], Context]:
    """Return what `plan_or_continue` does, after the checks and the notes that concern the sweep as a whole."""
    reporter = context.reporter
    with waiting_for("planning the runs"):
        command_line, settings, runs, context = plan_or_continue(command_line, context)
    folder = find_first_folder(settings, runs)
    check_comparison(runs, context.plans.get(folder) or read_plan(folder))
    for note in describe_grids(command_line.grids, command_line.present - command_line.inherited):
        reporter.say(note)
    if command_line.values["tensorboard"]:
        check_tensorboard(settings.output_dir)
    _report_notes(runs, command_line, reporter)
    return command_line, settings, runs, context


def run_sweep(command_line: GivenSettings, context: Context) -> int:
    """Run the sweep that `open_sweep` has opened; return the exit code: 3 if a run failed or diverged, otherwise 0."""
    command_line, settings, runs, context = plan_and_check(command_line, context)
    column = plan.selection_column(settings, runs)
    if column:
        return select(runs, column, command_line, settings, context).code
    code, store = execute(runs, resolve_sweep_folder(settings.output_dir, runs), command_line, settings, context)
    if not store.count_waiting():
        context.reporter.show_results(store.path)
    return code


def _report_notes(runs: Sequence[SweepRun], command_line: GivenSettings, reporter: Reporter) -> None:
    """Report the given settings that have no effect, or another effect than a user may expect."""
    for note in plan.describe_formulas(runs):
        reporter.say(note)
    names = [name for name in LISTED if name in command_line.present and name not in BINDING]
    unused = [name for name in names if all(run.values[name] is None for run in runs)]
    if "reference_dataset" in unused:
        unused.remove("reference_dataset")
        reporter.say(f"note: {IGNORED_NO_REFERENCE}")
    if unused:
        reporter.say(f"not used: {', '.join(f'--{LISTED[name].flag}' for name in unused)}")
    for name, lacking in find_withheld([run.values for run in runs], names).items():
        reporter.say(f"note: --{LISTED[name].flag} does not apply to {join_with_and(lacking)}")
    runs = _keep_first_seeds(runs)
    with waiting_for("checking the settings"):
        idle = (describe_idle_settings(run.settings, {*unused, *run.grid.lists}) for run in runs)
        warnings = dict.fromkeys(itertools.chain(*idle))
    algorithms = sorted(filter(is_own_distillation, {run.settings.algorithm for run in runs}))
    missed = describe_missed_settings([run.values for run in runs], command_line.present, algorithms)
    for warning in (*warnings, *missed):
        reporter.warn(warning)


class Selected(NamedTuple):
    """Outcome of a sweep that selects hyperparameters.

    Attributes:
      code: the exit code.
      path: folder of the runs on the test set.
      choices: the selected settings, each a `selection.SelectedTrial`; empty while other shards have trials left.
      tested: a row of scores on the test set for each choice (see `selection.test_table`); empty while other shards
        have runs left.
    """

    code: int
    path: Path
    choices: list[Any]
    tested: pd.DataFrame


def select(
    cells: Sequence[SweepRun],
    column: str,
    command_line: GivenSettings,
    settings: SweepSettings,
    context: Context,
) -> Selected:
    """Run hyperparameter trials on validation data, select the best settings, and evaluate them on the test set."""
    from ddjax.sweeps import selection  # this module and the next are slow to import
    from ddjax.sweeps.frontier import draw_frontier

    path, trials_path = _selection_folders(settings, cells)
    trials = selection.plan_trials(cells, settings)
    reporter = context.reporter
    locate = context.mirror.locate
    context = context.place_shard(path, trials_path)
    is_selected = Inventory(path, context.mirror).has_plan()
    if not is_selected:
        Store(path, [])  # raises an error if the folder cannot hold a sweep
    elif missing := Store(trials_path, trials, context.mirror, is_sharded=context.shard.total > 1).count_unplanned():
        raise InputError(
            f"{str(path)!r} holds runs of selected settings on the test set, but {missing} of these trials were not "
            "run before them; name a new folder"
        )
    reporter.say(f"hyperparameter trials on validation data, written to {locate(trials_path)}")
    # `execute` reports failures. Failed trials cannot be selected, and are not repeated once the test set is in use.
    tuning = dataclasses.replace(settings, model_megabytes=0)
    _, store = execute(trials, trials_path, command_line, tuning, context, " for the trials", retries=not is_selected)
    if waiting := store.count_waiting():
        reporter.warn(
            f"the selection waits for {format_count(waiting, 'trial')} of other shards; when all shards have ended, "
            "submit them again to run the selected settings on the test set"
        )
        return Selected(0, path, [], pd.DataFrame())
    trials = store.cells
    validation = store.read_results()
    if warning := selection.describe_undefined_trials(trials, validation, column):
        reporter.warn(warning)
    choices = selection.choose_best_settings(trials, validation, column, settings)
    choices = selection.restore_audit(choices, cells)
    seeds = selection.seeds_of(cells)
    reporter.say(f"selected settings on the test set, written to {locate(path)}")
    tests = selection.plan_test_runs(choices, seeds)
    selected = selection.selection_table(choices)
    tables = {"selection.csv": frame_to_csv(selected)}  # a report on the first test runs needs it
    code, store = execute(tests, path, command_line, settings, context, " for the test runs", tables=tables)
    if waiting := store.count_waiting():
        reporter.warn(
            f"other shards have {format_count(waiting, 'test run')} left, and the last to end writes tested.csv; if "
            "they have ended already, submit them again"
        )
        return Selected(code, path, choices, pd.DataFrame())
    stored_names = {planned.name: stored.name for planned, stored in zip(tests, store.cells, strict=True)}
    choices = [choice._replace(stored_names=stored_names) for choice in choices]
    evaluations = store.read_results()
    results = selection.test_table(choices, seeds, evaluations, column)
    store.write_files({"tested.csv": frame_to_csv(results)})
    metric = selection.metric_of(column, evaluations.columns)
    is_sampled = evaluations.filter([f"{metric}_sampling_error"]).notna().any(axis=None)
    store.write_files(draw_frontier(results, metric, bool(is_sampled)))
    reporter.say(f"\nselected settings, with their {column} on the validation set:")
    reporter.say(selection.format_full_run_rows(selected))
    reporter.say("\nresults on the test set, as means over the seeds ± half of the 95 % t-interval:")
    reporter.say(selection.format_full_run_rows(results))
    without_results = sorted(
        {run.settings.algorithm for run in trials} - {choice.system["algorithm"] for choice in choices}
    )
    missing_note = ""
    if without_results:
        names = ", ".join(without_results)
        missing_note = f"the tables have no rows for {names}, because none of their trials ran to its end"
    warnings = [*filter(None, (missing_note, selection.describe_edge_choices(choices, trials)))]
    if warnings or (path / WARNINGS).exists():
        store.write_files({WARNINGS: json.dumps(warnings, indent=2) + "\n"})
    for note in filter(None, (selection.describe_uneven_trials(choices), *warnings, _describe_failed_runs(results))):
        reporter.say(f"note: {note}")
    return Selected(3 if without_results else code, path, choices, results)


def _describe_failed_runs(results: pd.DataFrame) -> str:
    """Return a note on how many test runs of each algorithm diverged or failed; empty if none did."""
    rows = results[(results["bytes_budget"] == math.inf) & (results["lost"] > 0)]
    counts = ", ".join(f"{row.algorithm} {row.lost}" for row in rows.itertuples())
    return f"runs on the test set that diverged or failed are left out of the means: {counts}" if counts else ""


def execute(
    cells: Sequence[SweepRun],
    path: Path,
    command_line: GivenSettings,
    settings: SweepSettings,
    context: Context,
    stage: str = "",
    job: Job | None = None,
    retries: bool = True,
    tables: Mapping[str, str] = {},
) -> tuple[int, Store]:
    """Execute the unfinished runs of this process's shard, and store their results.

    Return the exit code and the store, whose runs have the names under which the folder holds them.

    Args:
      cells: all runs of the sweep.
      path: local folder of the sweep.
      command_line: parsed flags.
      settings: settings of the sweep.
      context: result of `open_sweep`.
      stage: text that the progress display appends to the remaining time, such as `" for the trials"`; empty if these
        runs are the whole sweep.
      job: what to do with each run; `None` to train it.
      retries: whether runs that have failed earlier are executed again.
      tables: file name → content, for further files to write before the first run.

    Raises:
      TransientError: storage or workers have failed, so that runs of this shard are left.
    """
    context = context.place_shard(path)
    reporter = context.reporter
    shard = context.shard
    mirror = context.mirror
    precision = plan.process_precision(cells)
    began = reporter.began or time.monotonic()
    store = open_store(cells, path, context)
    if store.kept_defaults:
        flags = join_with_and([f"--{name}" for name in store.kept_defaults])
        reporter.say(f"note: the stored runs keep the values of {flags} with which they began")
    cells = store.distinct
    todo = [run for run in cells if not store.holds(run) and (retries or not store.has_failed(run))]
    reporter.say(f"{format_count(len(cells), 'run')}; {sum(map(store.holds, cells))} done already")
    if settings.model_megabytes and (count := store.count_runs_without_models()):
        reporter.warn(f"{count} of the finished runs kept no models; to get them, repeat these runs in a new folder")
    division = store.inventory.read_division() if shard.total > 1 else None
    is_divided = _is_divided(cells, shard, division)
    if is_divided:
        todo = _select_shard(todo, shard, division)
    process = Record(host_devices=command_line.values["host_devices"], precision=precision)
    with _open_pool(settings.scheduler, process, todo, store, reporter) as pool:
        training = TrainingJob(settings, is_shared=shard.total > 1 or bool(settings.scheduler))
        pool.job = job or training
        check_stored_work(store, pool, context, has_work=bool(todo))
        with waiting_for("loading the data and checking each program"):
            # Shards that divide the sweep must count the same batches, whenever they start.
            programs = group_programs(cells if todo and not is_divided else todo, store, pool, reporter)
        with waiting_for("writing the list of runs"):
            store.create(reporter.command, {"presets": command_line.presets or {}, **pool.environment}, tables)
            if shard.total > 1 and todo:
                division = _update_division(programs, store, shard, division if is_divided else None)
        shard_runs = _select_shard(cells, shard, division)
        if shard.total > 1 and todo:
            reporter.say(f"{len(shard_runs)} of them in shard {shard}")
        todo = [run for run in _select_shard(todo, shard, division) if not store.holds(run)]
        store.set_damaged_aside(todo)
        # First, so that the progress of other shards cannot change the batches of this one.
        programs = filter_programs(programs, {run.name for run in shard_runs})
        programs = select_batches(programs, {run.name for run in todo}, store.inventory.find_sources(), pool)
        # Only now, because shards on nodes of different sizes must divide the same batches among themselves.
        queues = allocate_programs(programs, store, pool, settings.runs_at_once)
        if todo:
            reporter.say(describe_execution(queues, todo, pool, 1 if job else settings.runs_at_once))
        begun = None if settings.scheduler else frozenset(store.inventory.list_checkpoints())
        folder = None if context.is_temporary else CheckpointFolder(mirror.locate(path.absolute()), begun)
        pool.job = job or training._replace(folder=folder, make_callbacks=context.make_callbacks)

        def count_overhead() -> float:
            return time.monotonic() - began - pool.seconds_busy

        with reporter.defer_interrupts() as interrupted:
            should_stop = functools.partial(mirror.should_stop, interrupted)
            try:
                if not should_stop() and todo:
                    works = {batch.name: program.seconds for program in queues for batch in program.cells}
                    with reporter.display(len(shard_runs), len(shard_runs) - len(todo), works, stage) as display:
                        for program in queues:
                            display.expect_program(program)
                        pool.run(queues, store, display, should_stop)
            finally:
                try:
                    with waiting_for("writing the tables"):
                        failures = store.collect(count_overhead, interrupted)
                except Stopped:  # the signal's exception follows
                    reporter.say("the tables are too large to update now; the same command brings them up to date")
    store.check_ended([*todo, *(run for run in shard_runs if run.name in store.inventory.damaged)])
    if shard.is_joined:
        shard.wait_for_others(stage)
        failures = store.collect(count_overhead)
    failed = failures[failures["cell"].isin([run.name for run in shard_runs])]
    return _conclude(store, failed, context), store


def open_store(cells: Sequence[SweepRun], path: Path, context: Context) -> Store:
    """Check the runs against the folder, and warn of corrected errors in its results."""
    with waiting_for("checking the settings and the stored runs"):
        check_runs(cells)
        store = Store(
            path, cells, context.mirror, context.reporter.warn, context.shard.total > 1, context.plans.get(path)
        )
        division = store.inventory.read_division() if context.shard.total > 1 else None
        store.verify_runs(_select_shard(store.distinct, context.shard, division))
        store.check_files()
        errors = [correction.describe() for _, correction in store.corrected]
    for warning in describe_errors(context.mirror.locate(path), [errors]):
        context.reporter.warn(warning)
    return store


def check_stored_work(store: Store, pool: Pool, context: Context, has_work: bool) -> None:
    """Refuse a folder whose runs had other code or data; `has_work` says whether runs are left to execute."""
    with waiting_for("comparing your code with that of the stored runs"):
        check_prng_options(read_plan(store.path).content, pool.call(read_prng_options))  # on which fingerprints depend
        if has_work:
            store.check_corrections(functools.partial(pool.call, is_read_differently))
        store.check_code(pool.trace, context.callback_code if has_work else ())
    with waiting_for("comparing the data with those of the stored runs"):
        _check_stored_data(store, pool, context.mirror.locate(store.path))
        if has_work:
            _check_stored_holdings(store, pool, context.mirror.locate(store.path))


def _open_pool(
    scheduler: str, process: Record, todo: Sequence[SweepRun], store: Store, reporter: Reporter
) -> AbstractContextManager[Pool]:
    """Open the workers for the runs `todo`; a finished sweep does not wait for those of a scheduler."""
    if scheduler and todo:
        threads = process.host_devices or execution.available_cores()
        return connect_cluster(scheduler, threads, todo, store.check_data, reporter.warn)
    return open_local_workers(process, reporter)


def _conclude(store: Store, failed: pd.DataFrame, context: Context) -> int:
    """Report the end of a sweep in which these runs of this shard have failed or diverged; return the exit code."""
    context.reporter.began = None  # so that a further stage measures its own overhead
    finished = sum(store.holds(run) for run in store.distinct)
    if len(failed) and not finished and not store.count_waiting():
        raise InputError(f"every run failed, the first because {failed['reason'].iloc[0]}")
    context.reporter.conclude(context.mirror.locate(store.path), finished, len(store.distinct), failed)
    return 3 if len(failed) else 0


def _is_divided(cells: Sequence[SweepRun], shard: Shard, division: Division | None) -> bool:
    """Return whether it is known which of these runs belong to the shard."""
    if shard.total == 1:
        return True
    return division is not None and division.total == shard.total and all(run.name in division.runs for run in cells)


def _select_shard(cells: Sequence[SweepRun], shard: Shard, division: Division | None) -> list[SweepRun]:
    """Return those of these runs that belong to the shard; all, if they are not divided."""
    if division is None or not _is_divided(cells, shard, division):
        return [*cells]
    return [run for run in cells if division.runs[run.name] == shard.number]


def _update_division(programs: Sequence[BatchQueue], store: Store, shard: Shard, valid: Division | None) -> Division:
    """Return the division into shards, and record it; if there is no `valid` one yet, `programs` must have all runs.

    The finished runs are listed before the record is read. Runs that a faster shard has finished are therefore never
    seen without its division, which this shard then adopts.
    """
    finished = store.inventory.list_finished()
    recorded = store.inventory.read_division()
    if valid and recorded != valid:  # another array has divided the sweep in the meantime
        return valid
    division = shard.divide(programs, finished, recorded)
    if division != recorded:
        store.record_division(division)
    return division


def _check_stored_data(store: Store, pool: Pool, place: str) -> None:
    """Read each dataset of the finished runs again, for one of these runs, and refuse to continue if it has changed."""
    configs = store.read_configs()
    finished = [run for run in store.cells if run.name in configs and not predates_corrections(configs[run.name])]
    comparable = [run for run in finished if may_hide_changes(run.settings, configs[run.name])]
    by_data = {(*required_datasets(run.settings), run.settings.data_dir): run for run in comparable}
    for run in by_data.values():
        digest = configs[run.name]["data"]["digest"]
        pool.call(check_stored_data, run.settings, digest, f"since runs of {place!r} were executed")


def _check_stored_holdings(store: Store, pool: Pool, place: str) -> None:
    """Divide each dataset again for one stored run, and refuse to continue if its devices get other examples."""
    begun = dict(store.read_configs())
    plan = read_plan(store.path).content
    if predates_corrections(plan) and store.inventory.list_checkpoints():  # which have no digest of their holdings
        begun = {name: {**plan, "flags": values, "data": {}} for name, values in plan["cells"].items()} | begun
    runs = sorted((run for run in store.cells if run.name in begun), key=lambda run: -run.settings.devices)
    by_division = {(*required_datasets(run.settings), run.settings.partition): run for run in runs}
    for run in by_division.values():
        if pool.call(is_divided_differently_now, begun[run.name], run.settings):
            raise InputError(f"cannot continue {place!r}: {explain_other_division(begun[run.name])}")
