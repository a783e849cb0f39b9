"""Runs of a sweep: for each grid, the Cartesian product of its lists of settings, without excluded combinations."""

import dataclasses
import itertools
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from ddjax.algorithms import ALGORITHMS
from ddjax.backend.host import available_host_memory
from ddjax.backend.limits import MOST_GPUS, MOST_RUNS, MOST_SHARDS, check_count
from ddjax.backend.memo import Memo, share_results
from ddjax.errors import InputError, unknown_name_error, warn_user
from ddjax.experiments.construction.rules import Sources, decide, imply_again
from ddjax.experiments.sweep_runs import BUILTIN_LISTED, LISTED, SweepRun, hashed_run_name, used_values
from ddjax.experiments.sweep_runs import split_copy as split_copy  # for the users of this module
from ddjax.learning import TASKS
from ddjax.schedules import is_complete_schedule
from ddjax.settings.checks import drop_unused_settings, unmet_conditions
from ddjax.settings.device_counts import describe_formula, find_common_size, list_formulas
from ddjax.settings.fields import Deferred, Field, Sweep, builtin_fields, setting, stored_name
from ddjax.settings.functions import find_metrics
from ddjax.settings.grids import (
    FORMULAS,
    LABEL,
    Grid,
    blaming,
    format_formulas,
    is_excluded,
    split_formulas,
    split_values,
)
from ddjax.settings.measurements import MEASUREMENTS
from ddjax.settings.parameters import (
    ADDED_SETTINGS,
    list_selected_entries,
    select_parameters,
)
from ddjax.settings.record import DEFAULTS, Record, mark_given
from ddjax.settings.settings import Settings
from ddjax.settings.titles import format_value
from ddjax.settings.usage import describe_setting_users
from ddjax.simulation.summaries import ADDITIONAL_METRICS
from ddjax.text import install_hint

COSTS_TO_TARGET = ("rounds_to_target", "bytes_to_target", "seconds_to_target")
_sweep = partial(setting, section="The sweep")


