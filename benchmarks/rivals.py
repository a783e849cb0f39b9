"""The table and the figure that compare the paper's algorithm with its rivals, on 8 to 512 devices."""

import pandas as pd
from common import DOCS, final_by_seed, format_against, format_megabytes, name_rows, run_sweep, write_table

from ddjax.experiments.figures.figure_style import COLORS, Axes, Figure, default_style
from ddjax.sweeps.statistics import confidence_interval

CURVE_DEVICES = 32
CURVE_RATES = {0.05: ":", 0.6: "--"}  # learning rate → dashes


def draw_points(axis: Axes, runs: pd.DataFrame, x: str, by: str, **style: object) -> None:
    """Draw the final accuracy against the column `x`, with a point and its 95 % interval for each value of `by`."""
    positions = final_by_seed(runs.assign(x=runs[x]), "x", by).mean()
    mean, half = confidence_interval(final_by_seed(runs, by=by).to_numpy())
    axis.plot(positions, mean, markersize=5, linewidth=1.2, **style)
    axis.vlines(positions, mean - half, mean + half, color=style["color"], alpha=0.4, linewidth=1)


def sweep_thresholds() -> pd.DataFrame:
    """Run dynamic averaging with several thresholds, at the default learning rate and at a large one."""
    flags = ["--grid=", "--algorithm=dynamic_averaging", f"--devices={CURVE_DEVICES}"]
    flags += ["--divergence_threshold=0.03,0.1,0.3,1", f"--learning_rate={','.join(map(str, CURVE_RATES))}"]
    return run_sweep("rivals", *flags, "--select_per=divergence_threshold,learning_rate", name="thresholds")


def draw_rivals(results: pd.DataFrame, thresholds: pd.DataFrame) -> Figure:
    """Draw the accuracy against the number of devices, and against the traffic."""
    figure = Figure(figsize=(8, 4.3), layout="constrained")
    sizes, traffic = figure.subplots(1, 2, sharey=True)
    groups = results[results.algorithm != "local"].groupby("row", sort=False)
    for (title, runs), color, marker in zip(groups, [*COLORS[:7], "gray"], "os^Dv<XP", strict=True):
        look = {"color": color, "marker": marker}
        dashes = "-" if "distillation" in title.lower() else "--"
        draw_points(sizes, runs, "devices", "devices", label=title, linestyle=dashes, **look)
        if title != "Dynamic averaging":
            draw_points(traffic, runs[runs.devices == CURVE_DEVICES], "MB", "devices", **look)
            continue
        for rate, curve in thresholds.groupby("learning_rate"):
            line = {"linestyle": CURVE_RATES[rate], "label": f"learning rate {rate}"}
            draw_points(traffic, curve, "MB", "divergence_threshold", **line, **look)
    sizes.set(xscale="log", xlabel="number of devices", ylabel="mean test accuracy", xticks=results.devices.unique())
    traffic.set(xscale="log", xlabel=f"total MB of {CURVE_DEVICES} devices")
    traffic.legend(title="Dynamic averaging", loc="lower right", frameon=False)
    for axis in sizes, traffic:
        axis.xaxis.set_major_formatter("{x:,g}")
        axis.minorticks_off()
        axis.grid(alpha=0.3)
    figure.legend(handles=[*sizes.lines], loc="outside lower center", ncols=3, frameon=False)
    return figure


def rivals() -> None:
    """Tabulate and draw the tuned sweep, with the differences from D-SGD."""
    results = name_rows(run_sweep("rivals"))
    sizes = {str(devices): final_by_seed(runs, by="row") for devices, runs in results.groupby("devices")}
    traffic = final_by_seed(results.query("devices == 512"), "MB", "row").mean()
    rows = [
        [row, *(format_against(size, row, "D-SGD") for size in sizes.values()), format_megabytes(traffic[row])]
        for row in results.row.unique()
    ]
    write_table("rivals", ["devices", *sizes, "MB with 512"], rows)
    with default_style():
        draw_rivals(results, sweep_thresholds()).savefig(DOCS / "rivals.png", dpi=150)
