"""The one table of results from which all tables and figures of a report are made."""

import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.registry import CONSENSUS
from ddjax.errors import InputError
from ddjax.reports.columns import find_settings, format_setting, format_settings, read_numbers
from ddjax.reports.decided import AS_DECIDED, AUTO, name_common_values, set_decided_aside, show_decided
from ddjax.reports.measures import report_measures
from ddjax.reports.record import REMEDY, RunRecord, explain_read_errors
from ddjax.reports.sources import Source, leave_out_interrupted, read_source
from ddjax.settings.conditions import PRIVACY, is_in_force
from ddjax.settings.equal_work import check_equal_work
from ddjax.settings.grids import FORMULAS, LABEL, parse_formulas
from ddjax.settings.measurements import Measure
from ddjax.settings.titles import algorithm_title
from ddjax.simulation.summaries import find_main_metrics, find_own_scores, metric_label
from ddjax.storage.changes.trace_changes import TRACES, match_traces
from ddjax.storage.configs import read_config
from ddjax.storage.migration.results import find_unmarked_divergence
from ddjax.sweeps.tables import AUTOMATIC, FIXED, total_traffic_bytes
from ddjax.theory.wording import Fit

# Name of a column like a flag's, which tells runs apart if files or Python objects of one name had different contents.
VERSION = "input_version"
NUMBERS = "{} as run"  # name of a column with the values of a setting that some runs have as a formula
TITLE = "algorithm title"  # name of a column with the stored titles of users' algorithms
RULE_TITLE = "rule title"  # the same for users' consensus rules
# Names of columns that exist only while the sources are joined, and that no user's column is likely to have.
_SOURCE, _RUN, _INPUTS, _REVISION = "source of run", "name of run", "inputs of run", "revision of run"
_OF_LOCAL_STEPS = "local_steps", "local_epochs", "batch_size", "optimizer"
_ROUNDING = 1e-4  # relative difference up to which two results of one run count as equal


class ResultTable(NamedTuple):
    """Results of any number of sweeps and runs.

    Attributes:
      metric: metric by which devices were tested: `accuracy` or `mse`.
      about: for each sweep, its `name`, its `location` as the user gave it, the names of its planned runs
        (`cells`), and its `SweepRecord.origin`.
      names: names of the flags.
      cells: a row per attempted run, indexed by its name: `status` (done, diverged or failed), `reason`, and every flag
        as text. The row of a finished run also has final values: the metric (a mean over devices), the score of the
        `worst_device`, `disagreement`, `time`, and `megabytes` per device (see `total_traffic_bytes`), as
        well as every measured column under its name in `results.csv`.
      evaluations: a row per evaluation of a finished run: `cell` (the run's name), `round`, and the same measured
        values as in `cells`, except `time`. With `--clock`, a row also has the simulated times and energies, such as
        `seconds_phones`.
      targets: values that runs are to reach, by default those of `--target_accuracy`.
      folders: run name → folder, for each run that has a `devices.csv`.
      picked: names of the flags that `--select` tuned.
      warnings: reasons to distrust some of the results.
      trials: the title of each tuned algorithm, with its number of hyperparameter trials.
      records: run name → its record, for each finished run that has one.
      levels: setting → its values in order, if it has several. They include those of runs that the user has left out.
      geometric: the columns whose mean over seeds is the geometric one, which are the errors of a study.
      fits: column → run name → the rate that a study has fitted to the run's configuration.
      titles: column → the label of its axis, for the columns of a study.
      has_selected_rounds: whether `where` has left out evaluations.
      has_tables: whether the user gave tables, which may lack evaluations.
      tags: the flags that are columns of texts which the user has added.
      target_score: the column that the `targets` are for; empty for the mean of the `metric`.
    """

    metric: str
    about: list[dict]
    names: list[str]
    cells: pd.DataFrame
    evaluations: pd.DataFrame
    targets: list[float]
    folders: dict[str, Path]
    picked: frozenset[str] = frozenset()
    warnings: tuple[str, ...] = ()
    trials: tuple[tuple[str, int], ...] = ()
    records: Mapping[str, RunRecord] = {}
    levels: Mapping[str, Sequence[str]] = {}
    geometric: frozenset[str] = frozenset()
    fits: Mapping[str, Mapping[str, Fit]] = {}
    titles: Mapping[str, str] = {}
    has_selected_rounds: bool = False
    has_tables: bool = False
    tags: Sequence[str] = ()
    target_score: str = ""

    @property
    def own_scores(self) -> dict[str, bool]:
        """Name → whether higher is better, for the scores by a user's loss and metrics."""
        return find_own_scores(self.evaluations.columns, self.metric)

    @property
    def sampled(self) -> pd.DataFrame:
        """The evaluations that have scored only a sample of the devices; `is_last` marks the last one of a run."""
        error = f"{self.metric}_sampling_error"
        evaluations = self.evaluations.reindex(columns=["cell", "evaluated_devices", error])
        evaluations["is_last"] = ~evaluations.duplicated("cell", keep="last")
        return evaluations[evaluations[error].notna().to_numpy()]

    @property
    def measures(self) -> dict[str, Measure]:
        """Name → `Measure` for the quantities that a report shows."""
        return report_measures(self.metric, self.measured, self.own_scores, self.sampled["is_last"].any())

    @property
    def measured(self) -> str:
        """Label that names the data split used for evaluation and the metric, such as `test accuracy`."""
        splits = self.cells.get("evaluate_on", [])
        return metric_label(self.metric, [split for split in splits if split] or ["test"])


