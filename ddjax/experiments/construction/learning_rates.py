"""The default learning rate, which follows from the optimizer, the task and the size of the inputs."""

import math
from collections.abc import Callable
from typing import NamedTuple

import jax
import numpy as np

from ddjax.data import Metadata
from ddjax.errors import InputError
from ddjax.experiments.construction.customization import Customization
from ddjax.experiments.options.resolution import ResolvedSettings
from ddjax.learning import CLASSIFICATION, Population, infer_task
from ddjax.learning.optimizer_kinds import find_customary_rate, measure_momentum
from ddjax.learning.step_size import estimate_curvatures, is_estimable
from ddjax.types import Problem

# These numbers were selected on validation data.
SGD_RATE = 0.05
_CIFAR_SIZE = 32 * 32 * 3
_REGRESSION_SHARE = 0.15  # of the largest stable rate at initialization, because the curvature grows during training
_RECOVERY_STEPS = 20  # in which ordinary examples undo the overshoot on an outlier
_REGRESSION_LIMIT = 0.5  # unlike probabilities, targets are unbounded, and can oscillate under the full limit


class DefaultRate(NamedTuple):
    """A default learning rate.

    Attributes:
      rate: `η`.
      note: sentence that tells the user why the rate is smaller than usual; otherwise empty.
      limit_factor: factor by which Polyak's limit is tightened at this rate.
      constant_weight_rate: the rate that the run would get without that limit; `None` unless it is tightened.
    """

    rate: float
    note: str = ""
    limit_factor: float = 1.0
    constant_weight_rate: float | None = None


def choose_learning_rate(
    resolved: ResolvedSettings,
    problem: Problem,
    facts: Metadata,
    custom: Customization,
    build_population: Callable[[], Population],
) -> DefaultRate:
    """Choose the learning rate of a run that has none; all algorithms get the same, unless one needs a smaller rate.

    Raises:
      InputError: the rate would depend on private inputs in a run with differential privacy.
    """
    _, settings, used = resolved
    is_current = not settings._has_earlier_defaults
    if is_current and "optimizer" in used:
        if "learning_rate" not in used:
            return DefaultRate(SGD_RATE)
        if rate := find_customary_rate(settings.optimizer, lambda: build_population().shapes[0].optimizer):
            return DefaultRate(rate)
    # The curvature of a user's loss is unknown, so only the distillation of plain values limits its rate.
    distills_values = {"learning_rate", "distillation_weight"} <= used and not custom.has_logits
    if infer_task(problem.y) is not CLASSIFICATION and (distills_values or not custom.loss):
        if settings.epsilon or settings.client_epsilon:
            raise InputError(
                "the privacy guarantee epsilon does not cover the default learning rate of regression, which depends "
                "on the private inputs; give --learning_rate"
            )
        population = build_population()
        if not custom.loss or is_estimable(population, problem):
            return _choose_for_regression(resolved, problem, population)
    return _choose_by_size(facts, build_population) if is_current else DefaultRate(SGD_RATE)


def _choose_by_size(facts: Metadata, build_population: Callable[[], Population]) -> DefaultRate:
    """Lower the rate for a layer that reads more standardized numbers than an image of CIFAR has."""
    shape = facts["inputs"]["shape"]
    # Token ids, sparse rows and normalized features do not grow in norm with their number.
    has_unknown_norm = len(shape) < 2 and facts["standardized"]["inputs"]["how"] == "none"
    if has_unknown_norm or math.prod(shape) <= _CIFAR_SIZE:
        return DefaultRate(SGD_RATE)
    # A model that pools over positions, such as a ResNet, has no layer that is as wide as its input.
    stacked = jax.tree.leaves([devices.params for devices in build_population().shapes])
    widest_layer = max(max(leaf.shape[1:], default=1) for leaf in stacked)
    ratio = min(math.prod(shape), widest_layer) / _CIFAR_SIZE
    if ratio <= 1:
        return DefaultRate(SGD_RATE)
    # The curvature is proportional to the size. At CIFAR's size, 0.05 is barely stable, so a margin is phased in.
    margin = min(ratio, 4)
    rate = _round_rate(SGD_RATE / (ratio * margin))
    return DefaultRate(
        rate, f"the default learning rate is {rate:g}, because an input has {math.prod(shape):,} numbers"
    )


def _choose_for_regression(resolved: ResolvedSettings, problem: Problem, population: Population) -> DefaultRate:
    _, settings, used = resolved
    sizes = settings.batch_size, settings.reference_batch_size
    curvatures = [estimate_curvatures(group.learner, problem, *sizes) for group in population.groups]
    cautious = _round_rate(min(curvature.find_step_size(settings.distillation_weight) for curvature in curvatures))
    if settings._has_earlier_defaults:
        return DefaultRate(cautious)
    damping = 1 - measure_momentum(settings.optimizer) if "optimizer" in used else 1.0
    usual = _round_rate(damping * _REGRESSION_SHARE / max(curvature.typical for curvature in curvatures))
    # A step overshoots on an example if η ‖J‖² > B. A device with many examples draws it seldom, and recovers.
    examples = np.median(problem.private_counts)
    tolerated = max(settings.batch_size or examples, examples / _RECOVERY_STEPS)
    safe = _round_rate(damping * tolerated / max(curvature.outlier for curvature in curvatures))
    common = _lower_rate(DefaultRate(usual), safe, "outliers among the inputs")
    constant = _lower_rate(common, cautious, f"the constant distillation weight {settings.distillation_weight:g}")
    if "polyak_limit" in used and settings.polyak_limit:
        return common._replace(limit_factor=_REGRESSION_LIMIT, constant_weight_rate=constant.rate)
    return constant if "distillation_weight" in used else common


def _lower_rate(default: DefaultRate, limit: float, cause: str) -> DefaultRate:
    if default.rate <= limit:
        return default
    return DefaultRate(limit, f"the default learning rate is {limit:g} instead of {default.rate:g}, because of {cause}")


def _round_rate(rate: float) -> float:
    return min(SGD_RATE, float(f"{rate:.2g}"))
