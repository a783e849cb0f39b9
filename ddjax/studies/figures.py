"""Figures of the convergence rates of a study."""

import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from ddjax.reports.figures.line_figure import PaperFigure, draw_figure
from ddjax.reports.figures.looks import Look, choose_looks
from ddjax.reports.figures.panels import Line, Panel, add_fit, average_seeds, describe_spread
from ddjax.settings.titles import legend_title
from ddjax.studies.curves import Curve
from ddjax.studies.fits import mask_rounding_noise
from ddjax.theory.wording import ABOUT_FITS, QUANTITIES, find_fit, format_fit, group_by_x

_MOST_PANELS = 12
_DEGREE_CLASSES = 5


def draw_study_figures(curves: Sequence[Curve], summary: dict[str, Any]) -> Iterator[tuple[str, str, PaperFigure]]:
    """Draw the figures of a study; yield the name, the caption and the figure of each."""
    varied = [curve for curve in curves if (np.ptp(curve.devices["gradient_norm_sq"], axis=-1) > 0).any()]
    figures = {}
    for name, label in QUANTITIES.items():
        if name == "gradient_norm_sq_running" and not any(name in curve.facts["theory"] for curve in curves):
            continue
        if name in ("gradient_norm_sq_mean", "gradient_norm_sq_max") and not varied:
            label = "squared norm of the objective's gradient"
        if not (panel := _trace_over_rounds(curves, summary, name, label)).is_empty:
            figures[name] = draw_figure([panel], "column" if len(panel.lines) <= 3 else "page")
    if 0 < len(varied) <= _MOST_PANELS:  # a mean model has the same norm on all devices
        figures["gradient_norm_sq_devices"] = _draw_side_by_side(_trace_device_gradients(varied), shares_y=True)
    for x, groups in group_by_x(summary["dependence"]).items():
        figures[f"left_vs_{x.replace(' ', '_')}"] = _draw_side_by_side(_trace_dependence(x, groups))
    yield from ((name, figure.caption, figure) for name, figure in figures.items())


def _draw_side_by_side(panels: Sequence[Panel], shares_y: bool = False) -> PaperFigure:
    columns = 2 if len(panels) == 4 else min(3, len(panels))
    return draw_figure(panels, "page" if columns > 1 else "column", columns=columns, shares_y=shares_y)


def choose_label_looks(labels: Sequence[str]) -> list[Look]:
    """Choose the looks of curves whose labels begin with their algorithm."""
    return choose_looks([label.partition(", ")[::2] for label in labels])


def _mask_nonpositive(values: Any) -> np.ndarray:
    """Put NaN in place of values that a logarithmic axis cannot show."""
    values = np.asarray(values, float)
    return np.where(np.isfinite(values) & (values > 0), values, np.nan)


def _average_complete_points(x: np.ndarray, values: np.ndarray) -> Line:
    """Make the line of `[S, T]` values, from the points at which `x` and the values of all seeds are positive."""
    values = _mask_nonpositive(values)
    is_shown = np.isfinite(values).all(0) & (x > 0)
    return average_seeds(x[is_shown], [*values.T[is_shown]], "range", is_geometric=True)


def _trace_over_rounds(curves: Sequence[Curve], summary: dict[str, Any], name: str, quantity: str) -> Panel:
    """Plot one quantity against the round, with the rate that was fitted to each configuration."""
    looks = choose_label_looks([curve.label for curve in curves])
    lines = []
    for number, (curve, result) in enumerate(zip(curves, summary["curves"], strict=True)):
        line = _average_complete_points(curve.rounds, mask_rounding_noise(curve, name))
        if fit := find_fit(result, name):
            line = add_fit(line, fit.slope, fit.scale, fit.window)._replace(remark=fit.text)
        if len(line.x):
            lines.append(line._replace(curve=number, label=legend_title(curve.label), look=looks[number]))
    spread = describe_spread("range", [len(curve.cells) for curve in curves], "bands", is_geometric=True)
    return Panel(name, ("round", quantity), lines, f"{quantity.capitalize()}. {spread} {ABOUT_FITS}", "xy")


def _trace_device_gradients(curves: Sequence[Curve]) -> list[Panel]:
    """Plot each device's squared gradient norm against the round, in one panel per configuration."""
    neighbors = [np.ravel(curve.facts["neighbors"] or 0) for curve in curves]
    degrees = np.unique(np.concatenate(neighbors))
    classes = np.array_split(degrees, min(len(degrees), _DEGREE_CLASSES))
    caption = "Squared gradient norm of each device, with one line per device and seed."
    panels = []
    for curve, counts in zip(curves, neighbors, strict=True):
        norms = _mask_nonpositive(curve.devices["gradient_norm_sq"][:, 1:])
        traces = norms.transpose(0, 2, 1).reshape(-1, norms.shape[1])
        lines = []
        for number, members in enumerate(classes):
            chosen = traces[np.broadcast_to(np.isin(counts, members), len(traces))]
            y = np.pad(chosen, ((0, 0), (0, 1)), constant_values=math.nan).ravel()  # a NaN ends a device's line
            x = np.tile([*curve.rounds[1:], math.nan], len(chosen))
            span = " to ".join(map(str, dict.fromkeys(members[[0, -1]])))
            label = f"{span} neighbour{'' if span == '1' else 's'}" if len(degrees) > 1 else ""
            if np.isfinite(y).any():
                lines.append(Line(number, x, y, y * math.nan, label=label, look=Look(number)))
        axes = "round", "squared gradient norm"
        panels.append(Panel("", axes, lines, caption, "xy", kind="traces", title=legend_title(curve.label)))
    return panels


def _trace_dependence(x: str, groups: Sequence[dict[str, Any]]) -> list[Panel]:
    """Plot the final value of each quantity against `x`, the spectral gap or the devices, with a fitted power law."""
    looks = choose_label_looks([group["label"] for group in groups])
    seeds = [len(values) for group in groups for values in group["final"].values()]
    spread = describe_spread("range", seeds, "bars", is_geometric=True)
    caption = f"Final values against the {x}. {spread} "
    caption += "Dotted lines are fitted power laws; the legend has their slopes in the order of the panels."
    panels = []
    for name in groups[0]["slopes"]:
        lines = []
        for number, group in enumerate(groups):
            if fit := group["slopes"][name]:
                line = _average_complete_points(np.array(group["at"]), group["final"][name])
                line = add_fit(line, fit["value"], "log-log", (0, math.inf))
                remark = f"slope {format_fit(fit)}".replace("-", "−")
                lines.append(
                    line._replace(curve=number, label=legend_title(group["label"]), look=looks[number], remark=remark)
                )
        if lines:
            panels.append(Panel("", (x, QUANTITIES[name].split(",")[0]), lines, caption, "xy", kind="bars"))
    return panels
