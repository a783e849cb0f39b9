"""Scores that are functions of one model's outputs on a whole test set, such as F1 or the area under the ROC curve.

The host goes through the models one at a time, so memory holds the outputs of one model, and NumPy can score them.
"""

import functools
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import sharding
from ddjax.backend.purposes import tracing_for
from ddjax.errors import InputError
from ddjax.learning.batch_axes import OutputShapes
from ddjax.learning.own_loss import TEST_MINIBATCH, Score, divide_test_set
from ddjax.learning.prediction import GroupModels, find_models
from ddjax.learning.tasks import OWN_TASK
from ddjax.simulation.metrics import MAIN_SCORES, Measures
from ddjax.simulation.scoring import find_scorer
from ddjax.types import Algorithm, Learner, Problem, PyTree


def add_set_scores(measures: Measures, simulation: Any, get_state: Callable[[], Any]) -> Measures:
    """Add the scores by a user's functions of whole test sets, for the state of a `Simulation` that `get_state` gives.

    Raises:
      InputError: a NumPy metric fails, or the algorithm hides its models.
    """
    scorer = find_scorer(simulation.algorithm, simulation.problem)
    scored = simulation.algorithm.extras.get("scored") if measures.sampled is None else measures.sampled
    is_scored = np.ones(len(measures.score), bool) if scored is None else np.asarray(scored)
    for ending, main in MAIN_SCORES.items():
        functions = dict(scorer.joint)
        if ending != "_private":  # the compiled evaluation has computed the loss
            functions.pop(OWN_TASK.metric, None)
        if not functions or getattr(measures, main) is None:
            continue
        rows = np.array([*_score_devices(simulation, get_state(), ending, functions, is_scored)])
        for name, scores in zip(functions, rows.T, strict=True):
            undefined = {name + ending: np.isnan(scores[is_scored]).mean()}
            changes: Any = {main: scores}
            if name != scorer.task.metric:
                changes = {"own_scores": measures.own_scores | {name + ending: scores}}
            measures = measures._replace(**changes, undefined=measures.undefined | undefined)
    return measures


def _score_devices(
    simulation: Any, state: Any, ending: str, functions: Mapping[str, Score], is_scored: np.ndarray
) -> Iterator[list[float]]:
    """Yield the scores of each device on one kind of test set; NaN for those outside the mask `is_scored`."""
    _, y, *holders = _select_test_set(simulation.problem, ending)
    y = sharding.to_host(y)
    groups = simulation.apply(_count_models, state)
    devices = sum(int(size) for size, _ in groups)
    held = _list_held_rows(sharding.to_host(holders[0]), devices) if holders else [np.arange(len(y))] * devices
    longest = max(map(len, held))
    remaining = zip(held, is_scored, strict=True)

    def score_model(group: int, member: int, rows: np.ndarray) -> list[float]:
        if not len(rows):
            return [math.nan] * len(functions)
        is_separable = all(score.has_separable_outputs for score in functions.values())
        padded = np.resize(rows, longest) if is_separable else rows  # so that all devices share a program
        outputs, has_rows = simulation.apply(_make_forward(group, ending), state, np.int32(member), padded)
        if holders:
            outputs, has_rows = jax.device_get((outputs, has_rows))

        def apply(name: str, part: slice) -> float:
            chosen = jax.tree.map(lambda leaf, cut: leaf[part] if cut else leaf, outputs, has_rows)
            return _apply_function(name, functions[name], chosen, y[rows[part]], may_fail=bool(holders))

        def average(name: str) -> float:
            is_divided = name == OWN_TASK.metric and is_separable
            parts = divide_test_set(len(rows)) if is_divided else [slice(0, len(rows))]
            return sum(apply(name, part) * (part.stop - part.start) / len(rows) for part in parts)

        return [*map(average, functions)]

    for group, (size, is_shared) in enumerate(groups):
        scores = None
        for member in range(size):
            rows, is_needed = next(remaining)
            if is_needed and (scores is None or holders or not is_shared):
                scores = score_model(group, member, rows)
            yield scores if is_needed and scores else [math.nan] * len(functions)


