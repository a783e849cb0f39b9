"""The comparison at equal traffic: each algorithm is tuned for five budgets, on four problems.

Within a budget, an algorithm has four trials: two ways to spend the bytes, and two variations of the better one.
The figures are drawn from the tables in the manual, so the proxy's rows can be renewed without the others.
"""

import dataclasses
import functools
import math
import re
import runpy
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import numpy as np
import optax
import pandas as pd
from common import (
    DOCS,
    final_by_seed,
    format_against,
    format_interval,
    format_megabytes,
    make_panels,
    merge_legends,
    read_table,
    run_once,
    store_once,
    write_table,
)
from matplotlib.axes import Axes
from matplotlib.figure import Figure

import ddjax
from ddjax.mixing import COMPRESSORS
from ddjax.mixing.base import compressed_bytes
from ddjax.models import parse_models

STEPS = 400
SEEDS = 5
BUDGETS = (0.5, 1.1, 3.3, 16, math.inf)  # MB of all devices together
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
Choices = dict[str, Any]


@dataclasses.dataclass(frozen=True)
class Contestant:
    """An algorithm and its trials.

    Attributes:
      fixed: its settings before any variation.
      messages: number of its messages in a round.
      levels: for each budget, two ways to spend it; `local_steps` is raised until the traffic fits.
      variations: changes that are tried one after the other on the best trial of a budget.
    """

    fixed: Choices
    messages: int
    levels: Sequence[Sequence[Choices]]
    variations: Sequence[Choices]


def parse_levels(columns: str, *budgets: Sequence[tuple]) -> list[list[Choices]]:
    """Give the values of each level the names in `columns`."""
    return [[dict(zip(columns.split(), row, strict=True)) for row in rows] for rows in budgets]


def list_rates(*rates: float) -> list[Choices]:
    """Return a variation for each learning rate."""
    return [{"learning_rate": rate} for rate in rates]


