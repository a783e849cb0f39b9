"""Makes the panel of one column against the rounds, a cost or a setting, for `ddjax.plot` and for reports.

A curve ends with its shortest seed. The mean of the remaining seeds would be biased.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import pandas as pd

from ddjax.reports.curves import PROPERTIES, Curves, summarize_by_round
from ddjax.reports.figures.panels import Line, Panel, add_fit, average_seeds, describe_spread
from ddjax.reports.labels import describe_absence, name_setting
from ddjax.reports.notes import describe_axis_causes, describe_end, list_whole_runs, name_runs
from ddjax.reports.quantities import Quantity
from ddjax.reports.read import ResultTable
from ddjax.settings.conditions import PRIVACY
from ddjax.settings.titles import legend_title
from ddjax.theory.wording import ABOUT_FITS


def trace_progress(
    results: ResultTable, curves: Curves, runs: pd.DataFrame, x: Quantity, y: Quantity, spread: str, words: str = ""
) -> Panel:
    """Plot a column of the evaluations against another one, for some `runs` of the curves, which the `words` name."""
    lines = []
    for curve, members in runs.groupby("curve"):
        along, values = summarize_by_round(results, members, x.column, y.column)
        is_shown = np.isfinite(along) & _can_be_drawn(results, values, y).all(0)
        is_level = bool(x.is_logarithmic and is_shown.any() and not along[is_shown].any())
        if x.is_logarithmic and not is_level:
            is_shown &= along > 0
        points = np.flatnonzero(is_shown)[-1:] if is_level else np.flatnonzero(is_shown)
        line = average_seeds(along[points], [*values.T[points]], spread, _is_geometric(results, y))
        fit = results.fits.get(y.column, {}).get(members.index[0])
        if fit and x.column == "round":
            line = add_fit(line, fit.slope, fit.scale, fit.window)._replace(remark=fit.text)
        lines.append(name_line(line._replace(is_level=is_level), curves, curve, members))
    subject = f"{y.label}, {words}," if words else y.label
    panel = _make_panel(results, curves, runs, lines, x, y, spread, "bands")
    sentences = [f"{_capitalize(subject)} against {x.phrase or x.label}.", panel.caption]
    if levels := [line.label for line in lines if line.is_level]:
        sentences.append(f"A horizontal line is the final value of a curve that has no such cost: {'; '.join(levels)}.")
    sentences += _describe_unequal_seeds(results, curves, runs)
    drawn = [line.curve for line in lines if len(line.x)]
    omissions = _describe_omissions(results, curves, runs, runs[~runs["curve"].isin(drawn)], y)
    return panel._replace(caption=" ".join([*sentences, *omissions, *curves.notes]), omitted=omissions)


def trace_final_values(
    results: ResultTable, curves: Curves, runs: pd.DataFrame, x: Quantity, y: Quantity, spread: str
) -> Panel:
    """Plot a column of the runs against their `x`; without any, each curve is a row of the panel.

    A curve that does not use the setting on the x axis is a horizontal line.
    """
    ticks = np.sort(runs["x"].dropna().unique())
    ticks = ticks[ticks > 0] if x.is_logarithmic else ticks
    lines = []
    omitted: list[str] = []
    for curve, members in runs.groupby("curve"):
        groups = [seeds for _, seeds in members.groupby(["x", *curves.along], dropna=False)]
        is_level = bool(curves.x) and len(groups) == 1 and members["x"].isna().all()
        places, values, is_partial = [], [], []
        for seeds in groups:
            numbers = seeds.loc[seeds["status"] == "done", y.column].to_numpy(float)
            positions = ticks if curves.x else [0]
            if curves.x and not is_level:
                positions = ticks[ticks == seeds["x"].iloc[0]]
            if not (len(numbers) and len(positions) and _can_be_drawn(results, numbers, y).all()):
                omitted += [*seeds.index]
                continue
            places += [*positions]
            values += [numbers] * len(positions)
            is_partial += [len(numbers) < len(seeds)] * len(positions)
        line = average_seeds(np.array(places), values, spread, _is_geometric(results, y))
        line = line._replace(
            is_level=is_level and bool(places), hollow=np.array(is_partial) if any(is_partial) else None
        )
        lines.append(name_line(line, curves, curve, members))
    if not curves.x:
        kind = "rows"
    elif curves.categories:
        kind = "points"
    else:
        kind = "bars"
    panel = _make_panel(results, curves, runs, lines, x, y, spread, kind)
    sentences = [_describe_final_values(results, runs, y), panel.caption]
    if levels := [line.label for line in lines if line.is_level]:
        sentences.append(f"A horizontal line is a curve that has no {x.label.partition(' (')[0]}: {'; '.join(levels)}.")
    omissions = {} if y.is_cost else _describe_omissions(results, curves, runs, runs.loc[omitted], y)
    sentences += [*describe_axis_causes(curves), *omissions]
    if any(line.hollow is not None for line in lines):
        sentences.append("A hollow marker is the mean of the remaining seeds.")
    panel = panel._replace(caption=" ".join([*sentences, *curves.notes]), omitted=omissions)
    if curves.categories:
        return panel._replace(ticks=np.arange(len(curves.categories)), categories=curves.categories)
    return panel if curves.x in PROPERTIES else panel._replace(ticks=ticks)


def _describe_final_values(results: ResultTable, runs: pd.DataFrame, y: Quantity) -> str:
    """Say what a point is, and name its round if the user has left out the later ones."""
    if y.column not in results.evaluations:
        return y.description or f"{_capitalize(y.label)}."
    sentence = y.description or f"{_capitalize(y.label)} after the last round."
    return sentence.replace("the last round", describe_end(results, runs))


def _describe_unequal_seeds(results: ResultTable, curves: Curves, runs: pd.DataFrame) -> list[str]:
    """Name the curves that end early, since a mean of the seeds that remain after early stopping would be biased."""
    rows = results.evaluations[["cell", "round"]]
    texts = []
    for curve, members in runs[runs["status"] == "done"].groupby("curve"):
        counts = rows.loc[rows["cell"].isin(members.index), "round"].value_counts()
        end = counts.index[counts == len(members)].max()
        if end < counts.index.max():
            label = legend_title(curves.labels[int(str(curve))])
            texts.append(f"{label} in round {end:,.0f} of {counts.index.max():,.0f}")
    return [f"A curve ends with its shortest seed: {'; '.join(texts)}."] if texts else []


def _describe_omissions(
    results: ResultTable, curves: Curves, runs: pd.DataFrame, omitted: pd.DataFrame, y: Quantity
) -> dict[str, frozenset[str]]:
    """Return sentence → its runs, for those that are `omitted` from a panel, and for its `runs` that did not finish."""
    omitted = omitted[omitted["status"] == "done"]
    is_missing = omitted[y.column].isna()
    missing = "no such value above the level of rounding errors" if _is_geometric(results, y) else "no such value"
    reasons = {
        f"have {missing}": omitted[is_missing],
        "have no place on these axes": omitted[~is_missing],
        "diverged or failed": runs[runs["status"] != "done"],
    }
    return {
        f"Left out, because they {reason}: {name_runs(curves, members.index, runs)}.": list_whole_runs(members)
        for reason, members in reasons.items()
        if len(members)
    }


def describe_setting_axis(curves: Curves) -> Quantity:
    """Return the label and the usual scale of the x axis of the curves."""
    name, runs = curves.x, curves.cells
    ticks = runs["x"].dropna()
    is_wide = len(ticks) > 0 and 0 < 10 * ticks.min() <= ticks.max()
    label = name_setting(name)
    if curves.categories or not name:
        return Quantity(name, label)
    if name not in PROPERTIES and ((runs["x"] == 0) & (runs[name] == "")).any():
        label += f" (0: {describe_absence(runs, name) if name in PRIVACY else 'off'})"
    return Quantity(name, label, name == "devices" or bool(is_wide))


def name_line(line: Line, curves: Curves, curve: Any, runs: pd.DataFrame) -> Line:
    """Give a line the number, the label and the look of its curve; if none of its `runs` finished, say why."""
    if not (runs["status"] == "done").any():
        line = line._replace(remark=" or ".join(runs["status"].unique()))
    return line._replace(curve=int(curve), label=legend_title(curves.labels[curve]), look=curves.looks[curve])


def _is_geometric(results: ResultTable, y: Quantity) -> bool:
    return y.column in results.geometric


def _can_be_drawn(results: ResultTable, values: np.ndarray, y: Quantity) -> np.ndarray:
    """Return which of the `[seeds, …]` values lead to a mean that the axis can show."""
    is_finite = np.isfinite(values)
    if _is_geometric(results, y):
        return is_finite & (values > 0)
    return is_finite & (values.sum(0) > 0) if y.is_logarithmic else is_finite


def _make_panel(
    results: ResultTable,
    curves: Curves,
    runs: pd.DataFrame,
    lines: Sequence[Line],
    x: Quantity,
    y: Quantity,
    spread: str,
    kind: Any,
) -> Panel:
    """Make a panel whose caption explains only the spread and the fits."""
    seeds = runs[runs["status"] == "done"].groupby(["curve", "x", *curves.along], dropna=False).size().tolist()
    sentences = [describe_spread(spread, seeds, kind, _is_geometric(results, y))]
    if any(line.fit is not None for line in lines):
        sentences.append(ABOUT_FITS)
    return Panel(
        name="",
        labels=(x.label, y.label),
        lines=[line for line in lines if len(line.x) or line.remark or y.is_cost],
        caption=" ".join(sentences),
        logarithmic=("x" if x.is_logarithmic else "") + ("y" if y.is_logarithmic else ""),
        kind=kind,
        percent=("x" if x.is_percentage else "") + ("y" if y.is_percentage else ""),
        ceiling=1 if y.is_fraction else math.inf,
    )


def _capitalize(text: str) -> str:
    return text[:1].upper() + text[1:]
