"""Classification and regression, and everything that differs between them; the dtype of `y` determines the task."""

from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend.purposes import is_tracing_for
from ddjax.errors import InputError
from ddjax.learning import losses
from ddjax.learning.sealing import Withheld
from ddjax.models.packing import WORD
from ddjax.text import format_count
from ddjax.types import Problem


class Task(NamedTuple):
    """Definition of a supervised task (classification or regression), for a model `f(x)` that has `K` outputs.

    Attributes:
      metric: name of the measure on the test set: `accuracy`, `mse` or, for a user's own task, `test_loss`.
      best: `max` if a higher value of the metric is better, otherwise `min`.
      worst: the opposite of `best`: `min` or `max`.
      partition: name of the default partition of examples over devices.
      loss: `(f [B, K], y [B, …]) → [B]`, the private loss.
      decision: `(f [B, K], T) → [B, K]`, the soft decisions `s` that devices send, at temperature `T`.
      compared: function of `(f, T)` that returns a pair: the value that a divergence compares with the distillation
        target, and `s`. The compared value is `log s` in classification, and `f` in regression.
      divergence: function that maps a name, such as `kl`, to a `losses.Divergence`. It raises `InputError` for an
        unknown divergence.
      start: `(K) → float`, the initial value of each entry of distillation targets and stored soft decisions.
      bounds: `(lowest, highest)`, the range to which the entries of distillation targets are clipped.
      measure: `(s […, B, K], y [B, …]) → […, B]`, the metric for each single example. Its mean over examples is the
        reported metric.
      targets: `(y [M, …], K) → [M, K]`, the targets for a squared loss, as a NumPy array; labels become one-hot
        vectors.
      has_logits: whether the outputs are logits of classes, as opposed to plain values.
      width: number of outputs at one position, such as a pixel or a token, if a row of outputs holds several positions
        side by side; 0 if the row is a single position.
      has_decisions: whether there are soft decisions; a model that returns several arrays to a user's loss has none.
    """

    metric: str
    best: str
    worst: str
    partition: str
    loss: Callable[[jax.Array, jax.Array], jax.Array]
    decision: Callable[[jax.Array, Any], jax.Array]
    compared: Callable[[jax.Array, Any], tuple[jax.Array, jax.Array]]
    divergence: Callable[[str], losses.Divergence]
    start: Callable[[int], float]
    bounds: tuple[float, float]
    measure: Callable[[jax.Array, jax.Array], jax.Array]
    targets: Callable[[np.ndarray, int], np.ndarray]
    has_logits: bool = False
    width: int = 0
    has_decisions: bool = True


def _softmax(f: jax.Array, temperature: Any) -> jax.Array:
    if is_tracing_for("evaluation") and f.ndim == 2:  # with few classes, only the examples fill a CPU's vector units
        return jax.nn.softmax(f.T / temperature, axis=0).T
    return jax.nn.softmax(f / temperature)


def _is_correct(s: jax.Array, y: jax.Array) -> jax.Array:
    return (s.swapaxes(-1, -2).argmax(-2) if s.ndim > 2 else s.argmax(-1)) == y


def _log_softmax(f: jax.Array, temperature: Any) -> tuple[jax.Array, jax.Array]:
    log_s = jax.nn.log_softmax(f.T / temperature, axis=0).T  # as in `_softmax`
    return log_s, jnp.exp(log_s)


# `y [M]` are integers in `[0, K)`. Soft decisions are points of the simplex; `z` and `s^prev` are uniform at first.
CLASSIFICATION = Task(
    metric="accuracy",
    best="max",
    worst="min",
    partition="dirichlet",
    loss=losses.softmax_cross_entropy,
    decision=_softmax,
    compared=_log_softmax,
    divergence=lambda spec: losses.DIVERGENCES.parse(spec).build(),
    start=lambda classes: 1 / classes,
    bounds=(0, 1),
    measure=_is_correct,
    targets=lambda y, classes: np.eye(classes)[y],
    has_logits=True,
)


def _regression_divergence(spec: str) -> losses.Divergence:
    if spec != "squared_euclidean":
        raise InputError(f"divergence {spec!r} is only for classification; regression uses squared_euclidean")
    return losses.squared_error


