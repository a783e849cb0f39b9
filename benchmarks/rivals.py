"""The table and the figure that compare the paper's algorithm with its rivals, on 8 to 512 devices."""

import pandas as pd
from common import (
    final_by_seed,
    format_against,
    format_megabytes,
    make_panels,
    merge_legends,
    name_rows,
    run_sweep,
    write_table,
)
from matplotlib.axes import Axes
from matplotlib.figure import Figure

import ddjax

CURVE_DEVICES = 32
CURVE_RATES = {0.05: ":", 0.6: "--"}  # learning rate → dashes


def sweep_thresholds() -> pd.DataFrame:
    """Run dynamic averaging with several thresholds, at the default learning rate and at a large one."""
    flags = ["--grid=", "--algorithm=dynamic_averaging", f"--devices={CURVE_DEVICES}"]
    flags += ["--divergence_threshold=0.03,0.1,0.3,1", f"--learning_rate={','.join(map(str, CURVE_RATES))}"]
    return run_sweep("rivals", *flags, "--select_per=divergence_threshold,learning_rate", name="thresholds")


def draw_thresholds(axis: Axes, like: str) -> None:
    """Add a curve over the thresholds for each learning rate, in the colour of the curve with the label `like`."""
    (color,) = (line.get_color() for line in axis.lines if line.get_label() == like)
    for rate, runs in sweep_thresholds().groupby("learning_rate"):
        traffic = final_by_seed(runs, "MB", "divergence_threshold").mean() / CURVE_DEVICES
        accuracy = final_by_seed(runs, by="divergence_threshold").mean()
        label = f"{like}, rate {rate}"
        axis.plot(traffic, accuracy, color=color, linestyle=CURVE_RATES[rate], marker=".", label=label)


def draw_rivals() -> Figure:
    """Draw the accuracy against the number of devices, and against the traffic."""
    results = run_sweep("rivals").query("algorithm != 'local' and round == rounds")
    figure, (sizes, traffic) = make_panels(height=3.4)
    ddjax.plot(results, x="devices", ax=sizes, palette={"gossip": "gray"})
    ddjax.plot(results, x="traffic", ax=traffic, palette={"gossip": "gray"}, where={"devices": CURVE_DEVICES})
    draw_thresholds(traffic, "Dynamic averaging")
    for line in (*sizes.lines, *traffic.lines):
        if "fresh" in line.get_label():  # single points have no dashes that tell the two rules apart
            line.set_markerfacecolor("white")
    merge_legends(figure)
    return figure


def rivals() -> None:
    """Tabulate the tuned sweep, with the differences from D-SGD."""
    results = name_rows(run_sweep("rivals"))
    sizes = {str(devices): final_by_seed(runs, by="row") for devices, runs in results.groupby("devices")}
    traffic = final_by_seed(results.query("devices == 512"), "MB", "row").mean()
    rows = [
        [row, *(format_against(size, row, "D-SGD") for size in sizes.values()), format_megabytes(traffic[row])]
        for row in results.row.unique()
    ]
    write_table("rivals", ["devices", *sizes, "MB with 512"], rows)
