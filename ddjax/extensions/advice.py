"""Recommends an algorithm and its settings for a deployment with limits on traffic and time.

The candidates are the runs of a sweep. Each gets as many rounds as the limits allow, and hyperparameters are selected
on validation data. The best settings of each algorithm are then ranked by their scores on the test set.
"""

import dataclasses
import functools
import math
import re
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pandas as pd
from scipy import stats

from ddjax.errors import InputError
from ddjax.experiments.construction import inputs
from ddjax.experiments.construction.profiles import simulated_cost_labels
from ddjax.learning import CLASSIFICATION, TASKS, infer_task
from ddjax.settings.fields import Role, setting
from ddjax.settings.record import Record
from ddjax.simulation.summaries import format_score
from ddjax.storage.costs import build_on_one, describe_simulated_costs, dry_run_costs
from ddjax.storage.files import find_newest
from ddjax.sweeps import estimates, plan, selection
from ddjax.sweeps.plan import BUILTIN_LISTED, SweepRun, SweepSettings
from ddjax.text import format_count, format_duration, format_number

_limit = functools.partial(setting, section="Limits", minimum=0, positive=True)
# Settings on which the costs of a round do not depend.
_FREE = {name: field.default for name, field in BUILTIN_LISTED.items() if field.role is Role.HYPERPARAMETER}
_FREE["logit_adjustment"] = 0.0


@dataclasses.dataclass(frozen=True)
class Limits:
    """Limits on traffic, time and optimizer steps that a recommended configuration must meet."""

    megabytes_per_day: float = _limit(
        2.0,
        "Limit on the MB that a device sends per day, and on the MB that it receives, including the reference set.",
        unit="MB",
        is_main=True,
    )
    days: float = _limit(7.0, "Days of simulated time within which training must finish.", unit="days", is_main=True)
    steps: int = _limit(
        800, "Maximum number of optimizer steps per device in a run; more steps make the search slower."
    )

    def days_needed(self, row: Mapping[str, Any], devices: int) -> float:
        """Return the days that training needs up to the evaluation in `row`, a row of `metrics.csv`.

        This is the simulated time or the time needed to transfer the bytes at the daily traffic limit, whichever is
        longer.
        """
        times = [row[name] / 86_400 for name in simulated_cost_labels(row) if name.startswith("seconds_")]
        return max([peak_device_megabytes(row, devices) / self.megabytes_per_day, *times])


def peak_device_megabytes(row: Mapping[str, Any], devices: int) -> float:
    """Return the most MB that any device has sent, or has received, up to the evaluation in `row` of `metrics.csv`.

    The received bytes include the download of the reference set.
    """
    return max(row["bytes_sent_max"], row["bytes_received_max"] + row["bytes_reference"] / devices) / 1e6


