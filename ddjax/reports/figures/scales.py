"""The scales, limits and ticks of a panel's axes."""

import math
import re
import textwrap
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from ddjax.reports.figures.figure_style import Axes, Axis, escape_mathtext, set_log_ticks, ticker
from ddjax.reports.figures.panels import Markup, Panel

_MAX_STRETCH = 0.5  # how far intervals may stretch an axis beyond the seeds' values, as a fraction of the values' range
_LETTER = 5.2  # points; the width of a digit of 8 points
_LINE = 9.0  # points; the height of a label


def format_text(text: str, letters: int = 0) -> str:
    """Prepare a text for Matplotlib: escape it unless it is `Markup`, and wrap it after about so many letters."""
    if isinstance(text, Markup):
        return text if "$" in text.replace(r"\$", "") or not letters else textwrap.fill(text, letters)
    return escape_mathtext(textwrap.fill(text, letters) if letters else text)


def find_possible_range(panel: Panel) -> tuple[float, float]:
    """Return the limits of the quantity on the y axis; the lower one is 0 unless a value is negative."""
    is_signed = any(((line.mean if line.least is None else line.least) < 0).any() for line in panel.lines)
    return -math.inf if is_signed else 0, panel.ceiling


def find_value_limits(panel: Panel) -> tuple[tuple[float, float] | None, bool]:
    """Limit a y axis so that wide intervals, as with two seeds, do not stretch it far beyond the data.

    Returns:
      The limits without margins, or `None` to leave them to Matplotlib; and whether they cut an interval.
    """
    if panel.is_empty or panel.kind in ("traces", "scatter"):
        return None, False
    least = np.concatenate([line.mean if line.least is None else line.least for line in panel.lines])
    most = np.concatenate([line.mean if line.most is None else line.most for line in panel.lines])
    reached = np.concatenate([values for line in panel.lines for values in (line.mean, *line.ends)])
    reached = reached[np.isfinite(reached)].clip(*find_possible_range(panel))
    transform: Callable[[float], Any] = np.log if "y" in panel.logarithmic else float
    inverse: Callable[[float], Any] = np.exp if "y" in panel.logarithmic else float
    least = least[least > 0] if "y" in panel.logarithmic else least
    if not len(least):
        return None, False
    low = float(transform(least.min()))
    high = float(transform(most.max()))
    slack = _MAX_STRETCH * (high - low)
    floor = float(inverse(low - slack))
    ceiling = float(inverse(high + slack))
    if slack == 0 or reached.min() == reached.max():
        return None, False
    is_cut = reached.min() < floor or reached.max() > ceiling
    return (max(floor, reached.min()), min(ceiling, reached.max())), bool(is_cut)


def set_value_axis(axis: Axis, panel: Panel, limits: tuple[float, float] | None, earlier: np.ndarray) -> None:
    """Set up the axis that shows the values of y, which is the horizontal one in a panel of `rows`.

    The `limits` replace the extent of the panel's data instead of fixing the view. The axis therefore also shows what
    the user adds later, and the interval of the data that it had `earlier`.
    """
    axes: Any = axis.axes
    is_logarithmic = "y" in panel.logarithmic and not panel.is_empty
    if is_logarithmic:
        axes.set(**{"xscale" if axis is axes.xaxis else "yscale": "log"})
    low, high = limits or axis.get_data_interval()
    if is_logarithmic and high < 1.5 * low:  # for example, for values that differ by rounding
        low /= 1.5
        high *= 1.5
    axis.set_data_interval(min(low, earlier[0]), max(high, earlier[1]), ignore=True)
    axes.autoscale_view()
    _set_number_ticks(axis, is_logarithmic, "y" in panel.percent)
    if panel.is_empty:
        axis.set_ticks([])