GRAPH, TREE, SERVER = 64, 30, 32
PREDICTIONS = "reference_size reference_bits reference_batch_size compressor local_steps"
PAPER = parse_levels(
    PREDICTIONS,
    [(96, 1, 16, "bits:2", 4), (48, 2, 48, "bits:2", 10)],
    [(128, 2, 32, "bits:2", 4), (256, 1, 64, "bits:2", 8)],
    [(256, 2, 64, "bits:2", 2), (192, 2, 128, "bits:3", 5)],
    [(512, 4, 128, "bits:3", 1), (1024, 2, 256, "bits:2", 2)],
    [(1024, 0, 256, "bits:4", 1), (1024, 0, 256, "bits:2", 1)],
)
STUDENT = parse_levels(
    PREDICTIONS,
    [(128, 1, 48, "bits:4", 10), (96, 1, 96, "bits:4", 20)],
    [(256, 1, 96, "bits:4", 10), (128, 2, 64, "bits:4", 8)],
    [(512, 1, 128, "bits:4", 4), (384, 2, 192, "bits:4", 8)],
    [(1024, 2, 128, "uint8", 4), (1024, 4, 256, "uint8", 10)],
    [(2048, 0, 128, "uint8", 4), (2048, 0, 256, "uint8", 5)],
)
DUAL = parse_levels(
    PREDICTIONS,
    [(128, 1, 64, "sign", 8), (64, 2, 64, "sign", 8)],
    [(256, 1, 128, "sign", 8), (128, 2, 128, "sign", 8)],
    [(256, 2, 256, "sign", 4), (512, 1, 256, "sign", 4)],
    [(512, 4, 512, "sign", 4), (512, 4, 256, "sign", 1)],
    [(1024, 0, 256, "sign", 1), (1024, 0, 512, "sign", 2)],
)
PARAMETERS = parse_levels(
    "compressor local_steps",
    [("low_rank:2:3", 1), ("low_rank:1:3", 1)],
    [("low_rank:2:3", 1), ("low_rank:1:3", 1)],
    [("low_rank:2:3", 1), ("low_rank:4:3", 1)],
    [("low_rank:4:4", 1), ("sign", 1)],
    [("identity", 1), ("identity", 5)],
)
# A linear model has only ten rows, so its signs are almost as small as its factors.
LINEAR = [[first, second | {"compressor": "sign"}] for first, second in PARAMETERS[:-1]] + PARAMETERS[-1:]
# FedDF's server trains in every round, so more rounds would exceed the CPU time of the comparison.
FUSED = parse_levels(
    "compressor local_steps",
    [("low_rank:2:3", 10), ("low_rank:1:3", 10)],
    [("low_rank:2:3", 10), ("low_rank:1:4", 10)],
    [("low_rank:4:4", 10), ("low_rank:8:3", 10)],
    [("low_rank:16:4", 10), ("sign", 10)],
    [("identity", 10), ("identity", 5)],
)
RATES = list_rates(0.05, 0.45)
DISTILLATION = {
    "Distillation, rule of the paper": Contestant(
        {"algorithm": "distillation", "optimizer": "adam", "distillation_weight": 3, "learning_rate": 0.003},
        GRAPH,
        PAPER,
        list_rates(0.001, 0.01),
    ),
    "Student distillation": Contestant(
        {"algorithm": "student_distillation", "learning_rate": 0.1}, TREE, STUDENT, list_rates(0.04, 0.25)
    ),
    "Dual distillation": Contestant(
        {"algorithm": "dual_distillation", "mixing": "choco", "learning_rate": 0.15}, GRAPH, DUAL, RATES
    ),
}
RIVALS = {
    "CHOCO-SGD": Contestant({"algorithm": "choco", "learning_rate": 0.15}, GRAPH, PARAMETERS, RATES),
    "All-reduce": Contestant({"algorithm": "tree_dsgd", "learning_rate": 0.15}, TREE, PARAMETERS, RATES),
    "FedDF": Contestant(
        {"algorithm": "compressed_feddf", "reference_size": 4000, "reference_batch_size": 256, "learning_rate": 0.1},
        SERVER,
        FUSED,
        [{"learning_rate": 0.2}, {"reference_batch_size": 1024}],
    ),
    "FedAvg per architecture": Contestant(
        {"algorithm": "fedavg_per_architecture", "learning_rate": 0.15}, SERVER, PARAMETERS, RATES
    ),
}
PROXY = "Copy of a shared proxy"
CONTESTANTS = DISTILLATION | RIVALS | {PROXY: Contestant({"learning_rate": 0.15}, TREE, LINEAR, RATES)}
NAMES = [*CONTESTANTS]
COLORS = "#0072B2", "#009E73", "#CC79A7", "#E69F00", "#000000", "#777777", "#D55E00", "#56B4E9"
DIFFERENT = ["linear", *(f"mlp_{width}" for width in range(32, 161, 16))]
DIFFERENT += [f"mlp_{width}_64" for width in range(48, 129, 16)]
PROBLEMS = {
    "equal linear models": ("linear", NAMES[:5]),
    "equal MLPs": ("mlp_128", [*NAMES[:2], *NAMES[3:5]]),
    "four architectures": ("linear:4+mlp_32:4+mlp_64_64:4+mlp_128:4", [*NAMES[:2], *NAMES[5:7]]),
    "16 architectures": ("+".join(f"{model}:1" for model in DIFFERENT), [*NAMES[:2], NAMES[5]]),
}
TABLES = {"equal traffic": [*PROBLEMS][:2], "mixed traffic": [*PROBLEMS][2:]}
HEAD = ["budget", *(f"{format_megabytes(mb)} MB" for mb in BUDGETS[:-1]), "no limit"]
train_by_proxy = runpy.run_path(str(DOCS / "recipes/proxy.py"))["train_by_proxy"]


@functools.cache
def count_model_bytes(model: str, compressor: str) -> int:
    """Return the size of a message with the parameters of a model."""
    learner = ddjax.supervised_learner(ddjax.build_model(model, (28, 28), 10), optax.identity())
    params = jax.eval_shape(jax.vmap(learner.init), jax.random.split(jax.random.key(0), 1)).params
    return compressed_bytes(COMPRESSORS.parse(compressor).build(), params)


