"""Warnings that several algorithms share, for `AlgorithmEntry.warnings`; each takes the `Experiment` of a run."""

from collections.abc import Callable
from typing import Any


def count_local_steps(run: Any) -> tuple[int, int]:
    """Return the fewest and the most steps that a device takes in a round."""
    steps = run.population.steps_per_round
    counts = run.facts["examples"]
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