@dataclasses.dataclass(frozen=True, kw_only=True)
class SweepSettings:
    """Settings of a sweep as a whole."""

    seeds: int = _sweep(
        1,
        "Number of seeds per configuration, counted up from --seed. Alternatively, list the seeds in --seed.",
        is_main=True,
    )
    grid: tuple[str, ...] = _sweep(
        (),
        'Settings for a part of the sweep, as in "algorithm=fedavg local_steps=4,16"; repeat it for each part. A grid '
        "overrides the flags before it, and label=TEXT names it in tables and legends. After the grids, --algorithm "
        "selects grids, and any other flag overrides them all. An empty grid discards the grids before it.",
    )
    zip: tuple[str, ...] = _sweep(
        (), "Flags whose lists are paired by position, as in devices,rounds; --grid is easier to edit."
    )
    exclude: tuple[str, ...] = _sweep((), "Runs to leave out, as in algorithm=dsgd,devices=1024; may be repeated.")
    output_dir: str = _sweep(
        "",
        "Folder or URL of a new sweep, or of one to continue; default runs/sweep-<hash>. "
        "Tuning runs go into a second folder, whose name ends in -trials.",
        is_main=True,
    )
    shard: str = _sweep(
        "0/1",
        "Share of the sweep for this process, as i/n or auto. n processes use the same folder, and divide the runs by "
        "their estimated work; i is counted from 0. auto takes i and n from a Slurm array job or from jax.distributed.",
    )
    scheduler: str = _sweep(
        "",
        "HOST:PORT of a Dask scheduler whose workers execute the runs (start each worker with `dask worker HOST:PORT "
        f"--memory-limit=0`), or local. To install Dask, {install_hint('dask')}.",
    )
    select: str = _sweep(
        "",
        "Metric by which to tune hyperparameters, as in accuracy_mean@validation. The sweep selects the best "
        "configuration of each algorithm on validation data, and evaluates only the selected configurations on the "
        "test set. It tunes separately for each value of --algorithm and of the flags in the sections 'Data', "
        "'Devices and network' and 'Privacy'; all other lists are hyperparameters. rounds_to_target, bytes_to_target "
        "and seconds_to_target select the configuration that reaches the highest --target_accuracy at the least cost.",
    )
    select_per: str = _sweep(
        "",
        "Comma-separated names of further flags, such as consensus, for whose values --select tunes separately.",
        separator=",",
    )
    select_megabytes: str = _sweep(
        "",
        "Comma-separated communication budgets in MB, for each of which hyperparameters are tuned; default 1, 2, 5, "
        "10, …. Hyperparameters are also tuned for unlimited communication; inf asks for only that.",
        separator=",",
    )
    trials: int = _sweep(0, "Number of hyperparameter trials for each algorithm, drawn at random; 0 for all.")
    trial_seeds: int = _sweep(
        0, "Number of seeds with which each hyperparameter trial runs; 0 for all seeds of the sweep."
    )
    runs_at_once: int = _sweep(
        0,
        "Largest number of runs that a core or accelerator trains together as one batch, which changes results by "
        "rounding; 0 chooses the number, and 1 keeps each run on one core, with the same bits as ddjax train "
        "--host_devices=1.",
        minimum=0,
    )
    all_accelerators: bool = _sweep(
        False,
        "Whether every run uses all accelerators or cores of its process, as in ddjax train. Otherwise, a run gets "
        "several only if it does not fit on one, or if the sweep then ends sooner.",
    )
    dry_run: bool = _sweep(
        False,
        "Whether to only check the settings and print the plan: the batches and shards, and the memory and disk space "
        "to request. Nothing is trained or written.",
        is_main=True,
    )
    gpus: int = _sweep(
        0,
        "Number of GPUs of each process for which --dry_run plans; by default, it plans for this machine.",
        minimum=0,
        maximum=MOST_GPUS,
    )
    gpu_gigabytes: float = _sweep(0.0, "Memory of each of the --gpus, in GB of 10⁹ bytes.", minimum=0, maximum=2000)
    checkpoint_minutes: float = _sweep(
        Settings.checkpoint_minutes,
        "Minutes after which each active run writes its next checkpoint; with 0, only a signal makes it write one.",
        minimum=0,
    )
    model_megabytes: int = _sweep(
        0,
        "Limit in MB on the trained models that each run keeps, for load_run and predict. Hyperparameter trials keep "
        "none.",
        minimum=0,
    )

    def check(self) -> None:
        """Raise `InputError` if a number is out of bounds, or if two settings contradict each other."""
        for name, field in builtin_fields(self).items():
            if field.minimum is not None:
                field.check(getattr(self, name))
        if (self.gpus or self.gpu_gigabytes) and not self.dry_run:
            raise InputError("--gpus and --gpu_gigabytes need --dry_run, because a real sweep finds its own GPUs")
        if bool(self.gpus) != bool(self.gpu_gigabytes):
            raise InputError("give both the number of GPUs and the memory of one, as in --gpus=4 --gpu_gigabytes=80")
        if self.all_accelerators and self.runs_at_once > 1:
            raise InputError("with --all_accelerators, runs are trained one at a time; leave out --runs_at_once")


WHOLE = {name: field for name, field in builtin_fields(Settings).items() if field.sweep is Sweep.WHOLE}


def list_fields() -> dict[str, Field]:
    """Return name → definition for the sweep flags that correspond to the fields of `Settings`.

    Most of these flags accept a comma-separated list of values. The others take one value for the whole sweep.
    """
    lists = {name: dataclasses.replace(field, kind=str, default=str(field.default)) for name, field in LISTED.items()}
    return {
        name: dataclasses.replace(field, section=f"{field.section} (comma-separated lists)")
        for name, field in (lists | WHOLE | lists).items()
    }


def sweep_fields() -> dict[str, Field]:
    """Return all flags of a sweep."""
    return builtin_fields(SweepSettings) | list_fields()


