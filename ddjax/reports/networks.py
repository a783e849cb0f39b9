"""Figure that shows the communication graphs of a sweep's runs, with devices coloured by their final scores."""

import json
import math
import operator
import textwrap
from functools import reduce
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from ddjax.errors import InputError
from ddjax.learning import TASKS
from ddjax.networks import build_topology
from ddjax.reports.curves import Curves
from ddjax.reports.figures.figure_style import Figure, cm, default_style, escape_mathtext, ticker
from ddjax.reports.figures.layouts import graph_layout
from ddjax.reports.figures.line_figure import Drawing, figure_bytes, fix_layout, svg_element
from ddjax.reports.figures.network_figure import (
    DRAWN_DEVICES,
    Links,
    assign_markers,
    color_scale,
    draw_devices,
    draw_links,
    draw_squares,
    has_server,
    legend_entries,
    read_devices,
)
from ddjax.reports.figures.panels import Panel
from ddjax.reports.read import NUMBERS, ResultTable
from ddjax.settings.titles import legend_title
from ddjax.simulation.summaries import format_score, is_percentage, name_worst

_CURVES, _SIDE = 24, 1.48  # largest number of panels, and the side of a panel in inches


def draw_graphs(sweep: ResultTable, curves: Curves) -> tuple[Panel, Drawing] | None:
    """Draw the communication graph of one run for each curve that the report plots.

    The run with the largest value on the report's x axis and the smallest seed represents its curve.

    Returns:
      The figure; `None` if no scores of devices are stored, or if there are more than 24 curves.

    Raises:
      InputError: a table of scores is damaged.
    """
    runs = curves.cells[curves.cells["status"] == "done"]
    runs = runs[runs.index.isin(sweep.folders)]
    runs = runs[runs["x"].isna() | (runs["x"] == runs["x"].max())]
    runs = runs.assign(number=runs["seed"].astype(float)).sort_values(["curve", "number"]).drop_duplicates("curve")
    if not 0 < len(runs) <= _CURVES:
        return None
    tables = [read_devices(sweep.folders[run_name] / "devices.csv")[1] for run_name in runs.index]
    scores = [table[sweep.metric].to_numpy() for table in tables]
    models = [table["model"].to_numpy() for table in tables]
    norm, colormap = color_scale(np.concatenate(scores), sweep.metric)
    worst = TASKS[sweep.metric].worst
    marks = assign_markers(model for values in models if len(values) <= DRAWN_DEVICES for model in values)
    rows = math.ceil(len(runs) / 4)
    columns = math.ceil(len(runs) / rows)
    is_percent = is_percentage(sweep.metric)
    name = f"network_of_{sweep.metric}"
    with default_style({"font.size": 7, "pdf.fonttype": 42, "svg.hashsalt": name}):
        fig = Figure(figsize=(_SIDE * columns + 0.8, (_SIDE + 0.45) * rows + 0.3), dpi=72, layout="constrained")
        grid = fig.subplots(rows, columns, squeeze=False).ravel()
        any_server = circled = False
        for axis, (run_name, row), values, model_names in zip(grid, runs.iterrows(), scores, models, strict=False):
            links = _find_links(sweep.folders[str(run_name)], row.to_dict(), len(values))
            server = has_server(links, len(values))
            any_server |= server
            text = textwrap.fill(legend_title(curves.labels[row["curve"]]), 28)
            extreme = getattr(np, f"nan{worst}")(values)
            mean, worst_score = (
                f"{100 * score:.1f} %" if is_percent else format_score(sweep.metric, score)
                for score in (np.nanmean(values), extreme)
            )
            label = name_worst(pd.notna(row.get(f"{sweep.metric}_sampling_error")))
            axis.set_title(f"{escape_mathtext(text)}\nmean {mean}, {label} {worst_score}", fontsize=7)
            axis.set_gid(f"curve-{row['curve']}")
            if len(values) > DRAWN_DEVICES:
                draw_squares(axis, values, model_names, norm, colormap)
            else:
                positions = graph_layout(len(values), links.ends, row.get("topology") or "", server)
                draw_links(axis, positions, links, row.get("topology") or "")
                circled |= draw_devices(axis, positions, values, model_names, marks, norm, colormap, worst, _SIDE)
        for axis in grid[len(runs) :]:
            axis.remove()
        bar: dict[str, Any] = {"label": f"{sweep.measured} of a device", "aspect": 14 * rows, "pad": 0.02}
        if is_percent:
            bar["format"] = ticker.PercentFormatter(1, symbol=" %")
        fig.colorbar(cm.ScalarMappable(norm, colormap), ax=list(grid[: len(runs)]), fraction=0.05, **bar)
        if entries := legend_entries(marks, any_server, circled):
            fig.legend(handles=entries, loc="outside lower center", ncols=6, frameon=False)
        fix_layout(fig)
        svg = figure_bytes(fig, format="svg", metadata=dict.fromkeys(("Date", "Creator", "Format", "Type"))).decode()
        files = {
            "pdf": figure_bytes(fig, format="pdf", metadata={"CreationDate": None}),
            "png": figure_bytes(fig, dpi=200),
        }
    tick = f" at {curves.x} = {runs['x'].max():,g}" if curves.x and runs["x"].notna().any() else ""
    caption = (
        f"Devices after the last round{tick}, for the smallest seed of each curve: brighter is better. Lines are the "
        "links of the graph, or lead to the server."
    )
    panel = Panel(name, ("the graph", "devices"), [], caption)
    return panel, Drawing(svg_element(svg, name), files, [], caption)


def _find_links(folder: Path, flags: dict[str, Any], devices: int) -> Links:
    """Find the links over which a run sent messages: the graph's edges, the links to a server, or no links."""
    try:
        directions = json.loads((folder / "summary.json").read_text("utf-8")).get("message_bytes", {})
    except OSError, ValueError, AttributeError:
        raise InputError(f"{str(folder / 'summary.json')!r} cannot be read") from None
    no_ends = np.empty((0, 2), int)
    if {"up", "down"} & set(directions):
        number = np.arange(devices)
        ends = np.stack([number, np.full(devices, devices)], 1)
        ends = np.concatenate([ends, ends[:, ::-1]])
    elif "peer" in directions and devices <= DRAWN_DEVICES:
        try:
            spec = flags.get(NUMBERS.format("topology"))
            spec = spec if isinstance(spec, str) else flags["topology"]
            matrices = build_topology(spec, devices, seed=int(flags["seed"]), stochastic="links").matrices
            union = reduce(operator.add, map(abs, matrices)).tocoo()
            linked = union.row != union.col
            ends = np.stack([union.col[linked], union.row[linked]], 1)
        except InputError, KeyError, ValueError:  # for example, an edge file is gone
            ends = no_ends
    else:
        ends = no_ends
    return Links(ends, np.ones(len(ends)))
