"""The comparison at equal traffic: each algorithm is tuned for several budgets, on three problems."""

import math
from collections.abc import Iterator
from typing import Any

import pandas as pd
from common import final_by_seed, format_against, format_megabytes, merge_legends, run_once, write_table
from matplotlib.figure import Figure

from ddjax.sweeps.statistics import confidence_interval

STEPS = 400
BUDGETS = (1.1, 3.3, 16, math.inf)  # MB of all devices together
# With `reference_dataset`, the private examples do not depend on the size of the reference set.
SETTINGS = {
    "dataset": "fashion_mnist",
    "reference_dataset": "fashion_mnist",
    "reference_size": 512,
    "devices": 16,
    "topology": "random_regular:4",
    "examples_per_device": 200,
    "dirichlet_alpha": 0.3,
    "logit_adjustment": 1,
    "learning_rate_schedule": "cosine",
    "validation_examples": 4000,
    "eval_examples": 4000,
    "eval_every": STEPS,
}
SGD = [{"learning_rate": [0.05, 0.15, 0.45]}]
SGD_AND_ADAM = [
    {"learning_rate": [0.05]},
    {"optimizer": "adam", "distillation_weight": 3, "learning_rate": [0.001, 0.003]},
]


def make_levels(algorithm: str, columns: str, rows: list[tuple], **fixed: Any) -> list[dict[str, Any]]:
    """Return the settings of an algorithm for each of the `rows`, which have a value for each of the `columns`."""
    return [{"algorithm": algorithm, **fixed, **dict(zip(columns.split(), row, strict=True))} for row in rows]


def make_one_bit_levels(algorithm: str) -> list[dict[str, Any]]:
    """Return the settings of an algorithm that sends one bit per parameter, from 400 messages down to two."""
    rows = [(steps,) for steps in (1, 2, 5, 10, 25, 50, 100, 200)]
    return make_levels(algorithm, "local_steps", rows, compressor="sign")


PREDICTIONS = "reference_size reference_batch_size local_steps compressor"
PAPER = [(32, 8, 1, "bits:1"), (48, 48, 5, "bits:1"), (128, 16, 1, "bits:2"), (128, 64, 4, "bits:2")]
PAPER += [(256, 64, 1, "bits:3"), (512, 128, 4, "bits:3"), (512, 128, 1, "bits:4"), (1024, 256, 1, "bits:2")]
STUDENT = [(32, 32, 4, "bits:4"), (48, 48, 10, "bits:4"), (96, 96, 4, "bits:4"), (128, 128, 10, "bits:6")]
STUDENT += [(256, 128, 4, "uint8"), (256, 256, 10, "uint8"), (512, 128, 2, "uint8"), (512, 256, 4, "uint8")]
DUAL = [(32, 32, 2, "sign"), (56, 56, 10, "sign"), (128, 128, 4, "sign"), (200, 200, 16, "sign")]
DUAL += [(200, 200, 4, "sign"), (200, 200, 1, "sign"), (512, 512, 4, "sign"), (512, 256, 1, "sign")]
DSGD = [(steps, compressor) for steps in (1, 5, 25, 100) for compressor in ("uint8", "bits:4")]
FEDDF = [(steps, compressor) for steps in (5, 25, 50, 200) for compressor in ("uint8", "sign")]
# Every algorithm has eight levels of traffic, and three settings of the optimizer for each level.
DISTILLATION = {
    "Distillation, rule of the paper": (make_levels("distillation", PREDICTIONS, PAPER), SGD_AND_ADAM),
    "Student distillation": (make_levels("student_distillation", PREDICTIONS, STUDENT), SGD),
    "Dual distillation, 1 bit": (make_levels("dual_distillation", PREDICTIONS, DUAL, mixing="choco"), SGD),
}
RIVALS = {
    "D-SGD": (make_levels("dsgd", "local_steps compressor", DSGD), SGD),
    "CHOCO-SGD, 1 bit": (make_one_bit_levels("choco"), SGD),
    "All-reduce, 1 bit": (make_one_bit_levels("tree_dsgd"), SGD),
    "FedDF": (make_levels("compressed_feddf", "local_steps compressor", FEDDF), SGD),
    "FedAvg per architecture, 1 bit": (make_one_bit_levels("fedavg_per_architecture"), SGD),
}
NAMES = [*DISTILLATION, *RIVALS]
COLORS = "#0072B2", "#009E73", "#CC79A7", "#000000", "#D55E00", "#E69F00", "#56B4E9", "#777777"
PROBLEMS = {
    "linear models": ("linear", NAMES[:6]),
    "MLPs": ("mlp_128", [*NAMES[:2], *NAMES[3:6]]),
    "four architectures": ("linear:4+mlp_32:4+mlp_64_64:4+mlp_128:4", [*NAMES[:2], *NAMES[6:]]),
}


