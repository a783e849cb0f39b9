"""Driver of a convergence study, whose runs are planned, executed and stored as those of a sweep."""

import dataclasses
import json
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from ddjax.algorithms import ALGORITHMS
from ddjax.backend.precision import supports_float64
from ddjax.backend.sharding import make_device_mesh
from ddjax.backend.waits import waiting_for
from ddjax.data import find_dataset
from ddjax.errors import InputError
from ddjax.experiments.construction import execution
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.rules import imply_again
from ddjax.settings.checks import drop_unused_settings
from ddjax.settings.conditions import ABSENT, escapes_condition
from ddjax.settings.grids import Grid, blaming, describe_grids, split_list
from ddjax.settings.parameters import list_parameter_fields
from ddjax.settings.presets import pin_presets
from ddjax.settings.record import Record
from ddjax.settings.request import GivenSettings
from ddjax.settings.settings import Settings
from ddjax.settings.usage import describe_setting_users, learns_from_reference
from ddjax.storage import records
from ddjax.storage.changes.stored_code import mask_formula
from ddjax.storage.configs import holds_sweep
from ddjax.storage.migration.presets import restore_presets
from ddjax.storage.migration.sweeps import keep_defaults
from ddjax.studies import tables
from ddjax.studies.curves import Curve, group_differing_in, reached_solution
from ddjax.studies.derive import prepare_curve
from ddjax.studies.fits import find_resolution, fit_dependence, fit_slopes
from ddjax.studies.formulas import apply_rules
from ddjax.studies.job import StudyJob, read_measured
from ddjax.studies.measure import assemble_curve, fit_window, measured_rounds
from ddjax.studies.objectives import is_convex
from ddjax.studies.rules import check_distinct, find_rules, read_rules
from ddjax.studies.settings import (
    DEFAULTS,
    StudySettings,
    check_algorithm,
    find_ranges,
    has_one_model,
    is_tuned,
    shared_settings,
)
from ddjax.sweeps import course, plan
from ddjax.sweeps.cluster import connect_cluster
from ddjax.sweeps.context import Context
from ddjax.sweeps.inventory import Inventory
from ddjax.sweeps.plan import SweepRun
from ddjax.sweeps.reporter import Reporter
from ddjax.sweeps.stored_plan import StoredPlan, read_plan
from ddjax.text import format_count
from ddjax.theory.wording import QUANTITIES

_OF_REPORT = ("output_dir", "window", "cost")  # settings that change no run
_MOST_TUNED = 3


class PlannedCurve(NamedTuple):
    """Configuration of a convergence study whose settings are checked and complete, but which has not run yet.

    Attributes:
      cells: one run per seed.
      derived: `learning_rate` and `rounds` by name, if ddjax derived them from theory.
      lines: lines that describe the data.
    """

    cells: list[SweepRun]
    derived: dict[str, float]
    lines: list[str]


def plan_study(request: GivenSettings, warn: Callable[[str], None]) -> list[SweepRun]:
    """Expand settings into runs as a sweep does, but with the defaults of a study.

    Raises:
      InputError: a setting is wrong or has no effect, or an algorithm cannot be measured.
    """
    study = request.take(StudySettings)
    study.check()
    lists = {name: request.values[name] for name in plan.LISTED if name in request.present}
    of_datasets = _choose_defaults(DEFAULTS | {"algorithm": Settings.algorithm} | lists, request.grids, study)
    first, *further = of_datasets.values()
    defaults = DEFAULTS | {name: x for name, x in first.items() if all(values.get(name) == x for values in further)}
    common = shared_settings(request.values)
    optional = request.inherited | defaults.keys() - lists.keys()
    if study.target_error and lists.get("rounds") in ("0", ["0"]):
        del lists["rounds"]
    shared = read_rules(defaults | lists)
    sweep = request.take(plan.SweepSettings)
    grids = [grid._replace(lists=read_rules(grid.lists)) for grid in request.grids]
    check_distinct([shared, *(grid.lists for grid in grids)])
    with pin_presets(request.presets):
        runs = plan.plan_runs(shared, common, sweep, optional, warn=warn, grids=grids)
    if len({*map(str, of_datasets.values())}) > 1:
        runs = plan.make_runs((_apply_defaults(run, of_datasets, lists), run.grid) for run in runs)
    for run in runs:
        _check_run(run, lists, study)
    for text in _describe_unused(runs, lists, optional):
        warn(text)
    if "step_sizes" in request.present - request.inherited - {*plan.LISTED} and not any(
        is_tuned(run, study) for run in runs
    ):
        raise InputError("--step_sizes is used only with --target_error and without --learning_rate")
    clocks = {run.settings.clock for run in runs}
    if any("+" in clock for clock in clocks) or (study.cost == "seconds" and "" in clocks):
        raise InputError("simulated time in a study needs exactly one hardware profile, such as --clock=phones:1")
    return runs


