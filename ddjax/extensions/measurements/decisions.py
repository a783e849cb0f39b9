"""Metrics that need every prediction of the devices: macro F1, ROC AUC and the confusion matrix."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import sharding
from ddjax.backend.purposes import tracing_for
from ddjax.errors import InputError
from ddjax.experiments.construction.experiment import Experiment
from ddjax.learning.prediction import GroupModels, find_models, predict_groups
from ddjax.settings.measurements import MEASUREMENTS, Measurement
from ddjax.simulation import Evaluation
from ddjax.simulation.blocks import Predict, divide_devices, map_examples
from ddjax.simulation.summaries import ADDITIONAL_METRICS, drop_nan, mean_and_worst
from ddjax.types import Algorithm, Problem

# `(y [M], one value per example [M], number of classes) → score` of one device.
Score = Callable[[np.ndarray, np.ndarray, int], float]
# The values `[N, T]` of all devices on the shared test set, and those `[P]` of the local test examples, if any.
Values = tuple[jax.Array, jax.Array | None]

_BESIDE = {"data", "loss", "messages", "models", "steps"}


class _LogitModels(GroupModels):
    """Models that predict their logits."""

    def predict(self, x: Any) -> jax.Array:
        return self.outputs(x)


@tracing_for("evaluation")
def _predict_classes(algorithm: Algorithm, state: Any, problem: Problem) -> Values:
    """Return the class that each device predicts for each test example."""
    return _map_test_examples(partial(algorithm.predict, state), lambda s: s.argmax(-1), problem)


@tracing_for("evaluation")
def _predict_log_odds(algorithm: Algorithm, state: Any, problem: Problem) -> Values:
    """Return the log-odds of the second class, which still differ where probabilities are rounded to 0 or 1."""
    predict = partial(algorithm.predict, state)
    models = find_models(predict)
    if models is None:
        return _map_test_examples(predict, lambda s: jnp.nan_to_num(jnp.log(s[..., 1]) - jnp.log(s[..., 0])), problem)
    logits = partial(predict_groups, [_LogitModels(*group) for group in models])
    return _map_test_examples(logits, lambda out: out[..., 1] - out[..., 0], problem)


def _map_test_examples(predict: Predict, reduce: Callable[[jax.Array], jax.Array], problem: Problem) -> Values:
    """Reduce each prediction `[K]` to one value; a local test example is predicted by its owner."""
    blocks = divide_devices(predict, problem.private_counts.shape[0], problem.x_test)
    block = blocks.choose_example_block(problem.x_test)

    def decide(predict: Predict, x: jax.Array) -> jax.Array:
        return reduce(predict(x))

    common = blocks.map(lambda predict: map_examples(partial(decide, predict), block, problem.x_test))
    if problem.private_test is None:
        return common, None
    x, _, holders = problem.private_test
    return common, blocks.map_held(decide, holders, x)


def confusion_counts(y: np.ndarray, decided: np.ndarray, classes: int) -> np.ndarray:
    """Return the `[K, K]` confusion matrix, whose entry `(i, j)` counts examples of class `i` predicted as `j`."""
    return np.bincount(y * classes + decided, minlength=classes**2).reshape(classes, classes)


def f1_macro(y: np.ndarray, decided: np.ndarray, classes: int) -> float:
    """Average the F1 scores of the classes that occur in `y` or in the predictions, like scikit-learn's `f1_score`."""
    counts = confusion_counts(y, decided, classes)
    sizes = counts.sum(0) + counts.sum(1)
    return float(np.mean(2 * counts.diagonal()[sizes > 0] / sizes[sizes > 0]))


def roc_auc(y: np.ndarray, log_odds: np.ndarray, classes: int) -> float:
    """Compute the area under the ROC curve; NaN if the examples have only one class."""
    from sklearn.metrics import roc_auc_score  # slow to import

    return float(roc_auc_score(y, log_odds)) if y.any() and not y.all() else np.nan