# `y [M, K]` are real-valued targets, and the soft decision is the prediction itself. There is no temperature. Neither
# the private loss nor the divergence has a factor ½, so that distillation between linear models converges to the closed
# form of `co_regularization` with the same `ρ`.
REGRESSION = Task(
    metric="mse",
    best="min",
    worst="max",
    partition="iid",
    loss=losses.squared_error,
    decision=lambda f, temperature: f,
    compared=lambda f, temperature: (f, f),
    divergence=_regression_divergence,
    start=lambda outputs: 0.0,
    bounds=(-np.inf, np.inf),
    measure=losses.squared_error,
    targets=lambda y, outputs: y,
)


def _refuse_targets(*arguments: Any) -> NoReturn:
    raise InputError("this algorithm needs class labels or regression targets, but only --loss can read these targets")


# `y [M, D]` are packed targets, which only a user's loss can read. `own_loss.make_task` adds the soft decisions.
OWN_TASK = REGRESSION._replace(
    metric="test_loss", loss=_refuse_targets, measure=_refuse_targets, targets=_refuse_targets
)

TASKS = {task.metric: task for task in (CLASSIFICATION, REGRESSION, OWN_TASK)}


def map_positions(task: Task, function: Callable[..., jax.Array], *rows: jax.Array) -> jax.Array:
    """Apply a function of the last axis, such as softmax, to each position within the `rows` `[…, K]` of outputs."""
    if not task.width:
        return function(*rows)
    return function(*(_split_positions(task, row) for row in rows)).reshape(rows[0].shape)


def average_positions(task: Task, compare: Callable[..., jax.Array], *rows: jax.Array) -> jax.Array:
    """Average a loss that reduces the last axis over the positions within the `rows` `[B, K]` of outputs."""
    if not task.width:
        return compare(*rows)
    return compare(*(_split_positions(task, row) for row in rows)).mean(-1)


def _split_positions(task: Task, rows: jax.Array) -> jax.Array:
    return rows.reshape(*rows.shape[:-1], -1, task.width)


def require_classification(task: Task, name: str) -> None:
    """Raise `InputError` unless the targets are class labels and the outputs their logits, as `name` needs."""
    if task.metric == OWN_TASK.metric:
        raise InputError(f"{name} is only for classification, which needs class labels [B] and logits [B, K]")
    if task is not CLASSIFICATION:
        raise InputError(f"{name} is only for classification, but the task is regression")


def infer_task(y: Any) -> Task:
    """Return `CLASSIFICATION` if `y` holds integer labels `[M]`, or `REGRESSION` if it holds floats `[M, K]`.

    For the packed targets of a user's loss, the result is a task whose metric is `test_loss`.

    Raises:
      ValueError: floating-point targets do not have two axes.

    Examples:
      >>> infer_task(np.array([0, 2, 1])).metric
      'accuracy'
      >>> infer_task(np.array([[0.5], [1.5]])).metric
      'mse'
    """
    if y.dtype == WORD and y.ndim == 2:
        return OWN_TASK
    if jnp.issubdtype(y.dtype, jnp.integer):
        return CLASSIFICATION
    if y.ndim != 2:
        raise ValueError(f"regression targets must have the shape [examples, outputs], got {list(y.shape)}")
    return REGRESSION


def check_targets(problem: Problem, outputs: int) -> None:
    """Reject labels `[M]` or regression targets `[M, K]` that do not suit models with `outputs` outputs.

    Raises:
      InputError: a label is not between 0 and `outputs` − 1, or `K` is not `outputs`.
    """
    targets: dict[str, Any] = {"private examples": problem.y, "examples to evaluate on": problem.y_test}
    for name, y in targets.items():
        if isinstance(y, jax.ShapeDtypeStruct | Withheld) or infer_task(y) is OWN_TASK:  # labels are unknown
            continue
        y = np.asarray(y)
        if y.dtype.kind == "f":
            if y.shape[1:] != (outputs,):
                raise InputError(
                    f"the {name} have {format_count(y.shape[1], 'regression target')} each, but the models have "
                    f"{format_count(outputs, 'output')}"
                )
        elif wrong := [int(label) for label in (y.min(), y.max()) if not 0 <= label < outputs]:
            raise InputError(
                f"the {name} include the label {wrong[0]}, but the models have outputs only for 0 to {outputs - 1}"
            )
