"""Compare the memory that a dry run predicts with the measured peak, and draw the figure of up to 65,536 devices.

    python benchmarks/many_devices.py [FLAG …]

The flags go to every sweep, as in `--dataset=fashion_mnist.npz`. A peak is the resident memory of a whole process that
runs two rounds and writes a checkpoint, as Linux reports it. Finished measurements are read from `runs/`.
"""

import os
import re
import subprocess
import sys
import tempfile

import matplotlib
import pandas as pd
from common import DOCS, RUNS, run_sweep, store_once
from matplotlib.figure import Figure

import ddjax

COMMON = (
    *("--dataset=fashion_mnist", "--partition=overlapping_dirichlet", "--examples_per_device=50"),
    *("--topology=random_regular:4", "--rounds=2", "--eval_devices=256", "--all_accelerators"),
    "--checkpoint_minutes=1e-9",
)
SIZES = 16, 256, 4096, 16_384, 65_536
ALGORITHMS = {"dsgd": "D-SGD", "distillation": "Distillation"}
# Algorithm, model, devices and reference examples.
CASES = [
    *((algorithm, "linear", devices, 256) for algorithm in ALGORITHMS for devices in SIZES),
    *(("distillation", "linear", devices, 2000) for devices in (8, 16_384)),
    ("dsgd", "linear", 100_000, 2000),
    *((algorithm, "mlp", devices, 2000) for algorithm in ALGORITHMS for devices in (8, 4096)),
    ("distillation", "cnn", 8, 2000),
    ("dsgd", "cnn", 256, 2000),
]
UNITS = {"MB": 1e-3, "GB": 1}


def make_command(case: tuple[str, str, int, int], folder: str) -> list[str]:
    """Return the command of a sweep with the one run of a case."""
    algorithm, model, devices, references = case
    flags = [f"--algorithm={algorithm}", f"--models={model}", f"--devices={devices}", f"--reference_size={references}"]
    flags += ["--eval_examples=256"] if model == "cnn" else []
    return [sys.executable, "-m", "ddjax", "sweep", *COMMON, *flags, *sys.argv[1:], f"--output_dir={folder}"]


def predict_peak(case: tuple[str, str, int, int]) -> float:
    """Return the GB that the dry run predicts."""
    with tempfile.TemporaryDirectory() as folder:
        plan = subprocess.run([*make_command(case, folder), "--dry_run"], check=True, capture_output=True, text=True)
    ((number, unit),) = re.findall(r"peak is about ([\d.]+) (\w+)", plan.stdout)
    return float(number) * UNITS[unit]


def measure_peak(case: tuple[str, str, int, int]) -> pd.DataFrame:
    """Return a row with the case and its measured peak in GB."""
    with tempfile.TemporaryDirectory() as folder, subprocess.Popen(make_command(case, folder)) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        sys.exit(f"the sweep of {case} failed")
    row = dict(zip(("algorithm", "model", "devices", "references"), case, strict=True))
    return pd.DataFrame([row | {"measured": usage.ru_maxrss * 1024 / 1e9}])


def draw_figure(results: pd.DataFrame, timings: pd.DataFrame, peaks: pd.DataFrame) -> Figure:
    """Draw the accuracy, the time of the rounds and the peak memory against the number of devices."""
    figure = Figure(figsize=(6.75, 2.5), layout="constrained")
    accuracy, time, memory = figure.subplots(1, 3, sharex=True)
    ddjax.plot(results, x="devices", ax=accuracy)
    accuracy.get_legend().remove()
    handles, labels = accuracy.get_legend_handles_labels()
    lines = {label: getattr(handle, "lines", [handle])[0] for label, handle in zip(labels, handles, strict=True)}
    for algorithm, title in ALGORITHMS.items():
        look = {"color": lines[title].get_color(), "marker": lines[title].get_marker()}
        time.loglog(timings[timings.algorithm == algorithm].groupby("devices").seconds_train.median(), **look)
        rows = peaks[(peaks.algorithm == algorithm) & (peaks.model == "linear") & (peaks.references == 256)]
        memory.loglog(rows.devices, rows.measured, **look)
        memory.loglog(rows.devices, rows.predicted, color=look["color"], linestyle=":")
    time.set(xlabel="devices", ylabel="time of 100 rounds (s)")
    memory.set(xlabel="devices", ylabel="peak memory (GB)")
    memory.set_yticks([0.5, 1, 2, 4], ["0.5", "1", "2", "4"])
    memory.minorticks_off()
    memory.set_xticks([16, 256, 4096, 65_536], ["16", "256", "4,096", "65,536"])
    (dotted,) = memory.plot([], [], color="gray", linestyle=":")
    figure.legend([*handles, dotted], [*labels, "dry run"], loc="outside lower center", ncols=4, frameon=False)
    return figure


def main() -> None:
    """Run what is missing, print the memory of all cases, and write the figure."""
    results = run_sweep("many_devices", *sys.argv[1:])
    timings = pd.read_csv(RUNS / "many_devices" / "timings.csv").filter(["cell", "seconds_train"])
    timings = timings.merge(results[["cell", "algorithm", "devices"]].drop_duplicates())
    peaks = pd.concat([store_once(lambda case=case: measure_peak(case), {"memory": case}) for case in CASES])
    peaks["predicted"] = [*map(predict_peak, CASES)]
    print(peaks.assign(ratio=peaks.predicted / peaks.measured).round(2).to_string(index=False))
    with matplotlib.rc_context({"font.size": 8, "lines.markersize": 3.5, "lines.linewidth": 1.2}):
        draw_figure(results, timings, peaks).savefig(DOCS / "many_devices.png", dpi=200)


if __name__ == "__main__":
    main()
