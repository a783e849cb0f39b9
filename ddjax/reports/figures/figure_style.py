"""Style of all figures, which depends neither on a display, nor on TeX, nor on the user's Matplotlib configuration.

Other modules import Matplotlib through this module, so that the import works even if the user's configuration is
broken.
"""

import contextlib
import functools
import logging
import os
import sys
import tempfile
import threading
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

try:
    import matplotlib
except ValueError, OSError:  # MPLBACKEND names a module that is not installed, or a matplotlibrc cannot be read
    for _name in [_name for _name in sys.modules if _name.split(".")[0] == "matplotlib"]:
        del sys.modules[_name]  # partially imported
    _backend = os.environ.pop("MPLBACKEND", None)
    try:
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
            Path("matplotlibrc").touch()  # Matplotlib reads this file before any other
            import matplotlib
    finally:
        if _backend is not None:
            os.environ["MPLBACKEND"] = _backend
from matplotlib import cm, colormaps, colors, font_manager, ticker, transforms
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.backend_bases import FigureCanvasBase
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.collections import LineCollection
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from ddjax.errors import InputError
from ddjax.reports.figures.looks import COLORS, STYLES
from ddjax.simulation.summaries import AXES, metric_label

__all__ = [
    "AXES",
    "COLORS",
    "STYLES",
    "Artist",
    "Axes",
    "Axis",
    "Figure",
    "FigureCanvasAgg",
    "FigureCanvasBase",
    "Line2D",
    "LineCollection",
    "cm",
    "colormaps",
    "colors",
    "default_style",
    "escape_mathtext",
    "metric_label",
    "shorten_label",
    "ticker",
    "transforms",
]

# Fonts of Linux, macOS and Windows with Chinese, Japanese and Korean characters, which Matplotlib's own font lacks.
FONTS = (
    *(f"Noto Sans CJK {region}" for region in ("SC", "TC", "JP", "KR")),
    *("WenQuanYi Micro Hei", "WenQuanYi Zen Hei", "Droid Sans Fallback", "IPAexGothic", "NanumGothic"),
    *("PingFang SC", "Hiragino Sans", "Hiragino Sans GB", "Apple SD Gothic Neo", "Arial Unicode MS"),
    *("Microsoft YaHei", "Microsoft JhengHei", "SimHei", "Yu Gothic", "Meiryo", "MS Gothic", "Malgun Gothic"),
)


_DRAWING = threading.RLock()  # Matplotlib's settings are global


@contextlib.contextmanager
def default_style(changes: Mapping[Any, Any] | None = None) -> Iterator[None]:
    """Use Matplotlib's own defaults while figures are made and saved; restore the user's style afterwards.

    Characters that Matplotlib's own font lacks come from one of `FONTS`. If some characters are in no installed font, a
    single warning is logged.

    Args:
      changes: parameters of Matplotlib that differ from the defaults.
    """
    with _DRAWING, matplotlib.rc_context(), _accept_other_weights(), warnings.catch_warnings(record=True) as caught:
        matplotlib.rcdefaults()
        installed = {font.name for font in font_manager.fontManager.ttflist}
        matplotlib.rcParams["font.family"] = ["DejaVu Sans", *(name for name in FONTS if name in installed)]
        matplotlib.rcParams.update(changes or {})
        yield
    for warning in caught:
        if "missing from font" in str(warning.message):
            _log_missing_glyphs()
        else:
            warnings.warn_explicit(warning.message, warning.category, warning.filename, warning.lineno)


@contextlib.contextmanager
def _accept_other_weights() -> Iterator[None]:
    """Drop Matplotlib's warning that a font lacks a weight; several of `FONTS` have only one."""

    def is_relevant(record: logging.LogRecord) -> bool:
        return "Failed to find font weight" not in record.getMessage()

    logger = logging.getLogger(font_manager.__name__)
    logger.addFilter(is_relevant)
    try:
        yield
    finally:
        logger.removeFilter(is_relevant)


@functools.cache
def _log_missing_glyphs() -> None:
    """Log once per process that the installed fonts lack characters."""
    remedy = f"install Noto Sans CJK, and delete Matplotlib's old list of fonts in {matplotlib.get_cachedir()}"
    logging.getLogger(__name__).warning("figures show boxes for characters that no installed font has; %s", remedy)


def escape_mathtext(text: str) -> str:
    """Escape `$` in a label, so that it does not begin a formula."""
    return text.replace("$", r"\$")


def check_mathtext(text: str) -> str:
    """Return a label in which the user may have written mathematics; raise `InputError` if that is invalid."""
    try:
        with default_style():
            Figure().text(0, 0, text).get_window_extent()
    except ValueError as error:
        reason = str(error).strip().splitlines()[-1].partition("(at char")[0].partition(": ")[2].strip()
        raise InputError(f"Matplotlib cannot draw the label {text!r}: {reason}") from None
    return text


def shorten_label(name: str, length: int = 24) -> str:
    """Cut a name, such as that of a class, to at most `length` characters, and escape it."""
    return escape_mathtext(name if len(name) <= length else f"{name[: length - 1]}…")


def set_log_ticks(axis: Axis) -> None:
    """Give a logarithmic axis a few ticks with short labels in one notation, whatever its range."""
    low, high = axis.get_view_interval()
    narrow = ticker.MaxNLocator(4) if high < 4 * low else ticker.LogLocator(subs=(1, 2, 5))
    axis.set_major_locator(narrow if high < 100 * low else ticker.LogLocator())
    axis.set_major_formatter("{x:g}" if low > 1e-4 and high < 1e5 else lambda x, _: _format_power(x))
    axis.set_minor_formatter(ticker.NullFormatter())


def _format_power(x: float) -> str:
    mantissa, exponent = f"{x:e}".split("e")
    return rf"${float(mantissa):g}\times10^{{{int(exponent)}}}$".replace(r"$1\times", "$")
