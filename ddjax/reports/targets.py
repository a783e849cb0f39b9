"""The cost of reaching a target for a score, and whether runs stay above the target."""

import math

import numpy as np
import pandas as pd

from ddjax.errors import InputError
from ddjax.reports.curves import Curves, silent_curves
from ddjax.reports.figures.panels import Line, Panel
from ddjax.reports.labels import setting_title
from ddjax.reports.quantities import Quantity, describe_column, find_column, find_sign, is_cost, title_column
from ddjax.reports.read import NUMBERS, ResultTable
from ddjax.reports.tracing import describe_setting_axis, trace_final_values
from ddjax.settings.titles import legend_title

type Target = float | pd.Series  # one value, or run → its own
LACKS_EVALUATIONS = "The cost of reaching a target is unknown, because earlier evaluations were filtered out"


def lacks_evaluations(results: ResultTable) -> bool:
    """Return whether the user has left out an evaluation between round 0 and the last given round of some run."""
    if not (results.has_tables or results.has_selected_rounds):
        return False
    rows = results.evaluations
    rounds = rows.groupby("cell")["round"]
    if "eval_every" not in results.names:
        return bool(rounds.min().any())
    periods = pd.to_numeric(results.cells.get(NUMBERS.format("eval_every"), results.cells["eval_every"]))
    gaps = rows["round"] - rounds.shift(fill_value=0)
    return bool((gaps > rows["cell"].map(periods)).any())


def with_target(results: ResultTable, target: float | str) -> ResultTable:
    """Give the results one target: `SCORE:VALUE`, or a value for the score of their present targets.

    Raises:
      InputError: no run has the score, or the value is no number that the score can have.
    """
    name, _, text = str(target).rpartition(":")
    column = find_column(results, name or results.target_score, "score of the target")
    if is_cost(results, column):
        raise InputError(f"{column} is a cost, but a target needs a score, as in accuracy_min:0.6")
    value = float(pd.to_numeric(text, errors="coerce"))
    if not math.isfinite(value):
        raise InputError(f"a target is a number, or a score and a number as in accuracy_min:0.6; got {target!r}")
    if describe_column(results, column).is_percentage and not 0 < value <= 1:
        raise InputError(f"a target for {column} is a fraction in (0, 1], got {text}")
    return results._replace(targets=[value], target_score="" if column == f"{results.metric}_mean" else column)


def _find_score(results: ResultTable) -> str:
    return results.target_score or f"{results.metric}_mean"


def describe_reaching(results: ResultTable, value: str) -> str:
    """Return words such as `until the test accuracy first reaches 80 %`."""
    score = title_column(results, results.target_score) if results.target_score else results.measured
    verb = "falls to" if find_sign(results, _find_score(results)) < 0 else "reaches"
    return f"until the {score} first {verb} {value}"


def format_target(results: ResultTable, value: float) -> str:
    """Format a target in the unit of its score."""
    return f"{100 * value:g} %" if describe_column(results, _find_score(results)).is_percentage else f"{value:g}"


def describe_relapse(results: ResultTable) -> str:
    """Return the words for a run that has met a target, and missed it later."""
    return "fell below the target again" if find_sign(results, _find_score(results)) > 0 else "left the target again"


def list_scored_runs(results: ResultTable) -> pd.Index:
    """Return the runs that have the score of the targets."""
    rows = results.evaluations
    return pd.Index(rows.loc[rows[_find_score(results)].notna(), "cell"].unique())


def _is_at_target(results: ResultTable, target: Target) -> np.ndarray:
    rows = results.evaluations
    column = _find_score(results)
    excess = rows[column] - (rows["cell"].map(target) if isinstance(target, pd.Series) else target)
    # A column of the user's must cross the target from the side on which the runs begin.
    sign = find_sign(results, column) or (-1 if excess.groupby(rows["cell"]).first().median() > 0 else 1)
    return (sign * excess >= 0).to_numpy()


def add_bytes_to_target(results: ResultTable, curves: Curves, goals: list[float]) -> Curves:
    """Give the runs a column such as `to 0.9` for each of the `goals`, with their MB per device until they met it."""
    evaluations = {goal: results.evaluations[_is_at_target(results, goal)] for goal in goals}
    columns = {f"to {goal:g}": rows.groupby("cell")["megabytes"].first() for goal, rows in evaluations.items()}
    return curves._replace(cells=curves.cells.assign(**columns))


