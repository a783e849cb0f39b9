"""Figure of a partition: the classes and the number of examples on each device."""

import io
from pathlib import Path

import numpy as np
import pandas as pd

from ddjax.errors import InputError
from ddjax.reports.figures.figure_style import COLORS, Figure, default_style, shorten_label, ticker

_MAX_CLASSES = 200  # a larger vocabulary is reduced to its most frequent classes
_MAX_LABELLED_CLASSES = 40
_MAX_UNSORTED_DEVICES = 64  # more devices are sorted, because nobody can follow single columns
_MAX_COLUMNS = 750  # with more devices, a column shows the mean of several, so that it is at least one pixel wide
_MAX_ANNOTATED = 20  # largest number of devices, and of classes, for which numbers fit into the cells


def render_partition(path: Path, title: str, extension: str) -> bytes:
    """Draw the file `partition.csv` of a run, and return the figure as the bytes of a file with this extension.

    Raises:
      InputError: the file is missing or damaged.
    """
    try:
        table = pd.read_csv(path, dtype={"class": str, "target": str}, keep_default_na=False)
        kind = "target" if "target" in table else "class"
        labels, names = pd.factorize(table[kind])
        devices = table["device"].to_numpy(int)
        examples = table["examples"].to_numpy(int)
        sizes = np.bincount(devices, examples)
        shown = np.sort(np.argsort(-np.bincount(labels, examples), kind="stable")[:_MAX_CLASSES])
        counts = np.zeros((len(shown), devices.max() + 1), int)
        rows = np.isin(labels, shown)
        counts[np.searchsorted(shown, labels[rows]), devices[rows]] = examples[rows]
    except FileNotFoundError:
        raise InputError(f"{str(path)!r} is missing; runs of earlier versions do not have it") from None
    except OSError, ValueError, KeyError:
        raise InputError(f"{str(path)!r} is damaged: it has no rows of device, class and examples") from None
    if len(shown) < len(names):
        kind = f"the {len(shown)} most frequent of {len(names):,} classes"
    content = io.BytesIO()
    with default_style():
        draw_partition(counts, sizes, list(names[shown]), kind, title).savefig(content, format=extension, dpi=120)
    return content.getvalue()


def draw_partition(counts: np.ndarray, sizes: np.ndarray, names: list[str], kind: str, title: str) -> Figure:
    """Draw the number of examples on each device and, below it, the share of each class in these examples.

    Args:
      counts: `[K, N]` number of examples of each class on each device.
      sizes: `[N]` number of examples on each device.
      names: names of the `K` classes.
      kind: label of the class axis; `target` if the classes are ordered bins of a regression target.
      title: title of the figure.
    """
    classes, devices = counts.shape
    shares = counts / np.maximum(sizes, 1)
    device_label = "device"
    if devices > _MAX_UNSORTED_DEVICES:
        if kind == "target":
            order = np.argsort(np.arange(classes) @ shares, kind="stable")
            criterion = "targets"
        else:
            order = np.lexsort((-shares.max(0), shares.argmax(0)))
            criterion = "most frequent class"
        shares = shares[:, order]
        sizes = sizes[order]
        device_label = f"{devices:,} devices, sorted by their {criterion}"
    height = np.clip(0.3 * classes, 1.8, 7)
    fig = Figure(figsize=(np.clip(3.5 + 0.45 * devices, 7, 11), height + 2.2), layout="constrained")
    top, axis = fig.subplots(2, sharex=True, height_ratios=(1, height))
    if devices > _MAX_UNSORTED_DEVICES:
        top.stairs(sizes, np.arange(devices + 1) - 0.5, fill=True, color=COLORS[0])
    else:
        top.bar(range(devices), sizes, color=COLORS[0])
    top.set(ylabel="examples", title=title)
    top.spines[["top", "right"]].set_visible(False)
    # A few devices with a single class must not make all others pale.
    darkest = np.quantile(shares[shares > 0], 0.99, method="higher")
    if (width := -(-devices // _MAX_COLUMNS)) > 1:
        starts = np.arange(0, devices, width)
        shares = np.add.reduceat(shares, starts, axis=1) / np.diff([*starts, devices])
    extent = (-0.5, devices - 0.5, classes - 0.5, -0.5)
    image = axis.imshow(shares, cmap="Blues", vmin=0, vmax=darkest, aspect="auto", interpolation="none", extent=extent)
    extend = "max" if shares.max() > darkest else "neither"
    fig.colorbar(image, ax=axis, label="share of the\ndevice's examples", extend=extend, pad=0.02)
    axis.set(xlabel=device_label, ylabel=kind)
    axis.xaxis.set_major_locator(ticker.MaxNLocator(20 if devices <= 20 else 10, integer=True, min_n_ticks=1))
    ticks = range(0, classes, -(-classes // _MAX_LABELLED_CLASSES))
    axis.set_yticks(ticks, [shorten_label(names[row]) for row in ticks], fontsize="small")
    if kind == "target":
        axis.invert_yaxis()
    if max(classes, devices) <= _MAX_ANNOTATED:
        for row, column in zip(*np.nonzero(counts), strict=True):
            color = "white" if shares[row, column] > 0.6 * darkest else "black"
            text = str(counts[row, column])
            axis.text(column, row, text, ha="center", va="center", color=color, fontsize="x-small", in_layout=False)
    return fig