def find_title(runs: pd.DataFrame, algorithm: str) -> str:
    """Return the title that the `runs` of an algorithm have stored, or else that of its registry entry.

    If all of them have one consensus rule other than the paper's, or the mixer CHOCO, the title says so.
    """
    members = runs[runs["algorithm"] == algorithm]
    title = next(iter(members[TITLE].dropna() if TITLE in runs else ()), None) or algorithm_title(algorithm)
    fixed = ALGORITHMS.own[algorithm].fixed if algorithm in ALGORITHMS.own else {}
    if {*members.get("mixing", ())} == {"choco"} and "mixing" not in fixed:
        title = f"{title} with CHOCO"
    rules = {*members.get("consensus", ())}
    if len(rules) != 1 or rules <= {"", "gradient", fixed.get("consensus")}:
        return title
    (rule,) = rules
    rule_title = find_rule_title(members, rule)
    return rule_title if algorithm == "distillation" and rule not in CONSENSUS.own else f"{title}, {rule_title}"


def find_rule_title(runs: pd.DataFrame, rule: str) -> str:
    """Return the title that the `runs` of a consensus rule have stored, or else its name."""
    return next(iter(runs.loc[runs["consensus"] == rule, RULE_TITLE].dropna() if RULE_TITLE in runs else ()), rule)


def _tabulate_source(source: Source, settings: Sequence[str]) -> ResultTable:
    """Tabulate one source; its runs do not have their final values yet."""
    record = source.record
    if source.results.empty:
        raise InputError(f"{str(source.path)!r} has no row: no run has finished yet")
    names = [name for name in settings if name in source.results]
    with explain_read_errors(source.path, "" if source.is_table else REMEDY):
        metric, runs, evaluations = _split_results(source, names)
        goals = runs.get("target_accuracy", pd.Series(dtype=str))
        targets = pd.to_numeric(goals.str.split(",").explode()).dropna()
    if metric == "accuracy" and not evaluations[metric].between(0, 1).all():
        raise InputError(f"{str(source.path)!r} has an accuracy outside 0 to 1")
    runs, names = _show_formulas(runs.copy(), names)
    runs = runs.assign(**{TITLE: runs["algorithm"].map(record.titles)})
    picked: frozenset[str] = frozenset()
    if record.selection:
        runs, picked = _keep_selected_runs(runs, pd.DataFrame(record.selection, dtype=str))
    choices = [row for row in record.selection if (runs["algorithm"] == row["algorithm"]).any()]
    trials = [(row.get(LABEL) or find_title(runs, row["algorithm"]), int(row["trials"])) for row in choices]
    folder = Path(record.folder or source.path.parent / "results")
    files = folder.glob("cells/[!.]*/devices.csv") if record.folder else ()
    about = record.origin | {"name": folder.resolve().name, "cells": record.planned, TRACES: record.traces}
    about["location"] = source.location
    return ResultTable(
        metric=metric,
        about=[about],
        names=names,
        cells=_join_run_records(_blank_zero_epsilons(runs.copy()), record.runs),  # the copy has few blocks
        evaluations=evaluations[evaluations["cell"].isin(runs.index)],
        targets=list(targets),
        folders={path.parent.name: path.parent for path in files},
        picked=picked,
        warnings=(*record.warnings,),
        trials=(*trials,),
        records=record.runs,
        levels={name: [format_setting(name, text) for text in texts] for name, texts in record.levels.items()},
    )