def plan_runs(
    lists: Mapping[str, str | Sequence[str]],
    common: Mapping[str, Any],
    sweep: SweepSettings,
    inherited: Collection[str] = (),
    *,
    warn: Callable[[str], None] = warn_user,
    grids: Sequence[Grid] = (),
    from_file: Collection[str] = (),
) -> list[SweepRun]:
    """Expand lists of setting values into the distinct runs of a sweep, ordered so that the seed changes fastest.

    Runs that differ only in settings that they do not use are merged: `--algorithm=local,dsgd --topology=ring,torus`
    makes three runs, because `local` uses no topology. An algorithm is left out under privacy or an attack that it
    cannot apply.

    Args:
      lists: setting → its values as texts, or one text that separates them by commas.
      common: settings of the sweep as a whole, such as `target_accuracy`, by name.
      sweep: options of the sweep, of which `seeds`, `zip` and `exclude` are used here.
      inherited: settings from a flag file, which are accepted even if no run uses them.
      warn: function that is told which algorithms cannot apply a condition.
      grids: parts of the sweep, each of which overrides `lists`.
      from_file: settings that only a flag file gives.

    Raises:
      InputError: a value in `lists`, `--zip` or `--exclude` is invalid, all runs are excluded or left out, or a
        setting in `lists` is used by no run.
    """
    texts = {name: split_values(LISTED[name], text) for name, text in lists.items()}
    seeds = _expand_seeds(texts.pop("seed", ["0"]), sweep.seeds)
    grids = grids or [Grid({})]
    exclusions = _parse_exclusions(sweep.exclude, [texts, *(grid.lists for grid in grids)])
    common = {name: value for name, value in common.items() if value != DEFAULTS[name]}

    def decide_run(values: Mapping[str, Any]) -> Record:
        return decide(Sources(mark_given({**common, **values}, from_file), values, checks_formulas=False))

    combinations = _expand_grids(grids, texts, seeds, sweep.zip, inherited, decide_run)
    candidates, applicable, unmet, matched = _apply_exclusions(combinations, exclusions)
    _check_exclusions_match(exclusions, matched, texts, grids)
    if not candidates:
        raise InputError("this sweep has no runs: all are excluded")
    runs = make_runs(candidates)
    _check_used(texts.keys() - set(inherited), [run.values for run in runs])
    for grid in grids:
        if grid.label and not any(run.grid.label == grid.label for run in runs):
            warn(f"{grid.name} has only runs that are excluded, so its label is not used")
    if len(applicable) == len(candidates):
        return runs
    left_out = _describe_unmet(unmet)
    if not applicable:
        raise InputError(f"this sweep has no runs: {'; '.join(left_out) or 'all are excluded'}")
    for text in left_out:
        warn(f"{text}, so these runs are left out")
    return make_runs(applicable)


class _Combinations(NamedTuple):
    """The combinations of settings that `--exclude` leaves.

    Attributes:
      candidates: the settings and the grid of each.
      applicable: those of the `candidates` whose algorithm can apply their privacy and their attack.
      unmet: algorithm, setting and value, for each such condition that the user must be told about.
      matched: the values of `--exclude` that match some combination.
    """

    candidates: list[tuple[Record, Grid]]
    applicable: list[tuple[Record, Grid]]
    unmet: list[tuple[str, str, Any]]
    matched: set[str]


def _apply_exclusions(
    combinations: Iterable[tuple[Grid, Record, dict[str, Any]]], exclusions: Mapping[str, dict[str, Any]]
) -> _Combinations:
    """Sort the results of `_expand_grids` by the results of `_parse_exclusions`."""
    result = _Combinations([], [], [], set())
    for grid, settings, conditions in combinations:
        values = used_values(settings) if exclusions else {}
        formulas = _list_used_formulas(grid, values).items()
        requested = (values | conditions).items()
        matches = {text for text, exclusion in exclusions.items() if exclusion.items() - formulas <= requested}
        result.matched.update(matches)
        if any(exclusions[text].items() - formulas <= values.items() for text in matches):
            continue
        pair = settings, grid
        result.candidates.append(pair)
        if not conditions:
            result.applicable.append(pair)
        elif not matches:  # a user who has excluded the condition needs no warning about it
            result.unmet.extend((settings.algorithm, name, value) for name, value in conditions.items())
    return result


def _list_used_formulas(grid: Grid, values: Mapping[str, Any]) -> dict[str, str]:
    return {name: text for name, text in grid.formulas.items() if values.get(name) is not None}


def _check_exclusions_match(
    exclusions: Mapping[str, dict[str, Any]],
    matched: Collection[str],
    shared: Mapping[str, list[str]],
    grids: Sequence[Grid],
) -> None:
    """Refuse an exclusion without effect, unless its algorithm is not in the sweep, as with that of a flag file."""
    shared_algorithms = shared.get("algorithm", [LISTED["algorithm"].default])
    algorithms = {name for grid in grids for name in grid.lists.get("algorithm", shared_algorithms)}
    for text, exclusion in exclusions.items():
        concerns_sweep = "algorithm" not in exclusion or exclusion["algorithm"] in algorithms
        if concerns_sweep and text not in matched:
            raise InputError(f"--exclude={text} matches no run of this sweep")


