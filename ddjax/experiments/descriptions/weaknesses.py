"""Warnings about settings that handicap the chosen algorithm, so that users do not unknowingly run a weak baseline."""

import re
from collections.abc import Iterator

from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.options.conditions import ABSENT, is_in_force
from ddjax.models import MODELS, parse_models

_IGNORED = ("delta", "clipping_norm", "compressor")  # conditions that do not matter for the advice


def describe_weaknesses(experiment: Experiment) -> Iterator[str]:
    """Yield each warning about the algorithm that applies to the run."""
    texts = (warn(experiment) for warn in experiment.resolved.entry.warnings)
    return (f"weak setting: {text}" for text in texts if text)


def suggest_variant(experiment: Experiment) -> str:
    """Name the recommended variant in a run of `distillation` that is like those in which this variant has won.

    These runs classify with built-in linear models and MLPs, without faults, attacks and privacy.
    """
    settings = experiment.resolved.settings
    models = [re.sub(r"(_\d+)+$", "", name) for name, _ in parse_models(settings.models, settings.devices)]
    is_measured = (
        settings.algorithm == "distillation"
        and experiment.facts["task"] == "classification"
        and all(name in ("linear", "mlp") and MODELS[name] is MODELS.own[name] for name in models)
        and not any(is_in_force(name, getattr(settings, name)) for name in ABSENT if name not in _IGNORED)
        and not (settings.proxy or settings.parameters_every or experiment.problem.known is not None)
    )
    if not is_measured:
        return ""
    return (
        "with linear models and MLPs, --algorithm=student_distillation --recommended was more accurate in our "
        "experiments, but computes more"
    )
