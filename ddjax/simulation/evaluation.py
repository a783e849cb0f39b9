"""The compiled evaluation of a run, in a form that many runs of a sweep can share.

Programs are shared if their lowered texts are equal (see `programs.py`). The evaluation is therefore traced in one form
for all algorithms with equal models, and the host adapts its results to the run.
"""

import operator
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np

from ddjax.backend import sharding
from ddjax.learning import Population
from ddjax.learning.prediction import GroupModels, find_models, predict_groups
from ddjax.simulation.divergence import DivergenceMonitor, init_divergence_monitor, sample_private_rows
from ddjax.simulation.metrics import Measures, class_weights, evaluate_algorithm
from ddjax.stacked import expand_like
from ddjax.types import Algorithm, Device, Problem


class EvaluationInputs(NamedTuple):
    """What the host derives from a problem for its evaluations.

    Attributes:
      weights: `[T]` weights of the test examples for the balanced accuracy; `None` in regression.
      rows: the private examples on which the divergence monitor takes the initial loss.
    """

    weights: Any
    rows: Any


def prepare_evaluation(problem: Problem) -> EvaluationInputs:
    """Compute the inputs of the evaluation on the host; they are shapes if the problem has only shapes."""
    holdings = problem.private_counts, problem.private_indices
    if isinstance(problem.private_counts, jax.ShapeDtypeStruct):
        rows = jax.eval_shape(sample_private_rows, *holdings)
    else:
        rows = sample_private_rows(*jax.tree.map(sharding.to_host, holdings))
    return EvaluationInputs(class_weights(problem.y_test), rows)


def evaluate_models(
    algorithm: Algorithm, state: Any, problem: Problem, inputs: EvaluationInputs, always_averages: bool
) -> tuple[Measures, DivergenceMonitor | None]:
    """Evaluate a state, and make the divergence monitor of a run that begins with it; see `expand_results`.

    If all devices predict with one model, the results have one row instead of `N`, and so do not depend on `N`. With
    `always_averages`, the model with the devices' mean parameters is scored even if the algorithm does not ask for it.
    Several accelerators would exchange private examples for the monitor in every evaluation, so they return `None`.
    """
    models = find_models(partial(algorithm.predict, state)) or ()
    scored = algorithm.extras.get("scored")
    are_alike = scored is None and problem.private_test is None and "device_sample" not in algorithm.extras
    has_one_model = len(models) == 1 and models[0].is_shared and are_alike
    if has_one_model:
        single = models[0]._replace(group=models[0].group._replace(size=1))
        algorithm = algorithm._replace(predict=lambda state, x: predict_groups([single], x))
    elif always_averages and "average" not in algorithm.extras and _are_trained_models(models, algorithm, state):
        optimizer = jax.tree.map(operator.itemgetter(0), models[0].devices.optimizer)  # a learner may unpack it
        average = partial(average_model, algorithm.extras["population"], scored, optimizer=optimizer)
        algorithm = algorithm._replace(extras={**algorithm.extras, "average": average})
    measures = evaluate_algorithm(algorithm, state, problem, inputs.weights, has_one_model)
    if sharding.spans_shards():
        return measures, None
    return measures, init_divergence_monitor(algorithm, state, problem, inputs.rows)


def evaluate_without_sample(algorithm: Algorithm, state: Any, problem: Problem, weights: Any) -> Measures:
    """Evaluate all devices, even if the algorithm asks for a sample of them."""
    extras = {name: value for name, value in algorithm.extras.items() if name != "device_sample"}
    return evaluate_algorithm(algorithm._replace(extras=extras), state, problem, weights)


def _are_trained_models(models: Sequence[GroupModels], algorithm: Algorithm, state: Any) -> bool:
    """Return whether the devices have one architecture, and predict with the very models of their population."""
    population = algorithm.extras.get("population")
    devices: Any = getattr(state, "devices", ())
    if not (population and len(models) == len(devices) == 1):
        return False
    return models[0].devices is devices[0] and models[0].group.learner is population.groups[0].learner


def expand_results(
    measures: Measures, monitor: DivergenceMonitor | None, algorithm: Algorithm, devices: int
) -> tuple[Measures, DivergenceMonitor | None]:
    """Give the results of `evaluate_models`, on the host, a row for each device and only the algorithm's own scores."""

    def expand(leaf: np.ndarray) -> np.ndarray:
        return leaf.repeat(devices) if leaf.shape == (1,) else leaf

    if len(measures.score) < devices:
        measures, monitor = jax.tree.map(expand, (measures, monitor))
    if "average" not in algorithm.extras:
        measures = measures._replace(average_score=None)
    return measures, monitor


def average_model(
    population: Population, scored: jax.Array | None, state: Any, optimizer: Any = ()
) -> Callable[[jax.Array], jax.Array] | None:
    """Average the parameters of the devices in the mask `scored`, and return the prediction function of that model.

    The result is `None` if the state holds no per-device models.
    """
    if not hasattr(state, "devices"):  # as in some algorithms of users
        return None

    def mean(leaf: jax.Array) -> jax.Array:
        return leaf.mean(0, where=None if scored is None else expand_like(scored, leaf)).astype(leaf.dtype)

    params = jax.tree.map(mean, state.devices[0].params)
    return partial(population.groups[0].learner.predict, Device(params, optimizer))
