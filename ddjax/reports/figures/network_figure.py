"""Figure of a communication graph: its devices, coloured by their scores, and the links that carried messages."""

import io
import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import scipy  # which loads the slow `scipy.spatial` only on first use

from ddjax.errors import InputError
from ddjax.learning import TASKS
from ddjax.reports.figures.figure_style import (
    AXES,
    Axes,
    Figure,
    Line2D,
    LineCollection,
    cm,
    colors,
    default_style,
    escape_mathtext,
    metric_label,
)
from ddjax.reports.figures.layouts import graph_layout
from ddjax.simulation.summaries import format_score, name_worst
from ddjax.storage.files import find_newest
from ddjax.text import format_bytes

MARKERS, UNSCORED = "os^Dp*hv8P", "no score"
SIZES = {"s": 0.85, "^": 1.2, "v": 1.2, "D": 0.7, "*": 1.7}  # relative areas, with which markers look equally large
DRAWN_DEVICES, DRAWN_LINKS = 400, 6000  # above 400, devices become squares in rows; above 6000, no link is drawn
_INK, _WORST = "#555555", "#D55E00"


class Links(NamedTuple):
    """Links of a graph that carried messages.

    Attributes:
      ends: `[E, 2]` senders and receivers; with `N` devices, the server has the index `N`.
      bytes: `[E]` bytes over each link, or ones if the bytes are unknown.
    """

    ends: np.ndarray
    bytes: np.ndarray


class NetworkRecord(NamedTuple):
    """Scores of the devices of a run over time, and the links between the devices.

    Attributes:
      flags: settings of the run.
      metric: `accuracy` or `mse`.
      rounds: rounds of the evaluations to draw, at most four.
      scores: `[evaluations, N]` scores of the devices; NaN for a device without a score.
      models: `[N]` names of the devices' models; a device without a score has the text `no score` instead.
      links: links that carried messages; empty if the graph is too large to draw its links.
      ended: whether the run is complete, so that its links are known.
    """

    flags: dict[str, Any]
    metric: str
    rounds: list[int]
    scores: np.ndarray
    models: np.ndarray
    links: Links
    ended: bool


def pick_rounds_to_draw(rounds: Sequence[int]) -> list[int]:
    """Pick the first round, the last round, and two rounds between them, about evenly spaced on a log scale."""
    rounds = sorted(rounds)
    candidates = np.array(rounds[1:])
    if len(candidates) < 3:
        return rounds
    targets = candidates[0] * (candidates[-1] / candidates[0]) ** np.array([1 / 3, 2 / 3])
    second = int(np.abs(np.log(candidates[:-2] / targets[0])).argmin())
    third = second + 1 + int(np.abs(np.log(candidates[second + 1 : -1] / targets[1])).argmin())
    return [rounds[0], int(candidates[second]), int(candidates[third]), rounds[-1]]


def read_devices(path: Path) -> tuple[str, pd.DataFrame]:
    """Return the metric and the table of a `devices.csv`; a device without a score gets the model name `no score`.

    Raises:
      InputError: the file is missing or damaged.
    """
    try:
        table = pd.read_csv(path, dtype={"round": int, "device": int, "model": str})
        metric = next(name for name in table if name in TASKS)  # the main score comes first
        if not np.isfinite(table[metric].dropna()).all() or table[metric].isna().all():
            raise ValueError
        table["model"] = table["model"].where(table[metric].notna(), UNSCORED)
    except FileNotFoundError:
        raise InputError(f"{str(path)!r} is missing; earlier versions of ddjax did not write this file") from None
    except OSError, ValueError, KeyError, StopIteration:
        raise InputError(f"{str(path)!r} is damaged: it has no rows of round, device, model and score") from None
    return metric, table


