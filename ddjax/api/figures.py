"""`ddjax.plot`, which draws any curve from the results of sweeps, runs and studies."""

from collections.abc import Mapping, Sequence
from typing import Any

from ddjax.api.functions import _warn
from ddjax.api.translation import errors_in_keywords
from ddjax.errors import InputError
from ddjax.reports.figures.line_figure import PaperFigure
from ddjax.reports.plotting import plot_results, read_plotted


def plot(
    *results: Any,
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
    palette: Mapping[Any, Any] | Sequence[Any] | str | None = None,
    ax: Any = None,
) -> PaperFigure:
    """Draw one column of the results against the round, a cost or a setting, as a figure for a paper.

    The arguments follow seaborn's `relplot`, but only seeds are averaged: each further setting that varies gets its own
    curves, and the legend names it. For the errors of a study, the mean is geometric, and a figure against the round
    has the fitted slopes.

    Args:
      *results: what `report` takes, or one study or its folder.
      x: `round`; `traffic`, in MB per device; the simulated `time`; any other column of the results; any setting; or
        `spectral_gap` or `label_skew`. Against a setting or one of these two, the figure shows the last evaluation.
      y: any column of the results, such as `accuracy_min` or `loss`; by default, the mean score.
      hue: setting that the colours show. The default is the algorithm or, in a sweep of one algorithm, the next
        setting. Here and in `x`, `style`, `col` and `where`, `model` splits a mean score by architecture.
      style: setting that the dashes show; by default, the next one that varies. Markers show any further settings.
      col: setting whose values get a panel each; by default, the dataset if there are several and `ax` is not given.
      where: setting → its value or its values, to draw only these runs, and those that do not use the setting. The key
        `round` selects evaluations. A text such as `algorithm=dsgd,choco topology=ring` works too.
      spread: what bands and error bars show of the seeds: `ci` (the 95 % t-interval), `std`, `range` or `none`.
      xscale: `linear` or `log`; by default, costs, devices and settings that span a factor of 10 are logarithmic.
      yscale: the same for y; by default, errors are logarithmic.
      width: `column` (3.25 inches), `page` (6.75 inches), or a number of inches. The default is `column` for one
        panel, and otherwise `page`. Fonts have 8 points.
      labels: name → text, to rename a column, a setting, a value such as `dsgd`, or a whole entry of the legend. Only
        these texts may contain Matplotlib's mathematics, such as `$x^2$`.
      palette: value of `hue`, or label of a grid → its colour; other curves keep theirs. It may also be a list with a
        colour for each value of `hue`, or the name of a Matplotlib colormap.
      ax: your own axes to draw into, or one for each panel of `col`. They keep their size and your style.

    Returns:
      A Matplotlib figure that pyplot does not manage; write it with `savefig`. Its attribute `caption` says what it
        shows, what it leaves out, and in which other settings the runs differ. With `ax`, the result is the figure of
        these axes, and each call adds a line to its `caption`.

    Raises:
      InputError: the results cannot be read, or an argument names something that they do not have.

    Examples:
      >>> results = ddjax.sweep(algorithm=["local", "dsgd"], models="linear", devices=4, rounds=10, verbose=False)
      >>> ddjax.plot(results, x="round", y="accuracy_min").caption
      "Worst device's accuracy against the round. One seed, so no interval."
    """
    sources = [source for item in results for source in (item if isinstance(item, list | tuple) else [item])]
    if not sources:
        raise InputError("ddjax.plot needs results: what ddjax.sweep, train or convergence returned, or their folders")
    with errors_in_keywords():
        table = read_plotted(sources)
        for warning in table.warnings:
            _warn(warning)
        return plot_results(table, x, y, hue, style, col, where, spread, xscale, yscale, width, labels, palette, ax)