def _check_run(run: SweepRun, lists: dict[str, Any], study: StudySettings) -> None:
    name = run.settings.algorithm
    check_algorithm(name)
    if "l1_penalty" in _find_ignored(run, lists):
        raise InputError(f"{name} has no proximal step for --l1_penalty; use {describe_setting_users('l1_penalty')}")
    if (ranges := [*find_ranges(run, study)]) and not study.target_error:
        raise InputError(f"a range for --{ranges[0]} needs --target_error, for which it is tuned")
    if len(ranges) > _MOST_TUNED:
        raise InputError(f"a study tunes at most {_MOST_TUNED} settings together, but got {', '.join(ranges)}")


def _find_ignored(run: SweepRun, lists: dict[str, Any]) -> list[str]:
    """Return the conditions of a study, such as lost messages, that the algorithm of a run cannot apply."""
    lists = lists | {**run.grid.lists}
    unused = [
        name for name in lists if run.values[name] is None and name not in ("mixing", *list_parameter_fields(Settings))
    ]
    escapes = partial(escapes_condition, run.settings.algorithm)
    return [name for name in unused if all(escapes(name, text) for text in split_list(lists[name]))]


def _describe_unused(runs: list[SweepRun], lists: dict[str, Any], optional: Collection[str]) -> Iterator[str]:
    """Yield warnings about settings that no run uses, and about conditions that some algorithms cannot apply."""
    names = sorted(lists.keys() - {*optional, *ABSENT})
    if unused := [f"--{name}" for name in names if all(run.values[name] is None for run in runs)]:
        yield f"not used: {', '.join(unused)}"
    for algorithm, name in sorted(
        {(run.settings.algorithm, name) for run in runs for name in _find_ignored(run, lists)}
    ):
        yield f"{algorithm} cannot apply --{name}, so it runs with {ABSENT[name]}"


def _apply_defaults(run: SweepRun, of_datasets: dict[str, dict[str, str]], lists: dict[str, Any]) -> Record:
    """Give a run the defaults of its own dataset, if these differ between the datasets of a study."""
    defaults = of_datasets.get(run.settings.dataset, {})
    names = {*lists, *run.grid.lists}
    values = {name: plan.LISTED[name].parse(text) for name, text in defaults.items() if name not in names}
    return drop_unused_settings(imply_again(dataclasses.replace(run.settings, **values)), names)


def _choose_defaults(lists: dict[str, Any], grids: Sequence[Grid], study: StudySettings) -> dict[str, dict[str, str]]:
    """Return, for each dataset, the defaults that depend on it, on the target, the models and the algorithms."""
    datasets, algorithms, models = (
        [spec for grid in grids or [Grid({})] for spec in split_list(grid.lists.get(name, lists[name]))]
        for name in ("dataset", "algorithm", "models")
    )
    for grid in grids:
        with blaming(grid.name):
            for spec in grid.lists.get("algorithm", ()):
                check_algorithm(spec)
    defaults = {"rounds": "10000"} if study.target_error else {}
    is_precise = study.target_error or any(all(map(is_convex, spec.split("+"))) for spec in models)
    if is_precise:
        defaults["precision"] = "float64"
    entries = [ALGORITHMS.parse(spec).entry for spec in algorithms]
    one_model = all(map(has_one_model, entries))
    has_reference = any(learns_from_reference(entry) for entry in entries if "mean_model" in entry.traits)

    def choose(dataset: str) -> dict[str, str]:
        if dataset.partition(":")[0] == "quadratic":
            return {"models": "least_squares", "partition": "natural", "evaluate_on": "training"}
        # A generator makes further examples for the reference set, which is part of the objective of `distillation`.
        withholds = find_dataset(dataset).generated or has_reference or not one_model or "validation_examples" in lists
        return {} if withholds else {"evaluate_on": "training"}

    return {spec: defaults | choose(spec) for spec in datasets}


