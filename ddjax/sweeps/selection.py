"""Hyperparameter selection on validation data; only the selected settings are evaluated on the test set."""

import dataclasses
import math
import random
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from ddjax.data.labels import join_names
from ddjax.errors import InputError, unknown_name_error
from ddjax.experiments.construction.profiles import simulated_cost_labels
from ddjax.learning import TASKS
from ddjax.settings.conditions import BINDING, PRIVACY, escapes_condition
from ddjax.settings.fields import Role, stored_name
from ddjax.settings.grids import LABEL
from ddjax.settings.parameters import select_parameters
from ddjax.settings.record import is_automatic
from ddjax.settings.titles import format_value
from ddjax.simulation.summaries import ADDITIONAL_METRICS, find_main_metrics, find_own_scores
from ddjax.sweeps.plan import (
    COSTS_TO_TARGET,
    LISTED,
    SweepRun,
    SweepSettings,
    change_runs,
    make_runs,
    parse_byte_budgets,
)
from ddjax.sweeps.tables import total_traffic_bytes
from ddjax.theory.rates import confidence_interval

# Values of lists in these sections are compared; values of lists in other sections are tuned.
_COMPARED = ("Data", "Devices and network", "Privacy")


class SelectedTrial(NamedTuple):
    """Settings that were selected for one algorithm at one communication budget.

    Attributes:
      system: setting → value, for `algorithm` and for the other settings that the sweep compares instead of tuning
        them, such as the dataset.
      budget: bytes that all devices and the server may send together, including the initial download of the reference
        set; infinite for no limit.
      trials: number of hyperparameter trials, that is, of configurations that were tried.
      lost: number of these trials in which a run diverged or failed.
      value: value of the column that `--select` names, averaged over the seeds of the trials.
      picked: setting → selected value, for the settings that had several values in the trials.
      cell: a `SweepRun` of the winning trial, from which the runs on the test set copy their settings.
      stored_names: planned name of a test run → its name in the folder, where the two may differ.
    """

    system: dict[str, Any]
    budget: float
    trials: int
    lost: int
    value: float
    picked: dict[str, Any]
    cell: SweepRun
    stored_names: Mapping[str, str] = {}


def plan_trials(cells: Sequence[SweepRun], sweep: SweepSettings) -> list[SweepRun]:
    """Return the runs for tuning: every configuration of the sweep, or `--trials` random ones per algorithm.

    Trials are evaluated on validation data. They skip the membership-inference attack of `--audit`, because only their
    scores decide the selection.
    """
    seeds = seeds_of(cells)[: sweep.trial_seeds or None]
    trial_runs: list[SweepRun] = []
    for group in _group_runs(cells, _algorithm_key(sweep)).values():
        combinations = list(_group_runs(group, _tuned_settings_getter(sweep)).values())
        if 0 < sweep.trials < len(combinations):
            combinations = random.Random(0).sample(combinations, sweep.trials)
        trial_runs += [run for trial in combinations for run in trial if run.settings.seed in seeds]
    return change_runs(trial_runs, evaluate_on="validation", audit=False)


def metric_of(column: str, columns: Collection[str] = ()) -> str:
    """Return the task's main metric, such as `accuracy`, from the `columns` of the results, or else from `column`."""
    metrics = find_main_metrics(columns)
    if len(metrics) == 1:
        return metrics[0]
    name = "accuracy" if column in COSTS_TO_TARGET else column.removeprefix("ensemble_")
    return next(
        (metric for additional, (metric, _) in ADDITIONAL_METRICS.items() if name.startswith(additional)),
        name.split("_")[0],
    )


def _is_higher_better(column: str, columns: Collection[str]) -> bool:
    """Return whether higher values of a column are better; the other `columns` show this for a user's metric."""
    directions = find_own_scores(columns, metric_of(column, columns))
    lowered = [metric for metric, task in TASKS.items() if task.best == "min"]
    is_higher = not column.removeprefix("ensemble_").startswith((*lowered, *COSTS_TO_TARGET))
    return directions.get(column.rpartition("_")[0], is_higher)


