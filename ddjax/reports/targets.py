"""The cost of reaching a target accuracy, and whether runs stay above the target."""

import numpy as np
import pandas as pd

from ddjax.figures.panels import Line, Panel
from ddjax.reports.curves import Curves, silent_curves
from ddjax.reports.labels import setting_title
from ddjax.reports.quantities import Quantity
from ddjax.reports.read import NUMBERS, ResultTable
from ddjax.reports.tracing import describe_setting_axis, trace_final_values
from ddjax.settings.titles import legend_title

type Target = float | pd.Series  # one accuracy, or run → its own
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


def _is_at_target(results: ResultTable, target: Target) -> np.ndarray:
    rows = results.evaluations
    return (rows["accuracy"] >= (rows["cell"].map(target) if isinstance(target, pd.Series) else target)).to_numpy()


def find_relapses(results: ResultTable, target: Target) -> pd.DataFrame:
    """Return, for each run that has reached the target, whether it `fell` below it later, and whether it `ended` so."""
    runs = results.evaluations["cell"].to_numpy()
    is_above = pd.Series(_is_at_target(results, target))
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
    percent = f"{100 * target:g} %"
    description = (
        "Bytes sent by all devices and any server, including the reference sets, divided by the number of devices, "
        f"until the first evaluation with a mean accuracy of at least {percent}. A point is drawn only where every "
        "seed met this target."
    )
    y = Quantity(column, f"MB per device to {percent} accuracy", True, description, is_cost=True)
    silent = silent_curves(curves.cells)
    runs = curves.cells[~curves.cells["curve"].isin(silent) & (curves.cells["status"] != "failed")]
    runs = runs.join(find_relapses(results, target).reindex(runs.index, fill_value=False))
    # A diverged run has missed the target, so it counts.
    panel = trace_final_values(results, curves, runs.assign(status="done"), describe_setting_axis(curves), y, spread)
    lines = [_mark_line(line, runs[runs["curve"] == line.curve], curves.x, column) for line in panel.lines]
    sentences = [panel.caption]
    if any(line.hollow is not None and line.hollow.any() for line in lines):
        sentences.append("A hollow marker means that some seed fell below the target again.")
    sentences += [f"{line.label}: {line.remark}." for line in lines if line.remark and curves.x]
    if silent:
        names = "; ".join(legend_title(curves.labels[curve]) for curve in sorted(silent))
        sentences.append(f"Left out, because nothing is sent: {names}.")
    return panel._replace(lines=lines, caption=" ".join(sentences))


def _mark_line(line: Line, runs: pd.DataFrame, x: str, column: str) -> Line:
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
            remark = "ends below the target" if ended == len(seeds) else f"{ended} of {len(seeds)} seeds end below it"
        else:
            continue
        places.setdefault(remark, []).append(setting_title(runs, x, seeds[x].iloc[0]) if x else "")
    remarks = [
        remark if len(titles) == len(groups) else f"{remark} at {', '.join(titles)}"
        for remark, titles in places.items()
    ]
    hollow = np.array([fell.get(place, any(fell.values())) for place in line.x], bool)
    return line._replace(remark="; ".join(remarks), hollow=hollow)