def read_run(folder: Path, flags: dict[str, Any]) -> NetworkRecord:
    """Read the parts of a run that `plot_network` draws.

    Args:
      folder: output folder of `ddjax train`.
      flags: settings of the run.

    Raises:
      InputError: a table is missing or damaged.
    """
    metric, table = read_devices(find_newest(folder / "devices.csv"))
    scores = table.pivot(index="round", columns="device", values=metric)
    sizes = table.groupby("round").size()
    scores = scores[sizes == sizes.max()]  # complete evaluations only
    rounds = pick_rounds_to_draw(scores.index.tolist())
    models = table.drop_duplicates("device", keep="last").sort_values("device")["model"].to_numpy()
    links = Links(np.empty((0, 2), int), np.empty(0))
    path = find_newest(folder / "links.csv")
    if len(models) <= DRAWN_DEVICES and path.exists():
        try:
            traffic = pd.read_csv(path, dtype={"sender": str, "receiver": str, "bytes": float})
            traffic = traffic.replace({"sender": {"server": len(models)}, "receiver": {"server": len(models)}})
            traffic = traffic.groupby(["sender", "receiver"], as_index=False)["bytes"].sum()
            links = Links(traffic[["sender", "receiver"]].to_numpy().astype(int), traffic["bytes"].to_numpy())
        except OSError, ValueError, KeyError:
            raise InputError(f"{str(path)!r} is damaged") from None
    ended = (folder / "summary.json").exists()
    return NetworkRecord(flags, metric, rounds, scores.loc[rounds].to_numpy(), models, links, ended)


def graph_figure(run: NetworkRecord, name: str) -> Figure:
    """Draw the devices and their links, in one panel per evaluation.

    Args:
      run: run to draw.
      name: name of the algorithm, for the title.
    """
    devices = len(run.models)
    task = TASKS[run.metric]
    norm, colormap = color_scale(run.scores, run.metric)
    large = devices > DRAWN_DEVICES
    marks = assign_markers(run.models)
    circled = False
    server = has_server(run.links, devices)
    side = 3.1 if devices <= 100 else 5.0
    columns = len(run.rounds) if devices <= 100 else min(2, len(run.rounds))
    rows = math.ceil(len(run.rounds) / columns)
    with default_style({"font.size": 9}):
        fig = Figure(figsize=(side * columns + 1.0, (side + 0.4) * rows + 0.9), layout="constrained")
        grid = fig.subplots(rows, columns, squeeze=False).ravel()
        positions = None if large else graph_layout(devices, run.links.ends, run.flags.get("topology", ""), server)
        for axis, round, scores in zip(grid, run.rounds, run.scores, strict=False):
            mean = np.nanmean(scores)
            worst = getattr(np, f"nan{task.worst}")(scores)
            label = name_worst(bool(run.flags.get("eval_devices")) and np.isnan(scores).any())
            axis.set_title(
                f"round {round:,}\nmean {format_score(run.metric, mean)}, {label} {format_score(run.metric, worst)}"
            )
            if positions is None:
                draw_squares(axis, scores, run.models, norm, colormap)
            else:
                draw_links(axis, positions, run.links, run.flags.get("topology", ""))
                circled |= draw_devices(axis, positions, scores, run.models, marks, norm, colormap, task.worst, side)
        for axis in grid[len(run.rounds) :]:
            axis.remove()
        score_label = metric_label(run.metric, [run.flags.get("evaluate_on", "test")])
        bar: dict[str, Any] = {
            "label": f"{score_label} (brighter is better)",
            "aspect": 20 * rows,
            "fraction": 0.06,
            "pad": 0.02,
        }
        fig.colorbar(cm.ScalarMappable(norm, colormap), ax=list(grid[: len(run.rounds)]), **bar)
        fig.suptitle(
            f"{escape_mathtext(name)}: {format_count(devices, 'device')}\n{_describe_links(run)}", fontweight="bold"
        )
        entries = legend_entries(marks, server, circled) if positions is not None else []
        if entries:
            fig.legend(handles=entries, loc="outside lower center", ncols=6, frameon=False)
    return fig


def render_graph_figure(run: NetworkRecord, name: str, ending: str) -> bytes:
    """Return the figure as the bytes of a file with this extension."""
    content = io.BytesIO()
    with default_style():
        graph_figure(run, name).savefig(content, format=ending, dpi=120)
    return content.getvalue()


def has_server(links: Links, devices: int) -> bool:
    """Return whether any link begins or ends at the server, whose node index equals the number of `devices`."""
    return bool((links.ends == devices).any())


def color_scale(scores: np.ndarray, metric: str) -> tuple[colors.Normalize, str]:
    """Return a colour scale for all scores, and the name of a colour map that shows better scores brighter."""
    low = float(np.nanmin(scores))
    high = float(np.nanmax(scores))
    if AXES[metric][1] == "log" and low > 0:
        return colors.LogNorm(low, max(high, 1.01 * low)), "viridis_r"
    lower_is_better = TASKS[metric].worst == "max"
    return colors.Normalize(low, max(high, low + 1e-3)), "viridis_r" if lower_is_better else "viridis"


