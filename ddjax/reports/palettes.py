"""Applies the argument `palette` of `ddjax.plot`, which gives curves the user's colours."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from ddjax.errors import InputError, unknown_name_error
from ddjax.reports.columns import format_setting
from ddjax.reports.curves import Curves
from ddjax.reports.figures.figure_style import colormaps, colors
from ddjax.reports.figures.panels import Line, Panel
from ddjax.reports.read import ResultTable
from ddjax.reports.variables import format_wanted
from ddjax.settings.grids import LABEL


def apply_palette(panels: Sequence[Panel], results: ResultTable, curves: Curves, palette: Any) -> list[Panel]:
    """Colour the lines of the panels; raise `InputError` if a colour is invalid, or no key names a value."""
    if palette is None:
        return [*panels]
    runs = curves.cells.drop_duplicates("curve").set_index("curve")
    values = [*results.levels.get(curves.hue, runs[curves.hue].unique())]
    if not isinstance(palette, Mapping):
        palette = dict(zip(values, _list_colors(palette, len(values)), strict=False))
    if wrong := [color for color in palette.values() if not colors.is_color_like(color)]:
        raise InputError(f"palette has {wrong[0]!r}, which is no colour of Matplotlib")
    chosen = {format_setting(curves.hue, format_wanted(key)): color for key, color in palette.items()}
    accepted = {*values, *results.levels.get(LABEL, ()), *runs.get(LABEL, ())}
    if chosen and accepted.isdisjoint(chosen):  # further keys are allowed, so that one palette serves a whole paper
        raise unknown_name_error(f"{curves.hue} in palette", next(iter(chosen)), accepted - {""})

    def paint(line: Line) -> Line:
        run = runs.loc[line.curve].to_dict()
        color = chosen.get(run.get(LABEL) or run[curves.hue], chosen.get(run[curves.hue]))
        return line if color is None else line._replace(look=line.look._replace(own_color=colors.to_hex(color)))

    return [panel._replace(lines=[*map(paint, panel.lines)]) for panel in panels]


def _list_colors(palette: Any, count: int) -> Any:
    if isinstance(palette, str) and palette in colormaps:
        colormap = colormaps[palette]
        is_qualitative = colormap.N < 256
        palette = colormap(np.arange(colormap.N) if is_qualitative else np.linspace(0, 1, count + 2)[1:-1])
    if not isinstance(palette, list | tuple | np.ndarray) or len(palette) < count:
        raise InputError(f"palette must be a dictionary, a colormap's name, or a list with {count} colours")
    return palette
