"""The comparison at equal traffic: each algorithm is tuned for five budgets, on four problems.

Within a budget, an algorithm has four trials: two ways to spend the bytes, and two variations of the better one.
"""

import dataclasses
import functools
import math
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import numpy as np
import optax
import pandas as pd
from common import final_by_seed, format_against, format_megabytes, make_panels, merge_legends, run_once, write_table
from matplotlib.axes import Axes
from matplotlib.figure import Figure

import ddjax
from ddjax.mixing import COMPRESSORS
from ddjax.mixing.base import compressed_bytes
from ddjax.models import parse_models
from ddjax.sweeps.statistics import confidence_interval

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
NAMES = [*DISTILLATION, *RIVALS]
COLORS = "#0072B2", "#009E73", "#CC79A7", "#E69F00", "#000000", "#777777", "#D55E00"
DIFFERENT = ["linear", *(f"mlp_{width}" for width in range(32, 161, 16))]
DIFFERENT += [f"mlp_{width}_64" for width in range(48, 129, 16)]
PROBLEMS = {
    "equal linear models": ("linear", NAMES[:5]),
    "equal MLPs": ("mlp_128", [*NAMES[:2], *NAMES[3:5]]),
    "four architectures": ("linear:4+mlp_32:4+mlp_64_64:4+mlp_128:4", [*NAMES[:2], *NAMES[5:]]),
    "16 architectures": ("+".join(f"{model}:1" for model in DIFFERENT), [*NAMES[:2], NAMES[5]]),
}
EQUAL, MIXED = [*PROBLEMS][:2], [*PROBLEMS][2:]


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


def select_trials(models: str, name: str) -> Iterator[tuple[float, float, Choices]]:
    """Yield each budget, with the validation accuracy and the settings of the best trial that fits it."""
    contestant = (DISTILLATION | RIVALS)[name]
    levels = LINEAR if models == "linear" and name in RIVALS else contestant.levels

    def validate(settings: Choices) -> float:
        accuracy = run_final(models, settings, evaluate_on="validation").accuracy_mean
        return accuracy.item() if len(accuracy) else 0.0  # a trial may diverge

    selected: list[Choices] = []
    for budget, ways in zip(BUDGETS, levels, strict=True):
        best = max((contestant.fixed | fit_level(models, contestant, way, budget) for way in ways), key=validate)
        for variation in contestant.variations:
            best = max(best, best | variation, key=validate)
        selected.append(best)
        best = max(selected, key=validate)
        yield budget, validate(best), best


@functools.cache
def run_selected() -> pd.DataFrame:
    """Test the best trial of each problem, algorithm and budget with several seeds."""
    tables = []
    for problem, (models, names) in PROBLEMS.items():
        for name in names:
            for budget, validation, settings in select_trials(models, name):
                results = run_final(models, settings, seeds=SEEDS)
                assert (budget >= results.MB).all(), f"{settings} exceeds {budget} MB"
                tables.append(results.assign(problem=problem, row=name, budget=budget, validation=validation))
    return pd.concat(tables, ignore_index=True)


def list_rows(problem: str) -> list[list[str]]:
    """Return the accuracy within each budget, with the differences from the rival that is best on validation data."""
    cells = {name: [name] for name in PROBLEMS[problem][1]}
    for _, runs in run_selected().query("problem == @problem").groupby("budget"):
        accuracy = final_by_seed(runs, by="row")
        scores = runs.groupby("row").validation.first()
        baseline = scores[scores.index.isin(RIVALS)].idxmax()
        for name, row in cells.items():
            row.append(format_against(accuracy, name, baseline))
    return [[f"**{problem}**", *[""] * len(BUDGETS)], *cells.values()]


def equal_traffic() -> None:
    """Tabulate equal and different architectures, and the share of the reference set in the traffic."""
    head = ["budget", *(f"{format_megabytes(mb)} MB" for mb in BUDGETS[:-1]), "no limit"]
    for table, problems in {"equal traffic": EQUAL, "mixed traffic": MIXED}.items():
        write_table(table, head, [row for problem in problems for row in list_rows(problem)])
    results = run_selected()
    percent = 100 * results.bytes_reference / (1e6 * results.MB)
    ranges = percent.groupby([results.row, results.budget]).agg(format_range)
    write_table("reference share", head, [[name, *ranges[name]] for name in NAMES[:2]])


def format_range(percent: pd.Series) -> str:
    """Format the lowest and the highest percentage, or only one if they are equal after rounding."""
    ends = dict.fromkeys(round(end) for end in (percent.min(), percent.max()))
    return "–".join(map(str, ends)) + " %"


def choose_style(name: str) -> dict[str, str]:
    """Return the style of an algorithm's line, which is solid if the algorithm sends predictions."""
    style = {"linestyle": "-", "marker": "o"} if name in DISTILLATION else {"linestyle": "--", "marker": "s"}
    return style | {"color": COLORS[NAMES.index(name)]}


def draw_problem(axis: Axes, problem: str) -> None:
    """Draw each algorithm's accuracy against its traffic, with 95 % intervals over the seeds."""
    results = run_selected().query("problem == @problem").drop_duplicates(["row", "MB", "seed"])
    for name, runs in results.groupby("row", sort=False):
        accuracy = 100 * runs.pivot(index="MB", columns="seed", values="accuracy_mean")
        means, halves = zip(*map(confidence_interval, accuracy.to_numpy()), strict=True)
        axis.errorbar(accuracy.index, means, halves, label=name, elinewidth=0.8, capsize=1.5, **choose_style(name))
    axis.set(xscale="log", xlabel="total traffic (MB)", ylabel="mean test accuracy (%)")
    axis.xaxis.set_major_formatter("{x:g}")
    axis.grid(alpha=0.3)


def draw_traffic(problems: Sequence[str]) -> Figure:
    """Draw the accuracy of the selected settings against their traffic, with a panel for each of two problems."""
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
    axis.set_xticks(BUDGETS[:-1])
    axis.minorticks_off()
    figure.legend(loc="outside lower center", frameon=False, handlelength=3, labelspacing=0.2)
    return figure