def find_relapses(results: ResultTable, target: Target) -> pd.DataFrame:
    """Return, for each run that has reached the target, whether it `fell` below it later, and whether it `ended` so."""
    is_scored = results.evaluations[_find_score(results)].notna().to_numpy()
    runs = results.evaluations["cell"].to_numpy()[is_scored]
    is_above = pd.Series(_is_at_target(results, target)[is_scored])
    has_reached = is_above.groupby(runs).cummax()
    is_below_again = (has_reached & ~is_above).groupby(runs)
    relapses = pd.DataFrame({"fell": is_below_again.any(), "ended": is_below_again.last()})
    return relapses[has_reached.groupby(runs).last()]


def bound_cost_to_target(results: ResultTable, column: str, target: Target) -> pd.DataFrame:
    """Return the `least` and the `most` that reaching the target has cost, for each run that has reached it.

    The most is the `column` of the first evaluation at the target. The run may have reached the target one round after
    its previous evaluation, and that round may have been free. `is_first` says whether only round 0 was evaluated
    before.
    """
    rows = results.evaluations
    previous = rows.groupby("cell")[[*dict.fromkeys(("round", column))]].shift()
    gaps = rows["round"] - previous["round"]
    least = (previous[column] + (column == "round")).where(gaps > 1)
    is_first = (previous["round"] == 0) & (gaps > 1)
    bounds = pd.DataFrame({"least": least.fillna(rows[column]), "most": rows[column], "is_first": is_first})
    return bounds.assign(cell=rows["cell"])[_is_at_target(results, target)].groupby("cell").first()


def trace_traffic_to_target(results: ResultTable, curves: Curves, target: float, spread: str) -> Panel:
    """Plot the column `to <target>` of the curves, and say of each where it missed the target or lost it again."""
    column = f"to {target:g}"
    value = format_target(results, target)
    score = title_column(results, _find_score(results))
    description = (
        "Bytes sent by all devices and any server, including the reference sets, divided by the number of devices, "
        f"{describe_reaching(results, value)}. A point is drawn only where every seed met this target."
    )
    y = Quantity(column, f"MB per device to {value} {score}", True, description, is_cost=True)
    silent = silent_curves(curves.cells)
    finished = curves.cells[curves.cells["status"] == "done"]
    unscored = {*finished.loc[~finished.index.isin(list_scored_runs(results)), "curve"]} - silent
    runs = curves.cells[~curves.cells["curve"].isin(silent | unscored) & (curves.cells["status"] != "failed")]
    runs = runs.join(find_relapses(results, target).reindex(runs.index, fill_value=False))
    # A diverged run has missed the target, so it counts.
    panel = trace_final_values(results, curves, runs.assign(status="done"), describe_setting_axis(curves), y, spread)
    side = "below" if find_sign(results, _find_score(results)) > 0 else "short of"
    lines = [_mark_line(line, runs[runs["curve"] == line.curve], curves.x, column, side) for line in panel.lines]
    sentences = [panel.caption]
    if any(line.hollow is not None and line.hollow.any() for line in lines):
        sentences.append(f"A hollow marker means that some seed {describe_relapse(results)}.")
    sentences += [f"{line.label}: {line.remark}." for line in lines if line.remark and curves.x]
    for reason, omitted in {"nothing is sent": silent, "they have no such score": unscored}.items():
        if names := "; ".join(legend_title(curves.labels[curve]) for curve in sorted(omitted)):
            sentences.append(f"Left out, because {reason}: {names}.")
    return panel._replace(lines=lines, caption=" ".join(sentences))


def _mark_line(line: Line, runs: pd.DataFrame, x: str, column: str, side: str) -> Line:
    places: dict[str, list[str]] = {}
    fell = {}
    groups = runs.groupby("x", dropna=False)
    for place, seeds in groups:
        reached = seeds[column].notna().sum()
        fell[place] = seeds["fell"].any()
        if reached < len(seeds):
            remark = f"reached by {reached} of {len(seeds)} seeds" if reached else "not reached"
        elif seeds["ended"].any():
            ended = seeds["ended"].sum()
            partly = f"{ended} of {len(seeds)} seeds end {side} it"
            remark = f"ends {side} the target" if ended == len(seeds) else partly
        else:
            continue
        places.setdefault(remark, []).append(setting_title(runs, x, seeds[x].iloc[0]) if x else "")
    remarks = [
        remark if len(titles) == len(groups) else f"{remark} at {', '.join(titles)}"
        for remark, titles in places.items()
    ]
    hollow = np.array([fell.get(place, any(fell.values())) for place in line.x], bool)
    return line._replace(remark="; ".join(remarks), hollow=hollow)
