"""Style of all figures, which depends neither on a display, nor on TeX, nor on the user's Matplotlib configuration.

Other modules import Matplotlib from this one, which can load it even if the user's configuration is broken.
"""

import contextlib
import functools
import logging
import os
import sys
import tempfile
import threading
import warnings
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

try:
    import matplotlib
except (ValueError, OSError):  # MPLBACKEND names a module that is not installed, or a matplotlibrc cannot be read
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
from matplotlib import cm, colormaps, colors, font_manager, ticker
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.backend_bases import FigureCanvasBase
from matplotlib.collections import LineCollection
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

__all__ = [
    "AXES",
    "COLORS",
    "STYLES",
    "Artist",
    "Axes",
    "Axis",
    "Figure",
    "FigureCanvasBase",
    "Line2D",
    "LineCollection",
    "choose_looks",
    "cm",
    "colormaps",
    "colors",
    "default_style",
    "escape_mathtext",
    "metric_label",
    "shorten_label",
    "ticker",
]

# Okabe and Ito's colours, which colour-blind readers can tell apart.
COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
STYLES: tuple[Any, ...] = (  # one per pass through the colours
    *("-", "--", "-.", (0, (3, 1, 1, 1, 1, 1)), ":"),
    *((0, (8, 2)), (0, (8, 2, 1, 2)), (0, (1, 3))),
)
# The algorithms of each colour, in the order of line styles. Algorithms that are often compared differ in colour.
_ALGORITHMS_BY_COLOR = (
    ("distillation", "fedct_neighbors", "idkd", "def_kt", "cmfd", "fed_distill"),
    ("dsgd", "exact_diffusion", "gradient_tracking", "local_dsgd", "tree_dsgd", "dfedavgm", "fedtgp", "fedyogi"),
    ("fedavg", "scaffold", "fedprox", "dynamic_averaging", "lg_fedavg", "fedavgm", "fedsam"),
    ("dual_distillation", "push_sum", "relaysgd", "corlsr", "fedproto", "fednova", "dfedsam"),
    ("choco", "gossip", "co_regularization", "ditto", "ditto_neighbors", "fedgh", "feddyn", "quasi_global_momentum"),
    ("server_distillation", "fedmd", "ds_fl", "fedct", "fedbn", "feddf", "fedadam", "fedper"),
    ("local", "centralized", "kt_pfl", "fedrep", "deprl", "fml", "moon"),
)
_LOOK_OF_ALGORITHM = {
    name: color + len(COLORS) * style
    for color, names in enumerate(_ALGORITHMS_BY_COLOR)
    for style, name in enumerate(names)
}
AXES = {"accuracy": ("accuracy", "linear"), "mse": ("MSE", "log")}  # metric → name and scale
# Fonts of Linux, macOS and Windows with Chinese, Japanese and Korean characters, which Matplotlib's own font lacks.
FONTS = (
    *(f"Noto Sans CJK {region}" for region in ("SC", "TC", "JP", "KR")),
    *("WenQuanYi Micro Hei", "WenQuanYi Zen Hei", "Droid Sans Fallback", "IPAexGothic", "NanumGothic"),
    *("PingFang SC", "Hiragino Sans", "Hiragino Sans GB", "Apple SD Gothic Neo", "Arial Unicode MS"),
    *("Microsoft YaHei", "Microsoft JhengHei", "SimHei", "Yu Gothic", "Meiryo", "MS Gothic", "Malgun Gothic"),
)


def choose_looks(curves: Sequence[tuple[str, str]]) -> list[int]:
    """Choose a colour and a line style for each curve of a figure, encoded as one integer, its "look".

    Look `k` has colour `k % 7` and line style `k // 7`. A built-in algorithm has a fixed look, which goes to its curve
    with the shortest description. Every other curve gets an unused look. Where possible, that look depends only on the
    curve's algorithm and description, so that it is usually the same in every figure.

    Args:
      curves: the algorithm of each curve, and a description of its settings, which is empty for the defaults.
    """
    order = sorted(range(len(curves)), key=lambda curve: (len(curves[curve][1]), curves[curve], curve))
    look_of: dict[int, int] = {}
    for curve in order:
        look = _LOOK_OF_ALGORITHM.get(curves[curve][0])
        if look is not None and look not in look_of.values():
            look_of[curve] = look
    for curve in order:
        if curve not in look_of:
            start = zlib.crc32("\0".join(curves[curve]).encode()) % len(COLORS)
            rows = range(0, len(COLORS) * len(STYLES), len(COLORS))
            free = (row + (start + step) % len(COLORS) for row in rows for step in range(len(COLORS)))
            look_of[curve] = next((look for look in free if look not in look_of.values()), start)
    return [look_of[curve] for curve in range(len(curves))]


def metric_label(metric: str, evaluated_on: Iterable[str]) -> str:
    """Label a metric with the data splits on which it was measured, as in `test accuracy`."""
    return f"{' and '.join(sorted(set(evaluated_on)))} {AXES[metric][0]}"


_DRAWING = threading.RLock()  # Matplotlib's settings are global


@contextlib.contextmanager
def default_style(changes: Mapping[Any, Any] | None = None) -> Iterator[None]:
    """Use Matplotlib's own defaults while figures are made and saved; restore the user's style afterwards.

    Characters that Matplotlib's own font lacks come from one of `FONTS`. If no installed font has them, one warning is
    logged for all of them.

    Args:
      changes: parameters of Matplotlib that differ from the defaults.
    """
    with _DRAWING, matplotlib.rc_context(), warnings.catch_warnings(record=True) as caught:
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


@functools.cache
def _log_missing_glyphs() -> None:
    """Log once per process that the installed fonts lack characters."""
    remedy = f"install Noto Sans CJK, and delete Matplotlib's old list of fonts in {matplotlib.get_cachedir()}"
    logging.getLogger(__name__).warning("figures show boxes for characters that no installed font has; %s", remedy)


def escape_mathtext(text: str) -> str:
    """Escape `$` in a label, so that it does not begin a formula."""
    return text.replace("$", r"\$")


def shorten_label(name: str, length: int = 24) -> str:
    """Cut a name, such as that of a class, to at most `length` characters, and escape it."""
    return escape_mathtext(name if len(name) <= length else f"{name[: length - 1]}…")


def set_log_ticks(axis: Axis) -> None:
    """Give a logarithmic axis a few ticks with short labels, whatever its range."""
    low, high = axis.get_view_interval()
    narrow = ticker.MaxNLocator(4) if high < 4 * low else ticker.LogLocator(subs=(1, 2, 5))
    axis.set_major_locator(narrow if high < 100 * low else ticker.LogLocator())
    axis.set_major_formatter("{x:g}")
    axis.set_minor_formatter(ticker.NullFormatter())
