"""A user's own loss and metrics: functions `(outputs, y)` of what a model returns and of the given targets.

Algorithms exchange soft decisions `[B, K]`. For outputs `[B, …, K]`, the task of this module lays the soft decisions of
all positions, such as pixels or tokens, side by side in one row.
"""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend.memo import ObjectKey
from ddjax.backend.mistakes import restore_rank_promotion
from ddjax.errors import InputError
from ddjax.learning import losses
from ddjax.learning.tasks import CLASSIFICATION, OWN_TASK, REGRESSION, Task, average_positions, map_positions
from ddjax.models.packing import Packing
from ddjax.models.parameters import by_name
from ddjax.types import Device, Learner, PyTree

TEST_MINIBATCH = 64  # examples that a loss of a whole minibatch gets in an evaluation
UNDEFINED = "undefined "  # prefix of the score that is the fraction of a metric's values that are NaN
JOINT_LOSS = "the loss returns a scalar or depends on the other examples of its minibatch"
NEEDS_EXAMPLE_LOSSES = f"this algorithm needs the loss of each example alone, but {JOINT_LOSS}"


class Metric(NamedTuple):
    """Your own metric for the setting `metrics`, with the direction in which it improves.

    A plain function in `metrics` counts as a metric for which higher is better.

    Attributes:
      function: function `(outputs, y)` of what the model returns, and of the targets. If it returns values `[B, …]` for
        each example, the score of a device is the mean of those that are not NaN. If it returns a scalar, it gets the
        outputs of one model on the whole test set.
      higher_is_better: whether sweeps select the highest score, and the worst device is that with the lowest.
      numpy: whether the function needs NumPy arrays, as the metrics of scikit-learn do; it must then return a scalar.

    Examples:
      >>> absolute_error = ddjax.Metric(lambda outputs, y: abs(outputs - y), higher_is_better=False)
      >>> absolute_error.function(np.array([1.0, 4.0]), np.array([2.0, 2.0]))
      array([1., 2.])
    """

    function: Callable[[Any, Any], Any]
    higher_is_better: bool = True
    numpy: bool = False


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
      function: the function `(outputs, y)`, which returns `[B, …]` or a scalar.
      targets: layout of the packed targets; `None` if they are not packed.
      is_numpy: whether the function needs NumPy arrays.
      is_joint: whether it returns a scalar, or the value of an example depends on the other examples.
      has_separable_outputs: whether the models' outputs can be computed in blocks of examples.
      takes_mask: whether it gets the keyword `mask`, `[B]` bool, which is false for padding.
      ignores_padding: whether a joint loss has been seen to leave the padding out.
      unpadded_sizes: sizes of the run's minibatches that never have padding.
      target_scaling: offset and scale of each standardized target; `None` if the targets are as given.
      skips_padding: whether the values are NaN at padded positions by design.
      position_mask: layout of the packed inputs, and the name of the one that is 0 where the values do not count.
    """

    function: ObjectKey
    targets: Packing | None
    is_numpy: bool = False
    is_joint: bool = False
    has_separable_outputs: bool = True
    takes_mask: bool = False
    ignores_padding: bool = False
    unpadded_sizes: tuple[int, ...] = ()
    target_scaling: tuple[tuple[float, ...], tuple[float, ...]] | None = None
    skips_padding: bool = False
    position_mask: tuple[Packing, str] | None = None

    def compute_values(self, outputs: PyTree, y: Any, mask: jax.Array | None = None) -> Any:
        """Return the result of the user's function as it is."""
        keywords = {}
        if self.takes_mask:
            keywords["mask"] = jnp.ones(len(y), bool) if mask is None else mask
        targets = self.targets.unpack(y) if self.targets else y
        with restore_rank_promotion():
            return self.function.value(outputs, targets, **keywords)

    def compute_metric(self, outputs: PyTree, y: Any) -> Any:
        """Return `compute_values` for outputs and targets in the units of the dataset."""
        if not self.target_scaling:
            return self.compute_values(outputs, y)
        offset, scale = np.array(self.target_scaling, y.dtype)[:, None]
        return self.compute_values(outputs * scale + offset, y * scale + offset)

    def __call__(self, outputs: PyTree, y: jax.Array, mask: jax.Array | None = None) -> jax.Array:
        """Return the score `[B]` of each example; a scalar counts as the score of all examples."""
        values = jnp.asarray(self.compute_values(outputs, y, mask), float)
        scores = values.reshape(len(y), -1).mean(1) if values.ndim else jnp.full(len(y), values)
        return scores if mask is None else jnp.where(mask, scores, 0)

    def make_mask(self, weight: jax.Array | None) -> jax.Array | None:
        """Return the mask that a joint loss needs for a minibatch with the weights `[B]`; `None` without padding.

        Raises:
          InputError: the minibatch may have padding, which would change the loss.
        """
        if weight is None or len(weight) in self.unpadded_sizes:
            return None
        if self.ignores_padding:
            return weight > 0
        remedy = "give it the argument mask, bool[B], which is false for padding"
        if self.takes_mask:
            remedy = "its value still depends on the examples whose mask is false, so leave them out of every term"
        raise InputError(
            f"{JOINT_LOSS}, but short minibatches are padded; {remedy}, or use --local_steps with a --batch_size "
            "above 0, which needs no padding"
        )

    def split_undefined(self, outputs: PyTree, examples: Labeled) -> tuple[jax.Array, jax.Array]:
        """Return each example's mean `[B]` with 0 in place of NaN, and the fraction `[B]` of NaN in its values."""
        values = self.compute_metric(outputs, examples.y).astype(float)
        if self.position_mask:
            packing, name = self.position_mask
            values = jnp.where(by_name(packing.unpack(examples.x))[name] != 0, values, jnp.nan)
        values = values.reshape(len(examples), -1)
        is_undefined = jnp.isnan(values)
        return jnp.where(is_undefined, 0, values).mean(1), is_undefined.astype(float).mean(1)


