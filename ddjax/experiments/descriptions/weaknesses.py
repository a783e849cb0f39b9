"""Warnings about settings that handicap the chosen algorithm, so that users do not unknowingly run a weak baseline."""

import math
from collections.abc import Iterator

from ddjax.experiments.construction.experiment import Experiment


def describe_weaknesses(experiment: Experiment) -> Iterator[str]:
    """Yield each warning of the algorithm's registry entry that applies to the run."""
    texts = (warn(experiment) for warn in experiment.resolved.entry.warnings)
    return (f"weak setting: {text}" for text in texts if text)


def suggest_variant(experiment: Experiment) -> str:
    """Say which variant suits the models of a run of `distillation` better; empty for other algorithms."""
    if experiment.settings.algorithm != "distillation" or experiment.resolved.settings.proxy:
        return ""
    inputs, outputs = math.prod(experiment.problem.reference.shape[1:]), experiment.facts["outputs"]
    linear_sizes = {(inputs + bias) * logits for bias in (0, 1) for logits in (1, outputs)}
    if linear_sizes.issuperset(experiment.population.parameter_counts()):
        return "for linear models, --algorithm=dual_distillation is usually more accurate"
    return "for these models, --algorithm=augmented_distillation is usually more accurate"
