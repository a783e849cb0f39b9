"""The devices' losses and gradients in one round of a method, as functions of flat arrays."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.backend.exchange import put_rows, take_rows
from ddjax.learning import Population
from ddjax.learning.gradients import compute_chosen_gradients, compute_gradients, draw_positions
from ddjax.stacked import expand_like, fill_missing, flatten_stacked, subtract, unflatten_stacked
from ddjax.types import Problem, PyTree


class Sampling(NamedTuple):
    """What a method knows about the examples before it is traced; `Operations` has properties of these names."""

    max_examples: int
    batch_size: int
    deterministic: bool


class Query(NamedTuple):
    """Which gradients to compute.

    Attributes:
      draw: number of the minibatch within the round.
      full: whether all examples replace that minibatch.
      positions: `[N, K, B]` chosen examples of `K` minibatches per device, which replace it; or `None`.
      needed: `[N, K]` bool, the gradients that are not set to zero; `None` for all.
      ids: indices of the devices that include those `needed`.
    """

    draw: Any
    full: bool
    positions: Any
    needed: Any
    ids: Any


class Answer(NamedTuple):
    """Gradients `[N, K, P]`, losses `[N, K]` with and without the penalties, and the new running statistics."""

    gradients: jax.Array
    values: jax.Array
    losses: jax.Array
    params: PyTree


class Oracle:
    """Source of minibatches for devices with `counts` `[N]` examples; its gradients only have the right shapes."""

    def __init__(self, sampling: Sampling, counts: jax.Array, key: jax.Array):
        self.sampling = sampling
        self.counts = counts
        self.key = key

    def draw(self, draw: Any, batch_size: int, epoch: bool) -> jax.Array:
        """Draw positions of examples, as `draw_positions` does."""
        return draw_positions(self.key, self.counts, self.sampling.max_examples, batch_size, draw, epoch)

    def __call__(self, x: jax.Array, params: PyTree, query: Query) -> Answer:
        """Answer a query at the points `x` `[N, P]`; `params` has the running statistics."""
        losses = jnp.zeros((len(x), 1 if query.positions is None else query.positions.shape[1]))
        return Answer(jnp.zeros((*losses.shape, x.shape[1])), losses, losses, params)


class ModelOracle(Oracle):
    """The oracle of a population's models on a problem."""

    def __init__(self, population: Population, problem: Problem, key: jax.Array):
        super().__init__(describe_sampling(population, problem), problem.private_counts, key)
        self._population, self._problem = population, problem

    def __call__(self, x: jax.Array, params: PyTree, query: Query) -> Answer:
        """Compute only the devices `query.ids`."""
        learner, (draw, full, positions, needed, ids) = self._population.groups[0].learner, query

        def expand(leaf: jax.Array) -> jax.Array:
            """Give all devices a row, which is zero unless it is needed."""
            if not isinstance(ids, slice):
                leaf = put_rows(jnp.zeros((len(x), *leaf.shape[1:]), leaf.dtype), ids, leaf)
            return leaf if needed is None else jnp.where(expand_like(needed, leaf), leaf, 0)

        points = take_rows(insert_parameters(self._population, x, params), ids)
        arguments = self._population, self.key, points, self._problem, draw
        if positions is None:
            gradients, losses = jax.tree.map(lambda leaf: leaf[:, None], compute_gradients(*arguments, full, ids))
        else:
            gradients, losses = compute_chosen_gradients(*arguments, positions[ids], ids)
        values = losses + jax.vmap(learner.penalty)(points)[:, None]
        gradients, values, losses = jax.tree.map(expand, (gradients, values, losses))
        if losses.shape[1] == 1:  # single examples have no useful batch statistics
            # The "gradient" of a running statistic is its change.
            changed = subtract(params, jax.tree.map(lambda leaf: leaf[:, 0], gradients))
            params = fill_missing(learner.trained(params), changed)
        return Answer(jax.vmap(flatten_stacked)(learner.trained(gradients)), values, losses, params)


def describe_sampling(population: Population, problem: Problem) -> Sampling:
    """Return the `Sampling` of a run."""
    is_random = population.batch_size or population.groups[0].learner.is_random
    return Sampling(problem.private_indices.shape[1], population.batch_size, not is_random)


def insert_parameters(population: Population, x: jax.Array, params: PyTree) -> PyTree:
    """Return the stacked `params` with the trainable parameters `x` `[N, P]`."""
    return fill_missing(unflatten_stacked(x, population.groups[0].learner.trained(params)), params)