def _show_formulas(runs: pd.DataFrame, names: list[str]) -> tuple[pd.DataFrame, list[str]]:
    """Put each formula in `N` in the place of its numbers, which move to the column `NUMBERS`."""
    if FORMULAS not in names:
        return runs, names
    formulas = pd.DataFrame([*map(parse_formulas, runs[FORMULAS].fillna(""))], runs.index)
    numbers = {NUMBERS.format(name): runs[name] for name in formulas}
    runs = runs.assign(**numbers, **{name: formulas[name].fillna(runs[name]) for name in formulas})
    return runs, [name for name in names if name != FORMULAS]


def _split_results(source: Source, names: list[str]) -> tuple[str, pd.DataFrame, pd.DataFrame]:
    """Return the metric, the runs with their status and settings as texts, and the evaluations of the finished runs."""
    results, record = source.results, source.record
    texts = format_settings(results.filter(["cell", "status", *names, AUTOMATIC, FIXED]))
    owners = texts.groupby([*texts], sort=False).ngroup()
    runs = set_decided_aside(texts[~owners.duplicated()])
    runs = pd.concat([runs, _list_failed_runs(source, runs)], ignore_index=True).fillna("").copy()  # in few blocks
    reasons = {row["cell"]: row["reason"] for row in record.failures}
    runs["reason"] = [reasons.get(run, "") for run in runs["cell"]]
    runs["time"] = runs["cell"].map(record.times).astype(float)
    namesakes = runs.groupby("cell").cumcount()
    runs["cell"] = [f"{run} #{number}" if number else run for run, number in zip(runs["cell"], namesakes, strict=True)]

    metric = _common_metric(find_main_metrics(results.columns))
    done = results[texts["status"] == "done"]
    measured = read_numbers(done.drop(columns=[*texts]))
    aliases = {measure.column: name for name, measure in report_measures(metric).items() if measure.column}
    evaluations = measured.reindex(columns=list(aliases)).rename(columns=aliases)
    evaluations = evaluations.join(measured.drop(columns=[*aliases.values()], errors="ignore"))
    evaluations["megabytes"] = total_traffic_bytes(measured) / done["devices"].astype(float) / 1e6
    if not np.isfinite(evaluations[["round", metric, "megabytes"]]).all(axis=None):
        raise ValueError("a row of a finished run lacks a number")
    evaluations["cell"] = owners[done.index].map(runs["cell"])
    return metric, runs.set_index("cell"), evaluations


def _list_failed_runs(source: Source, runs: pd.DataFrame) -> pd.DataFrame:
    """Return the failed runs, which have no rows, with the tags of their other seeds among the `runs`.

    If the user has filtered out runs, this leaves only the failed seeds of the remaining configurations.
    """
    rows = [row for row in source.record.failures if row["status"] == "failed"]
    if not rows:
        return runs[:0]
    failed = set_decided_aside(format_settings(pd.DataFrame(rows))).filter(runs.columns)
    decided = [*map(AS_DECIDED.format, runs)]
    configurations = runs.drop(columns=["cell", "status", "seed", *decided], errors="ignore").drop_duplicates()
    is_filtered = source.is_table and source.record.runs.keys() - {*runs["cell"]}
    return failed.merge(configurations, how="inner" if is_filtered else "left")