def fit_level(models: str, contestant: Contestant, level: Choices, budget: float) -> Choices:
    """Return the level with the fewest local steps at which its traffic fits the budget."""
    once = 0.0
    if "reference_bits" in level:
        size = COMPRESSORS.parse(level["compressor"]).build().message_bytes((level["reference_batch_size"], 10))
        once = 16 * (2 + level["reference_size"] * 784 * (level["reference_bits"] or 8) / 8)
    else:
        size = np.mean([count_model_bytes(model, level["compressor"]) for model, _ in parse_models(models, 16)])
    candidates = (steps for steps in range(level["local_steps"], STEPS + 1) if STEPS % steps == 0)
    steps = next(n for n in candidates if once + STEPS // n * contestant.messages * size <= 1e6 * budget)
    return level | {"local_steps": steps}


def run_final(models: str, settings: Choices, **choices: Any) -> pd.DataFrame:
    """Return the last evaluation of each run that has finished."""
    rounds = STEPS // settings["local_steps"]
    results = run_once(**SETTINGS | settings, models=models, rounds=rounds, **choices)
    return results[(results["round"] == rounds) & (results.status == "done")]


def run_proxy(models: str, settings: Choices, seeds: int = 1, **choices: Any) -> pd.DataFrame:
    """Return the accuracy of the devices' copies of a proxy, and the traffic, for each seed."""
    architectures = [model for model, count in parse_models(models, 16) for _ in range(count)]
    settings = SETTINGS | settings | choices | {"rounds": STEPS // settings["local_steps"]}

    def train() -> pd.DataFrame:
        results = [train_by_proxy(architectures, seed, **settings, verbose=False) for seed in range(seeds)]
        rows = [(accuracy, run.summary["bytes_sent_total"] / 1e6) for accuracy, run in results]
        return pd.DataFrame(rows, columns=["accuracy_mean", "MB"])

    return store_once(train, settings | {"copies": models, "seeds": seeds})


def select_trials(models: str, name: str) -> Iterator[tuple[float, float, Choices]]:
    """Yield each budget, with the validation accuracy and the settings of the best trial that fits it."""
    contestant = CONTESTANTS[name]
    run, sent = (run_proxy, "linear") if name == PROXY else (run_final, models)
    levels = LINEAR if models == "linear" and name in RIVALS else contestant.levels

    def validate(settings: Choices) -> float:
        accuracy = run(models, settings, evaluate_on="validation").accuracy_mean
        return accuracy.item() if len(accuracy) else 0.0  # a trial may diverge

    selected: list[Choices] = []
    for budget, ways in zip(BUDGETS, levels, strict=True):
        best = max((contestant.fixed | fit_level(sent, contestant, way, budget) for way in ways), key=validate)
        for variation in contestant.variations:
            best = max(best, best | variation, key=validate)
        selected.append(best)
        best = max(selected, key=validate)
        yield budget, validate(best), best


def run_selected(problems: Sequence[str]) -> pd.DataFrame:
    """Test the best trial of each problem, algorithm and budget with several seeds."""
    tables = []
    for problem in problems:
        models, names = PROBLEMS[problem]
        for name in names:
            for budget, validation, settings in select_trials(models, name):
                results = run_final(models, settings, seeds=SEEDS)
                assert (budget >= results.MB).all(), f"{settings} exceeds {budget} MB"
                tables.append(results.assign(problem=problem, row=name, budget=budget, validation=validation))
    return pd.concat(tables, ignore_index=True)


def list_rows(results: pd.DataFrame, problem: str) -> list[list[str]]:
    """Return the accuracy within each budget, with the differences from the rival that is best on validation data."""
    cells = {name: [name] for name in PROBLEMS[problem][1]}
    for _, runs in results.query("problem == @problem").groupby("budget"):
        accuracy = final_by_seed(runs, by="row")
        scores = runs.groupby("row").validation.first()
        baseline = scores[scores.index.isin(RIVALS)].idxmax()
        for name, row in cells.items():
            row.append(format_against(accuracy, name, baseline))
    return [[f"**{problem}**", *[""] * len(BUDGETS)], *cells.values()]


def renew_table(table: str) -> None:
    """Measure all rows of one of the `TABLES`, except those of the proxy, which it keeps."""
    results = run_selected(TABLES[table])
    earlier = read_problems()
    rows = []
    for problem in TABLES[table]:
        rows += list_rows(results, problem)
        if PROXY in earlier[problem]:
            rows.append([PROXY, *earlier[problem][PROXY]])
    write_table(table, HEAD, rows)


def equal_traffic() -> None:
    """Tabulate equal architectures."""
    renew_table("equal traffic")


def mixed_traffic() -> None:
    """Tabulate different architectures."""
    renew_table("mixed traffic")


def read_problems() -> dict[str, dict[str, list[str]]]:
    """Return problem → algorithm → cells, from the tables of the manual."""
    problems: dict[str, dict[str, list[str]]] = {}
    for name, *cells in (row for table in TABLES for row in read_table(table)):
        if name.startswith("**"):
            rows = problems.setdefault(name.strip("*"), {})
        else:
            rows[name] = cells
    return problems


def list_proxy_cells(models: str) -> Iterator[str]:
    """Yield the proxy's test accuracy within each budget, with its interval."""
    for budget, _, settings in select_trials(models, PROXY):
        results = run_proxy(models, settings, seeds=SEEDS)
        assert (budget >= results.MB).all(), f"{settings} exceeds {budget} MB"
        yield format_interval(results.accuracy_mean, 3)


def proxy_traffic() -> None:
    """Renew the proxy's rows in the problems with MLPs, and keep all other rows."""
    cells = read_problems()
    for problem, (models, _) in [*PROBLEMS.items()][1:]:
        cells[problem][PROXY] = [*list_proxy_cells(models)]
    for table, problems in TABLES.items():
        rows = []
        for problem in problems:
            rows.append([f"**{problem}**", *[""] * len(BUDGETS)])
            rows += [[name, *row] for name, row in cells[problem].items()]
        write_table(table, HEAD, rows)


def choose_style(name: str) -> dict[str, str]:
    """Return the style of an algorithm's line, which is solid if the algorithm sends predictions."""
    style = {"linestyle": "-", "marker": "o"} if name in DISTILLATION else {"linestyle": "--", "marker": "s"}
    return style | {"color": COLORS[NAMES.index(name)]}


def parse_cell(cell: str) -> tuple[float, float]:
    """Return the accuracy in a cell and half of its interval, both in percent; a baseline has no interval."""
    interval = re.search(r"± ([\d.]+)", cell)
    half = float(interval[1]) if interval else math.nan
    return 100 * float(cell.split()[0]), half if "(" in cell else 100 * half


def draw_problem(axis: Axes, problem: str) -> None:
    """Draw each algorithm's accuracy against the budget, with the intervals of the table."""
    places = [*BUDGETS[:-1], 5 * BUDGETS[-2]]
    for name, cells in read_problems()[problem].items():
        means, halves = zip(*map(parse_cell, cells), strict=True)
        axis.errorbar(places, means, halves, label=name, elinewidth=0.8, capsize=1.5, **choose_style(name))
    axis.set(xscale="log", xlabel="budget of total traffic (MB)", ylabel="mean test accuracy (%)")
    axis.set_xticks(places, [label.removesuffix(" MB") for label in HEAD[1:]])
    axis.minorticks_off()
    axis.grid(alpha=0.3)


def draw_traffic(problems: Sequence[str]) -> Figure:
    """Draw the accuracy of the selected settings against the budget, with a panel for each of two problems."""
    figure, panels = make_panels(height=3.0)
    for axis, problem in zip(panels, problems, strict=True):
        draw_problem(axis, problem)
        axis.set(title=problem)
        axis.legend()
    merge_legends(figure)
    return figure


def draw_architectures() -> Figure:
    """Draw the problem in which all architectures differ, for README."""
    figure = Figure(figsize=(3.25, 3.42), layout="constrained")
    axis = figure.subplots()
    draw_problem(axis, "16 architectures")
    figure.legend(loc="outside lower center", frameon=False, handlelength=3, labelspacing=0.2)
    return figure
