"""Draws all figures of curves: as Matplotlib figures, as PDF and PNG for papers, and as SVG for a page.

Figures keep accuracies as fractions, and only label them in percent. Error bars are moved apart by a transform. The
data of a figure then equal the table's, so users can add to its axes.
"""

import contextlib
import io
import math
import re
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from ddjax.backend.muting import mute
from ddjax.errors import InputError
from ddjax.reports.figures.figure_style import (
    COLORS,
    Artist,
    Axes,
    Figure,
    FigureCanvasAgg,
    Line2D,
    default_style,
    transforms,
)
from ddjax.reports.figures.looks import Look
from ddjax.reports.figures.panels import Line, Panel
from ddjax.reports.figures.scales import (
    find_possible_range,
    find_value_limits,
    format_text,
    set_value_axis,
    set_x_axis,
)
from ddjax.text import format_count, format_mean

_DASHES = ("none", "6 3", "7 3 2 3", "2 3", "7 2 2 2 2 2", "12 3", "12 3 2 3", "2 6")  # `STYLES`, for SVG
_WIDTHS = {"column": 3.25, "page": 6.75}  # inches, as in the template of ICML
_DODGE = 7  # points between the error bars of two curves in one category
_WIDEST_DODGE = 24  # points that all these error bars span, which keeps them within the axes
_MOST_MARKERS = 11  # a line with more points marks only some
_CUT = "Intervals that leave the axes are cut."
_RC: dict[Any, Any] = {
    "font.size": 8,
    "axes.labelsize": 8.5,
    "axes.titlesize": 8.5,
    "axes.formatter.use_mathtext": True,
    "legend.fontsize": 8,
    "lines.linewidth": 1.2,
    "lines.markersize": 3.5,
    "pdf.fonttype": 42,  # TrueType, which publishers require
    "ps.fonttype": 42,
    "savefig.dpi": 300,
}


class Drawing(NamedTuple):
    """Drawn figure.

    Attributes:
      svg: an `<svg>` element without a legend; the elements that draw curve K are in SVG groups with `data-curve="K"`.
      files: file extension → bytes of the figure in that format, including a legend.
      points: for each plotted point, the index of its curve, its x and y in SVG coordinates, and a description.
      caption: the caption of the panel, with what the drawing adds.
    """

    svg: str
    files: dict[str, bytes]
    points: list[tuple[int, float, float, str]]
    caption: str


def legend_swatch(look: Look) -> str:
    """Return an `<svg>` element for a legend: a short line in this colour and with these dashes."""
    stroke = f'stroke="{COLORS[look.color]}" stroke-width="3" stroke-dasharray="{_DASHES[look.dashes]}"'
    return f'<svg viewBox="0 0 28 8" aria-hidden="true"><path d="M0 4h28" {stroke}/></svg>'


class PaperFigure(Figure):
    """Figure that embeds TrueType fonts whatever the user's configuration, and that a notebook displays.

    Attributes:
      caption: sentences that say what the figure shows; they are not drawn.
    """

    caption = ""

    def savefig(self, *arguments: Any, **options: Any) -> None:
        """Write the figure as `Figure.savefig` does."""
        with default_style(_RC), mute("logging"):  # in an absl script, fontTools would log 100 lines for each PDF
            super().savefig(*arguments, **options)

    def legend(self, *arguments: Any, **options: Any) -> Any:
        """Draw the legend below the panels anew, with all that has a label; with arguments, call `Figure.legend`."""
        with default_style(_RC):
            return super().legend(*arguments, **options) if arguments or options else _replace_legend(self)

    def _repr_png_(self) -> bytes:
        return figure_bytes(self, dpi=150)


def parse_width(width: str | float) -> float:
    """Convert a figure's width (`column`, `page` or a number) to inches; raise `InputError` if it is invalid."""
    with contextlib.suppress(TypeError, ValueError):
        if 2 <= (inches := float(_WIDTHS.get(str(width), width))) <= 20:
            return inches
    raise InputError(f"width must be column, page, or a number of inches from 2 to 20, got {width!r}")


