"""Chooses which figures a report shows, and in which order."""

import math
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from ddjax.experiments.construction.profiles import simulated_cost_labels
from ddjax.learning import TASKS
from ddjax.reports.curves import Curves
from ddjax.reports.figures.network_figure import read_devices
from ddjax.reports.figures.panels import Panel, average_seeds, describe_spread
from ddjax.reports.labels import describe_tick
from ddjax.reports.notes import describe_changes_along, describe_end, describe_samples
from ddjax.reports.quantities import HOST_TIME, describe_column
from ddjax.reports.read import NUMBERS, ResultTable
from ddjax.reports.targets import trace_traffic_to_target
from ddjax.reports.tracing import describe_setting_axis, name_line, trace_final_values, trace_progress
from ddjax.reports.variables import has_blank_value
from ddjax.reports.work import describe_work_of_curves
from ddjax.settings.fields import FLAG_NAMES
from ddjax.text import format_count

_ABOUT_DIFFERENCES = ("worst_device_", "average_model_", "disagreement_")
_SHARES = 41  # number of points of a curve over devices
OF_DEVICES = "Single devices"


class ReportOptions(NamedTuple):
    """What the user has asked of a report.

    Attributes:
      x: the setting on the x axis; empty if the report chooses it.
      targets: the target accuracies; empty for those of the runs.
      where: setting → its values, for the runs that the report includes.
      spread: the spread over seeds that figures show.
    """

    x: str
    targets: list[float]
    where: Mapping[str, list[str]]
    spread: str


class _Slice(NamedTuple):
    """The runs at one place of the x axis, with the end of their files' names, `words`, `where` and `notes`."""

    runs: pd.DataFrame
    suffix: str
    words: str
    where: dict[str, list[str]]
    notes: list[str]


def describe_seeds(table: pd.DataFrame) -> str:
    """Say how many seeds finished per row of the summary `table`, as in `3 seeds` or `2 to 3 seeds`."""
    counts = table.loc[table["done"] > 0, "done"]
    least = counts.min()
    most = counts.max()
    return (f"{least} to " if least < most else "") + format_count(most, "seed")


def has_different_devices(results: ResultTable) -> bool:
    """Return whether the scores of devices differ in any run; they do not if all devices share one model."""
    return not np.allclose(results.cells["worst_device"], results.cells[results.metric], atol=0, equal_nan=True)


def build_panels(
    results: ResultTable, curves: Curves, goals: list[float], request: ReportOptions
) -> dict[str, list[Panel]]:
    """Return heading → figures, for the figures of a report that have data; `goals` are its target accuracies."""
    slices = _slice_runs(results, curves)
    own_columns = [f"{name}_mean" for name in results.own_scores]
    costs = "megabytes", *simulated_cost_labels(results.evaluations)
    over_rounds = [("round", name) for name in (results.metric, "average_model", "extra", *own_columns)]
    groups = {
        f"After {describe_end(results, curves.cells)}": [*_trace_final_measures(results, curves, request)],
        "Traffic to a target": [_trace_target(results, curves, goal, request) for goal in goals],
        "Learning curves": [
            _trace_slice(results, curves, part, *axes, request) for part in slices for axes in over_rounds
        ],
        "Learning curves against costs": [
            _trace_slice(results, curves, part, cost, results.metric, request) for part in slices for cost in costs
        ],
    }
    is_uniform = not has_different_devices(results)
    if not is_uniform:
        groups[OF_DEVICES] = [_trace_devices(results, curves, part, request) for part in slices]
    return {
        heading: [panel for panel in panels if _has_content(panel, is_uniform)] for heading, panels in groups.items()
    }


def _has_content(panel: Panel, is_uniform: bool) -> bool:
    if panel.name.startswith("bytes_to_target"):  # which also shows who has missed the target
        return bool(panel.lines)
    is_repeated = is_uniform and panel.name.startswith(_ABOUT_DIFFERENCES)
    return not is_repeated and any(len(line.x) and not line.is_level for line in panel.lines)


def choose_leading_panels(results: ResultTable, curves: Curves, panels: list[Panel], cost: str) -> list[Panel]:
    """Choose up to three figures that answer the question of a sweep, with the largest value of its setting `x`.

    They show the final score against `x`, the learning curves, and the traffic to the highest target that the user
    gave, or else the score against a `cost`, such as `bytes`.
    """
    metric = results.metric
    stems = [f"{metric}_vs_{curves.x}"] if curves.x else []
    stems += [f"{metric}_vs_rounds"]
    stems += [f"bytes_to_target_vs_{curves.x or 'curves'}"] if results.targets else []
    stems += [f"{metric}_vs_{cost}"]
    last = {panel.name.partition("-")[0]: panel for panel in panels}
    return [last[stem] for stem in dict.fromkeys(stems) if stem in last][:3]


def _slice_runs(results: ResultTable, curves: Curves) -> list[_Slice]:
    runs, x = curves.cells, curves.x
    slices = []
    for tick in np.sort(runs.loc[runs["status"] == "done", "x"].dropna().unique()):
        members = runs[(runs["x"] == tick) | runs["x"].isna()]
        texts = results.cells.loc[members.index]
        texts = texts.get(NUMBERS.format(x), texts[x]).fillna(texts[x])
        values = [*filter(None, texts.unique())]
        if has_blank_value(results.cells, x)[members.index].any():
            values.append("none")
        notes = describe_work_of_curves(results, curves, members) + describe_samples(results, members)
        slices.append(_Slice(members, f"-{x}={tick:g}", describe_tick(runs, x, tick), {x: values}, notes))
    return slices or [
        _Slice(runs, "", "", {}, describe_work_of_curves(results, curves, runs) + describe_samples(results, runs))
    ]


