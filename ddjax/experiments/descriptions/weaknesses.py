"""Warnings about settings that handicap the chosen algorithm, so that users do not unknowingly run a weak baseline."""

from collections.abc import Iterator

from ddjax.experiments.construction.experiment import Experiment


def describe_weaknesses(experiment: Experiment) -> Iterator[str]:
    """Yield each warning of the algorithm's registry entry that applies to the run."""
    texts = (warn(experiment) for warn in experiment.resolved.entry.warnings)
    return (f"weak setting: {text}" for text in texts if text)


def suggest_variant(experiment: Experiment) -> str:
    """Name the recommended variant in a run of `distillation`; empty for other algorithms."""
    if experiment.settings.algorithm != "distillation" or experiment.resolved.settings.proxy:
        return ""
    return "--algorithm=student_distillation with --recommended is usually more accurate"
