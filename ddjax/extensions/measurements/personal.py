"""Personalization (`--personal_steps`): after the last round, each device fine-tunes locally and is tested again."""

from collections.abc import Iterator
from typing import Any

import numpy as np

from ddjax.errors import InputError
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.factory import find_end_of_warmup
from ddjax.learning import TASKS
from ddjax.settings.measurements import MEASUREMENTS, Measure, Measurement
from ddjax.settings.record import Record
from ddjax.simulation import Evaluation
from ddjax.simulation.personal import check_has_models, evaluate_personalized
from ddjax.simulation.summaries import drop_nan, format_score, score_statistics


def _measure_personalized(run: Experiment, state: Any, last: Evaluation) -> np.ndarray:
    settings = run.record
    first_step = find_end_of_warmup(settings, run.population.steps_per_round(run.problem.private_indices.shape[1]))
    scores = evaluate_personalized(run.simulation, state, settings.seed, settings.personal_steps, first_step)
    return np.where(np.isnan(last.score), np.nan, scores)


def _summary_lines(run: Experiment, metric: str, score: np.ndarray) -> Iterator[tuple[str, str, str]]:
    worst = getattr(drop_nan(score), TASKS[metric].worst)()
    note = f"{metric} on local test sets after fine-tuning; worst {format_score(metric, worst)}"
    yield "personal", format_score(metric, drop_nan(score).mean()), note


def _report_labels(name: str) -> tuple[str, str, str]:
    caption = f"Mean {name} of the devices on their local test sets, after local fine-tuning."
    return "after fine-tuning", f"{name} after fine-tuning", caption


def _unsupported_reasons(settings: Record) -> Iterator[str]:
    if "personal_steps" not in settings.used:
        yield f"is only for algorithms in which each device takes optimizer steps, unlike {settings.algorithm}"


def _check_experiment(run: Experiment) -> None:
    if run.problem.private_test is None:
        raise InputError(
            "--personal_steps needs --private_test, because the shared test set says nothing about personalized models"
        )
    check_has_models(run.simulation.shapes.state)


MEASUREMENTS.add(
    Measurement(
        "personal_steps",
        _measure_personalized,
        columns=lambda metric, score: score_statistics(metric, "personal", score),
        by_device=lambda metric, score: {f"{metric}_personal": score},
        lines=_summary_lines,
        reported=lambda metric, name: {"personal": Measure(f"{metric}_personal_mean", *_report_labels(name))},
        beside={"data", "loss", "messages", "models"},  # the differential privacy guarantee does not cover fine-tuning
        refuse=_unsupported_reasons,
        check=_check_experiment,
    )
)