def draw_figure(
    panels: Sequence[Panel], width: str | float = "column", *, columns: int = 0, shares_y: bool = False, key: str = ""
) -> PaperFigure:
    """Draw panels side by side, with one legend below them.

    Args:
      panels: what to draw.
      width: width of the figure; see `parse_width`.
      columns: panels in a row; by default, as many as fit.
      shares_y: whether all panels have the same limits of y.
      key: title of the legend.
    """
    with default_style(_RC):
        fig, _ = _draw_panels(panels, parse_width(width), columns, shares_y)
        _replace_legend(fig, key)
    return fig


def draw_into(ax: Any, panels: Sequence[Panel], shares_y: bool = False) -> Any:
    """Draw each panel into one of the user's axes; return their figure, with a further line in its `caption`."""
    grid = [*np.ravel(ax)]
    if len(grid) != len(panels) or not all(isinstance(axes, Axes) for axes in grid):
        raise InputError(f"ax must have one Matplotlib Axes for each panel: {len(panels)} needed, {len(grid)} given")
    fig = grid[0].figure.figure  # the axes may belong to a subfigure
    inches = grid[0].bbox.width / fig.dpi + 0.6  # with the labels
    drawn, _, caption = _fill_axes(grid, panels, inches, shares_y)
    _label_lines(panels, drawn, inches)
    if entries := _list_entries(grid):
        grid[-1].legend(entries.values(), entries.keys(), fontsize="small", handlelength=4.5)
    fig.caption = f"{getattr(fig, 'caption', '')}\n{caption}".strip()
    return fig


def _draw_panels(
    panels: Sequence[Panel], inches: float, columns: int = 0, shares_y: bool = False
) -> tuple[PaperFigure, list[list[Line2D]]]:
    """Return the figure without a legend, and the drawn lines of each panel."""
    rows = math.ceil(len(panels) / (columns or max(1, int(inches / 1.6))))
    columns = columns or math.ceil(len(panels) / rows)
    fig = PaperFigure(figsize=(inches, 1), layout="constrained")
    grid = [fig.add_subplot(rows, columns, number + 1) for number in range(len(panels))]
    drawn, height, fig.caption = _fill_axes(grid, panels, inches / columns, shares_y)
    _label_lines(panels, drawn, inches)
    for number, axes in enumerate(grid[1:], 1):
        if shares_y:
            axes.sharey(grid[0])
        if number % columns and panels[number].labels[1] == panels[number - 1].labels[1]:
            axes.set_ylabel("")
            axes.tick_params(labelleft=not shares_y)
    grid[0].autoscale_view()
    fig.set_size_inches(inches, rows * height)
    return fig, drawn


def _fill_axes(
    grid: Sequence[Axes], panels: Sequence[Panel], inches: float, shares_y: bool
) -> tuple[list[list[Line2D]], float, str]:
    """Draw panels that are each so wide; return their lines, the height that suits them, and their caption."""
    height = min(2.6, 0.5 * inches + 0.9)
    letters = max(8, int(17 * (inches - 0.4)))
    all_lines = [line for panel in panels for line in panel.lines]
    drawn, heights, cuts = [], [], []
    for axes, panel in zip(grid, panels, strict=True):
        scaled = panel._replace(lines=all_lines) if shares_y else panel
        limits, is_cut = find_value_limits(scaled)
        cuts.append(is_cut)
        axis = axes.xaxis if panel.kind == "rows" else axes.yaxis
        earlier = np.array(axis.get_data_interval())
        drawn.append([_draw_line(axes, line, panel, place) for place, line in enumerate(panel.lines)])
        set_value_axis(axis, scaled, limits, earlier)
        x_label, y_label = (
            type(label)(f"{label} (%)") if name in panel.percent and "%" not in label else label
            for name, label in zip("xy", panel.labels, strict=True)
        )
        axes.set_title(format_text(panel.title, letters) or axes.get_title())
        axes.grid(alpha=0.3)
        if panel.kind == "rows":
            axes.set_xlabel(format_text(y_label, int(0.7 * letters)))
            heights.append(_label_rows(axes, panel, int(0.42 * letters)))
            continue
        heights.append(height + set_x_axis(axes, panel, inches))
        _draw_guides(axes, panel)
        axes.set_xlabel(format_text(x_label, letters))
        axes.set_ylabel(format_text(y_label, int(12.5 * height)))
    caption = " ".join(filter(None, [*_merge_captions(panels), _CUT if any(cuts) else ""]))
    return drawn, max(heights), caption