def _expand_grids(
    grids: Sequence[Grid],
    shared: dict[str, list[str]],
    seeds: list[str],
    zips: Sequence[str],
    inherited: Collection[str],
    decide_run: Callable[[Mapping[str, Any]], Record],
) -> Iterator[tuple[Grid, Record, dict[str, Any]]]:
    """Yield each combination's grid, its settings, and the privacy or the attack that its algorithm cannot apply."""
    datasets = Memo(available_host_memory() / 8)  # some defaults depend on the data
    fields = dict(LISTED.items())
    for name, axis in shared.items():  # so that no grid is blamed for a shared value
        for text in axis:
            fields[name].parse(text)
    claimed = _list_claimed_settings([shared, *(grid.lists for grid in grids)])
    count = 0
    for grid in grids:
        lists = _merge_lists(shared, grid, fields)
        if "devices" not in lists and (size := find_common_size(lists.get("topology", ()))):
            lists = lists | {"devices": [str(size)]}  # also for the generated graphs with which a file is compared
        used = []
        with blaming(grid.name):
            axes = _grid_axes(lists, zips)
            count += len(seeds) * math.prod(map(len, axes))
            check_count(count, MOST_RUNS, "combinations of settings and seeds", "list fewer values or seeds")
            for point in itertools.product(*axes):
                texts = {name: text for part in (*point, {"seed": seeds[0]}) for name, text in part.items()}
                values = _parse_point(texts, fields, claimed - grid.lists.keys())
                with share_results(datasets):
                    settings = decide_run(values)
                if conditions := {name: getattr(settings, name) for name in unmet_conditions(settings)}:
                    cleared: dict[str, Any] = dict.fromkeys(conditions)
                    settings = dataclasses.replace(settings, **cleared)
                    settings = drop_unused_settings(settings, values)  # such as `delta`
                if grid.lists:
                    used.append(used_values(settings))
                with_formulas = grid._replace(formulas=list_formulas(Record().update(mark_given(values))))
                for seed in seeds:  # no default depends on the seed
                    yield with_formulas, dataclasses.replace(settings, seed=fields["seed"].parse(seed)), conditions
            if not grid.overridden:
                _check_used(grid.lists.keys() - set(inherited) - _list_scheduled(grid), used, strict=True)


def _list_claimed_settings(parts: Iterable[Mapping[str, Sequence[str]]]) -> set[str]:
    """Return the settings of `add_setting` that an algorithm or a mixer in these lists takes."""
    choices = {(name, text) for lists in parts for name, texts in lists.items() for text in texts}
    entries = [entry for name, text in choices for entry, _ in list_selected_entries({name: text})]
    return ADDED_SETTINGS.keys() & {name for entry in entries for name in entry.settings.values()}


def _merge_lists(shared: dict[str, list[str]], grid: Grid, fields: dict[str, Field]) -> dict[str, list[str]]:
    """Return the lists of a grid, and the shared lists that it neither overrides nor rules out."""
    if not grid.lists:
        return shared
    replaced = {fields[name].excludes for name in grid.lists if is_excluded(name, shared, fields)}
    lists = {name: texts for name, texts in shared.items() if name not in replaced}
    lists |= {name: split_values(fields[name], texts) for name, texts in grid.lists.items()}
    return {name: lists[name] for name in fields if name in lists}  # this order determines that of the runs


def _list_scheduled(grid: Grid) -> set[str]:
    """Return the step sizes that a grid replaces by Optax schedules; it lists them only to override shared values."""
    return {
        name.removesuffix("_schedule")
        for name, specs in grid.lists.items()
        if name.endswith("_schedule") and name in BUILTIN_LISTED and all(map(is_complete_schedule, specs))
    }


def _parse_point(texts: Mapping[str, str], fields: Mapping[str, Field], claimed: Collection[str]) -> dict[str, Any]:
    """Parse the values of one run, with the types that its algorithm and its mixer give them.

    The `claimed` names are settings of `add_setting` that some run takes. They reach no other run, although a later
    version of ddjax may have given such a name a meaning there.
    """
    fields = {**fields, **builtin_fields(Settings)}
    fields |= {field.name: field for field in select_parameters(Settings, texts).values()}
    entries = list_selected_entries({"algorithm": Settings.algorithm, **texts})
    foreign = {*claimed}.difference(*(entry.settings.values() for entry, _ in entries))
    return {name: fields[name].parse(text) for name, text in texts.items() if name not in foreign}


