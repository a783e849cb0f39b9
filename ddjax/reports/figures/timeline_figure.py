"""Timeline figure that shows when each device computed, sent and waited, in an asynchronous run or with a deadline."""

import io
from pathlib import Path

import pandas as pd

from ddjax.errors import InputError
from ddjax.reports.figures.figure_style import COLORS, Figure, default_style

_DEVICES, _JOBS_PER_ROW = 24, 40  # the most that the figure shows
_STAGES = {"receiving": COLORS[5], "computing": COLORS[0], "sending": COLORS[4]}


def render_timeline(table: Path, title: str, extension: str) -> bytes:
    """Draw the first jobs in a `timeline.csv`, with a row per device; gaps in a row show when the device waits.

    Raises:
      InputError: the file is missing or damaged.
    """
    try:
        jobs = pd.read_csv(table)[["device", "start", *_STAGES, "used"]].astype(float)
    except OSError, ValueError, KeyError:
        raise InputError(
            f"{str(table)!r} is missing or damaged; only asynchronous runs and runs with a deadline have it"
        ) from None
    jobs["end"] = jobs["start"] + jobs[[*_STAGES]].sum(axis=1)
    horizon = min(
        jobs["end"][jobs["used"] > 0].max(), jobs["end"][jobs.groupby("device").cumcount() >= _JOBS_PER_ROW].min()
    )
    jobs = jobs[~(jobs["start"] >= horizon)]
    durations = (jobs["end"] - jobs["start"]).groupby(jobs["device"]).mean().sort_values()
    devices = durations.index[:: -(-len(durations) // _DEVICES)]
    jobs = jobs[jobs["device"].isin(devices)]
    rows = devices.get_indexer(pd.Index(jobs["device"]))
    start = jobs["start"]
    content = io.BytesIO()
    with default_style():
        figure = Figure(figsize=(9, 1.8 + 0.2 * len(devices)), layout="constrained")
        axes = figure.subplots()
        for stage, color in _STAGES.items():
            axes.barh(rows, jobs[stage], 0.7, start, color=color, edgecolor="white", linewidth=0.3, label=stage)
            start = start + jobs[stage]
        if (late := (jobs["used"] == 0).to_numpy()).any():
            look: dict = {"fill": False, "hatch": "////", "edgecolor": "black", "linewidth": 0, "label": "too late"}
            axes.barh(rows[late], (jobs["end"] - jobs["start"])[late], 0.7, jobs["start"][late], **look)
        axes.set_yticks(range(len(devices)), [f"{device:.0f}" for device in devices], fontsize="small")
        axes.set(xlabel="simulated time (s); a device waits where its row is empty", ylabel="device, from fast to slow")
        axes.set(xlim=(0, horizon if horizon > 0 else None), ylim=(len(devices) - 0.5, -0.5), title=title)
        figure.legend(loc="outside lower center", ncols=4, frameon=False)
        figure.savefig(content, format=extension, dpi=120)
    return content.getvalue()
