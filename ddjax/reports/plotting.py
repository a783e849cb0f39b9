"""Turns the arguments of `ddjax.plot` into a figure."""

import os
from collections.abc import Mapping, Sequence
from typing import Any

import pandas as pd

from ddjax.errors import InputError, unknown_name_error
from ddjax.experiments.construction.profiles import simulated_cost_labels
from ddjax.reports.curves import GAP, PROPERTIES, SKEW, Curves, arrange_curves
from ddjax.reports.datasets import has_several_datasets
from ddjax.reports.figures.line_figure import PaperFigure, draw_figure, draw_into
from ddjax.reports.figures.panels import check_spread
from ddjax.reports.labels import setting_title
from ddjax.reports.notes import (
    describe_hidden_causes,
    describe_redrawn_data,
    describe_run_warnings,
    describe_samples,
    describe_shrinking_data,
)
from ddjax.reports.palettes import apply_palette
from ddjax.reports.quantities import HOST_TIME, Quantity, describe_column
from ddjax.reports.read import ResultTable, read_results
from ddjax.reports.renaming import apply_labels
from ddjax.reports.study import Study
from ddjax.reports.study_table import read_study
from ddjax.reports.tracing import describe_setting_axis, trace_final_values, trace_progress
from ddjax.reports.variables import MODEL, find_variable, parse_where, promote_to_settings, select_runs, split_by_model
from ddjax.reports.work import describe_work_of_curves
from ddjax.settings.fields import FLAG_NAMES, stored_name
from ddjax.storage.mirror import download_folder
from ddjax.sweeps.stored_plan import read_plan

_SCALES = ("linear", "log")
_MOST_CURVES = 60
_MOST_PANELS = 24


def read_plotted(sources: Sequence[Any]) -> ResultTable:
    """Read what `read_results` reads, or one study or its folder; raise `InputError` if a study is among several."""
    studies = [table for table in map(_find_study, sources) if table]
    if studies and len(sources) > 1:
        raise InputError("a study cannot share a figure with other results; vary the settings within one study")
    return studies[0] if studies else read_results(sources)


def _find_study(source: Any) -> ResultTable | None:
    if isinstance(source, Study):
        return source._tabulate()
    if (
        isinstance(source, str | os.PathLike)
        and read_plan(folder := download_folder(source, r"[^/]*\.(csv|json)")).is_study
    ):
        return read_study(folder)
    return None


def plot_results(
    results: ResultTable,
    x: str = "round",
    y: str = "",
    hue: str = "",
    style: str = "",
    col: str = "",
    where: Mapping[str, Any] | str | None = None,
    spread: str = "ci",
    xscale: str = "",
    yscale: str = "",
    width: str | float = "",
    labels: Mapping[Any, str] | None = None,
    palette: Any = None,
    ax: Any = None,
) -> PaperFigure:
    """Draw a figure from the table of results; `ddjax.plot` describes the arguments."""
    for role, name in {"x": x, "y": y, "hue": hue, "style": style, "col": col}.items():
        if not isinstance(name, str | None):
            raise InputError(f"{role} is given by its name, got a {type(name).__name__}")
    check_spread(spread)
    conditions = parse_where(where)
    y_name = y or f"{results.metric}_mean"
    y = _find_column(results, y or results.metric)
    variables = [hue, style, col, *conditions]
    if results.evaluations["cell"].duplicated().any():  # with one row per run, even a cost is constant
        variables.append(x)
    results = promote_to_settings(results, [name for name in variables if name not in (*PROPERTIES, y)])
    if MODEL in (x, hue, style, col, *conditions) and MODEL not in results.names:
        results = split_by_model(results, y)
    results = select_runs(results, conditions)
    x_name, x = x, _find_axis(results, x or "round")
    roles = {"hue": hue, "style": style, "col": col}
    hue, style, col = (name and find_variable(results, name, f"setting for {role}") for role, name in roles.items())
    _check_roles(x, col)
    if has_several_datasets(results, results.cells) and ax is None and "dataset" not in (x, hue, style):
        col = col or ("dataset" if results.cells["dataset"].nunique() <= _MOST_PANELS else "")
    is_progress = x not in PROPERTIES and x not in results.names
    if is_progress and y not in results.evaluations:
        raise InputError(f"{y} has one value for each run, so x must be a setting")
    if x in PROPERTIES and x not in results.names:
        _check_property(results, x)
    curves = arrange_curves(results, "" if is_progress else x, hue, style, col)
    x_axis = _choose_scale(
        describe_column(results, x) if is_progress else describe_setting_axis(curves), "xscale", xscale
    )
    y_axis = _choose_scale(describe_column(results, y), "yscale", yscale)
    if x_axis.is_logarithmic and curves.categories:
        raise InputError(f"the values of {x} are not numbers, so its axis cannot be logarithmic")
    trace = trace_progress if is_progress else trace_final_values
    parts = _split_panels(curves, col)
    panels = [
        trace(results, curves, runs, x_axis, y_axis, spread)._replace(title=title) for title, runs in parts.items()
    ]
    if all(panel.is_empty for panel in panels):
        raise InputError(f"no run has a value of {y} that the axes can show")
    notes = describe_work_of_curves(results, curves, curves.cells)
    notes += describe_hidden_causes(results, curves.cells, [*curves.stated])
    notes += describe_redrawn_data(results) + describe_shrinking_data(results, curves)
    notes += ["Hyperparameters were selected on validation data."] if results.picked else []
    notes += describe_samples(results, curves.cells)
    notes += describe_run_warnings(results, curves, for_caption=True)
    panels = [panel._replace(caption=" ".join([panel.caption, *notes])) for panel in panels]
    panels = apply_labels(panels, curves, ((x_name, x), (y_name, y)), col, {} if labels is None else labels)
    panels = apply_palette(panels, results, curves, palette)
    shares_y = col != "dataset"  # whose scores may lie far apart
    if ax is not None:
        return draw_into(ax, panels, shares_y=shares_y)
    return draw_figure(panels, width or ("page" if len(panels) > 1 else "column"), shares_y=shares_y)