def _score_devices(
    name: str,
    score: Score,
    predict: Callable[..., Values],
    run: Experiment,
    state: Any,
    last: Evaluation,
) -> dict[str, np.ndarray]:
    """Score all devices on the test set and, if they have them, on their local test sets."""
    common, private = jax.tree.map(np.asarray, run.simulation.apply(predict, state))
    y = sharding.to_host(run.problem.y_test)
    classes = run.facts["outputs"]
    devices = range(len(last.score))
    scores = {name: [score(y, common[n], classes) for n in devices]}
    if private is not None and run.problem.private_test:
        _, y, holders = map(sharding.to_host, run.problem.private_test)
        order = np.argsort(holders, kind="stable")
        parts = np.split(order, np.searchsorted(holders[order], devices[1:]))
        scores[f"{name}_private"] = [score(y[rows], private[rows], classes) if len(rows) else np.nan for rows in parts]
    return {name: np.where(np.isnan(last.score), np.nan, values) for name, values in scores.items()}


def _device_columns(name: str, metric: str, scores: Mapping[str, np.ndarray] | None) -> dict[str, np.ndarray | None]:
    return {column: (scores or {}).get(column) for column in (name, f"{name}_private")}


def _result_columns(name: str, metric: str, scores: Mapping[str, np.ndarray] | None) -> dict[str, Any]:
    columns: dict[str, Any] = {}
    for column, score in _device_columns(name, metric, scores).items():
        columns |= mean_and_worst(column, score)
    return columns


def _summary_lines(
    name: str, run: Experiment, metric: str, scores: Mapping[str, np.ndarray]
) -> Iterator[tuple[str, str, str]]:
    for column, score in scores.items():
        if len(values := drop_nan(score)):
            examples = "local test sets" if column.endswith("_private") else "the test set"
            yield ADDITIONAL_METRICS[name][1], f"{values.mean():.3f}", f"mean on {examples}; worst {values.min():.3f}"


def _check_task(name: str, run: Experiment) -> None:
    if run.facts["task"] == "own":
        raise InputError(f"--metrics={name} needs class labels [B] and logits [B, K]; write a metric of your own")
    if run.facts["task"] != "classification":
        raise InputError(
            f"--metrics={name} needs a classification task, but this is a regression task; if the targets are classes, "
            "set --task=classification"
        )
    if "next_token" in run.facts["inputs"]:
        raise InputError(f"--metrics={name} is not for next-token prediction; use --metrics=perplexity")
    if name == "roc_auc" and (classes := run.facts["outputs"]) != 2:
        raise InputError(
            f"--metrics=roc_auc is for two classes, but the data have {classes}; f1_macro works with any number"
        )


for _name, _function, _predict in (("f1_macro", f1_macro, _predict_classes), ("roc_auc", roc_auc, _predict_log_odds)):
    MEASUREMENTS.add(
        Measurement(
            _name,
            partial(_score_devices, _name, _function, _predict),
            columns=partial(_result_columns, _name),
            by_device=partial(_device_columns, _name),
            lines=partial(_summary_lines, _name),
            beside=_BESIDE,
            check=partial(_check_task, _name),
        )
    )


def _mean_confusion_matrix(run: Experiment, state: Any, last: Evaluation) -> np.ndarray:
    """Return the fraction of the test examples of class `i` that are predicted as class `j`, averaged over devices.

    The array is `[K, K]`; a row is NaN if the test set lacks the class.
    """
    decided, _ = run.simulation.apply(_predict_classes, state)
    y = sharding.to_host(run.problem.y_test)
    classes = run.facts["outputs"]
    counts = sum(confusion_counts(y, row, classes) for row in np.asarray(decided)[~np.isnan(last.score)])
    sizes = np.sum(counts, axis=1, keepdims=True)
    return np.where(sizes > 0, counts / np.maximum(sizes, 1), np.nan)


def _confusion_rows(run: Experiment, shares: np.ndarray) -> Iterable[dict[str, Any]]:
    names = run.facts["classes"] or []
    for name, row in zip(names, shares, strict=True):
        yield from ({"class": name, "decision": decision, "share": x} for decision, x in zip(names, row, strict=True))


MEASUREMENTS.add(
    Measurement(
        "confusion",
        _mean_confusion_matrix,
        columns=lambda metric, shares: {},
        beside=_BESIDE,
        check=partial(_check_task, "confusion"),
        table=_confusion_rows,
    )
)