def _merge_captions(panels: Sequence[Panel]) -> list[str]:
    """Return each sentence of the captions once; one that concerns only some panels begins with their titles."""
    titles: dict[str, list[str]] = {}
    for panel in panels:
        for sentence in dict.fromkeys(re.split(r"(?<=\.) (?=[A-Z])", _count_all_omitted(panel, panels))):
            titles.setdefault(sentence, []).append(panel.title)
    return [
        f"{'; '.join(owners)}: {sentence}" if sentence and len(owners) < len(panels) and all(owners) else sentence
        for sentence, owners in titles.items()
    ]


def _count_all_omitted(panel: Panel, panels: Sequence[Panel]) -> str:
    """Return the caption of a panel, in which a sentence that several panels share counts the runs of them all."""
    caption = panel.caption
    for sentence in panel.omitted:
        runs = {run for member in panels for run in member.omitted.get(sentence, ())}
        caption = caption.replace(sentence, f"{sentence.rpartition(' (')[0]} ({format_count(len(runs), 'run')}).")
    return caption


def _draw_line(axes: Axes, line: Line, panel: Panel, place: int) -> Line2D:
    """Draw the curve at this `place` of a panel, and return the line that represents it in a legend.

    All parts of the curve get the same id in the SVG.
    """
    options = line.look.as_options()
    if line.is_level:
        return _draw_level(axes, line, panel)
    # Distances are fractions of the diagonal. Markers of coinciding curves do not hide each other.
    spacing = (0.2 * (line.curve * 0.38 % 1), 0.2) if len(line.x) > _MOST_MARKERS else None
    changes: dict[str, dict[str, Any]] = {
        "bands": {"markevery": spacing},
        "traces": {"marker": "", "linewidth": 0.6, "alpha": 0.6},
        "scatter": {"linestyle": "none", "alpha": 0.6},
        "bars": {},
    }
    options |= changes.get(panel.kind, {"linestyle": "none", "markersize": 4.5})
    points = np.stack([line.mean, np.full(len(line.x), place)] if panel.kind == "rows" else [line.x, line.mean])
    (drawn,) = axes.plot(*points, **options)
    artists: list[Artist] = [drawn, *_draw_spread(axes, line, panel, points)]
    if line.hollow is not None:
        hollow: dict[str, Any] = options | {
            "linestyle": "none",
            "markerfacecolor": "white",
            "markersize": 5,
            "zorder": 3,
        }
        artists += axes.plot(*points[:, line.hollow], **hollow)
    if line.fit is not None:
        artists += axes.plot(*line.fit, color="black", linestyle=":", linewidth=1, zorder=3)
    for artist in artists:
        artist.set_gid(f"curve-{line.curve}")
        if offset := _find_offset(panel, place):
            shift = transforms.ScaledTranslation(offset / 72, 0, axes.figure.dpi_scale_trans)
            artist.set_transform(axes.transData + shift)
    return drawn


def _draw_level(axes: Axes, line: Line, panel: Panel) -> Line2D:
    """Draw a curve that has no place on the x axis as a horizontal line without markers, in a band."""
    options = line.look.as_options()
    options.update(marker="", linewidth=0.9, gid=f"curve-{line.curve}")
    drawn = axes.plot(line.x, line.mean, **options)[0] if len(line.x) > 1 else axes.axhline(line.mean[0], **options)
    low, high = line.ends[:, 0].clip(*find_possible_range(panel))
    if math.isfinite(low) and (low > 0 or "y" not in panel.logarithmic):
        axes.axhspan(low, high, color=options["color"], alpha=0.1, linewidth=0, gid=options["gid"])
    return drawn


def _draw_spread(axes: Axes, line: Line, panel: Panel, points: np.ndarray) -> list[Artist]:
    if not np.isfinite(line.ends).any():
        return []
    color = line.look.as_options()["color"]
    low, high = line.ends.clip(*find_possible_range(panel))
    if panel.kind == "bands":
        return [axes.fill_between(line.x, low, high, color=color, alpha=0.15, linewidth=0)]
    lengths: dict[str, Any] = {"xerr" if panel.kind == "rows" else "yerr": np.abs([line.mean - low, high - line.mean])}
    return axes.errorbar(
        points[0], points[1], **lengths, fmt="none", ecolor=color, elinewidth=1, capsize=1.2
    ).get_children()