def assign_markers(models: Iterable[str]) -> dict[str, str]:
    """Return model name → plot marker; the placeholder name `no score` comes last."""
    return dict(zip(sorted(dict.fromkeys(models), key=UNSCORED.__eq__), itertools.cycle(MARKERS), strict=False))


def draw_devices(
    axis: Axes,
    at: np.ndarray,
    scores: np.ndarray,
    models: np.ndarray,
    marks: Mapping[str, str],
    norm: colors.Normalize,
    colormap: str,
    worst: str,
    side: float,
) -> bool:
    """Draw a marker per device, and the server if there are `N + 1` positions.

    Args:
      axis: axes in which to draw.
      at: `[N or N + 1, 2]` positions of the devices and, last, of the server.
      scores: `[N]` scores of the devices.
      models: `[N]` names of the devices' models.
      marks: marker of each model.
      norm: scale of the colours.
      colormap: name of the colour map.
      worst: `min` if the lowest score is the worst, otherwise `max`.
      side: side of the panel in inches.

    Returns:
      Whether a circle marks the worst device; there is no circle if all scores are equal.
    """
    devices = len(scores)
    distance = np.quantile(scipy.spatial.KDTree(at).query(at, 2)[0][:, 1], 0.3) if len(at) > 1 else 2.0
    width = float(np.clip(0.7 * distance * side * 72 / 2.3, 5, 16))  # width of a marker, in points
    edge: dict[str, Any] = {"edgecolors": _INK, "linewidths": 0.6 if width > 5 else 0.2, "clip_on": False}
    for model in dict.fromkeys(models.tolist()):
        members = models == model
        marker = marks[model]
        look: dict[str, Any] = {"c": scores[members], "norm": norm, "cmap": colormap, "marker": marker, "zorder": 3}
        x, y = at[:devices][members].T
        axis.scatter(x, y, s=width**2 * SIZES.get(marker, 1.0), plotnonfinite=True, **look, **edge)
    if len(at) > devices:
        axis.scatter(at[devices:, 0], at[devices:, 1], s=14**2, c="black", marker="s", zorder=4)
    circled = bool(np.nanmax(scores) > np.nanmin(scores))
    if circled:
        x, y = at[int(getattr(np, f"nanarg{worst}")(scores))]
        axis.scatter(
            x, y, s=(width + 7) ** 2, facecolors="none", edgecolors=_WORST, linewidths=1.6, zorder=5, clip_on=False
        )
    axis.set(xlim=(-1.15, 1.15), ylim=(-1.15, 1.15), aspect="equal")
    axis.axis("off")
    return circled


def draw_links(axis: Axes, at: np.ndarray, links: Links, topology: str = "") -> None:
    """Draw the links, wider where more bytes were sent; if there are few links, one-way links get arrows."""
    pairs, bytes, two_way = merge_directions(links)
    if not 0 < len(pairs) <= DRAWN_LINKS:
        return
    share = bytes / bytes.max()
    fade = min(1.0, math.sqrt(100 / len(pairs)))
    width = (0.4 + 1.8 * share) * max(fade, 0.3)
    shade = [(0.35, 0.35, 0.35, alpha) for alpha in (0.25 + 0.5 * share) * fade]
    start = at[pairs[:, 0]]
    end = at[pairs[:, 1]]
    if topology == "torus":
        start, end, width, shade = _split_wrapping_links(start, end, width, shade)
    axis.add_collection(LineCollection(list(np.stack([start, end], 1)), linewidths=width, colors=shade, zorder=1))
    if len(pairs) <= 200 and topology != "torus":
        for tail, head in zip(start[~two_way], end[~two_way], strict=True):
            arrow = {"arrowstyle": "-|>", "color": _INK, "lw": 0.5, "mutation_scale": 10, "shrinkA": 0, "shrinkB": 0}
            axis.annotate("", tail + 0.6 * (head - tail), tail + 0.4 * (head - tail), arrowprops=arrow, zorder=2)