def set_x_axis(axes: Axes, panel: Panel, inches: float) -> float:
    """Set up the x axis of a panel that is so wide; return the inches by which its labels are higher than one line."""
    if "x" in panel.logarithmic and any(len(line.x) and not line.is_level for line in panel.lines):
        axes.set_xscale("log")
    if panel.ticks is None:
        _set_number_ticks(axes.xaxis, axes.get_xscale() == "log", "x" in panel.percent)
        if "x" not in panel.percent and all((line.x == np.round(line.x)).all() for line in panel.lines):
            _keep_ticks_whole(axes.xaxis)
        return 0
    axes.set_xticks([], minor=True)
    if panel.categories:
        axes.set_xlim(-0.5, len(panel.ticks) - 0.5)
        return _set_categories(axes, panel.ticks, panel.categories, inches)
    axes.update_datalim([(tick, 0) for tick in panel.ticks], updatey=False)  # also those at which all runs diverged
    axes.margins(x=0.08)
    axes.set_xticks(panel.ticks, [f"{tick:,.0f}" if abs(tick) >= 1000 else f"{tick:.3g}" for tick in panel.ticks])
    _thin_labels(axes.xaxis)
    return 0


def _set_categories(axes: Axes, ticks: np.ndarray, names: Sequence[str], inches: float) -> float:
    """Label the ticks in several lines, or vertically if a word is too long for that."""
    letters = int(72 * (inches - 0.6) / len(names) / _LETTER)
    if all(len(word) < letters for name in names for word in name.split()):
        labels = [format_text(name, letters - 1) for name in names]
        axes.set_xticks(ticks, labels)
        return max(label.count("\n") for label in labels) * _LINE / 72
    axes.set_xticks(ticks, [*map(format_text, names)], rotation=90)
    return max(map(len, names)) * _LETTER / 72


def _set_number_ticks(axis: Axis, is_logarithmic: bool, is_percent: bool) -> None:
    if is_logarithmic:
        set_log_ticks(axis)
    if is_percent:
        axis.set_major_formatter(ticker.FuncFormatter(_format_percentage))
    _thin_labels(axis)


def _keep_ticks_whole(axis: Axis) -> None:
    """Keep the ticks of a count, such as the rounds, at whole numbers."""
    if isinstance(locator := axis.get_major_locator(), ticker.MaxNLocator):
        locator.set_params(integer=True, min_n_ticks=1)


def _format_percentage(fraction: float, position: int | None) -> str:
    return f"{100 * fraction:zg}".replace("-", "−")


def _thin_labels(axis: Axis) -> None:
    axis.set_major_formatter(_ThinnedLabels(axis.get_major_formatter()))


class _ThinnedLabels(ticker.Formatter):
    """Leaves out each label of another formatter that would touch the one before, at the size that the axis has."""

    def __init__(self, formatter: ticker.Formatter):
        self._formatter = formatter

    def __call__(self, x: float, pos: int | None = None) -> str:
        return self._formatter(x, pos)

    def get_offset(self) -> str:
        return self._formatter.get_offset()

    def format_ticks(self, values: Any) -> list[str]:
        axis: Any = self.axis
        is_horizontal = axis is axis.axes.xaxis
        box = axis.axes.bbox
        length = (box.width if is_horizontal else box.height) * 72 / axis.figure.dpi
        low, high, *places = axis.get_transform().transform(np.array([*axis.get_view_interval(), *values], float))
        labels = []
        occupied = -math.inf
        for label, place in zip(self._formatter.format_ticks(values), places, strict=True):
            size = _LETTER * len(re.sub(r"\\mathdefault|\\time|[$^{}]", "", label)) + 4 if is_horizontal else _LINE
            middle = length * abs(place - low) / abs(high - low)
            is_visible = -1e-9 <= (place - low) / (high - low) <= 1 + 1e-9
            fits = middle - size / 2 >= occupied
            labels.append(label if fits or not is_visible else "")
            if fits and is_visible:
                occupied = middle + size / 2
        return labels
