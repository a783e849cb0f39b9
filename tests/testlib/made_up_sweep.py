"""The folder of a sweep with made-up numbers, for tests of reports."""

import csv
import json
import math

from ddjax.cli import report
from ddjax.reports import curves, panels, read, targets
from ddjax.reports.measures import report_measures
from ddjax.version import FORMAT, REVISION, __version__

ROUNDS = (0, 10, 20, 30)
ODD = "edges:nets/a&b<i>.txt"
# (algorithm, topology) → (final accuracy of seed 1 on 4 devices, bytes per device and round)
CURVES = {
    ("local", ""): (0.4, 0),
    ("dsgd", "ring"): (0.9, 1_000_000),
    ("distillation", "ring"): (0.8, 100_000),
    ("distillation", ODD): (0.7, 200_000),
}
SIZES = dict.fromkeys(("local", "dsgd", "distillation"), (4, 8, 16))
DIVERGED = ("dsgd", "ring", 16, 2)
FAILED = ("distillation", "ring", 4, 0)


def accuracy(key, devices, seed, done):
    return (CURVES[key][0] + 0.01 * math.log2(devices / 4) + 0.02 * (seed - 1)) * done / ROUNDS[-1]


def make_sweep(folder, sizes=SIZES, **changes):
    """A sweep of algorithms and numbers of devices, with three seeds; `changes` are flags that depend on the number."""
    results, timings, failures = [], [], []
    for algorithm, topology in CURVES:
        for devices in sizes[algorithm]:
            for seed in range(3):
                key = (algorithm, topology)
                flags = {
                    "algorithm": algorithm,
                    "rounds": 30,
                    "seed": seed,
                    "dataset": "digits",
                    "examples_per_device": 400 // devices,  # set together with devices
                    "devices": devices,
                    "topology": topology,
                    "consensus": "tracking" if algorithm == "distillation" else "",
                    "distillation_weight": 10.0 if algorithm == "distillation" else "",
                    "target_accuracy": "0.5",
                }
                flags |= {name: value(devices) for name, value in changes.items() if flags[name] != ""}
                cell = {"cell": f"{algorithm}-{len(timings) + len(failures):010x}", "status": "done"}
                if (*key, devices, seed) == FAILED:
                    failures.append(cell | {"status": "failed", "reason": "out of <memory>"} | flags)
                    continue
                if (*key, devices, seed) == DIVERGED:
                    cell["status"] = "diverged"
                    failures.append(cell | {"reason": "the loss of device 3 is not finite"} | flags)
                for done in ROUNDS:
                    mean = accuracy(key, devices, seed, done)
                    metrics = {"round": done, "accuracy_mean": mean, "accuracy_min": mean / 2, "loss": ""}
                    metrics |= {"disagreement": 0.1 / devices, "bytes_sent_total": CURVES[key][1] * devices * done}
                    results.append(cell | flags | metrics)
                if cell["status"] == "done":
                    timings.append({"cell": cell["cell"], "seconds_train": 1, "us_per_device_step": devices + seed})
    folder.mkdir()
    tables = {"results": (results[0], results), "timings": (timings[0], timings)}
    tables["failures"] = (["cell", "status", "reason", *flags], failures)
    for name, (head, rows) in tables.items():
        with (folder / f"{name}.csv").open("w", newline="", encoding="utf-8") as file:
            writer = csv.DictWriter(file, head)
            writer.writeheader()
            writer.writerows(rows)
    parts = {"include": "parts.py:3f2a"}  # so that nothing else is read from the plan
    cells = {row["cell"]: {"algorithm": row["algorithm"]} | parts for row in results + failures}
    versions = {"python": "3.12.0", "jax": "0.10.2", "ddjax": __version__}
    about = {"command": "sweep.py --devices=4,8 <&>", "cells": cells, "versions": versions}
    about |= {"format": FORMAT, "revision": REVISION}
    (folder / "sweep.json").write_text(json.dumps(about | {"backend": "cpu", "accelerators": ["cpu", "cpu"]}), "utf-8")
    return folder


def call(*arguments):
    """The exit code of report.py."""
    return report.main(["report.py", *map(str, arguments)])


def summed_up(folder, goals=(), x=""):
    sweep = read.read_results([folder])
    found = targets.add_bytes_to_target(sweep, curves.find_curves(sweep, x), list(goals))
    names = [*report_measures(sweep.metric), "megabytes", *(f"to {goal:g}" for goal in goals)]
    return sweep, found, curves.summarize_seeds(found.cells, names).set_index(["curve", "x"])


def list_panels(sweep, found):
    groups = panels.build_panels(sweep, found, [], panels.ReportOptions("", [], {}, "ci"))
    return [panel for group in groups.values() for panel in group]
