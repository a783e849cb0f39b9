"""Figures of a report: curves with their intervals, as SVG for a page, and as PDF and PNG for papers."""

import io
import math
import re
import textwrap
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from ddjax.experiments.figures.figure_style import (
    COLORS,
    STYLES,
    Artist,
    Axes,
    Figure,
    Line2D,
    choose_looks,
    default_style,
    escape_mathtext,
    set_log_ticks,
)

_MARKERS = "osD^vP*X"  # one marker more than colours, so that few curves share both
_DASHES = ("none", "6 3", "7 3 2 3", "7 2 2 2 2 2", "2 3", "12 3", "12 3 2 3", "2 6")  # `STYLES`, for SVG
_MAX_STRETCH = 0.5  # how far intervals may stretch an axis beyond the seeds' values, as a fraction of the values' range
_RC: dict[Any, Any] = {
    "font.size": 8,
    "axes.labelsize": 8.5,
    "legend.fontsize": 8,
    "lines.linewidth": 1.2,
    "lines.markersize": 3.5,
    "pdf.fonttype": 42,  # TrueType, which publishers require
}


class Line(NamedTuple):
    """Curve in a figure.

    Attributes:
      curve: index of the curve, which selects its name and its style.
      x: `[points]` values on the x axis.
      mean: `[points]` means over seeds.
      half: `[points]` half the width of the confidence interval; NaN for none.
      least: `[points]` smallest values over seeds; `None` if they are not known.
      most: `[points]` largest values over seeds; `None` if they are not known.
    """

    curve: int
    x: np.ndarray
    mean: np.ndarray
    half: np.ndarray
    least: np.ndarray | None = None
    most: np.ndarray | None = None


class Panel(NamedTuple):
    """Figure to be drawn.

    Attributes:
      name: name of the figure's files.
      labels: labels of the x and the y axis, with units.
      lines: the curves, at least one.
      caption: caption on the page.
      logarithmic: the logarithmic axes: `x`, `y` or both.
      ticks: values of x at which points with error bars are drawn. If `None`, confidence intervals are drawn as bands.
      base: base of a logarithmic x axis.
      scatter: whether to draw a scatter plot with the line `y = x` instead of curves.
    """

    name: str
    labels: tuple[str, str]
    lines: list[Line]
    caption: str
    logarithmic: str = ""
    ticks: np.ndarray | None = None
    base: int = 10
    scatter: bool = False


class Drawing(NamedTuple):
    """Drawn figure.

    Attributes:
      svg: an `<svg>` element without a legend; the elements that draw curve K are in SVG groups with `data-curve="K"`.
      files: file extension → bytes of the figure in that format, including a legend.
      points: for each plotted point, the index of its curve, its x and y in SVG coordinates, and a description.
    """

    svg: str
    files: dict[str, bytes]
    points: list[tuple[int, float, float, str]]


def format_mean(mean: float, half: float = math.nan) -> str:
    """Format a mean to three significant figures, as in `0.912 ± 0.01`, or as an integer from 1000 on.

    `half` is half the width of the confidence interval, and is left out if it is NaN. A NaN mean gives a dash.
    """
    if math.isnan(mean):
        return "–"
    text = f"{mean:,.0f}" if abs(mean) >= 1000 else f"{mean:#.3g}".rstrip(".")
    if math.isnan(half):
        return text
    half = 0.0 if half < 1e-9 * abs(mean) else half  # rounding
    return f"{text} ± {half:,.0f}" if half >= 10 else f"{text} ± {half:.2g}"