def _list_columns(results: ResultTable) -> list[str]:
    """List the measured columns that have a value."""
    numbers = results.cells.drop(columns=results.names, errors="ignore").select_dtypes(float)
    return [
        name
        for table in (results.evaluations, numbers)
        for name in table
        if name != "cell" and table[name].notna().any()
    ]


def _find_column(results: ResultTable, name: str) -> str:
    """Return the column that the user means by `y`."""
    columns = [column for column in _list_columns(results) if column not in ("round", "time")]
    if name == HOST_TIME and "time" in _list_columns(results):
        return "time"
    name = _resolve_cost(columns, name)
    if name not in (*columns, "round") and name in results.evaluations:
        raise InputError(f"these runs have not measured {name}")
    if column := next((column for column in (name, f"{name}_mean") if column in columns), ""):
        return column
    raise unknown_name_error("column for y", name, columns)


def _find_axis(results: ResultTable, name: str) -> str:
    """Return the setting or the column that the user means by `x`."""
    columns = [column for column in _list_columns(results) if column in results.evaluations]
    if name == "rounds" and results.cells.get("rounds", pd.Series()).nunique() < 2:
        raise InputError("all runs have the same number of rounds; for learning curves, x is round")
    if (column := _resolve_cost(columns, name)) in (*columns, *PROPERTIES):
        return column
    if stored_name(name) not in results.names:
        varying = [FLAG_NAMES.get(flag, flag) for flag in results.levels]
        raise unknown_name_error("x", name, ["round", "traffic", "time", *PROPERTIES, *varying])
    return stored_name(name)


def _resolve_cost(columns: Sequence[str], name: str) -> str:
    """Return the column of `traffic` or of the simulated `time`, and any other name as it is."""
    if name in ("traffic", "bytes"):
        return "megabytes" if "megabytes" in columns else "bytes"
    if name != "time":
        return name
    times = [column for column in (*simulated_cost_labels(columns), "seconds") if column in columns]
    times = [column for column in times if column.startswith("seconds")]
    if len(times) != 1:
        raise InputError(f"the simulated time needs runs with one --clock; these have {', '.join(times) or 'none'}")
    return times[0]


def _check_roles(x: str, col: str) -> None:
    if x == col:
        raise InputError(f"{x} cannot be both x and col")
    if x == "seed":
        raise InputError("x cannot be the seed; hue or col can, to show single runs")


def _check_property(results: ResultTable, name: str) -> None:
    reasons = {
        GAP: "none mixes over a graph without losing messages",
        SKEW: "only classifications without differential privacy record it",
    }
    if name not in results.cells or results.cells[name].isna().all():
        raise InputError(f"no run has a {name.replace('_', ' ')}, because {reasons[name]}")


def _choose_scale(quantity: Quantity, argument: str, scale: str) -> Quantity:
    if scale and scale not in _SCALES:
        raise unknown_name_error(argument, str(scale), _SCALES)
    return quantity._replace(is_logarithmic=scale == "log") if scale else quantity


def _split_panels(curves: Curves, col: str) -> dict[str, pd.DataFrame]:
    """Return title → runs for each panel; a run that does not use the setting `col` appears in every panel."""
    runs = curves.cells
    values = [*runs["panel"].dropna().unique()]
    if len(values) > _MOST_PANELS or len(curves.labels) > _MOST_CURVES:
        count = f"{len(values)} panels" if len(values) > _MOST_PANELS else f"{len(curves.labels)} curves"
        raise InputError(
            f"the figure would have {count}, because the runs differ in {', '.join(curves.stated)}; "
            "choose fewer with where"
        )
    if pd.to_numeric(pd.Series(values, dtype=str).replace("", "0"), errors="coerce").notna().all():
        values.sort(key=lambda value: float(value or 0))
    titles = [setting_title(runs, col, value) for value in values]
    titles = titles if len({*titles}) == len(titles) else values
    parts = {
        title: runs[runs["panel"].isna() | (runs["panel"] == value)]
        for title, value in zip(titles, values, strict=True)
    }
    return parts or {"": runs}