def divide_test_set(size: int) -> list[slice]:
    """List the minibatches in which a joint loss gets `size` test examples; the last one also takes the remainder."""
    starts = range(0, max(size - TEST_MINIBATCH, 0) + 1, TEST_MINIBATCH)
    return [slice(*bounds) for bounds in itertools.pairwise([*starts, size])]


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


def with_scores(learner: Learner, scores: Sequence[tuple[str, Score]], shape: tuple[int, ...] | None) -> Learner:
    """Wrap a learner so that `predict` appends a column for each of the named `scores` if its inputs are `Labeled`.

    A metric has a second column for its undefined values, and a metric of a whole test set has none. `shape` is that of
    the model's output for one example; `None` if the loss gets more than one such array.
    """
    task = learner.task
    loss = dict(scores).get(OWN_TASK.metric)
    metrics = {name: score for name, score in scores if name != OWN_TASK.metric and not score.is_joint}
    names = [OWN_TASK.metric] if loss else []
    names += [prefix + name for name in metrics for prefix in ("", UNDEFINED)]

    def predict(device: Device, examples: Any) -> jax.Array:
        if not isinstance(examples, Labeled):
            return learner.predict(device, examples)
        outputs, decisions = learner.forward(device.params, examples.x)
        columns = [decisions, loss(outputs, examples.y)] if loss else [decisions]
        for metric in metrics.values():
            columns += metric.split_undefined(outputs, examples)
        return jnp.column_stack(columns)

    def measure_ensemble(s: jax.Array, y: jax.Array) -> jax.Array:
        """Compute the loss of a model that has the soft decisions `s` `[B, K]`."""
        if shape is None:
            return jnp.full(len(y), jnp.nan)
        if task.has_logits and not learner.returns_probabilities():
            s = jnp.log(jnp.maximum(s, jnp.finfo(s.dtype).tiny))
        return dict(scores)[task.metric](s.reshape(len(y), *shape), y)

    if task.metric == OWN_TASK.metric:
        task = task._replace(measure=measure_ensemble)
    joint = tuple((name, score) for name, score in scores if score.is_joint)
    return learner._replace(predict=predict, task=task, scores=tuple(names), joint_scores=joint)
