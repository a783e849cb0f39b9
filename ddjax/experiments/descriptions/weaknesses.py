"""Warnings about settings that handicap the chosen algorithm, so that users do not unknowingly run a weak baseline."""

import re
from collections.abc import Iterator

from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.options.conditions import ABSENT, is_in_force
from ddjax.models import MODELS, parse_models

_IGNORED = ("delta", "clipping_norm", "compressor")  # conditions that do not matter for the advice


def describe_weaknesses(experiment: Experiment) -> Iterator[str]:
    """Yield each warning about the algorithm or the models that applies to the run."""
    texts = (warn(experiment) for warn in (*experiment.resolved.entry.warnings, _warn_of_sgd_on_word_counts))
    return (f"weak setting: {text}" for text in texts if text)


def _warn_of_sgd_on_word_counts(experiment: Experiment) -> str:
    """Warn of the default optimizer for counts of n-grams, whose norm of about 1 makes its steps tiny."""
    _, settings, used = experiment.resolved
    is_default = settings.optimizer == "sgd" and "learning_rate" in used and not settings.learning_rate
    if not (is_default and experiment.facts["inputs"]["tokens"]):
        return ""
    names = [name for name, _ in parse_models(settings.models, settings.devices)]
    if not any(name in MODELS.own and MODELS.is_builtin(name) and MODELS[name].on_tokens for name in names):
        return ""
    return "the default SGD learns very slowly from counts of words; try --optimizer=adam --learning_rate=0.003"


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
