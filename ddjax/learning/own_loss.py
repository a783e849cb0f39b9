"""A user's own loss and metrics: functions `(outputs, y)` of what a model returns and of the given targets.

Algorithms exchange soft decisions `[B, K]`. For outputs `[B, …, K]`, the task of this module lays the soft decisions of
all positions, such as pixels or tokens, side by side in one row.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.backend.memo import Identity
from ddjax.learning import losses
from ddjax.learning.tasks import CLASSIFICATION, OWN_TASK, REGRESSION, Task, average_positions, map_positions
from ddjax.models.packing import Packing
from ddjax.types import Device, Learner, PyTree


class Metric(NamedTuple):
    """Your own metric for the setting `metrics`, with the direction in which it improves.

    A plain function in `metrics` counts as a metric for which higher is better.

    Attributes:
      function: JAX function `(outputs, y) → [B, …]`, which gets what the model returns for `B` examples, and their
        targets. The score of a device is the mean over all examples and all further axes.
      higher_is_better: whether sweeps select the highest score, and the worst device is that with the lowest.

    Examples:
      >>> absolute_error = ddjax.Metric(lambda outputs, y: abs(outputs - y), higher_is_better=False)
      >>> absolute_error.function(np.array([1.0, 4.0]), np.array([2.0, 2.0]))
      array([1., 2.])
    """

    function: Callable[[Any, Any], Any]
    higher_is_better: bool = True


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Labeled:
    """Inputs `[B, …]` with their targets, for which a learner from `with_scores` also computes its scores.

    An algorithm's `predict` passes them on as it passes on inputs, so the evaluation reaches the models of any
    algorithm.
    """

    x: jax.Array
    y: jax.Array

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of the inputs."""
        return self.x.shape

    def __len__(self) -> int:
        return len(self.x)


class Score(NamedTuple):
    """A user's loss or metric as a function of the targets that a problem holds; equal scores share compiled programs.

    Attributes:
      function: the function `(outputs, y) → [B, …]`.
      targets: layout of the packed targets; `None` if they are not packed.
    """

    function: Identity
    targets: Packing | None

    def compute_values(self, outputs: PyTree, y: jax.Array) -> Any:
        """Return the result of the user's function as it is."""
        return self.function.value(outputs, self.targets.unpack(y) if self.targets else y)

    def __call__(self, outputs: PyTree, y: jax.Array) -> jax.Array:
        """Return the score `[B]` of each example."""
        return self.compute_values(outputs, y).astype(float).reshape(len(y), -1).mean(1)


def make_task(shape: tuple[int, ...] | None, has_logits: bool) -> Task:
    """Make the task of a model whose output for one example has this `shape`; `None` stands for several outputs.

    The divergence between two rows of soft decisions is the mean over their positions.
    """
    if shape is None:
        return OWN_TASK._replace(has_decisions=False)
    single = CLASSIFICATION if has_logits else REGRESSION
    task = OWN_TASK._replace(has_logits=has_logits, width=shape[-1] if shape else 1, bounds=single.bounds)

    def divergence(spec: str) -> losses.Divergence:
        return functools.partial(average_positions, task, single.divergence(spec))

    def compared(f: jax.Array, temperature: Any) -> tuple[jax.Array, jax.Array]:
        log_s = map_positions(task, jax.nn.log_softmax, f / temperature)
        return log_s, jnp.exp(log_s)

    if not has_logits:
        return task._replace(divergence=divergence)
    return task._replace(
        decision=lambda f, temperature: map_positions(task, jax.nn.softmax, f / temperature),
        compared=compared,
        divergence=divergence,
        start=lambda outputs: 1 / task.width,
    )


def with_scores(
    learner: Learner, scores: Sequence[tuple[str, Score]], temperature: Any, shape: tuple[int, ...] | None
) -> Learner:
    """Wrap a learner so that `predict` appends a column for each of the named `scores` if its inputs are `Labeled`.

    `shape` is that of the model's output for one example, as in `make_task`.
    """
    task = learner.task

    def predict(device: Device, examples: Any) -> jax.Array:
        if not isinstance(examples, Labeled):
            return learner.predict(device, examples)
        outputs, decisions = learner.forward(device.params, examples.x)
        return jnp.column_stack([decisions, *(score(outputs, examples.y) for _, score in scores)])

    def measure_ensemble(s: jax.Array, y: jax.Array) -> jax.Array:
        """Compute the loss of a model that has the soft decisions `s` `[B, K]`."""
        if shape is None:
            return jnp.full(len(y), jnp.nan)
        if task.has_logits and not learner.returns_probabilities():
            s = temperature * jnp.log(jnp.maximum(s, jnp.finfo(s.dtype).tiny))
        return dict(scores)[task.metric](s.reshape(len(y), *shape), y)

    if task.metric == OWN_TASK.metric:
        task = task._replace(measure=measure_ensemble)
    return learner._replace(predict=predict, task=task, scores=tuple(name for name, _ in scores))