def _check_used(names: Iterable[str], runs: Sequence[Mapping[str, Any]], strict: bool = False) -> None:
    """Refuse a setting that no run uses; unless `strict`, exempt those that are meant for several algorithms."""
    for name in sorted(names):
        is_exempt = LISTED[name].idle_warning or (not strict and LISTED[name].shared)
        if not is_exempt and all(values[name] is None for values in runs):
            message = f"no run uses --{name}"
            if users := describe_setting_users(name):
                message += f"; it belongs to {users}"
            raise InputError(message)


def _describe_unmet(unmet: list[tuple[str, str, Any]]) -> list[str]:
    """Say which algorithms cannot apply which values of a setting, in one text for all with the same values."""
    values: dict[tuple[str, str], dict[str, None]] = {}
    for algorithm, name, value in unmet:
        values.setdefault((algorithm, name), {})[str(value).removesuffix(".0")] = None
    algorithms: dict[str, list[str]] = {}
    for (algorithm, name), texts in values.items():
        algorithms.setdefault(f"--{LISTED[name].flag} ({', '.join(texts)})", []).append(algorithm)
    return [f"{', '.join(names)} cannot apply {condition}" for condition, names in algorithms.items()]


def runs_from_settings(settings_list: Iterable[Record]) -> list[SweepRun]:
    """Make one run per distinct item of `settings_list`, with labels that tell the runs apart."""
    return make_runs((imply_again(settings), Grid({})) for settings in settings_list)


def change_runs(runs: Iterable[SweepRun], **changes: Any) -> list[SweepRun]:
    """Return the distinct runs that result from changing these settings in each run."""
    return make_runs((dataclasses.replace(run.settings, **changes), run.grid) for run in runs)


def make_runs(pairs: Iterable[tuple[Record, Grid]]) -> list[SweepRun]:
    """Make one run per distinct settings, label and formulas; further runs with one name get a number, as in `.2`."""
    labels: dict[str, set[tuple[str, str]]] = {}
    runs = []
    for settings, grid in pairs:
        values = used_values(settings)
        name = hashed_run_name(values)
        seen = labels.setdefault(name, set())
        grid = grid._replace(formulas=_list_used_formulas(grid, values))
        if (annotations := (grid.label, format_formulas(grid.formulas))) in seen:
            continue
        seen.add(annotations)
        if len(seen) > 1:
            name += f".{len(seen)}"
        runs.append(SweepRun(name, "", settings, values, grid))
    if any(run.grid.label for run in runs):
        runs = [run._replace(values=run.values | {LABEL: run.grid.label or None}) for run in runs]
    if any(run.grid.formulas for run in runs):
        runs = [
            run._replace(values=run.values | {FORMULAS: format_formulas(run.grid.formulas) or None}) for run in runs
        ]
    return _label_runs(runs)


def describe_formulas(runs: Sequence[SweepRun]) -> list[str]:
    """Say which values each formula in `N` has in these runs."""
    values: dict[tuple[str, str], dict[int, Any]] = {}
    for run in runs:
        for name, text in run.grid.formulas.items():
            values.setdefault((name, text), {})[run.settings.devices] = run.values[name]
    return [describe_formula(name, text, numbers) for (name, text), numbers in values.items()]


def _expand_seeds(listed: list[str], count: int) -> list[str]:
    if count == 1:
        return listed
    if len(listed) > 1:
        raise InputError("give --seeds or a list in --seed, not both")
    if not listed[0].isdecimal() or count < 1:
        raise InputError(f"--seeds takes a positive number, and --seed the first seed, got {count} and {listed[0]!r}")
    check_count(count, MOST_RUNS, "seeds", "lower --seeds")
    return [str(int(listed[0]) + number) for number in range(count)]


def process_precision(cells: Iterable[SweepRun]) -> str:
    """Return the precision with which to start JAX for these runs: float64 if they use it, otherwise float32.

    Raises:
      InputError: only some of the runs use float64, which JAX enables for the whole process.
    """
    precisions = {run.settings.precision for run in cells}
    if "float64" not in precisions:
        return "float32"
    if len(precisions) > 1:
        raise InputError(
            f"all runs of a process must use float64 if one of them does, got {', '.join(sorted(precisions))}"
        )
    return "float64"