def _mark_diverged(runs: pd.DataFrame, evaluations: pd.DataFrame) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return the runs with the status that their migration gives them, and the evaluations of those that are done."""
    diverged = find_unmarked_divergence(evaluations, runs[_REVISION])
    runs.loc[diverged, "status"] = "diverged"
    runs.loc[diverged, "reason"] = "its mse is far above its first value"
    return runs, evaluations[~evaluations["cell"].isin(diverged)]


def _join_final_values(runs: pd.DataFrame, evaluations: pd.DataFrame) -> pd.DataFrame:
    """Give each run the values of its last evaluation."""
    last = evaluations.drop_duplicates("cell", keep="last").set_index("cell")
    last = last.drop(columns=["round", *runs], errors="ignore")
    return runs.join(last)


def _blank_local_work(runs: pd.DataFrame, evaluations: pd.DataFrame) -> pd.DataFrame:
    """Blank the settings of local steps for each algorithm that took none, unless they tell its runs apart."""
    later = evaluations[evaluations["round"] > 0].reindex(columns=["cell", "device_steps"])
    steps = later["device_steps"].groupby(later["cell"].map(runs["algorithm"])).max()
    for algorithm in steps.index[steps == 0]:
        is_member = runs["algorithm"] == algorithm
        names = [name for name in _OF_LOCAL_STEPS if name in runs and runs.loc[is_member, name].nunique() == 1]
        runs.loc[is_member, names] = ""
    return runs


def _join_run_records(runs: pd.DataFrame, records: Mapping[str, RunRecord]) -> pd.DataFrame:
    """Add the columns `_INPUTS`, `_REVISION` and `RULE_TITLE`."""
    # A failed run has no record, but all runs of a sweep read the same version of an input.
    common = {key: digest for record in records.values() for key, digest in record.inputs.items()}
    rows = [records.get(run) or RunRecord(0, common) for run in runs.index]
    runs[_INPUTS] = pd.Series([row.inputs for row in rows], runs.index)
    runs[_REVISION] = [row.revision for row in rows]
    runs[RULE_TITLE] = [row.rule_title or None for row in rows]
    return runs


def _blank_zero_epsilons(table: pd.DataFrame) -> pd.DataFrame:
    """Replace `ε = 0`, which turns privacy off, with the blank of a setting that a run does not use."""
    names = [name for name in PRIVACY if name in table]
    return table.assign(**{n: [text if is_in_force(n, text) else "" for text in table[n].fillna("")] for n in names})


def _keep_selected_runs(runs: pd.DataFrame, choices: pd.DataFrame) -> tuple[pd.DataFrame, frozenset[str]]:
    """Return the runs whose hyperparameters `--select` chose for unlimited traffic, and the names of the tuned flags.

    Runs that were chosen only for a limited communication budget are dropped; `sweeps.frontier` plots them.
    """
    columns = list(choices)
    picked = columns[columns.index("validation") + 1 :]
    names = [name for name in (*columns[: columns.index("bytes_budget")], *picked) if name in runs]

    def keys(table: pd.DataFrame) -> pd.MultiIndex:
        # The two tables can write a number, an unused setting or an automatic one differently.
        texts = _blank_zero_epsilons(format_settings(table[names]))
        return pd.MultiIndex.from_frame(texts.replace(["none", AUTO, "0", "0.0"], ""))

    selected = keys(choices[choices["bytes_budget"] == "inf"])
    return runs[keys(runs).isin(selected) | keys(show_decided(runs, picked)).isin(selected)], frozenset(picked)


def read_example_counts(folder: Path) -> dict[str, Any]:
    """Read how many training, test, validation and reference examples a run has.

    `data.metadata.describe_problem` defines these counts.
    """
    return read_config(folder)["data"]["examples"]


def _common_metric(metrics: Iterable[str]) -> str:
    """Return the metric that all sweeps have; raise `InputError` if there are several metrics."""
    metric, *conflicts = sorted({*metrics}) or [""]
    if not metric:
        raise InputError("the results have no column with a mean score, such as accuracy_mean")
    if conflicts:
        raise InputError(
            f"sweeps that measure {metric} and sweeps that measure {conflicts[0]} cannot share a report; write one for "
            "each"
        )
    return metric


def _number_versions(sweeps: list[ResultTable]) -> dict[str, dict[tuple[int, str], int]]:
    """Return input → (position of a sweep, digest) → number of the version; traces take precedence over digests."""
    traces = [sweep.about[0][TRACES] for sweep in sweeps]
    versions: dict[str, dict[tuple[int, str], int]] = {}
    for place, sweep in enumerate(sweeps):
        for key, digest in dict.fromkeys(item for inputs in sweep.cells[_INPUTS] for item in inputs.items()):
            numbers = versions.setdefault(key, {})
            version = max(numbers.values(), default=0) + 1
            for (earlier_place, earlier_digest), number in numbers.items():
                is_same = match_traces(key, traces[earlier_place], traces[place])
                if is_same or (is_same is None and digest == earlier_digest):
                    version = min(version, number)
            numbers[place, digest] = version
    return versions


def _is_model_per_dataset(key: str, numbers: Mapping[tuple[int, str], int], sweeps: Sequence[ResultTable]) -> bool:
    """Return whether an input is a model with one version on each dataset, such as a class for each input width."""
    versions: dict[str, set[int]] = {}
    for place, sweep in enumerate(sweeps):
        for dataset, models, inputs in sweep.cells.reindex(columns=["dataset", "models", _INPUTS]).to_numpy():
            if key not in inputs:
                continue
            if key not in re.split("[+:]", str(models)):
                return False
            versions.setdefault(dataset, set()).add(numbers[place, inputs[key]])
    return all(len(of_dataset) == 1 for of_dataset in versions.values())


def _tell_versions_apart(sweeps: list[ResultTable]) -> list[ResultTable]:
    """If the runs read several versions of an input, give each run the flag `VERSION`, and a name that includes it."""
    changed = {key: numbers for key, numbers in _number_versions(sweeps).items() if max(numbers.values()) > 1}
    changed = {key: numbers for key, numbers in changed.items() if not _is_model_per_dataset(key, numbers, sweeps)}
    short = {key: Path(key).name if len({Path(k).name for k in changed}) == len(changed) else key for key in changed}
    notes = tuple(
        f"the runs used {max(numbers.values())} different versions of {key!r}, which are numbered in the order of the "
        "results"
        for key, numbers in changed.items()
    )

    def rename(place: int, sweep: ResultTable) -> ResultTable:
        versions = [
            ", ".join(f"{short[key]} version {changed[key][place, inputs[key]]}" for key in changed if key in inputs)
            for inputs in sweep.cells[_INPUTS]
        ]
        cells = sweep.cells.assign(**{VERSION: versions})
        sweep = sweep._replace(names=[*sweep.names, VERSION], cells=cells, warnings=(*sweep.warnings, *notes))
        return _rename_runs(sweep, {run: f"{run} {text}" for run, text in zip(cells.index, versions, strict=True)})

    return [rename(place, sweep) for place, sweep in enumerate(sweeps)] if changed else sweeps


def _mark_outdated_runs(sweeps: list[ResultTable]) -> list[ResultTable]:
    """If some runs have a corrected error, say so in their flag `VERSION`, so that no mean includes other runs."""
    if not any(record.outdated for sweep in sweeps for record in sweep.records.values()):
        return sweeps
    marked = []
    for sweep in sweeps:
        outdated = {run: record.outdated for run, record in sweep.records.items() if record.outdated}
        marks = [
            f"known error of ddjax {outdated[run]}" if run in outdated else "no known error"
            for run in sweep.cells.index
        ]
        if VERSION in sweep.names:
            marks = [", ".join(filter(None, texts)) for texts in zip(sweep.cells[VERSION], marks, strict=True)]
        names = [*dict.fromkeys([*sweep.names, VERSION])]
        marked.append(sweep._replace(names=names, cells=sweep.cells.assign(**{VERSION: marks})))
    return marked


def _rename_runs(sweep: ResultTable, names: Mapping[str, str]) -> ResultTable:
    """Give the runs the new `names`, which must cover all of them."""
    return sweep._replace(
        about=[about | {"cells": [names.get(run, run) for run in about["cells"]]} for about in sweep.about],
        cells=sweep.cells.rename(index=names),
        evaluations=sweep.evaluations.assign(cell=sweep.evaluations["cell"].map(names)),
        folders={names.get(run, run): path for run, path in sweep.folders.items()},
        records={names.get(run, run): record for run, record in sweep.records.items()},
    )


def _tell_namesakes_apart(sweeps: list[ResultTable]) -> list[ResultTable]:
    """Rename each run that has the name of an earlier one but other settings, as in an edited table."""
    if len(sweeps) == 1:
        return sweeps
    first: dict[str, dict[Any, Any]] = {}
    renamed = []
    for place, sweep in enumerate(sweeps):
        settings = sweep.cells[sweep.names].drop(columns="target_accuracy", errors="ignore").to_dict("records")
        names = {}
        for run, values in zip(sweep.cells.index, settings, strict=True):
            texts = {name: text for name, text in values.items() if text}
            names[run] = run if first.setdefault(run, texts) == texts else f"{run} {place}"
        renamed.append(_rename_runs(sweep, names))
    return renamed


def read_results(sources: Sequence[Any]) -> ResultTable:
    """Read what `read_source` reads into one table, in which the rows with the same settings are one run.

    Raises:
      InputError: a file is missing or damaged, no run has finished, runs have different metrics, the defaults of
        several sources gave algorithms unequal work, or a run has different results that nothing tells apart.
    """
    sources, warnings = leave_out_interrupted(sources)
    sources = [*map(read_source, sources)]
    if len(sources) > 1:
        records = (record for source in sources for record in source.record.runs.values())
        check_equal_work((record.work for record in records if record.work), "repeat these runs with")
    settings, tags = find_settings(sources)
    sweeps = [_tabulate_source(source, settings) for source in sources]
    tables = name_common_values([sweep.cells for sweep in sweeps], settings)
    sweeps = [sweep._replace(cells=table) for sweep, table in zip(sweeps, tables, strict=True)]
    sweeps = _tell_namesakes_apart(_mark_outdated_runs(_tell_versions_apart(sweeps)))
    metric = _common_metric(sweep.metric for sweep in sweeps)
    names = [*dict.fromkeys(name for sweep in sweeps for name in (*settings, *sweep.names) if name != FORMULAS)]
    copies = _list_copies(sweeps, names)
    runs = copies.drop_duplicates(_RUN).sort_index().set_index("cell")
    if not (runs["status"] == "done").any():
        reasons = sources[0].path.with_name("failures.csv")
        raise InputError(f"no run has finished successfully; {str(reasons)!r} has the reasons")
    evaluations = _merge_evaluations(sources, sweeps, copies)
    warnings += [*dict.fromkeys(warning for sweep in sweeps for warning in sweep.warnings)]
    origins = {str(run): sweeps[number] for run, number in runs[_SOURCE].items()}
    folders = {run: path for sweep in reversed(sweeps) for run, path in sweep.folders.items()}
    if metric == "mse":
        runs, evaluations = _mark_diverged(runs, evaluations)
    runs = runs.drop(columns=[_INPUTS, _REVISION, _SOURCE, _RUN])
    runs = _blank_local_work(_join_final_values(runs, evaluations), evaluations)
    return ResultTable(
        metric=metric,
        about=[sweep.about[0] for sweep in sweeps],
        names=names,
        cells=runs,
        evaluations=evaluations,
        targets=sorted({target for sweep in sweeps for target in sweep.targets}),
        folders=folders | {run: sweep.folders[run] for run, sweep in origins.items() if run in sweep.folders},
        picked=frozenset(name for sweep in sweeps for name in sweep.picked),
        warnings=(*warnings,),
        trials=(*dict.fromkeys(item for sweep in sweeps for item in sweep.trials),),
        records={run: sweep.records[run] for run, sweep in origins.items() if run in sweep.records},
        levels=list_levels(runs, names, [sweep.levels for sweep in sweeps]),
        has_tables=any(source.is_table for source in sources),
        tags=tags,
    )


def _list_copies(sweeps: Sequence[ResultTable], names: list[str]) -> pd.DataFrame:
    """List the runs of all sweeps, indexed in the order of their plans, with the name `_RUN` that all copies share.

    The preferred copy of a run comes first: a finished one, with the latest revision.
    """
    runs = pd.concat([sweep.cells.assign(**{_SOURCE: number}) for number, sweep in enumerate(sweeps)])
    runs = runs.fillna(dict.fromkeys(names, "")).copy()  # in few blocks
    planned = [run for sweep in sweeps for run in sweep.about[0]["cells"]]
    positions = runs.index.map({run: number for number, run in enumerate(planned)})
    runs = runs.iloc[np.argsort(positions.to_numpy(float), kind="stable")].reset_index(names="cell")
    runs = runs.iloc[np.lexsort([-runs[_REVISION], runs["status"] != "done"])]
    same_runs = runs.groupby([name for name in names if name != "target_accuracy"], sort=False)
    return runs.assign(**{_RUN: same_runs["cell"].transform("first")})


def _merge_evaluations(sources: Sequence[Source], sweeps: Sequence[ResultTable], copies: pd.DataFrame) -> pd.DataFrame:
    """Return one row per run and round; of a run that a later revision of ddjax has repeated, that copy counts.

    Raises:
      InputError: other copies of a run have different results.
    """
    rows = pd.concat([sweep.evaluations.assign(**{_SOURCE: number}) for number, sweep in enumerate(sweeps)])
    rows = copies[["cell", _SOURCE, _RUN]].merge(rows)
    values = rows.drop(columns=["cell", _SOURCE]).groupby([_RUN, "round"])
    differs = values.max() - values.min() > _ROUNDING * values.max().abs() + 1e-9
    differs = differs.groupby(_RUN).any()
    outcomes = copies[copies["status"] != "failed"].groupby(_RUN)["status"].nunique()
    differs["status"] = outcomes > 1
    conflicts = differs.index[differs.any(axis=1)]
    for run, number in copies.loc[copies[_RUN].isin(conflicts), [_RUN, _SOURCE]].to_numpy():
        if sources[number].is_table:
            raise InputError(
                f"rows of the run {run} have the same settings but differ in {differs.loc[run].idxmax()}; drop one "
                "version, or tell them apart by a column of texts, as in "
                "pd.concat([a.assign(variant='old'), b.assign(variant='new')])"
            )
    for run in differs.index[differs[[sweeps[0].metric, "status"]].any(axis=1)]:
        ended = copies[(copies[_RUN] == run) & (copies["status"] != "failed")]
        latest = ended.loc[ended[_REVISION] == ended[_REVISION].max(), _SOURCE]
        if latest.nunique() > 1:
            raise InputError(
                f"the run {run} is given {latest.nunique()} times with the same settings but different results; leave "
                "out all but one, give the repetitions other seeds, or tell their tables apart by a column of texts"
            )
    is_preferred = rows[_SOURCE] == rows.groupby(_RUN)[_SOURCE].transform("first")
    rows = rows[is_preferred | ~rows[_RUN].isin(conflicts)]
    merged = rows.groupby(["round", _RUN], as_index=False).first()
    merged["cell"] = merged.pop(_RUN)
    return merged.drop(columns=_SOURCE)


def list_levels(
    runs: pd.DataFrame, names: Sequence[str], planned: Sequence[Mapping[str, Sequence[str]]] = ()
) -> dict[str, list[str]]:
    """Return `ResultTable.levels` for these runs, whose sweeps have `planned` further values."""
    levels = {
        name: [*dict.fromkeys([*(text for sweep in planned for text in sweep.get(name, ())), *runs[name].unique()])]
        for name in names
    }
    return {name: texts for name, texts in levels.items() if len(texts) > 1}