def seeds_of(cells: Iterable[SweepRun]) -> list[int]:
    """List the seeds of a sweep in ascending order."""
    return sorted({run.settings.seed for run in cells})


def choose_best_settings(
    cells: Sequence[SweepRun], results: pd.DataFrame, column: str, sweep: SweepSettings
) -> list[SelectedTrial]:
    """Select each algorithm's best configuration for each limit on traffic (see `_byte_budgets`), and for no limit.

    The score of a configuration is the value of the metric `column` at the last evaluation within the communication
    budget, averaged over seeds. A configuration cannot be selected if one of its runs diverged or failed, or exceeded
    the budget before the first evaluation after round 0. If `column` is the cost of reaching a target accuracy, such as
    `rounds_to_target`, ties are broken by accuracy. Configurations tie, for example, if they all miss the target.

    Raises:
      InputError: no configuration of any algorithm ran to its end, or the column was not measured.
    """
    results = _add_cost_to_target(results, column, cells[0])
    if column not in results:
        raise InputError(f"the trials measured no {column}; name another column with --select")
    rows = _rows_by_run(results)
    varying = _list_varying_settings(cells)
    optional = _list_optional_settings(cells, varying, sweep)
    better = max if _is_higher_better(column, results.columns) else min
    choices = []
    for key, group in _group_runs(cells, _algorithm_key(sweep)).items():
        combinations = list(_group_runs(group, _tuned_settings_getter(sweep)).values())
        complete = [trial for trial in combinations if all(_is_successful(rows.get(run.name), column) for run in trial)]
        algorithm = {}
        for name, value in key:
            is_off = value is None or (name in PRIVACY and not value)
            if name in optional and is_off:
                algorithm[name] = "none"
            elif name in varying or name in optional:
                algorithm[name] = value
        if not complete:
            continue
        histories = [[rows[run.name] for run in trial] for trial in complete]
        budgets = _byte_budgets([table for history in histories for table in history], parse_byte_budgets(sweep))
        for budget in sorted({*budgets, math.inf}):
            scores = [_mean_at_budget(history, budget, column) for history in histories]
            measured = [index for index, score in enumerate(scores) if not math.isnan(score)]
            if not measured:
                continue
            if column in COSTS_TO_TARGET:  # `better` takes the first of equal scores
                measured.sort(key=lambda index: -_mean_at_budget(histories[index], budget, "accuracy_mean"))
            best = better(measured, key=scores.__getitem__)
            picked = {
                name: value for name, value in _tuned_settings_getter(sweep)(complete[best][0]) if name in varying
            }
            for name in [name for name, value in picked.items() if is_automatic(name, value)]:
                as_run = pd.concat(histories[best])[name].dropna().unique()
                picked[name] = np.asarray(as_run).item() if len(as_run) == 1 else "auto"
            lost = len(combinations) - len(complete)
            choices.append(
                SelectedTrial(algorithm, budget, len(combinations), lost, scores[best], picked, complete[best][0])
            )
    if not choices:
        raise InputError(f"no trial ran to its end with a value of {column}; see failures.csv of the trials")
    return choices


def describe_undefined_trials(cells: Sequence[SweepRun], results: pd.DataFrame, column: str) -> str:
    """Return a warning if finished trials lack a value of `column`, which keeps them from being selected."""
    if column not in results:
        return ""
    trained = results[(results["status"] == "done") & (results["round"] > 0)]
    is_last = trained["round"] == trained.groupby("cell")["round"].transform("max")
    is_own = column.rpartition("_")[0] in find_own_scores(results.columns, metric_of(column, results.columns))
    is_expected = is_last | is_own  # measurements after training exist only in the last round
    lacking = {*trained.loc[trained[column].isna() & is_expected, "cell"]}
    labels = [run.label or run.name for run in cells if run.name in lacking]
    if not labels:
        return ""
    return (
        f"the selection passes over evaluations in which {column} is undefined, in these trials: {join_names(labels)}"
    )


