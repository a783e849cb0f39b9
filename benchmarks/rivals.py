"""The table and the figure that compare the paper's algorithm with its rivals, on 8 to 512 devices."""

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
from matplotlib.figure import Figure

import ddjax

CURVE_DEVICES = 32


def draw_rivals() -> Figure:
    """Draw the accuracy against the number of devices, and against the traffic."""
    results = run_sweep("rivals").query("algorithm != 'local' and round == rounds")
    results = results[~results.grid_label.str.contains("draws", na=False)]
    figure, (sizes, traffic) = make_panels(height=3.4)
    ddjax.plot(results, x="devices", ax=sizes, palette={"gossip": "gray"})
    ddjax.plot(results, x="traffic", ax=traffic, palette={"gossip": "gray"}, where={"devices": CURVE_DEVICES})
    for line in (*sizes.lines, *traffic.lines):
        line.set_label(" ".join(line.get_label().split()).partition(", optimizer")[0])  # which tuning has selected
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