def run_final(models: str, settings: dict[str, Any], **choices: Any) -> pd.DataFrame:
    """Return the last evaluation of each run that has finished."""
    rounds = STEPS // settings["local_steps"]
    results = run_once(**SETTINGS | settings, models=models, rounds=rounds, **choices)
    return results[(results["round"] == rounds) & (results.status == "done")]


def run_trials(models: str, name: str) -> Iterator[tuple[float, float, dict[str, Any]]]:
    """Yield the validation accuracy, the MB and the settings of each trial of an algorithm."""
    levels, optimizers = (DISTILLATION | RIVALS)[name]
    for settings in (level | optimizer for level in levels for optimizer in optimizers):
        for trial in run_final(models, settings, evaluate_on="validation").itertuples():
            yield trial.accuracy_mean, trial.MB, settings | {"learning_rate": trial.learning_rate}


def run_selected() -> pd.DataFrame:
    """Test the best trial of each problem, algorithm and budget with three seeds."""
    tables = []
    for problem, (models, names) in PROBLEMS.items():
        for name in names:
            trials = [*run_trials(models, name)]
            for budget in BUDGETS:
                if affordable := [trial for trial in trials if trial[1] <= budget]:
                    validation, _, settings = max(affordable, key=lambda trial: trial[0])
                    results = run_final(models, settings, seeds=3)
                    tables.append(results.assign(problem=problem, row=name, budget=budget, validation=validation))
    return pd.concat(tables)


def equal_traffic() -> None:
    """Tabulate each budget, with the differences from the rival that is best on validation data."""
    rows = []
    for problem, results in run_selected().groupby("problem", sort=False):
        cells: dict[str, dict[float, str]] = {name: {} for name in results.row.unique()}
        for budget, runs in results.groupby("budget"):
            accuracy = final_by_seed(runs, by="row")
            scores = runs.groupby("row").validation.first()
            rivals = scores[scores.index.isin(RIVALS)]
            baseline = (rivals if len(rivals) else scores).idxmax()
            for name in accuracy:
                cells[name][budget] = format_against(accuracy, name, baseline)
        rows.append([f"**{problem}**", *[""] * len(BUDGETS)])
        rows += [[name, *(row.get(budget, "–") for budget in BUDGETS)] for name, row in cells.items()]
    write_table("equal traffic", ["budget", *(f"{format_megabytes(mb)} MB" for mb in BUDGETS[:-1]), "no limit"], rows)


def choose_style(name: str) -> dict[str, str]:
    """Return the style of an algorithm's line, which is solid if the algorithm sends predictions."""
    style = {"linestyle": "-", "marker": "o"} if name in DISTILLATION else {"linestyle": "--", "marker": "s"}
    return style | {"color": COLORS[NAMES.index(name)]}


def draw_traffic() -> Figure:
    """Draw the accuracy of the selected settings against their traffic, with a panel for each problem."""
    figure = Figure(figsize=(6.75, 3.2), layout="constrained")
    panels = figure.subplots(1, len(PROBLEMS), sharey=True)
    for axis, (problem, results) in zip(panels, run_selected().groupby("problem", sort=False), strict=True):
        for name, runs in results.drop_duplicates(["row", "MB", "seed"]).groupby("row", sort=False):
            means = runs.groupby("MB").accuracy_mean.mean()
            axis.plot(means.index, means, label=name, **choose_style(name))
        axis.set(title=problem, xscale="log", xlabel="total traffic (MB)", ylabel="test accuracy")
        axis.legend()
    merge_legends(figure)
    return figure


def draw_architectures() -> Figure:
    """Draw the problem with four architectures alone and with intervals, for README."""
    results = run_selected().query("problem == 'four architectures'").drop_duplicates(["row", "MB", "seed"])
    figure = Figure(figsize=(3.25, 3.42), layout="constrained")
    axis = figure.subplots()
    for name, runs in results.groupby("row", sort=False):
        accuracy = 100 * runs.pivot(index="MB", columns="seed", values="accuracy_mean")
        means, halves = zip(*map(confidence_interval, accuracy.to_numpy()), strict=True)
        label = name.removesuffix(", rule of the paper")
        axis.errorbar(accuracy.index, means, halves, label=label, elinewidth=0.8, capsize=1.5, **choose_style(name))
    axis.set(xscale="log", xlabel="total traffic (MB)", ylabel="mean test accuracy (%)")
    axis.xaxis.set_major_formatter("{x:g}")
    axis.grid(alpha=0.3)
    figure.legend(loc="outside lower center", frameon=False, handlelength=3, labelspacing=0.2)
    return figure
