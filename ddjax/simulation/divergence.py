"""Detection of runs that have diverged although their losses are still finite."""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend.offsets import Offsets, sum_by_device
from ddjax.backend.purposes import tracing_for
from ddjax.learning import CLASSIFICATION, infer_task
from ddjax.learning.sealing import is_private
from ddjax.types import Algorithm, Info, Problem, working_dtype

# A device is a suspect if its smoothed private loss is more than this many times the loss at the start.
FACTOR = 30.0  # healthy runs stay far below this factor, except on a few odd examples, and broken runs exceed it
_TYPICAL_FACTOR = 2.0  # the same for the loss on typical examples, which confirms the suspicion
_DECAY = 0.95  # decay of the moving average per optimizer step, so that one bad minibatch does not count as divergence
_EXAMPLES = 16  # private examples, from all devices, on which the models are evaluated
_ODD_EXAMPLES = 2  # those of them with the largest losses, which do not count against a suspect


class DivergenceMonitor(NamedTuple):
    """Divergence monitor, which compares moving averages of the devices' private losses with their initial losses.

    A device is a suspect if `level > 30 · start`. `start` is the larger of two losses. The first is the loss of the
    device's initial model on a sample of all devices' private examples. The second is the loss of a trivial prediction
    (uniform probabilities, or zeros in regression) on the device's own examples. Neither loss depends on the length of
    a run, or on where the run is interrupted. With a user's loss, only a loss that is not finite counts as divergence.
    Under differential privacy, the private losses have no noise, and do not count at all.

    One odd example can make a suspect of a device with few examples. The loop over rounds therefore pauses, and `judge`
    decides by the suspect's model.

    Attributes:
      level: `[N]` moving average of the training loss on private data, over about twenty optimizer steps. Its initial
        value is `start`. All levels stay as they are while there is a suspect.
      start: `[N]` initial loss; infinite if monitoring is disabled.
      delay: `[]` rounds that have run since there was a suspect, because the loop pauses only between blocks.
    """

    level: jax.Array
    start: jax.Array
    delay: Any = np.int32(0)

    def follow(self, info: Info) -> DivergenceMonitor:
        """Return the monitor, updated with the losses of one more round."""
        decay = _DECAY ** info.steps.astype(self.level.dtype)
        loss = info.loss / jnp.maximum(info.steps, 1)
        is_waiting = self.suspects.any()
        level = jnp.where(is_waiting, self.level, decay * self.level + (1 - decay) * loss)
        return self._replace(level=level, delay=self.delay + is_waiting)

    @property
    def suspects(self) -> jax.Array:
        """Whether the training loss of each device suggests that it has diverged, `[N]`."""
        return self.level > FACTOR * self.start

    def judge(self, losses: jax.Array, failed: jax.Array) -> tuple[DivergenceMonitor, jax.Array]:
        """Return the monitor with which the run continues, and the devices `[N]` that have diverged.

        A suspect has diverged if its model is bad on typical examples too, or if the losses of most devices have
        grown. Otherwise, its present level becomes its `start`.

        Args:
          losses: `[N]` the result of `measure_typical_losses`.
          failed: `[N]` the devices whose loss is not finite.
        """
        limit = _TYPICAL_FACTOR * jnp.median(self.start)
        have_most_grown = jnp.quantile(self.level, 0.5, method="lower") > limit
        is_bad = ~(losses <= limit) | have_most_grown | failed.any()
        diverged = (self.suspects & is_bad) | (failed & (self.delay == 0))
        is_healthy = ~diverged.any()
        start = jnp.where(self.suspects & is_healthy, self.level, self.start)
        return self._replace(start=start, delay=jnp.where(is_healthy, 0, self.delay)), diverged


def sample_private_rows(counts: Any, indices: Any) -> Any:
    """Return 16 rows of the data, evenly spaced among all private examples; the arrays may be NumPy's or JAX's."""
    total = counts.sum()
    sample_size = total.clip(max=_EXAMPLES)
    number = np.arange(_EXAMPLES) % sample_size * (total // sample_size)
    before = counts.cumsum() <= number[:, None]
    return indices[before.sum(1), number - (before * counts).sum(1)]


def _compute_losses(algorithm: Algorithm, state: Any, problem: Problem, rows: jax.Array) -> tuple[jax.Array, int]:
    """Return the loss `[N, 16]` of each device's model on these rows, and the number of outputs."""
    task = infer_task(problem.y)
    with tracing_for("evaluation"):
        s = algorithm.predict(state, problem.x[rows])
    outputs = jnp.log(jnp.maximum(s, jnp.finfo(s.dtype).tiny)) if task is CLASSIFICATION else s
    return jax.vmap(task.loss, (0, None))(outputs, problem.y[rows]), s.shape[-1]


def _is_unmonitored(algorithm: Algorithm, problem: Problem) -> bool:
    """Return whether the losses are private, or a user's, which may be negative or start near 0."""
    population = algorithm.extras.get("population")
    return bool(population and population.groups[0].learner.has_own_loss) or is_private(algorithm, problem)


def measure_typical_losses(algorithm: Algorithm, state: Any, problem: Problem, rows: jax.Array) -> jax.Array:
    """Return the mean loss `[N]` of each device's model on the `rows` of `sample_private_rows`, without odd ones."""
    if _is_unmonitored(algorithm, problem):
        return jnp.zeros(len(problem.private_counts))
    losses, _ = _compute_losses(algorithm, state, problem, rows)
    return jnp.sort(losses)[:, :-_ODD_EXAMPLES].mean(1)


def init_divergence_monitor(algorithm: Algorithm, state: Any, problem: Problem, rows: jax.Array) -> DivergenceMonitor:
    """Initialize the divergence monitor before the first round; `rows` come from `sample_private_rows`."""
    dtype = working_dtype()
    if _is_unmonitored(algorithm, problem):
        start = jnp.full(len(problem.private_counts), jnp.inf, dtype)
        return DivergenceMonitor(jnp.zeros_like(start), start)
    losses, outputs = _compute_losses(algorithm, state, problem, rows)
    is_classification = infer_task(problem.y) is CLASSIFICATION
    baseline = math.log(outputs) if is_classification else _measure_loss_of_zeros(problem, outputs)
    start = jnp.maximum(losses.mean(-1), baseline).astype(dtype)
    return DivergenceMonitor(start, start)


def _measure_loss_of_zeros(problem: Problem, outputs: int) -> jax.Array:
    """Return the mean loss `[N]` of the prediction 0 on each device's examples."""
    counts, indices = problem.private_counts, problem.private_indices
    zeros = jnp.zeros((1, outputs))  # one row: with one per example, XLA would fold a large constant
    measure = jax.vmap(lambda y: infer_task(problem.y).loss(zeros, y[None])[0])
    if isinstance(indices, Offsets):
        return sum_by_device(measure(problem.y[:]), indices) / jnp.maximum(counts, 1)
    counted = jnp.arange(indices.shape[1]) < counts[:, None]
    return jnp.where(counted, jax.vmap(measure)(problem.y[indices]), 0).sum(-1) / jnp.maximum(counts, 1)
