"""The default learning rate, which follows from the optimizer, the model and the dataset.

In regression, all algorithms get the same default learning rate, which follows from the initial Jacobian on the whole
training set. Units and scales differ between datasets, and algorithms must stay comparable. Only a constant
distillation weight gets a smaller rate.
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np

from ddjax.backend.placement import Examples
from ddjax.data import Metadata
from ddjax.data.dataset import INPUT_FIELDS
from ddjax.errors import InputError
from ddjax.experiments.construction.customization import Customization
from ddjax.learning import CLASSIFICATION, Population, infer_task
from ddjax.learning.optimizer_kinds import find_customary_rate, measure_momentum
from ddjax.learning.step_size import estimate_curvatures, is_estimable
from ddjax.settings.record import Record
from ddjax.types import Problem

# These numbers were selected on validation data.
SGD_RATE = 0.05
_CIFAR_SIZE = 32 * 32 * 3
_REGRESSION_SHARE = 0.15  # of the largest stable rate at initialization, because the curvature grows during training
_NOMINAL_FULL_BATCH = 16  # stands in for the examples of a device, on which the rate must not depend
_SAMPLE = 256  # inputs whose norms are measured


class DefaultRate(NamedTuple):
    """A default learning rate.

    Attributes:
      rate: `η`.
      reason: why the run has this rate.
      constant_weight_rate: the rate that a regression with the Polyak limit would get without it; otherwise `None`.
    """

    rate: float
    reason: str = "this is the default for SGD"
    constant_weight_rate: float | None = None


def find_training_inputs(problem: Problem, settings: Record) -> Any:
    """Return the preprocessed inputs `[M, …]` of the whole training set, whichever of them the devices hold.

    With a feature shift, or with new devices, whose examples must not affect training, these are the private inputs.
    """
    x: Any = problem.x
    if settings.new_devices or settings.feature_shift:
        return x
    if isinstance(x, Examples):
        return dataclasses.replace(x, rows=x.rows.with_all_rows())
    return x.with_all_rows()


def choose_learning_rate(
    settings: Record,
    problem: Problem,
    inputs: Any,
    facts: Metadata,
    custom: Customization,
    build_population: Callable[[], Population],
) -> DefaultRate:
    """Choose the learning rate of a run that has none; `inputs` are the result of `find_training_inputs`.

    The rate depends neither on the devices nor on the algorithm, unless a constant distillation weight needs a smaller
    one.

    Raises:
      InputError: the rate would depend on private inputs in a run with differential privacy.
    """
    used = settings.used
    is_private = settings.epsilon or settings.client_epsilon
    if "optimizer" in used and (
        rate := find_customary_rate(settings.optimizer, lambda: build_population().shapes[0].optimizer)
    ):
        return DefaultRate(rate, f"this is the default for {settings.optimizer}")
    # The curvature of a user's loss is unknown, so only the distillation of plain values limits its rate.
    distills_values = {"learning_rate", "distillation_weight"} <= used and not custom.has_logits
    if infer_task(problem.y) is not CLASSIFICATION and (distills_values or not custom.loss):
        if is_private:
            raise InputError(
                "the privacy guarantee epsilon does not cover the default learning rate of regression, which depends "
                "on the private inputs; give --learning_rate"
            )
        population = build_population()
        if not custom.loss or is_estimable(population, problem):
            return _choose_for_regression(settings, problem, inputs, population)
    shape = facts["inputs"]["shape"]
    sample = problem.reference if is_private else inputs
    are_numbers = not facts["inputs"]["tokens"] and INPUT_FIELDS not in facts["inputs"]
    is_unscaled = facts["standardized"]["inputs"]["how"] == "none"
    if "mean_square" in facts["inputs"]:  # the inputs are sparse, and `sample` has their row numbers
        return _raise_for_small_norm(shape, _round_power(facts["inputs"]["mean_square"]))
    if are_numbers and len(sample):
        power = _measure_power(sample) if is_unscaled or math.prod(shape) > _CIFAR_SIZE else 1.0
        raised = _raise_for_small_norm(shape, power)
        return raised if raised.rate > SGD_RATE else _lower_for_large_norm(shape, power, build_population)
    # Token ids and normalized features do not grow in norm with their number.
    if len(shape) < 2 and is_unscaled:
        return DefaultRate(SGD_RATE)
    return _lower_for_large_norm(shape, 1.0, build_population)


def _raise_for_small_norm(shape: list[int], power: float) -> DefaultRate:
    """Raise the rate as far as standardized inputs would, but at most to 1 / ‖x‖², and to 1 for the biases."""
    rate = float(f"{min(SGD_RATE / power, 1 / (power * math.prod(shape)), 1):.2g}")
    return DefaultRate(rate, "the inputs have a small norm") if rate > SGD_RATE else DefaultRate(SGD_RATE)


def _measure_power(inputs: Any) -> float:
    """Return the mean square of the numbers in an input, as a power of two, so that it seldom depends on the sample.

    The result is at most 1, the value of standardized inputs, because a model may scale larger numbers itself.
    """
    sample = np.asarray(inputs[:: len(inputs) // _SAMPLE + 1], np.float32)
    # An offset lies in one direction, whereas the first principal component of photos has a third of their variance.
    return _round_power(float(sample.var() + 3 * sample.mean() ** 2))


def _round_power(power: float) -> float:
    return 2.0 ** round(math.log2(max(power, 1e-30))) if power < 0.5 else 1.0


def _lower_for_large_norm(shape: list[int], power: float, build_population: Callable[[], Population]) -> DefaultRate:
    """Lower the rate for a layer whose input has a larger norm than a standardized image of CIFAR."""
    if power * math.prod(shape) <= _CIFAR_SIZE:
        return DefaultRate(SGD_RATE)
    # A model that pools over positions, such as a ResNet, has no layer that is as wide as its input.
    stacked = jax.tree.leaves([devices.params for devices in build_population().shapes])
    widest_layer = max(max(leaf.shape[1:], default=1) for leaf in stacked)
    ratio = power * min(math.prod(shape), widest_layer) / _CIFAR_SIZE
    if ratio <= 1:
        return DefaultRate(SGD_RATE)
    # The curvature is proportional to the squared norm. At CIFAR's, 0.05 is barely stable, so a margin is phased in.
    margin = min(ratio, 4)
    rate = _round_rate(SGD_RATE / (ratio * margin))
    return DefaultRate(rate, f"an input has {math.prod(shape):,} numbers")


def _choose_for_regression(settings: Record, problem: Problem, inputs: Any, population: Population) -> DefaultRate:
    used = settings.used
    # Only a constant weight makes a reference set from another source matter.
    is_foreign = settings.reference_dataset and "distillation_weight" in used and not settings.polyak_limit
    reference = problem.reference if is_foreign else inputs[1 :: len(inputs) // _SAMPLE + 1]
    problem = problem._replace(x=inputs, reference=reference)
    sizes = settings.batch_size, settings.reference_batch_size
    curvatures = [estimate_curvatures(group.learner, problem, *sizes) for group in population.groups]
    cautious = _round_rate(min(curvature.find_step_size(settings.distillation_weight) for curvature in curvatures))
    damping = 1 - measure_momentum(settings.optimizer) if "optimizer" in used else 1.0
    usual = _round_rate(damping * _REGRESSION_SHARE / max(curvature.typical for curvature in curvatures))
    # A step overshoots on an example if η ‖J‖² > B.
    tolerated = settings.batch_size or _NOMINAL_FULL_BATCH
    safe = _round_rate(damping * tolerated / max(curvature.outlier for curvature in curvatures))
    common = _lower_rate(DefaultRate(usual, "it suits the curvature of the loss"), safe, "outliers among the inputs")
    constant = _lower_rate(common, cautious, f"the constant distillation weight {settings.distillation_weight:g}")
    if "polyak_limit" in used and settings.polyak_limit:
        return common._replace(constant_weight_rate=constant.rate)
    return constant if "distillation_weight" in used else common


def _lower_rate(default: DefaultRate, limit: float, cause: str) -> DefaultRate:
    if default.rate <= limit:
        return default
    return DefaultRate(limit, f"{default.rate:g} would be unstable with {cause}")


def _round_rate(rate: float) -> float:
    return min(SGD_RATE, float(f"{rate:.2g}"))