def parse_shard(text: str) -> tuple[int, int]:
    """Parse `--shard` into the shard's number and the number of shards; raise `InputError` if it is malformed."""
    number, _, count = text.partition("/")
    if not (number.isdecimal() and count.isdecimal() and float(number) < float(count)):
        raise InputError(f"shard must be i/n with i from 0 to n - 1, as in 0/4, or auto, got {text!r}")
    if float(count) > MOST_SHARDS:
        raise InputError(f"--shard={text} exceeds the limit of {MOST_SHARDS:,} shards; give a smaller n in i/n")
    return int(number), int(count)


def check_scheduler(settings: SweepSettings, host_devices: int) -> None:
    """Raise `InputError` if `--scheduler` is combined with a setting that does not apply to a cluster."""
    if settings.scheduler and (settings.shard == "auto" or parse_shard(settings.shard)[1] > 1):
        raise InputError("--shard is for processes that share a folder; with --scheduler, leave --shard out")
    if settings.scheduler not in ("", "local") and host_devices:
        raise InputError(
            "--host_devices is only for this machine; `dask worker --nthreads` sets how many runs a worker executes "
            "at the same time"
        )


def selection_column(sweep: SweepSettings, cells: Sequence[SweepRun]) -> str:
    """Return the metric column by which `--select` tunes hyperparameters; empty if `--select` is not given.

    Raises:
      InputError: `--select` is not `COLUMN@validation`, there are no validation examples, or another setting needs
        `--select` or conflicts with it.
    """
    if not sweep.select:
        for name in ("select_per", "select_megabytes", "trials", "trial_seeds"):
            if getattr(sweep, name):
                raise InputError(f"--{name} is only for a sweep that selects settings; give --select, too")
        return ""
    column, _, data = sweep.select.partition("@")
    own_metrics = [find_metrics(run.settings, MEASUREMENTS) for run in cells]
    measures = _list_selection_columns(own_metrics)
    if data != "validation":
        raise InputError(
            f"--select={sweep.select} must end with @validation, as in accuracy_mean@validation: if settings are "
            "selected on the test set, the test scores are too optimistic"
        )
    if column not in measures:
        raise unknown_name_error("column to select by", column, measures)
    if column in COSTS_TO_TARGET and not cells[0].settings.target_accuracies():
        raise InputError(f"--select={sweep.select} needs --target_accuracy")
    clocks = {run.settings.clock for run in cells}
    if column == "seconds_to_target" and any(not clock or "+" in clock for clock in clocks):
        raise InputError(f"--select={sweep.select} needs one hardware profile for all runs, such as --clock=phones:1")
    if any(not run.settings.validation_examples for run in cells):
        raise InputError(
            "--select tunes settings on validation data; set the number of its examples with --validation_examples"
        )
    if any(run.settings.evaluate_on != "test" for run in cells):
        raise InputError("--select sets --evaluate_on by itself; leave --evaluate_on out")
    budgets = parse_byte_budgets(sweep)
    chosen = column.rpartition("_")[0]
    if chosen in MEASUREMENTS and chosen not in own_metrics[0]:
        if any(chosen not in run.settings.metrics.split("+") for run in cells):
            raise InputError(f"--select={sweep.select} needs --metrics={chosen}")
        if any(math.isfinite(budget) for budget in budgets):
            raise InputError(
                f"{column} is measured only after the last round, so it cannot select settings for --select_megabytes"
            )
    for name in ("trials", "trial_seeds"):
        if getattr(sweep, name) < 0:
            raise InputError(f"--{name} must be at least 0, got {getattr(sweep, name)}")
    return column


def _list_selection_columns(own_metrics: Sequence[Mapping[str, Any]]) -> list[str]:
    """List the columns that `--select` accepts, given the user's metrics of each run."""
    columns = [f"{metric}_{kind}" for metric in TASKS for kind in ("mean", "min", "max", "average_model")]
    columns += [f"ensemble_{metric}" for metric in TASKS]
    columns += [f"{name}_{kind}" for name in ADDITIONAL_METRICS for kind in ("mean", "min")]
    for name, metric in own_metrics[0].items():
        if all(name in metrics for metrics in own_metrics):
            worst = "min" if metric.higher_is_better else "max"
            columns += [f"{name}_mean", f"{name}_{worst}"]
    return [*columns, *COSTS_TO_TARGET]