def _trace_final_measures(results: ResultTable, curves: Curves, request: ReportOptions) -> Iterator[Panel]:
    x = describe_setting_axis(curves)
    notes = describe_work_of_curves(results, curves, curves.cells) + describe_changes_along(results, curves)
    notes += describe_samples(results, curves.cells, is_final=True)
    for name in results.measures:
        if curves.cells[name].isna().all():
            continue
        panel = trace_final_values(results, curves, curves.cells, x, describe_column(results, name), request.spread)
        panel = panel._replace(name=f"{name}_vs_{curves.x or 'curves'}", caption=" ".join([panel.caption, *notes]))
        if curves.x:
            yield panel._replace(call=_format_plot_call(results, curves, request, curves.x, name, {}))
        else:
            yield add_report_call(panel, results, request)


def _trace_target(results: ResultTable, curves: Curves, goal: float, request: ReportOptions) -> Panel:
    panel = trace_traffic_to_target(results, curves, goal, request.spread)
    panel = panel._replace(name=f"bytes_to_target_vs_{curves.x or 'curves'}-target={goal:g}")
    if not results.targets:
        note = "The target is the largest multiple of 5 % that two curves (or the only one) met."
        panel = panel._replace(caption=f"{panel.caption} {note}")
    if results.target_score or results.metric != "accuracy":
        return add_report_call(panel, results, request, target=f"{results.target_score}:{goal:g}".removeprefix(":"))
    return add_report_call(panel, results, request, target_accuracy=goal)


def _trace_slice(results: ResultTable, curves: Curves, part: _Slice, x: str, y: str, request: ReportOptions) -> Panel:
    axes = describe_column(results, x), describe_column(results, y)
    if results.evaluations[y].isna().all():
        return Panel("", ("", ""), [], "")
    panel = trace_progress(results, curves, part.runs, *axes, request.spread, part.words)
    name = {"round": "rounds", "megabytes": "bytes"}.get(x, x)
    call = _format_plot_call(results, curves, request, "traffic" if x == "megabytes" else x, y, part.where)
    return panel._replace(name=f"{y}_vs_{name}{part.suffix}", call=call, caption=" ".join([panel.caption, *part.notes]))


def _trace_devices(results: ResultTable, curves: Curves, part: _Slice, request: ReportOptions) -> Panel:
    """Plot the devices' final scores from worst to best; runs that did not store these scores are left out."""
    runs = part.runs[(part.runs["status"] == "done") & part.runs.index.isin(results.folders)]
    score = describe_column(results, results.metric)
    share = np.linspace(0, 1, _SHARES)
    quantiles = share if TASKS[results.metric].worst == "min" else 1 - share
    lines = []
    for curve, members in runs.groupby("curve"):
        tables = (read_devices(results.folders[run] / "devices.csv")[1] for run in members.index)
        values = np.array([np.nanquantile(table[results.metric], quantiles) for table in tables])
        lines.append(name_line(average_seeds(share, [*values.T], request.spread), curves, curve, members))
    subject = f"{results.measured.capitalize()} of each device after the last round, from worst to best"
    spread = describe_spread(request.spread, runs.groupby("curve").size().tolist(), "bands")
    panel = Panel(
        name=f"{results.metric}_of_devices{part.suffix}",
        labels=("fraction of devices, from the worst", results.measured),
        lines=lines,
        caption=f"{', '.join(filter(None, [subject, part.words]))}. {spread}",
        logarithmic="y" if score.is_logarithmic else "",
        percent="y" if score.is_percentage else "",
        ceiling=1 if score.is_fraction else math.inf,
    )
    return add_report_call(panel, results, request)


def _format_plot_call(
    results: ResultTable, curves: Curves, request: ReportOptions, x: str, y: str, where: Mapping[str, list[str]]
) -> str:
    measure = results.measures[y]
    keywords: dict[str, Any] = {"x": FLAG_NAMES.get(x, x), "y": measure.column or HOST_TIME}
    if curves.hue != "algorithm":
        keywords["hue"] = FLAG_NAMES.get(curves.hue, curves.hue)
    keywords |= {"where": _format_where({**request.where, **where}), "spread": request.spread}
    return _format_call("plot", results, keywords)


def add_report_call(panel: Panel, results: ResultTable, request: ReportOptions, **keywords: Any) -> Panel:
    """Give a figure that only a report draws its call; one without curves exists only in a saved report."""
    keywords |= {"x": request.x, "where": _format_where(request.where), "spread": request.spread}
    method = f"figure({panel.name!r})" if panel.lines else "save('report')"
    return panel._replace(call=f"{_format_call('report', results, keywords)}.{method}")


def _format_where(where: Mapping[str, list[str]]) -> dict[str, Any]:
    def read_number(text: str) -> Any:
        return int(text) if text.isdecimal() else text

    lists = {FLAG_NAMES.get(name, name): [*map(read_number, texts)] for name, texts in where.items()}
    return {name: values[0] if len(values) == 1 else values for name, values in lists.items()}


def _format_call(function: str, results: ResultTable, keywords: Mapping[str, Any]) -> str:
    """Write a call of `ddjax.<function>`; `results` stands for sources that have no folder."""
    locations = [about["location"] for about in results.about]
    arguments = [*map(repr, locations)] if all(locations) and len(locations) <= 3 else ["results"]
    arguments += [f"{name}={value!r}" for name, value in keywords.items() if value]
    return f"ddjax.{function}({', '.join(arguments)})"