def _find_offset(panel: Panel, place: int) -> float:
    """Return the points by which a curve moves to the right within a category; on a continuous axis, none moves."""
    if panel.kind != "points":
        return 0
    moved = [number for number, line in enumerate(panel.lines) if not line.is_level]
    step = min(_DODGE, max(1.5, 20 / len(moved)), _WIDEST_DODGE / len(moved))
    return step * (moved.index(place) - (len(moved) - 1) / 2)


def _draw_guides(axes: Axes, panel: Panel) -> None:
    """Draw the diagonal of a scatter plot, and the target unless it lies outside the axes."""
    if panel.kind == "scatter":
        values = np.concatenate([[*line.x, *line.mean] for line in panel.lines])
        axes.plot([values.min(), values.max()], [values.min(), values.max()], color="#888888", linewidth=0.8)
    low, high = axes.get_ylim()
    if panel.target is not None and low <= panel.target <= high:
        axes.axhline(panel.target, color="#888888", linewidth=0.8)
        place = {"transform": axes.get_yaxis_transform(), "ha": "right", "va": "bottom"}
        axes.text(0.99, panel.target, "target", place, color="#666666", size="small")


def _label_rows(axes: Axes, panel: Panel, letters: int) -> float:
    """Name each curve beside its row, and write its remark into the row; return the height of the panel in inches."""
    labels = [format_text(line.label, letters) for line in panel.lines]
    axes.set_yticks(range(len(labels)), labels)
    axes.set_ylim(len(labels) - 0.5, -0.6)
    to_axes = axes.transScale + axes.transLimits
    for place, line in enumerate(panel.lines):
        if not line.remark:
            continue
        is_on_left = len(line.x) and to_axes.transform((line.mean[0], place))[0] < 0.5
        x, side = (0.98, "right") if is_on_left else (0.02, "left")  # away from the marker
        options = {"transform": axes.get_yaxis_transform(), "ha": side, "va": "center", "gid": f"curve-{line.curve}"}
        height = place - 0.3 if len(line.x) else place  # above the error bar
        axes.text(x, height, line.remark, options, color="#444444", size=7)
    lines = 1 + max(label.count("\n") for label in labels)
    return 0.7 + len(labels) * (0.16 + 0.11 * lines)


def _label_lines(panels: Sequence[Panel], drawn: Sequence[Sequence[Line2D]], inches: float) -> None:
    """Give the drawn lines their entries for a legend that is so wide."""
    lines = [line for panel in panels for line in panel.lines]
    for panel, artists in zip(panels, drawn, strict=True):
        for line, artist in zip(panel.lines, artists, strict=True):
            if line.label and panel.kind != "rows":
                remarks = [namesake.remark for namesake in lines if namesake.label == line.label]
                text = format_text(_join_remarks(line.label, remarks), int(14 * inches))
                artist.set_label(re.sub("^_", " _", text))  # Matplotlib hides a label that begins with `_`


def _list_entries(grid: Sequence[Axes]) -> dict[str, Artist]:
    """Return label → artist; a curve that is a horizontal line in one panel keeps the marker of its other panels."""
    entries: dict[str, Artist] = {}
    for artist in (artist for axes in grid for artist in axes.get_legend_handles_labels()[0]):
        label = str(artist.get_label())
        if label not in entries or (isinstance(artist, Line2D) and artist.get_marker()):
            entries[label] = artist
    return entries


def _replace_legend(fig: Figure, key: str = "") -> Any:
    """Put one legend below the panels, in as many columns as fit, and make the figure higher by its height."""
    inches, height = fig.get_size_inches()
    if fig.legends:
        former = fig.legends.pop(0)
        key = former.get_title().get_text()
        height -= former.get_window_extent().height / fig.dpi
    entries = _list_entries(fig.axes)
    look: dict[str, Any] = {"loc": "outside lower center", "frameon": False, "columnspacing": 1, "handlelength": 3.4}
    for columns in sorted({math.ceil(len(entries) / rows) for rows in range(1, len(entries) + 1)}, reverse=True):
        if columns > 1 and columns * (min(map(len, entries)) * 3 + 30) > 72 * inches:  # saves the time of a trial
            continue
        legend = Figure.legend(fig, [*entries.values()], [*entries], ncols=columns, title=key or None, **look)
        box = legend.get_window_extent()
        if columns == 1 or box.width <= inches * fig.dpi:
            fig.set_size_inches(inches, height + box.height / fig.dpi)
            return legend
        legend.remove()
    return None