def _apply_function(name: str, score: Score, outputs: PyTree, y: np.ndarray, may_fail: bool) -> float:
    """Score the outputs of one model; with `may_fail`, a function that rejects the examples gives NaN."""
    try:
        if not score.is_numpy:
            return float(_compute_mean(score, outputs, y))
        value = np.asarray(score.compute_metric(jax.tree.map(np.array, outputs), y))
    except Exception as error:  # of any type, from the user's code
        if may_fail and isinstance(error, ValueError):  # as scikit-learn's for a local test set that lacks a class
            return math.nan
        reason = " ".join(f"{type(error).__name__}: {error}".split())[:300]
        raise InputError(f"the metric {name} fails for (outputs, y), in this order: {reason}") from error
    if value.ndim or value.dtype.kind not in "biuf":
        raise InputError(
            f"with numpy=True, the metric {name} must return one number, got {value.dtype}{[*value.shape]}"
        )
    return float(value)


@functools.partial(jax.jit, static_argnums=0)
def _compute_mean(score: Score, outputs: PyTree, y: jax.Array) -> jax.Array:
    return jnp.nanmean(jnp.asarray(score.compute_metric(outputs, y), float))


def _select_test_set(problem: Problem, ending: str) -> Any:
    return {"": (problem.x_test, problem.y_test), "_extra": problem.extra_test, "_private": problem.private_test}[
        ending
    ]


def _list_held_rows(holders: np.ndarray, devices: int) -> list[np.ndarray]:
    ends = np.bincount(holders, minlength=devices).cumsum()
    return np.split(np.argsort(holders, kind="stable"), ends[:-1])


def _require_models(algorithm: Algorithm, state: Any) -> list[GroupModels]:
    models = find_models(functools.partial(algorithm.predict, state))
    if models is None:
        raise InputError(
            "a score of a whole test set needs the outputs of single models, but this algorithm predicts in another "
            "way; use a function that scores each example alone"
        )
    return [*models]


def _count_models(algorithm: Algorithm, state: Any, problem: Problem) -> list[tuple[int, bool]]:
    return [(models.size, models.is_shared) for models in _require_models(algorithm, state)]


@functools.cache  # `Simulation.apply` compiles each function once
def _make_forward(group: int, ending: str) -> Callable[..., tuple[PyTree, PyTree]]:
    def forward(algorithm: Algorithm, state: Any, problem: Problem, member: jax.Array, rows: jax.Array) -> Any:
        models = _require_models(algorithm, state)[group]
        params = models.devices.params
        if not models.is_shared:
            params = jax.tree.map(lambda leaf: leaf[member], params)
        with tracing_for("evaluation"):
            return _compute_outputs(models.group.learner, params, _select_test_set(problem, ending)[0], rows)

    return forward


def _compute_outputs(learner: Learner, params: PyTree, x: Any, rows: jax.Array) -> tuple[PyTree, PyTree]:
    """Return the outputs of a model on `x[rows]`, and for each array whether it has a row per example."""

    def model(params: PyTree, x: jax.Array) -> PyTree:
        return learner.forward(params, x)[0]

    def join(has_rows: bool, blocks: jax.Array) -> jax.Array:
        return jax.lax.collapse(blocks, 0, 2)[: len(rows)] if has_rows else blocks[0]

    shapes = OutputShapes.trace(model, params, x)
    if len(rows) <= TEST_MINIBATCH or not shapes.is_separable:
        return model(params, x[rows]), shapes.has_rows
    blocks = jnp.resize(rows, (math.ceil(len(rows) / TEST_MINIBATCH), TEST_MINIBATCH))
    outputs = jax.lax.map(lambda block: model(params, x[block]), blocks)
    return jax.tree.map(join, shapes.has_rows, outputs), shapes.has_rows