def _call_with_jax(request: GivenSettings, reporter: Reporter, function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function that needs JAX where the runs are executed; a client must not take its workers' accelerators."""
    scheduler = request.take(plan.SweepSettings).scheduler
    threads = request.values["host_devices"]
    if not scheduler:
        execution.configure_jax(Record(host_devices=threads), own_process=False, shares_run=False)
        return function(*arguments)
    with connect_cluster(
        scheduler, threads or execution.available_cores(), (), lambda files: None, reporter.warn
    ) as pool:
        return pool.call(function, *arguments)


def prepare_study(request: GivenSettings, folder: Path, reporter: Reporter) -> GivenSettings:
    """Return the request with the defaults of its folder and of its backend."""
    stored = read_plan(folder)
    contents = [stored.content] if stored.content else []
    request = restore_presets(
        request, contents, lambda variant: bool(plan_study(variant, lambda text: None)), reporter.say
    )
    if "precision" in request.present:
        return request
    precisions = {run.get("precision") for run in stored.runs.values()}
    if precisions == {"float32"}:
        reporter.say("note: this study continues in float32, in which it began")
    elif precisions != {"float64"} and not _call_with_jax(request, reporter, supports_float64):
        reporter.say("note: this study uses float32, because TPUs support float64 only in part")
    else:
        return request
    return request._replace(values=request.values | {"precision": "float32"}, present=request.present | {"precision"})


def execute_study(request: GivenSettings, folder: Path, context: Context) -> tuple[list[Curve], dict[str, Any], int]:
    """Execute the runs that `folder` lacks, and write the tables of all finished runs, even after an interruption.

    Returns:
      The curves, the contents of `summary.json`, and the exit code: 3 if a run failed or diverged, and otherwise 0.
      There are no curves while other shards have runs left.

    Raises:
      InputError: a setting or the folder is unsuitable, or all runs have failed.
    """
    study = request.take(StudySettings)
    sweep = request.take(plan.SweepSettings)
    reporter = context.reporter
    runs = plan_study(request, reporter.warn)
    course.check_comparison(runs, read_plan(folder))
    runs = _keep_stored_defaults(runs, read_plan(folder))
    context = context.place_shard(folder)
    for note in (*describe_grids(request.grids, request.present - request.inherited), *plan.describe_formulas(runs)):
        reporter.say(note)
    if folder.is_dir() and any(folder.glob("[!.]*")) and not holds_sweep(folder):
        raise InputError(f"output_dir {str(folder)!r} is not empty, and holds no study to continue; name a new folder")
    process = Record(host_devices=request.values["host_devices"], precision=plan.process_precision(runs))
    if not sweep.scheduler:
        execution.configure_jax(process, own_process=reporter.own_process, shares_run=False)
    with waiting_for("planning the runs"):
        stored = [*read_plan(folder).runs.values()]
        derives = not study.target_error and not all(run.settings.learning_rate and run.settings.rounds for run in runs)
        if derives and not _is_finished(runs, stored, Inventory(folder, context.mirror)):
            drafts = _call_with_jax(request, reporter, plan_curves, runs, study)
        else:
            if derives:  # no worker is needed, so none is waited for
                execution.configure_jax(process, own_process=reporter.own_process, shares_run=False)
            drafts = plan_curves(runs, study)
        planned = [_name_runs(_keep_derived(curve, stored), study) for curve in drafts]
    runs = [run for curve in planned for run in curve.cells]
    job = StudyJob(study, sweep.runs_at_once)
    try:
        code, store = course.execute(runs, folder, request, sweep, context, job=job)
    except InputError:  # which must leave the folder as it is
        raise
    except BaseException:
        # Another shard may be writing the complete tables, and a bucket may have more runs than its local copy.
        copied = {path.parent.name for path in folder.glob("cells/*/devices.json")}
        if context.shard.total == 1 and Inventory(folder, context.mirror).list_finished() <= copied:
            _write_tables(folder, *_collect_curves(planned, study, folder, reporter.command))
        raise
    if waiting := store.count_waiting():
        reporter.say(f"the last shard to end writes the tables; others have {format_count(waiting, 'run')} left")
        return [], {}, code
    names = {run.name: stored.name for run, stored in zip(runs, store.cells, strict=True)}
    planned = [curve._replace(cells=[run._replace(name=names[run.name]) for run in curve.cells]) for curve in planned]
    with store.reading_runs():
        curves, summary = _collect_curves(planned, study, folder, reporter.command)
    _write_tables(folder, curves, summary)
    if not curves:
        reason = json.loads(min(folder.glob("failed/*.json")).read_text("utf-8"))["reason"]
        raise InputError(f"no configuration has finished, because a run failed: {reason}")
    return curves, summary, code


def _keep_stored_defaults(runs: Sequence[SweepRun], stored: StoredPlan) -> list[SweepRun]:
    """Give the runs the defaults with which a stored study began, before step sizes are derived from them."""
    unnamed = {name: values | {"study_settings": None} for name, values in stored.runs.items()}
    return keep_defaults(runs, unnamed, stored.content)


def _name_before_study(values: dict[str, Any]) -> str:
    """Return the name of a run without what `_name_runs` adds, and without digests, which an upgrade may change."""
    values = {name: mask_formula(value) for name, value in values.items()}
    return plan.hashed_run_name(values | {"study_settings": None, "target_accuracy": None, "include": None})


def _is_finished(runs: Sequence[SweepRun], stored: list[dict[str, Any]], inventory: Inventory) -> bool:
    """Return whether a folder has planned all these runs as `stored`, and has finished all that it has planned."""
    names = {_name_before_study(run.values) for run in runs}
    return names <= {*map(_name_before_study, stored)} and len(inventory.list_finished()) >= len(stored)


def _keep_derived(curve: PlannedCurve, stored: list[dict[str, Any]]) -> PlannedCurve:
    """Give further seeds of a stored curve the step size and the rounds that were derived for its first seeds."""
    if not curve.derived:
        return curve
    names = {_name_before_study(run.values) for run in curve.cells}
    for values in stored:
        texts = dict(part.partition("=")[::2] for part in values.get("study_settings", "").split())
        if _name_before_study(values) in names and curve.derived.keys() <= texts.keys():
            derived = {name: plan.LISTED[name].parse(texts[name]) for name in curve.derived}
            runs = [run._replace(settings=dataclasses.replace(run.settings, **derived)) for run in curve.cells]
            return curve._replace(cells=runs, derived=derived)
    return curve


def _name_runs(curve: PlannedCurve, study: StudySettings) -> PlannedCurve:
    """Make the names of runs depend on the settings of the study, so that a folder cannot mix two studies."""
    values = {name: value for name, value in vars(study).items() if value != getattr(StudySettings, name)}
    values |= {name: rule.identity.digest for name, rule in find_rules(curve.cells[0]).items() if rule.identity}
    text = " ".join(f"{name}={value}" for name, value in (values | curve.derived).items() if name not in _OF_REPORT)
    runs = [run._replace(values=run.values | {"study_settings": text or "defaults"}) for run in curve.cells]
    return curve._replace(
        cells=[run._replace(name=plan.hashed_run_name(run.values) + plan.split_copy(run.name)[1]) for run in runs]
    )


@waiting_for("writing the tables")
def _collect_curves(
    planned: Sequence[PlannedCurve], study: StudySettings, folder: Path, command: str
) -> tuple[list[Curve], dict[str, Any]]:
    curves = []
    for runs, derived, _ in planned:
        paths = [folder / "cells" / run.name for run in runs]
        if all(path.is_dir() for path in paths):
            curves.append(assemble_curve(runs, _label_curve(runs[0]), derived, study, [*map(read_measured, paths)]))
    summary = {"command": command, **_summarize_study(curves, len(planned), study)}
    return curves, summary


@waiting_for("writing the tables")
def _write_tables(folder: Path, curves: list[Curve], summary: dict[str, Any]) -> None:
    if curves:
        tables.write_tables(folder, curves, summary)


def _preset_rate(run: SweepRun, study: StudySettings) -> SweepRun:
    """Spare a run whose step size will be searched the computation of the default step size."""
    return run._replace(settings=dataclasses.replace(run.settings, learning_rate=1.0)) if is_tuned(run, study) else run


def _label_curve(run: SweepRun) -> str:
    return ", ".join(part for part in run.label.split(", ") if not part.startswith("seed=")) or run.settings.algorithm


def plan_curves(
    cells: Sequence[SweepRun], study: StudySettings, describe_data: Callable[[Experiment], list[str]] | None = None
) -> list[PlannedCurve]:
    """Group the runs that differ only in their seed; each group will give one convergence curve.

    The runs are checked, and `learning_rate` and `rounds` are derived from theory where they are 0.

    Args:
      cells: all runs of the study.
      study: settings of the study.
      describe_data: returns a description of an experiment's data, as lines.

    Raises:
      InputError: a setting is wrong or cannot be derived, or fewer than two measured rounds lie in `--window`.
    """
    groups = [[cells[i] for i in indices] for indices in group_differing_in(cells, "seed")]
    if study.target_error:
        fit_window(np.ones(1), study.window)  # refuses a malformed window before any run
        return [PlannedCurve([_preset_rate(run, study) for run in runs], {}, []) for runs in groups]
    curves = [PlannedCurve(*prepare_curve(_evaluate_early(runs, study), describe_data)) for runs in groups]
    for curve in curves:
        points = measured_rounds(curve.cells[0].settings, study.points)
        first, last = fit_window(points, study.window)
        if ((points >= first) & (points <= last)).sum() < 2:
            raise InputError(
                f"fits need two measured rounds from {first} to {last}; increase --points or give another --window"
            )
    return curves


def _evaluate_early(runs: list[SweepRun], study: StudySettings) -> list[SweepRun]:
    """Evaluate the formulas of runs whose step size or rounds are derived; the workers evaluate all others."""
    if runs[0].settings.learning_rate and runs[0].settings.rounds:
        return runs
    return [apply_rules(run, study, make_device_mesh(jax.local_devices()[:1]))[0] for run in runs]


def has_diverged(curve: Curve) -> bool:
    """Return whether the final objective of any seed is not finite."""
    return not np.isfinite(curve.values["objective"][:, -1]).all()


def _summarize_study(curves: Sequence[Curve], planned: int, study: StudySettings) -> dict[str, Any]:
    """Return the contents of `summary.json`, except for the command."""
    return {
        "curves_planned": planned,
        "target_error": study.target_error,
        **records.describe_environment(),
        "curves": [
            {
                "label": curve.label,
                "flags": curve.cells[0].settings.values()
                | find_rules(curve.cells[0])
                | ({"learning_rate": 0.0} if is_tuned(curve.cells[0], study) else {}),
                "seeds": [cell.settings.seed for cell in curve.cells],
                "window": fit_window(curve.rounds, study.window),
                "final": {name: values[:, -1].tolist() for name, values in curve.values.items()},
                "reached": reached_solution(curve.cells[0], curve.values["distance_to_solution"][:, -1]),
                "floors": {name: find_resolution(curve, name) for name in QUANTITIES},
                "slopes": fit_slopes(curve, fit_window(curve.rounds, study.window)),
                **curve.facts,
            }
            for curve in curves
        ],
        "dependence": [] if study.target_error else fit_dependence(curves),
    }
