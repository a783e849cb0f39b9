"""Predictions of models that were trained with a user's loss, whose outputs may have any form."""

import functools
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from ddjax.data.examples import object_array
from ddjax.errors import InputError
from ddjax.learning.batch_axes import OutputShapes
from ddjax.learning.pure_model import select_logits
from ddjax.models import by_name
from ddjax.types import Learner, PyTree

_BLOCK = 256  # examples at a time


def predict_outputs(models: Sequence[tuple[Learner, PyTree]], x: np.ndarray, mean: bool) -> PyTree:
    """Return the predictions of `n` models on the inputs `x` `[M, …]`, as their outputs with arrays `[n, M, …]`.

    Logits become probabilities. An output without one row per example becomes `None`.

    Args:
      models: the learner and the parameters of each model.
      x: the inputs.
      mean: whether to average the predictions, so that `n` is 1.

    Raises:
      InputError: the models return outputs of different forms.
    """
    predictions: list[PyTree] = []
    for learner, params in models:
        blocks = [_predict_block(learner, params, x[start : start + _BLOCK]) for start in range(0, len(x), _BLOCK)]
        prediction = jax.tree.map(lambda *parts: np.concatenate(parts), *blocks)
        if predictions and jax.tree.map(np.shape, prediction) != jax.tree.map(np.shape, predictions[0]):
            raise InputError("the models of this run return outputs of different shapes; name a device")
        if mean and predictions:
            prediction = jax.tree.map(np.add, predictions.pop(), prediction)
        predictions.append(prediction)
    stacked = jax.tree.map(lambda *leaves: np.stack(leaves), *predictions)
    return jax.tree.map(lambda total: total / len(models), stacked) if mean else stacked


@functools.partial(jax.jit, static_argnums=0)
def _predict_block(learner: Learner, params: PyTree, x: jax.Array) -> PyTree:
    outputs, decisions = learner.forward(params, x)
    if learner.task.has_decisions:
        return decisions.reshape(select_logits(outputs).shape)
    shapes = OutputShapes.trace(lambda params, x: learner.forward(params, x)[0], params, x)
    if not any(jax.tree.leaves(shapes.has_rows)):
        raise InputError("no output of this model has one row per example; apply the model to run.variables() yourself")
    return jax.tree.map(lambda leaf, has_rows: leaf.astype(float) if has_rows else None, outputs, shapes.has_rows)


def tabulate_outputs(predictions: PyTree, has_logits: bool) -> dict[str, Any]:
    """Return the columns of `TrainedRun.predict` for the result of `predict_outputs`.

    A row of outputs gets a column for each number, and an output with further axes gets a column of arrays.
    """
    columns: dict[str, Any] = {}
    for name, stacked in by_name(predictions).items():
        values = stacked.reshape(-1, *stacked.shape[2:])
        stem = "probability" if has_logits else "prediction"
        stem = f"{stem}_{name}" if name else stem
        if has_logits:
            columns["class"] = _as_column(values.argmax(-1))
        if values.shape[1:] == (1,):
            columns[stem] = values[:, 0]
        elif values.ndim == 2:
            columns |= {f"{stem}_{number}": column for number, column in enumerate(values.T)}
        else:
            columns[stem] = _as_column(values)
    return columns


def _as_column(values: np.ndarray) -> np.ndarray:
    return values if values.ndim == 1 else object_array([*values])