def _list_varying_settings(cells: Sequence[SweepRun]) -> set[str]:
    """Return the settings that tell runs apart, and so get a column in the tables."""
    written = [run.written_values for run in cells]
    varying = {name for name in LISTED if len({values[name] for values in written} - {None}) > 1}
    for name in BINDING:  # a column shows which algorithms ran without the privacy or the attack of the others
        without = {run.settings.algorithm for run in cells if not run.values[name]}
        imposed = {run.values[name] for run in cells}
        if any(escapes_condition(algorithm, name, value) for algorithm in without for value in imposed):
            varying.add(name)
    return varying | {"algorithm", LABEL}


def _list_optional_settings(cells: Sequence[SweepRun], varying: set[str], sweep: SweepSettings) -> set[str]:
    """Return the settings, such as `epsilon`, that are off in only some runs; tables show `none` for those runs."""
    optional = {name for name in varying & {*PRIVACY} if any(run.values[name] == 0 for run in cells)}
    for group in _group_runs(cells, lambda run: run.settings.algorithm).values():
        for name in _compared_settings(sweep):
            values = {run.values[name] for run in group}
            if None in values and values - {None, LISTED[name].default}:
                optional.add(name)
    return optional


def restore_audit(choices: list[SelectedTrial], cells: Iterable[SweepRun]) -> list[SelectedTrial]:
    """Re-enable `audit` in `choices` if the sweep asks for it; the trials skip this membership-inference attack."""
    if not any(run.settings.audit for run in cells):
        return choices
    return [choice._replace(cell=change_runs([choice.cell], audit=True)[0]) for choice in choices]


def plan_test_runs(choices: Iterable[SelectedTrial], seeds: Sequence[int]) -> list[SweepRun]:
    """Make the runs that are evaluated on the test set: the selected settings, with every seed."""
    return make_runs(
        (dataclasses.replace(choice.cell.settings, evaluate_on="test", seed=seed), choice.cell.grid)
        for choice in choices
        for seed in seeds
    )


def list_stored_test_runs(choice: SelectedTrial, seeds: Sequence[int]) -> list[SweepRun]:
    """Return the test runs of a choice, with the names that they have in the sweep's tables."""
    return [run._replace(name=choice.stored_names.get(run.name, run.name)) for run in plan_test_runs([choice], seeds)]


def count_algorithms(cells: Iterable[SweepRun], sweep: SweepSettings) -> int:
    """Count the algorithms that are tuned separately; an algorithm counts once per condition, such as a dataset."""
    return len(_group_runs(cells, _algorithm_key(sweep)))


def selection_table(choices: Sequence[SelectedTrial]) -> pd.DataFrame:
    """Make a table with a row per selected configuration.

    The columns give its algorithm, communication budget, number of trials, validation score and hyperparameters.
    """
    rows = [
        choice.system
        | {"bytes_budget": choice.budget, "trials": choice.trials, "lost": choice.lost, "validation": choice.value}
        | choice.picked
        for choice in choices
    ]
    return pd.DataFrame([{name: "auto" if is_automatic(name, x) else x for name, x in row.items()} for row in rows])


def test_table(
    choices: Sequence[SelectedTrial], seeds: Sequence[int], results: pd.DataFrame, column: str
) -> pd.DataFrame:
    """Make a table with a row per selected configuration: its mean and worst-device test scores, and the bytes sent.

    A column whose name begins with `±` holds the half-widths of 95 % t-intervals over seeds. Runs that diverged or
    failed are counted as `lost` and left out of the means.

    Args:
      choices: the selected settings.
      seeds: seeds of the runs that `plan_test_runs` makes.
      results: results of these runs.
      column: column by which settings were selected; the table includes it, too.
    """
    metric = metric_of(column, results.columns)
    worst = f"{metric}_{TASKS[metric].worst}"
    tables = _rows_by_run(_add_cost_to_target(results, column, choices[0].cell))
    rows = []
    for choice in choices:
        runs = list_stored_test_runs(choice, seeds)
        complete = [tables[run.name] for run in runs if _is_successful(tables.get(run.name), f"{metric}_mean")]
        final_rows = [
            affordable.iloc[-1]
            for table in complete
            if (affordable := _rows_within_budget(table, choice.budget)) is not None
        ]
        row = choice.system | {
            "bytes_budget": choice.budget,
            "seeds": len(final_rows),
            "lost": len(runs) - len(complete),
        }
        for name in dict.fromkeys((f"{metric}_mean", worst, column)):
            values = np.array([final[name] for final in final_rows], float)
            row[name], row[f"± {name}"] = confidence_interval(np.where(np.isinf(values), np.nan, values))
        errors = [error for final in final_rows if pd.notna(error := final.get(f"{metric}_sampling_error"))]
        if errors:
            row["evaluated_devices"] = max(final["evaluated_devices"] for final in final_rows)
            row[f"{metric}_sampling_error"] = max(errors)
        sent, total = (
            np.mean([final[name] for final in final_rows]) if final_rows else math.nan
            for name in ("bytes_sent_total", "bytes_in_all")
        )
        rows.append(row | {"bytes_sent_total": sent, "bytes_reference": total - sent})
    return pd.DataFrame(rows)


