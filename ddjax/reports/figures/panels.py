"""What a figure of curves shows, apart from how `line_figure` draws it."""

import math
from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np

from ddjax.errors import unknown_name_error
from ddjax.reports.figures.looks import Look
from ddjax.theory.rates import confidence_interval

# Name of a spread over seeds → the words for its bands and bars.
SPREADS = {"ci": "95 % t-interval", "std": "± standard deviation", "range": "range", "none": ""}
TRAFFIC = "traffic (MB per device)"


class Markup(str):
    """A text in which Matplotlib's mathematics between `$` signs is meant; any other text is drawn literally."""


class Line(NamedTuple):
    """Curve in a panel.

    Attributes:
      curve: number of the curve, which it has in all figures of a report.
      x: `[points]` values on the x axis.
      mean: `[points]` means over seeds.
      half: `[points]` half the width of the band or the error bar; NaN for none.
      least: `[points]` smallest values over seeds; `None` if they are not known.
      most: `[points]` largest values over seeds; `None` if they are not known.
      band: `[2, points]` lower and upper ends, if they are not symmetric around the mean.
      label: the entry in the legend; empty for none.
      look: colour, dashes and marker.
      remark: words that follow the label, such as `not reached` or a slope.
      fit: `[2, points]` x and y of a fitted line.
      hollow: `[points]` whether the marker is hollow.
      is_level: whether the value is drawn as a horizontal line, because the curve has no place on the x axis.
    """

    curve: int
    x: np.ndarray
    mean: np.ndarray
    half: np.ndarray
    least: np.ndarray | None = None
    most: np.ndarray | None = None
    band: np.ndarray | None = None
    label: str = ""
    look: Look = Look()
    remark: str = ""
    fit: np.ndarray | None = None
    hollow: np.ndarray | None = None
    is_level: bool = False

    @property
    def ends(self) -> np.ndarray:
        """`[2, points]` lower and upper ends of the band or the error bars."""
        return np.stack([self.mean - self.half, self.mean + self.half]) if self.band is None else self.band


class Panel(NamedTuple):
    """One pair of axes with its curves.

    Attributes:
      name: name of the files, if the panel is a figure of its own.
      labels: labels of the x and the y axis, with units.
      lines: the curves.
      caption: what the panel shows, in sentences.
      logarithmic: the logarithmic axes: `x`, `y` or both.
      ticks: the values of x that get a tick; by default, round numbers.
      kind: `bands` for lines with bands, `bars` for lines with error bars, `points` for error bars without lines,
        `rows` for one horizontal error bar per curve, `traces` for thin lines, or `scatter` for a scatter plot with
        the line `y = x`.
      categories: the names of the `ticks`, if x is not a number.
      percent: the axes on which fractions are shown as percentages.
      ceiling: the largest possible value of y.
      title: the title.
      target: value of y at which a labelled horizontal line is drawn.
      call: the Python call that draws the panel.
      omitted: sentence of the caption → the runs that it counts at its end, as in `… (2 runs).`
    """

    name: str
    labels: tuple[str, str]
    lines: list[Line]
    caption: str
    logarithmic: str = ""
    ticks: np.ndarray | None = None
    kind: Literal["bands", "bars", "points", "rows", "traces", "scatter"] = "bands"
    categories: Sequence[str] = ()
    percent: str = ""
    ceiling: float = math.inf
    title: str = ""
    target: float | None = None
    call: str = ""
    omitted: Mapping[str, frozenset[str]] = {}

    @property
    def is_empty(self) -> bool:
        """Whether no curve has a point."""
        return not any(len(line.x) for line in self.lines)


def check_spread(spread: str) -> str:
    """Return the name of a spread; raise `InputError` if it is unknown."""
    if not isinstance(spread, str) or spread not in SPREADS:
        raise unknown_name_error("spread", str(spread), SPREADS)
    return spread


def measure_spread(values: np.ndarray, spread: str) -> tuple[Any, Any]:
    """Return the mean of `[seeds, …]` values, and the half-width of a `ci` or a `std`; for other spreads, it is NaN."""
    mean, half = confidence_interval(values)
    if spread == "std" and len(values) > 1:
        return mean, values.std(axis=0, ddof=1)
    return mean, half if spread == "ci" else half * math.nan


def average_seeds(x: np.ndarray, values: Sequence[np.ndarray], spread: str, is_geometric: bool = False) -> Line:
    """Make a line from `[points]` values of x and, for each point, the `[seeds]` values of y.

    With `is_geometric`, the mean and the spread are those of the logarithms.
    """
    counts = np.array([len(seeds) for seeds in values], int)
    mean, half, least, most = np.full((4, len(x)), math.nan)
    for count in np.unique(counts):
        points = np.flatnonzero(counts == count)
        seeds = np.array([values[point] for point in points.tolist()], float).T
        mean[points], half[points] = measure_spread(np.log(seeds) if is_geometric else seeds, spread)
        least[points] = seeds.min(0)
        most[points] = seeds.max(0)
    band = np.where(counts > 1, [least, most], math.nan) if spread == "range" else None
    if is_geometric:
        band = np.exp([mean - half, mean + half]) if band is None else band
        mean = np.exp(mean)
        half = np.full_like(half, math.nan)
    return Line(0, np.asarray(x, float), mean, half, least, most, band)


def add_fit(line: Line, slope: float, scale: str, window: Sequence[float]) -> Line:
    """Add the straight line of this slope, on a `log-log` or `semi-log` scale, through the points within `window`."""
    inside = (line.x >= window[0]) & (line.x <= window[1])
    if not inside.any():
        return line
    x = line.x[inside]
    logarithms = slope * (np.log(x) if scale == "log-log" else x)
    logarithms += np.log(line.mean[inside]).mean() - logarithms.mean()
    return line._replace(fit=np.stack([x, np.exp(logarithms)]))


def describe_spread(spread: str, seeds: Sequence[int], kind: str, is_geometric: bool = False) -> str:
    """Say in a sentence what the points and the bands or bars of a panel are; `seeds` has the count of each curve."""
    if max(seeds, default=1) == 1:
        return "One seed, so no interval."
    count = f"{min(seeds)} to {max(seeds)}" if min(seeds) < max(seeds) else str(max(seeds))
    mean = f"{'Geometric mean' if is_geometric else 'Mean'} of {count} seeds"
    if spread == "none":
        return f"{mean}."
    return f"{mean}; {'bands' if kind == 'bands' else 'bars'}: {SPREADS[spread]} over seeds."