def _join_remarks(label: str, remarks: Sequence[str]) -> str:
    """Append a curve's remarks to its label, in the order of the panels."""
    if not any(remarks):
        return label
    texts = remarks[:1] if len({*remarks}) == 1 else [remark or "–" for remark in remarks]
    return type(label)(f"{label}: {' | '.join(texts)}")


def draw_panel(panel: Panel, width: str | float = "column") -> Drawing:
    """Draw a figure as SVG for a web page, and as PDF and PNG files of this width; equal panels give equal bytes."""
    with default_style(_RC):
        fig, drawn = _draw_panels([panel], parse_width(width))
        size = fig.get_size_inches()
        height = size[1] if panel.kind == "rows" else 2.4
        fig.set(size_inches=(3.4, height), dpi=72)  # Matplotlib's display coordinates are then the SVG's
        fix_layout(fig)
        with default_style(_RC | {"svg.hashsalt": panel.name}):
            buffer = io.BytesIO()
            metadata = dict.fromkeys(("Date", "Creator", "Format", "Type"))
            Figure.savefig(fig, buffer, format="svg", dpi=72, metadata=metadata)
        points = [*_list_tooltips(panel, drawn[0], fig.bbox.height)]
        FigureCanvasAgg(fig)  # keeps its renderer, so the layout and the PNG share the measured texts
        fig.set(size_inches=size, dpi=300, layout_engine="constrained")
        _replace_legend(fig)
        fix_layout(fig)
        files = {"pdf": figure_bytes(fig, format="pdf", metadata={"CreationDate": None})}
        files["png"] = figure_bytes(fig, dpi=300)
    return Drawing(svg_element(buffer.getvalue().decode(), panel.name), files, points, fig.caption)


def fix_layout(fig: Figure) -> None:
    """Compute the layout once; while a figure has a layout engine, Matplotlib draws it twice for each file."""
    with default_style(_RC):
        if engine := fig.get_layout_engine():
            dpi = fig.dpi
            fig.set_dpi(300)  # at a low resolution, rounding to pixels makes texts higher than in the files
            engine.execute(fig)
            fig.set_dpi(dpi)
        fig.set_layout_engine(None)


def figure_bytes(fig: Figure, **options: Any) -> bytes:
    """Return the content of a figure's file."""
    buffer = io.BytesIO()
    with mute("logging"):  # as in `PaperFigure.savefig`
        fig.savefig(buffer, **options)
    return buffer.getvalue()


def _list_tooltips(panel: Panel, drawn: Sequence[Line2D], height: float) -> Iterator[tuple[int, float, float, str]]:
    factor, unit = (100, " %") if "y" in panel.percent else (1, "")
    for line, artist in zip(panel.lines, drawn, strict=True):
        if line.is_level:
            continue
        coordinates = artist.get_transform().transform(artist.get_xydata())
        for (x, y), x_value, mean, half in zip(coordinates, line.x, line.mean, line.half, strict=True):
            position = f"{x_value:,.6g}" if "x" not in panel.percent else f"{100 * x_value:.3g} %"
            position = f"{panel.labels[0]}: {position}\n" if panel.labels[0] else ""
            value = format_mean(factor * mean, factor * half)
            yield line.curve, round(x, 1), round(height - y, 1), f"{position}{panel.labels[1]}: {value}{unit}"


def svg_element(svg: str, name: str) -> str:
    """Turn an SVG file into an element that can share a page with others: remove its size, and make its ids unique."""
    svg = re.sub(r"<!--.*?-->", "", svg[svg.index("<svg") :], flags=re.DOTALL)
    svg = re.sub(r' (width|height)="[\d.]+pt"', "", svg, count=2)
    svg = re.sub(r'\bid="curve-(\d+)"', r'data-curve="\1"', svg)
    return re.sub(r'(\bid="|href="#|url\(#)', rf"\1{name}-", svg)