def format_full_run_rows(table: pd.DataFrame) -> str:
    """Format as text the rows of `table` whose `bytes_budget` is infinite, omitting columns that have no values."""
    rows = table[table["bytes_budget"] == math.inf].drop(columns="bytes_budget").dropna(axis="columns", how="all")
    rows = rows.fillna(np.nan).replace({name: {0: word} for name in rows if (word := format_value(name, 0)) != "0"})
    return rows.to_string(index=False, na_rep="–")


def describe_uneven_trials(choices: Sequence[SelectedTrial]) -> str:
    """If algorithms were tuned with different numbers of trials, return a note that says so."""
    counts = {_describe_algorithm(choice.system): choice.trials for choice in choices}
    if len(set(counts.values())) < 2:
        return ""
    summary = ", ".join(f"{name} {count}" for name, count in counts.items())
    fewest = min(counts.values())
    return f"algorithms had different numbers of trials: {summary}; --trials={fewest} would make them equal"


def describe_edge_choices(choices: Sequence[SelectedTrial], trials: Sequence[SweepRun]) -> str:
    """Return a note on selected hyperparameter values that lie at the edge of their search range; empty if none do.

    Only non-zero values that were selected for unlimited traffic, from at least three tried values, are listed.
    """
    edges = []
    for choice in choices:
        if choice.budget != math.inf:
            continue
        runs = [run for run in trials if run.settings.algorithm == choice.cell.settings.algorithm]
        runs = [run for run in runs if run.grid.label == choice.cell.grid.label]
        for name, value in choice.picked.items():
            tried = {run.values[name] for run in runs if name not in run.grid.formulas} - {None}
            is_nonzero_number = isinstance(value, int | float) and value
            if is_nonzero_number and len(tried) > 2 and value in (min(tried), max(tried)):
                edges.append(f"{name}={value:g} for {choice.cell.settings.algorithm}")
    if not edges:
        return ""
    listing = ", ".join(dict.fromkeys(edges))
    return f"these values lie at an end of their list, so values beyond it may be better: {listing}"


Key = Callable[[SweepRun], tuple]


def _algorithm_key(sweep: SweepSettings) -> Key:
    """Return a function that maps a run to its algorithm and experimental conditions, such as dataset and graph.

    Runs with the same key compete with each other in hyperparameter selection.
    """
    names = _compared_settings(sweep)
    requested = sweep.select_per.split(",")

    def key(run: SweepRun) -> tuple:
        tuned = {field.name for field in select_parameters(run.settings).values()} - {*requested}
        values = run.written_values
        return tuple((name, values[name]) for name in (*names, LABEL) if name in values and name not in tuned)

    return key


def _tuned_settings_getter(sweep: SweepSettings) -> Key:
    """Make a function that maps a run to its tuned hyperparameters."""
    compared = _algorithm_key(sweep)

    def key(run: SweepRun) -> tuple:
        fixed = {*dict(compared(run)), "seed", *(name for name, f in run.fields.items() if f.role is Role.EVALUATION)}
        return tuple((name, value) for name, value in run.written_values.items() if name not in fixed)

    return key


