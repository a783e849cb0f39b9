"""Warnings about settings that handicap the chosen algorithm, so that users do not unknowingly run a weak baseline."""

from collections.abc import Iterator

from ddjax.experiments.construction.experiment import Experiment


def describe_weaknesses(experiment: Experiment) -> Iterator[str]:
    """Yield each warning about the algorithm that applies to the run."""
    texts = (warn(experiment) for warn in experiment.resolved.entry.warnings)
    return (f"weak setting: {text}" for text in texts if text)