def parse_byte_budgets(sweep: SweepSettings) -> list[float]:
    """Parse `--select_megabytes` into traffic limits in bytes, in ascending order; raise `InputError` if malformed."""
    try:
        budgets = sorted(1e6 * float(text) for text in sweep.select_megabytes.split(",") if text)
    except ValueError:
        budgets = [math.nan]
    if not all(limit > 0 for limit in budgets):
        raise InputError(
            f"--select_megabytes takes comma-separated positive numbers, as in 5,20,100, got {sweep.select_megabytes!r}"
        )
    return budgets


def _grid_axes(lists: dict[str, list[str]], zips: Iterable[str]) -> list[list[dict[str, str]]]:
    """Return the axes of the sweep's grid; each axis is a list of mappings from setting to value.

    Each setting in `lists` has its own axis, except that settings which `zips` pairs value by value share one axis.
    """
    partners: dict[str, list[str]] = {}
    for text in zips:
        names = [*map(stored_name, text.split(","))]
        for name in names:
            if name not in lists:
                raise unknown_name_error("list to zip", name, lists)
            if name in partners or names.count(name) > 1:
                raise InputError(f"--zip: {name} is zipped twice")
            partners[name] = names
        lengths = {name: len(lists[name]) for name in names}
        if len(set(lengths.values())) > 1:
            counts = " and ".join(f"{name} has {length}" for name, length in lengths.items())
            raise InputError(f"--zip={text} needs lists of the same length, but {counts} values")
    axes = []
    for name in lists:
        names = partners.get(name, [name])
        first_partner = next(candidate for candidate in lists if candidate in names)
        if name == first_partner:  # so that zipped settings get only one axis
            axes.append([dict(zip(names, texts, strict=True)) for texts in zip(*map(lists.get, names), strict=True)])
    return axes


def _parse_exclusions(texts: Iterable[str], parts: Iterable[Mapping[str, Sequence[str]]]) -> dict[str, dict[str, Any]]:
    """Parse each value of `--exclude`, which may name the formulas in the lists `parts` of the sweep."""
    formulas = {value for lists in parts for axis in lists.values() for value in axis if isinstance(value, Deferred)}
    return {text: _parse_exclusion(text, formulas) for text in texts}


def _parse_exclusion(text: str, formulas: Collection[str]) -> dict[str, Any]:
    """Parse a value of `--exclude` into setting → value; a run is excluded if it has all these values."""
    values = {}
    for part in split_formulas(text):
        name, equals, value = part.partition("=")
        if not equals:
            raise InputError(f"--exclude={text}: {part!r} is not FLAG=VALUE; repeat --exclude for further values")
        name = stored_name(name)
        if name not in LISTED:
            raise unknown_name_error("flag to exclude by", name, LISTED)
        formula = value.replace(", ", ",")
        try:
            values[name] = formula if formula in formulas else LISTED[name].parse(value)
            if name == "algorithm":
                ALGORITHMS.parse(value)
        except InputError as error:
            raise InputError(f"--exclude={text}: {error}") from None
    return values


def _label_runs(runs: list[SweepRun]) -> list[SweepRun]:
    """Label runs by the settings that vary, except for those that follow from the algorithm or the label of a grid."""

    def list_varying(group: list[SweepRun]) -> list[str]:
        formulas = {name for run in group for name in run.grid.formulas}
        stated = {*formulas, "devices"} if formulas else ()  # so that an error about a run names its formula and its N
        return [name for name in LISTED if name in stated or len({run.values[name] for run in group} - {None}) > 1]

    def title(run: SweepRun) -> str:
        if not (run.grid.lists or run.grid.name):  # the sweep has no grids
            return ""
        return run.grid.label or run.settings.algorithm

    varying = {key: list_varying([run for run in runs if title(run) == key]) for key in {*map(title, runs)}}

    def label(run: SweepRun) -> str:
        parts = [title(run)]
        for name in varying[title(run)]:
            value = run.grid.formulas.get(name, run.values[name])
            if value is None:
                continue
            if name == "algorithm":
                parts.append(str(value))
            else:
                parts.append(f"{name}={format_value(name, value) or 'default'}")
        return ", ".join(filter(None, parts)) or str(run.values["algorithm"])

    return [run._replace(label=label(run)) for run in runs]