def legend_swatch(look: int) -> str:
    """Return an `<svg>` element for a legend: a short line in the colour and style numbered `look` (`choose_looks`)."""
    color, dashes = COLORS[look % len(COLORS)], _DASHES[look // len(COLORS) % len(_DASHES)]
    path = f'<path d="M0 4h28" stroke="{color}" stroke-width="3" stroke-dasharray="{dashes}"/>'
    return f'<svg viewBox="0 0 28 8" aria-hidden="true">{path}</svg>'


def draw_panel(panel: Panel, names: Sequence[str], looks: Sequence[int] | None = None) -> Drawing:
    """Draw a figure; the same input gives the same bytes.

    Args:
      panel: what to draw.
      names: names of all curves, indexed by `Line.curve`.
      looks: for each curve, the number of its colour and line style (see `choose_looks`). By default, it is derived
        from the curve's name, which must begin with the name of its algorithm.
    """
    looks = looks or choose_looks(
        [(algorithm, settings) for algorithm, _, settings in (name.partition(", ") for name in names)]
    )
    entries = [escape_mathtext(textwrap.fill(names[line.curve], 44)) for line in panel.lines]
    longest = max(len(row) for entry in entries for row in entry.split("\n"))
    columns = max(1, min(len(entries), 58 // (longest + 9)))  # about 58 characters fit; a handle takes nine
    # Estimate the rows of the legend: the highest entry determines the height of a column.
    rows = sum(max(entry.count("\n") + 1 for entry in entries[i::columns]) for i in range(columns)) / columns
    rows = rows * math.ceil(len(entries) / columns)
    with default_style(_RC | {"svg.hashsalt": panel.name}):
        # With 72 dots per inch, Matplotlib's display coordinates are the SVG's.
        fig = Figure(figsize=(3.4, 2.4), dpi=72, layout="constrained")
        axis = fig.subplots()
        handles = [_draw_line(axis, line, looks[line.curve], panel.ticks is None) for line in panel.lines]
        if panel.scatter:
            for handle in handles:
                handle.set(linestyle="none", markevery=1, alpha=0.6)
            values = np.concatenate([[*line.x, *line.mean] for line in panel.lines])
            axis.plot([values.min(), values.max()], [values.min(), values.max()], color="#888888", linewidth=0.8)
        _set_scales(axis, panel)
        axis.set(xlabel=panel.labels[0], ylabel=panel.labels[1])
        axis.grid(alpha=0.3)
        svg = figure_bytes(fig, format="svg", metadata=dict.fromkeys(("Date", "Creator", "Format", "Type"))).decode()
        points = [point for line in panel.lines for point in _tooltip_points(axis, line, panel.labels, fig.bbox.height)]
        fig.set_size_inches(3.4, 2.4 + 0.17 * rows)
        look = {"frameon": False, "columnspacing": 1.2, "handlelength": 3.2}
        fig.legend(handles, entries, loc="outside lower center", ncols=columns, **look)
        files = {"pdf": figure_bytes(fig, format="pdf", metadata={"CreationDate": None})}
        fig.set_layout_engine("none")  # keep the layout, which takes as long to compute as the drawing
        files["png"] = figure_bytes(fig, dpi=300)
    return Drawing(svg_element(svg, panel.name), files, points)


def figure_bytes(fig: Figure, **options: Any) -> bytes:
    """Return the content of a figure's file."""
    buffer = io.BytesIO()
    fig.savefig(buffer, **options)
    return buffer.getvalue()


def _draw_line(axis: Axes, line: Line, look: int, as_band: bool) -> Line2D:
    """Draw a curve with its confidence intervals, and return the line that represents it in a legend.

    The line and the intervals get the same id in the SVG.
    """
    color = COLORS[look % len(COLORS)]
    (drawn,) = axis.plot(
        line.x,
        line.mean,
        color=color,
        linestyle=STYLES[look // len(COLORS) % len(STYLES)],
        marker=_MARKERS[look % len(_MARKERS)],
        markevery=max(1, len(line.x) // 6) if as_band else 1,
    )
    artists: list[Artist] = [drawn]
    if np.isfinite(line.half).any():
        if as_band:
            band = axis.fill_between(
                line.x, line.mean - line.half, line.mean + line.half, color=color, alpha=0.15, linewidth=0
            )
            artists.append(band)
        else:
            bars = axis.errorbar(line.x, line.mean, line.half, fmt="none", ecolor=color, elinewidth=1, capsize=2)
            artists += bars.get_children()
    for artist in artists:
        artist.set_gid(f"curve-{line.curve}")
    return drawn


def _set_scales(axis: Axes, panel: Panel) -> None:
    if "x" in panel.logarithmic:
        axis.set_xscale("log", base=panel.base)
    if "y" in panel.logarithmic:
        axis.set_yscale("log")
    _limit_y_axis(axis, panel)
    if "y" in panel.logarithmic:
        low, high = axis.get_ylim()
        if high < 1.5 * low:  # for example, for values that differ by rounding
            axis.set_ylim(low / 1.5, high * 1.5)
        set_log_ticks(axis.yaxis)
    if panel.ticks is not None:
        axis.set_xticks(panel.ticks, _tick_labels(panel.ticks, "x" in panel.logarithmic))
        axis.set_xticks([], minor=True)
        axis.margins(x=0.08)
    elif "x" in panel.logarithmic:
        set_log_ticks(axis.xaxis)


def _limit_y_axis(axis: Axes, panel: Panel) -> None:
    """Limit the y axis so that wide confidence intervals, as with two seeds, do not stretch it far beyond the data.

    An accuracy axis ends at 1. An axis extends below 0 only if some values are negative.
    """
    least = np.concatenate([line.mean if line.least is None else line.least for line in panel.lines])
    most = np.concatenate([line.mean if line.most is None else line.most for line in panel.lines])
    ends = [line.mean + sign * line.half for line in panel.lines for sign in (-1, 1)]
    reached = np.concatenate([least, most, *ends])
    reached = reached[np.isfinite(reached)].clip(
        min(0, least.min()), 1 if panel.labels[1].endswith("accuracy") else None
    )
    transform, inverse = (np.log, np.exp) if "y" in panel.logarithmic else (np.asarray, np.asarray)
    least = least[least > 0] if "y" in panel.logarithmic else least
    if not len(least):
        return
    low, high = float(transform(least.min())), float(transform(most.max()))
    slack = _MAX_STRETCH * (high - low)
    if slack == 0:
        return
    floor, ceiling = float(inverse(low - slack)), float(inverse(high + slack))
    cut = reached.min() < floor or reached.max() > ceiling
    low, high = float(transform(max(floor, reached.min()))), float(transform(min(ceiling, reached.max())))
    margin = 0.05 * (high - low)
    axis.set_ylim(float(inverse(low - margin)), float(inverse(high + margin)))
    if cut:
        axis.set_title("intervals that leave the axes are cut", fontsize=6.5, loc="right", color="#555555")


def _tick_labels(ticks: np.ndarray, logarithmic: bool) -> list[str]:
    """Label the ticks that lie far enough apart; the others get no label."""
    labels, last = [], -math.inf
    positions = np.log(ticks) if logarithmic else ticks
    for tick, position in zip(ticks, positions, strict=True):
        fits = position - last >= 0.12 * np.ptp(positions)
        labels.append(f"{tick:,g}" if fits else "")
        last = position if fits else last
    return labels


def _tooltip_points(
    axis: Axes, line: Line, labels: tuple[str, str], height: float
) -> Iterator[tuple[int, float, float, str]]:
    coordinates = axis.transData.transform(np.column_stack([line.x, line.mean]))
    for (x, y), x_value, mean, half in zip(coordinates, line.x, line.mean, line.half, strict=True):
        position = f"{labels[0]}: {x_value:,.6g}\n" if labels[0] else ""
        yield line.curve, round(x, 1), round(height - y, 1), f"{position}{labels[1]}: {format_mean(mean, half)}"


def svg_element(svg: str, name: str) -> str:
    """Turn an SVG file into an element that can share a page with others: remove its size, and make its ids unique."""
    svg = re.sub(r"<!--.*?-->", "", svg[svg.index("<svg") :], flags=re.DOTALL)
    svg = re.sub(r' (width|height)="[\d.]+pt"', "", svg, count=2)
    svg = re.sub(r'\bid="curve-(\d+)"', r'data-curve="\1"', svg)
    return re.sub(r'(\bid="|href="#|url\(#)', rf"\1{name}-", svg)
