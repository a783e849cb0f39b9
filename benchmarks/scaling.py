"""The figures and the table of the study from 8 to 1,024 devices."""

import pandas as pd
from common import DOCS, final_by_seed, format_cells, run_sweep, write_table

from ddjax.experiments.figures.figure_style import COLORS, Axes, Figure, default_style
from ddjax.experiments.sweeps.statistics import confidence_interval

STUDIES = {"linear models": "scaling", "three architectures": "scaling_mixed"}
BASELINES = {"linear models": "dsgd", "three architectures": "feddf"}
# The title, the colour and the marker of each algorithm.
LOOKS = {
    "dual_distillation": ("Dual distillation", COLORS[3], "o"),
    "augmented_distillation": ("Augmented distillation", COLORS[0], "s"),
    "distillation": ("Distillation", COLORS[5], "D"),
    "local": ("Local training", "black", ""),
    "dsgd": ("D-SGD", COLORS[1], "^"),
    "tree_dsgd": ("1-bit all-reduce", COLORS[4], "v"),
    "fedavg": ("FedAvg", COLORS[2], "P"),
    "feddf": ("FedDF", "dimgray", "X"),
}


def draw_accuracy(axis: Axes, results: pd.DataFrame, column: str) -> None:
    """Draw each algorithm's final accuracy against `column`, with one point per number of devices."""
    for name, runs in results.groupby("algorithm"):
        title, color, marker = LOOKS[name]
        x = final_by_seed(runs.assign(x=runs[column]), "x", "devices").mean()
        mean, half = confidence_interval(final_by_seed(runs, by="devices").to_numpy())
        dashes = ":" if name == "local" else "-" if "distillation" in name else "--"
        style = {"label": title, "color": color, "linestyle": dashes, "linewidth": 1.2}
        if x.any():
            axis.plot(x, mean, marker=marker, markersize=4, **style)
            axis.vlines(x, mean - half, mean + half, color=color, alpha=0.4, linewidth=1)
        else:
            axis.axhline(mean[-1], **style)
    axis.set_xscale("log")
    axis.xaxis.set_major_formatter("{x:,g}")
    axis.minorticks_off()
    axis.grid(alpha=0.3)
    if column == "devices":
        axis.set_xticks(results.devices.unique())


def scaling() -> None:
    """Draw the accuracy against the number of devices and against bytes, and tabulate it for 1,024 devices."""
    studies = {title: run_sweep(flagfile) for title, flagfile in STUDIES.items()}
    figures = {"devices": ("devices", "number of devices"), "bytes": ("MB", "total MB, including the reference set")}
    for file, (column, label) in figures.items():
        with default_style():
            figure = Figure(figsize=(8, 3.9), layout="constrained")
            axes = figure.subplots(1, 2, sharey=True)
            for axis, (title, results) in zip(axes, studies.items(), strict=True):
                draw_accuracy(axis, results, column)
                axis.set_xlabel(label)
                axis.set_title(f"Fashion-MNIST, {title}", fontsize="medium")
            axes[0].set_ylabel("mean test accuracy")
            lines = {line.get_label(): line for axis in axes for line in axis.lines}
            handles = [lines[title] for title, *_ in LOOKS.values()]
            figure.legend(handles=handles, loc="outside lower center", ncols=4, frameon=False)
            figure.savefig(DOCS / f"scaling_{file}.png", dpi=150)
    columns = []
    for title, results in studies.items():
        names = results.algorithm.unique()
        cells = format_cells(results[results.devices == 1024], names, BASELINES[title])
        columns.append(dict(zip(names, cells, strict=True)))
    rows = [[title, *(cells.get(name, "") for cells in columns)] for name, (title, *_) in LOOKS.items()]
    write_table("scaling", ["1,024 devices", *studies], rows)
