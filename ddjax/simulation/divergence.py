"""Detection of runs that have diverged although their losses are still finite."""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend.purposes import tracing_for
from ddjax.learning import CLASSIFICATION, infer_task
from ddjax.learning.sealing import is_private
from ddjax.types import Algorithm, Info, Problem, working_dtype

# A device has diverged if its smoothed private loss is more than this many times the loss at the start.
FACTOR = 30.0  # healthy runs stay far below this factor, and broken runs exceed it
_DECAY = 0.95  # decay of the moving average per optimizer step, so that one bad minibatch does not count as divergence
_EXAMPLES = 16  # private examples, from all devices, on which the models are evaluated before the first round


class DivergenceMonitor(NamedTuple):
    """Divergence monitor, which compares moving averages of the devices' private losses with their initial losses.

    A device has diverged if `level > 30 · start`. `start` is the larger of two losses. The first is the loss of the
    device's initial model on a sample of all devices' private examples. The second is the loss of a trivial prediction
    (uniform probabilities, or zeros in regression) on the device's own examples. Neither loss depends on the length of
    a run, or on where the run is interrupted. With a user's loss, only a loss that is not finite counts as divergence.

    Attributes:
      level: `[N]` moving average of the training loss on private data, over about twenty optimizer steps. Its initial
        value is `start`.
      start: `[N]` initial loss; infinite if monitoring is disabled.
    """

    level: jax.Array
    start: jax.Array

    def follow(self, info: Info) -> DivergenceMonitor:
        """Return the monitor, updated with the losses of one more round."""
        decay = _DECAY ** info.steps.astype(self.level.dtype)
        loss = info.loss / jnp.maximum(info.steps, 1)
        return self._replace(level=decay * self.level + (1 - decay) * loss)

    @property
    def diverged(self) -> jax.Array:
        """Whether each device has diverged, `[N]`."""
        return self.level > FACTOR * self.start


def sample_private_rows(counts: Any, indices: Any) -> Any:
    """Return 16 rows of the data, evenly spaced among all private examples; the arrays may be NumPy's or JAX's."""
    total = counts.sum()
    sample_size = total.clip(max=_EXAMPLES)
    number = np.arange(_EXAMPLES) % sample_size * (total // sample_size)
    before = counts.cumsum() <= number[:, None]
    return indices[before.sum(1), number - (before * counts).sum(1)]


def init_divergence_monitor(algorithm: Algorithm, state: Any, problem: Problem, rows: jax.Array) -> DivergenceMonitor:
    """Initialize the divergence monitor before the first round; `rows` come from `sample_private_rows`."""
    task = infer_task(problem.y)
    dtype = working_dtype()
    population = algorithm.extras.get("population")
    has_own_loss = population and population.groups[0].learner.has_own_loss  # which may be negative, or start near 0
    if has_own_loss or is_private(algorithm, problem):
        start = jnp.full(len(problem.private_counts), jnp.inf, dtype)
        return DivergenceMonitor(jnp.zeros_like(start), start)
    with tracing_for("evaluation"):
        s = algorithm.predict(state, problem.x[rows])
    outputs = jnp.log(jnp.maximum(s, jnp.finfo(s.dtype).tiny)) if task is CLASSIFICATION else s
    model_loss = jax.vmap(task.loss, (0, None))(outputs, problem.y[rows]).mean(-1)

    if task is CLASSIFICATION:
        start = jnp.maximum(model_loss, math.log(s.shape[-1])).astype(dtype)
        return DivergenceMonitor(start, start)
    counts, indices = problem.private_counts, problem.private_indices
    zeros = jnp.zeros((1, s.shape[-1]), dtype)  # one row: with one per example, XLA would fold a large constant
    uninformed = jax.vmap(jax.vmap(lambda y: task.loss(zeros, y[None])[0]))(problem.y[indices])
    counted = jnp.arange(indices.shape[1]) < counts[:, None]
    baseline = jnp.where(counted, uninformed, 0).sum(-1) / jnp.maximum(counts, 1)
    start = jnp.maximum(model_loss, baseline).astype(dtype)
    return DivergenceMonitor(start, start)