def adapt_to_task(cells: Sequence[SweepRun], flag_names: frozenset[str]) -> tuple[list[SweepRun], str]:
    """Choose defaults that suit the dataset and each run's algorithm; return the updated runs and the task's metric.

    The settings in `flag_names`, which the user gave, are not changed.
    """
    targets = inputs.load_device_dataset(cells[0].settings).y_train
    task = infer_task(targets)
    changes: dict[str, Any] = {"validation_examples": min(len(targets) // 5, 2000)}
    if task is not CLASSIFICATION:
        changes |= {name: getattr(Record(), name) for name in inputs.FOR_CLASSES}
    defaults = {"choco": {"compressor": ""}, "tree_dsgd": {"compressor": "sign"}}  # less than in other algorithms
    adapted = []
    for settings in (run.settings for run in cells):
        values: dict[str, Any] = changes | defaults.get(settings.algorithm, {})
        adapted.append(dataclasses.replace(settings, **{name: values[name] for name in values.keys() - flag_names}))
    return plan.runs_from_settings(adapted), task.metric


def fit_rounds_to_limits(
    cells: Sequence[SweepRun], limits: Limits, *, say: Callable[[str], None] = lambda line: None
) -> tuple[list[SweepRun], tuple[float, float]]:
    """Give each run as many rounds as the limits allow, and drop runs that exceed the limits from the start.

    Args:
      cells: candidate runs.
      limits: limits on traffic, time and optimizer steps.
      say: function that receives a line with the number of rounds of each configuration.

    Returns:
      The runs, and the estimated training time and compilation time of a run on this machine, in seconds, averaged over
      the configurations.

    Raises:
      InputError: no run is left.
    """

    def cost_key(settings: Record) -> Record:
        return dataclasses.replace(settings, seed=cells[0].settings.seed, **_FREE)

    rounds = {}
    cheapest = {}  # days that a configuration needs for its first evaluation → its description
    seconds = []
    speed = _measure_peak_flops()
    for run in plan.runs_from_settings(cost_key(run.settings) for run in cells):
        settings = run.settings
        first = max(1, settings.parameters_every)
        last = limits.steps // settings.local_steps
        if first > last:
            say(f"  {run.label}: left out, because round {first} lies beyond {limits.steps:,} steps")
            continue
        longest = dataclasses.replace(settings, rounds=last, eval_every=max(1, last // 50))
        experiment = build_on_one(longest)
        rows = [row for row in dry_run_costs(experiment) if row["round"] >= first]
        days = {row["round"]: limits.days_needed(row, settings.devices) for row in rows}
        rounds[settings] = max((round for round in days if days[round] <= limits.days), default=0)
        cheapest[min(days.values())] = f"{run.label}, reaches round {min(days)}"
        say(f"  {run.label}: {format_count(rounds[settings], 'round')} within the limits")
        if rounds[settings]:
            limited = dataclasses.replace(longest, rounds=rounds[settings], eval_every=rounds[settings])
            operations = estimates.estimate_flops(experiment._replace(record=limited))
            training = sum(estimates.estimate_time_components(operations, limited.rounds, speed))
            seconds.append((training, estimates.estimate_compile_seconds(experiment)))
    if not rounds:
        raise InputError(f"every configuration needs more than {limits.steps:,} steps; increase --steps")
    if not any(rounds.values()):
        raise InputError(
            f"nothing stays within {format_number(limits.megabytes_per_day)} MB per day and "
            f"{format_number(limits.days)} days: the cheapest configuration, {cheapest[min(cheapest)]} after "
            f"{format_number(min(cheapest))} days"
        )
    counts = [(run.settings, rounds.get(cost_key(run.settings), 0)) for run in cells]
    affordable_runs = plan.runs_from_settings(
        dataclasses.replace(settings, rounds=n, eval_every=n) for settings, n in counts if n
    )
    training, compiling = np.mean(seconds, axis=0).tolist()
    return affordable_runs, (training, compiling)


def describe_search(cells: Sequence[SweepRun], settings: SweepSettings, seconds: tuple[float, float]) -> str:
    """Say how many runs the hyperparameter search needs and, unless a cluster executes them, about how long they take.

    Args:
      cells: runs of the search.
      settings: settings of the search.
      seconds: estimated training time and compilation time of a run, from `fit_rounds_to_limits`.
    """
    trials = selection.plan_trials(cells, settings)
    num_algorithms = selection.count_algorithms(cells, settings)
    tests = num_algorithms * len(selection.seeds_of(cells))
    text = f"{format_count(len(trials), 'run')} on validation data, then {tests} with the best settings on the test set"
    if settings.scheduler:
        return text
    programs = len({run.program for run in trials}) + num_algorithms
    training, compiling = seconds
    total = ((len(trials) + tests) * training + programs * compiling) / len(jax.local_devices())
    return f"{text}: about {format_duration(total)} in all"


class Answer(NamedTuple):
    """Best configuration of an algorithm.

    Attributes:
      text: description of the settings, with their score and costs.
      settings: settings of the configuration's run with the first seed.
      score: mean score on the test set.
      half: half the width of the score's 95 % t-interval over seeds; NaN for one seed.
      seeds: number of seeds whose runs finished.
      megabytes: peak traffic of any device in MB (see `peak_device_megabytes`).
    """

    text: str
    settings: Record
    score: float
    half: float
    seeds: int
    megabytes: float


def collect_answers(
    path: Path, choices: Sequence[selection.SelectedTrial], tested: pd.DataFrame, seeds: Sequence[int], metric: str
) -> list[Answer]:
    """Return the test score and costs of each selected configuration that has a finished run on the test set.

    Args:
      path: folder of the runs on the test set.
      choices: settings that were selected on validation data.
      tested: contents of `tested.csv`, with a row per choice.
      seeds: seeds of the runs on the test set.
      metric: `accuracy` or `mse`.

    Raises:
      InputError: no run finished.
    """
    results = pd.read_csv(find_newest(path / "results.csv")).sort_values("round")
    answers = [
        _build_answer(choice, row, results, seeds, metric)
        for choice, row in zip(choices, tested.to_dict("records"), strict=True)
        if row["seeds"]
    ]
    if not answers:
        raise InputError(f"no run with the selected settings finished; see failures.csv in {path}")
    return answers


def _build_answer(
    choice: selection.SelectedTrial, tested: Mapping[str, Any], results: pd.DataFrame, seeds: Sequence[int], metric: str
) -> Answer:
    """Summarize the test score and the costs of one selected configuration as an `Answer`.

    `tested` is the configuration's row of `tested.csv`. `results` has the evaluations of all test runs, sorted by
    round.
    """
    finals = selection.list_stored_test_runs(choice, seeds)
    row = results[results["cell"].isin([final.name for final in finals])].iloc[-1].to_dict()
    score = tested[f"{metric}_mean"]
    half_width = tested[f"± {metric}_mean"]
    sent = peak_device_megabytes(row, finals[0].settings.devices)
    text = f"{_describe_settings(choice.system | choice.picked)}: {metric} {format_score(metric, score)}"
    if not math.isnan(half_width):
        text += f" ± {format_score(metric, half_width)}"
    text += f" after {format_number(sent)} MB per device"
    if simulated_cost_labels(row):
        text += f", {describe_simulated_costs(row)}"
    return Answer(text, finals[0].settings, score, half_width, tested["seeds"], sent)


def rank_answers(answers: Sequence[Answer], metric: str) -> tuple[list[Answer], str]:
    """Sort the algorithms from the worst to the recommended one, and explain the recommendation.

    Algorithms within one standard error of the best score count as equally good (the one-standard-error rule of Breiman
    et al., 1984), and among them the algorithm with the least traffic is recommended. The explanation calls an
    algorithm the best only if its confidence interval overlaps with no other.
    """
    order = sorted(answers, key=lambda answer: answer.score, reverse=TASKS[metric].best == "min")
    *weaker, best = order
    error = best.half / stats.t.ppf(0.975, best.seeds - 1) if best.seeds > 1 else 0.0
    tied = [answer for answer in order if abs(answer.score - best.score) <= error or answer is best]
    if len(tied) > 1:
        tied.sort(key=lambda answer: -answer.megabytes)
        text = f"The last {len(tied)} algorithms are tied within one standard error, and the last one sends least"
        return [answer for answer in order if answer not in tied] + tied, text
    if not weaker:
        return order, "This is the only algorithm"
    if all(abs(answer.score - best.score) > answer.half + best.half for answer in weaker):
        return order, "The last algorithm is the best"
    seeds = "one seed does" if best.seeds == 1 else f"{best.seeds} seeds do"
    return order, f"The last algorithm scored best, but {seeds} not show that it is better than all others"


def _describe_settings(values: Mapping[str, Any]) -> str:
    """Describe settings in words, without those that are 0 or empty."""
    settings = [f"{name.replace('_', ' ')} {value}" for name, value in values.items() if value and name != "algorithm"]
    return ", ".join([values["algorithm"], *settings])


def flag_lines(settings: Record) -> list[str]:
    """Format the non-default settings that a run uses as the lines of a flag file."""
    settings = dataclasses.replace(settings, eval_every=max(1, settings.rounds // 20))
    (run,) = plan.runs_from_settings([settings])
    values = {name: run.values[name] for name, field in run.fields.items() if run.values[name] != field.default}
    pairs = [(name, str(value)) for name, value in values.items() if value is not None]
    pairs += [("include", path) for path in settings.include]
    return [f"--{name}=" + re.sub(r"([ '\"$])", r"\\\1", text) for name, text in pairs]


@functools.cache
def _measure_peak_flops() -> float:
    """Measure the floating-point operations per second of a matrix multiplication on one accelerator."""
    matrix = jnp.ones((1024, 1024))
    multiply = jax.jit(jnp.matmul)
    jax.block_until_ready(multiply(matrix, matrix))
    start = time.perf_counter()
    jax.block_until_ready(multiply(matrix, matrix))
    return 2 * 1024**3 / (time.perf_counter() - start)