def merge_directions(links: Links) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Merge the two directions of each link.

    Returns:
      `[E, 2]` pairs of ends, `[E]` bytes in both directions together, and `[E]` whether messages went both ways.
    """
    if not len(links.ends):
        return links.ends, links.bytes, np.empty(0, bool)
    ordered = np.sort(links.ends, 1)
    _, first, inverse, counts = np.unique(ordered, axis=0, return_index=True, return_inverse=True, return_counts=True)
    return links.ends[first], np.bincount(inverse.ravel(), links.bytes), counts > 1


def _split_wrapping_links(start: np.ndarray, end: np.ndarray, width: np.ndarray, shade: list) -> tuple:
    """Replace each link that wraps around a torus with two short lines that leave the grid."""
    step = end - start
    size = np.abs(step).max(1)
    long = size > 1.5 * np.abs(step)[step != 0].min()
    out = -step[long] / size[long, None] * 0.5 * np.abs(step)[step != 0].min()
    starts = np.concatenate([start[~long], start[long], end[long]])
    ends = np.concatenate([end[~long], start[long] + out, end[long] - out])
    order = np.concatenate([np.flatnonzero(~long), np.flatnonzero(long), np.flatnonzero(long)])
    return starts, ends, width[order], [shade[number] for number in order]


def draw_squares(axis: Axes, scores: np.ndarray, models: np.ndarray, norm: colors.Normalize, colormap: str) -> None:
    """Draw the devices as a grid of squares coloured by score; the devices of each model begin on a new row."""
    if np.isnan(scores).mean() > 0.5:  # a small sample would be a thin strip beside the devices without scores
        models = models[~np.isnan(scores)]
        scores = scores[~np.isnan(scores)]
    columns = math.ceil(math.sqrt(len(scores)))
    blocks, marks, row = [], {}, 0
    for model in dict.fromkeys(models.tolist()):
        values = scores[models == model]
        rows = math.ceil(len(values) / columns)
        block = np.full(rows * columns, np.nan)
        block[: len(values)] = values
        blocks += [block.reshape(rows, columns), np.full((1, columns), np.nan)]
        marks[row + (rows - 1) / 2] = model
        row += rows + 1
    axis.imshow(np.concatenate(blocks[:-1]), norm=norm, cmap=colormap, interpolation="nearest", aspect="equal")
    axis.set_xticks([])
    if len(marks) > 1:
        axis.set_yticks(list(marks), [escape_mathtext(model) for model in marks.values()], rotation=90, va="center")
    else:
        axis.set_yticks([])
    axis.tick_params(length=0)
    axis.spines[:].set_visible(False)


def legend_entries(marks: Mapping[str, str], server: bool, circled: bool) -> list[Line2D]:
    """Return the entries of the legend: models if there are several, the server, and the circle of the worst device."""
    look: dict[str, Any] = {"linestyle": "none", "markersize": 8}
    entries = [
        Line2D([], [], marker=marker, color="#bbbbbb", markeredgecolor=_INK, label=escape_mathtext(model), **look)
        for model, marker in marks.items()
        if len(marks) > 1
    ]
    if server:
        entries.append(Line2D([], [], marker="s", color="black", label="server", **look))
    if circled:
        circle: dict[str, Any] = {"color": "none", "markeredgecolor": _WORST, "markeredgewidth": 1.6}
        entries.append(Line2D([], [], marker="o", label="worst device", **circle, **look))
    return entries


def _describe_links(run: NetworkRecord) -> str:
    """Return the caption about the links: their number and traffic, or the reason why they are not drawn."""
    pairs, bytes, _ = merge_directions(run.links)
    if len(run.models) > DRAWN_DEVICES:
        return f"one square per scored device, row by row; links are drawn for up to {DRAWN_DEVICES} devices"
    if not run.ended:
        return "links are not drawn, because they are known only at the end of a run"
    if not len(pairs):
        return "no link carried a message"
    if len(pairs) > DRAWN_LINKS:
        return f"{len(pairs):,} links carried messages; more than {DRAWN_LINKS:,} are too many to draw"
    if np.ptp(bytes) < 0.01 * bytes.max():
        return f"{format_count(len(pairs), 'link')}, {format_bytes(bytes.mean())} over each"
    return (
        f"{format_count(len(pairs), 'link')}, wider where more bytes were sent: {format_bytes(bytes.min())} to "
        f"{format_bytes(bytes.max())}"
    )


def format_count(number: int, noun: str) -> str:
    """Format a number with its noun, as in `1,000 links`."""
    return f"{number:,} {noun}{'s' if number != 1 else ''}"