def _compared_settings(sweep: SweepSettings) -> list[str]:
    names = [stored_name(name) for name in sweep.select_per.split(",") if name]
    for name in names:
        if name not in LISTED:
            raise unknown_name_error("flag in --select_per", name, LISTED)
        if LISTED[name].role in (Role.SEED, Role.EVALUATION):
            raise InputError(f"--select_per={name} is not possible: seeds and evaluations are averaged, not compared")
    evaluation = {name for name, field in LISTED.items() if field.role is Role.EVALUATION}
    defaults = [name for name, field in LISTED.items() if field.section in _COMPARED and name not in evaluation]
    return list(dict.fromkeys(["algorithm", *defaults, *names]))


def _group_runs(runs: Iterable[SweepRun], key: Callable[[SweepRun], Hashable]) -> dict[Any, list[SweepRun]]:
    groups: dict[Any, list[SweepRun]] = {}
    for run in runs:
        groups.setdefault(key(run), []).append(run)
    return groups


def _is_successful(table: pd.DataFrame | None, column: str) -> bool:
    return table is not None and bool((table["status"] == "done").all() and pd.notna(table[column].iloc[-1]))


def _add_cost_to_target(results: pd.DataFrame, column: str, run: SweepRun) -> pd.DataFrame:
    """Add `column` to the results if it is a cost to the target accuracy; it is infinite until the target is met."""
    if column not in COSTS_TO_TARGET or "accuracy_mean" not in results:
        return results
    clocks = [name for name in simulated_cost_labels(results) if name.startswith("seconds_")]
    costs = results["round"], total_traffic_bytes(results), results[clocks].max(axis=1)
    cost = costs[COSTS_TO_TARGET.index(column)].astype(float)
    reached = cost.where(results["accuracy_mean"] >= max(run.settings.target_accuracies()), math.inf)
    return results.assign(**{column: reached.groupby(results["cell"]).cummin()})


def _rows_by_run(results: pd.DataFrame) -> dict[str, pd.DataFrame]:
    """Split `results` into run name → that run's rows, sorted by round.

    The added column `bytes_in_all` holds the total traffic, including the reference sets.
    """
    counted = pd.concat([results, total_traffic_bytes(results).rename("bytes_in_all")], axis=1)
    return {str(name): table.sort_values("round") for name, table in counted.groupby("cell")}


def _byte_budgets(tables: Sequence[pd.DataFrame], requested: list[float]) -> list[float]:
    """List the requested communication budgets in bytes; empty if no run sends anything.

    If `requested` is empty, the budgets are the numbers of the series 1, 2, 5, 10, 20, … that lie between the smallest
    and the largest cumulative traffic in `tables`.
    """
    rows = pd.concat(tables)
    sent = rows.loc[rows["bytes_sent_total"] > 0, "bytes_in_all"]
    if sent.empty:
        return []
    if requested:
        return requested
    low = math.floor(math.log10(sent.min()))
    high = math.ceil(math.log10(sent.max()))
    steps = [digit * 10.0**power for power in range(low, high + 1) for digit in (1, 2, 5)]
    return [step for step in steps if sent.min() <= step < sent.max()]


def _rows_within_budget(table: pd.DataFrame, budget: float) -> pd.DataFrame | None:
    """Return the evaluations at which a run's cumulative traffic is at most `budget` bytes.

    The result is `None` if no evaluation after round 0 meets this limit.
    """
    rows = table[table["bytes_in_all"] <= budget]
    return rows if len(rows) >= min(2, len(table)) else None


def _mean_at_budget(tables: Sequence[pd.DataFrame], budget: float, column: str) -> float:
    """Average `column` over the runs in `tables`, taking each run's last evaluation within `budget` bytes of traffic.

    The result is NaN if any run has no such evaluation after round 0.
    """
    scores = [
        affordable[column].iloc[-1]
        for table in tables
        if (affordable := _rows_within_budget(table, budget)) is not None
    ]
    return sum(scores) / len(scores) if len(scores) == len(tables) else math.nan


def _describe_algorithm(values: Mapping[str, Any]) -> str:
    """Format an algorithm's name and the other settings in `values`, as in `dsgd topology=ring`."""
    names = [name for name, value in values.items() if name not in ("algorithm", LABEL) and value not in (None, "")]
    return " ".join([str(values.get(LABEL) or values["algorithm"]), *(f"{name}={values[name]}" for name in names)])
