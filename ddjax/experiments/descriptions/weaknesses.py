"""Warnings about settings that handicap the chosen algorithm, so that users do not unknowingly run a weak baseline."""

from collections.abc import Iterator

import jax
import numpy as np

from ddjax.algorithms import ALGORITHMS
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.inputs import device_groups
from ddjax.experiments.options.settings import Settings
from ddjax.learning.projection import is_linear_in_parameters
from ddjax.models import MODELS

_EQUAL_WITH_ONE_STEP = {"fedprox": "fedavg", "dfedavgm": "dsgd"}
_FOR_LOCAL_TESTS = ("fedproto", "fedtgp", "fedgh", "fed_distill")
_SHARP = 0.5  # probability that a certain soft decision should keep after sharpening


def describe_weaknesses(experiment: Experiment) -> Iterator[str]:
    """Yield a warning for each setting with which the run's built-in algorithm is known to fail or to be pointless."""
    entry, settings, _ = experiment.resolved
    if entry is not ALGORITHMS.own.get(entry.name):
        return
    name, counts = entry.name, experiment.facts["examples"]
    fewest, most = map(experiment.population.steps_per_round, (counts["private_least"], counts["private_most"]))
    if name in _EQUAL_WITH_ONE_STEP and most == 1:
        yield (
            f"weak setting: with one local step, {name} equals {_EQUAL_WITH_ONE_STEP[name]}; add --recommended, or "
            "raise --local_steps"
        )
    if name == "fednova" and fewest == most:
        yield (
            "weak setting: all devices take equally many steps, so fednova equals fedavg; use --local_epochs with a "
            "partition of unequal sizes, such as class_shares"
        )
    if name in _FOR_LOCAL_TESTS and experiment.problem.private_test is None:
        yield (
            f"weak setting: {name} is meant for each device's own classes; add --private_test=0.25 to test it on these"
        )
    if name == "ds_fl":
        rivals = experiment.facts["outputs"] - 1
        if rivals * np.exp(-_SHARP / settings.sharpening_temperature) > _SHARP:
            yield (
                f"weak setting: with {rivals + 1:,} classes, "
                f"--sharpening_temperature={settings.sharpening_temperature:g} flattens the targets of ds_fl instead "
                f"of sharpening them; try {0.1 / np.log10(rivals + 1) ** 2:.1g}"
            )
    defaults = {
        "distillation": ("distillation_weight", "divergence", "parameters_every"),
        "dual_distillation": ("divergence",),
    }
    unchanged = name in defaults and all(getattr(settings, key) == getattr(Settings, key) for key in defaults[name])
    if (
        unchanged
        and experiment.facts["task"] == "classification"
        and any(MODELS[group.model].convolutional for group in device_groups(settings))
    ):
        yield (
            f"weak setting: with its defaults, {name} leaves convolutional models less accurate than local training; "
            "use --algorithm=augmented_distillation"
        )
    if name == "dual_distillation" and "adam" in settings.optimizer:
        reference = experiment.problem.reference
        inputs = jax.ShapeDtypeStruct((2, *reference.shape[1:]), reference.dtype)
        if not all(is_linear_in_parameters(group.learner, inputs) for group in experiment.population.groups):
            yield (
                "weak setting: with Adam, dual_distillation trains models with hidden layers poorly; use "
                "--optimizer=sgd or --algorithm=augmented_distillation"
            )
