"""Warnings that several algorithms share, for `AlgorithmEntry.warnings`; each takes the `Experiment` of a run."""

from collections.abc import Callable
from typing import Any

from ddjax.models import MODELS, parse_models


def count_local_steps(run: Any) -> tuple[int, int]:
    """Return the fewest and the most steps that a device takes in a round."""
    steps, counts = run.population.steps_per_round, run.facts["examples"]
    return steps(counts["private_least"]), steps(counts["private_most"])


def warn_of_one_step(twin: str) -> Callable[[Any], str]:
    """Make the warning for an algorithm that equals the algorithm `twin` if devices take one step per round."""
    return lambda run: (
        f"with one local step, {run.resolved.entry.name} equals {twin}; add --recommended, or raise --local_steps"
        if count_local_steps(run)[1] == 1
        else ""
    )


def warn_of_common_test_set(run: Any) -> str:
    """Warn if models that are meant for each device's own classes are tested only on all classes."""
    if run.problem.private_test is not None:
        return ""
    name = run.resolved.entry.name
    return f"{name} is meant for each device's own classes; add --private_test=0.25 to test it on these"


def warn_of_convolutions(*names: str) -> Callable[[Any], str]:
    """Make the warning for an algorithm that harms convolutional models while the settings `names` have defaults."""

    def warn(run: Any) -> str:
        entry, settings, _ = run.resolved
        unchanged = all(getattr(settings, name) == getattr(type(settings), name) for name in names)
        convolutional = (MODELS[model].convolutional for model, _ in parse_models(settings.models, settings.devices))
        if not (unchanged and run.facts["task"] == "classification" and any(convolutional)):
            return ""
        return (
            f"with its defaults, {entry.name} leaves convolutional models less accurate than local training; use "
            "--algorithm=augmented_distillation"
        )

    return warn
