"""Second-order analysis of the final parameters of the devices of a run."""

from collections.abc import Callable
from typing import Any

import jax

from ddjax.learning import Population
from ddjax.learning.draws import pad_with_own_example
from ddjax.theory.convergence import measure_averaging, measure_distillation, private_example_mask
from ddjax.theory.endpoint import EndPoint, classify_stationary_point
from ddjax.types import Problem, PyTree


def examine_devices(
    population: Population, state: Any, problem: Problem, measure: Callable, devices: int
) -> list[EndPoint]:
    """Classify the final parameters of the devices as minima or saddle points.

    Args:
      population: the devices' models and loss functions, as used in training.
      state: last state of the run.
      problem: problem from which the devices learn.
      measure: function that computed the run's convergence metrics. It determines which loss is examined. For
        `measure_distillation`, this loss is `L_n(·; z̄)` of each device, with the average soft decision `z̄` held fixed
        as its target. For `measure_local_training`, it is the private loss of each device. For `measure_averaging`, it
        is the mean private loss `F`, examined once, at the average parameters `θ̄`.
      devices: number of devices to examine, starting with the first.

    Returns:
      One `EndPoint` per device; a single `EndPoint` for `measure_averaging`.

    Examples:
      >>> state = ddjax.local(population).init(jax.random.key(0), problem)
      >>> points = examination.examine_devices(population, state, problem, convergence.measure_local_training, 2)
      >>> [point.verdict for point in points]  # the devices have not learned yet
      ['undecided', 'undecided']
    """
    weights = private_example_mask(problem)

    def batch(n: Any) -> tuple:
        indices = pad_with_own_example(problem.private_indices[n], problem.private_counts[n])
        labels = problem.y[indices]
        return problem.x[indices], labels, weights[n], (labels, weights[n])

    if measure is measure_averaging:

        def loss(params: PyTree, batches: tuple) -> jax.Array:
            return jax.vmap(population.groups[0].learner.objective, (None, 0))(params, batches).mean()

        mean = jax.tree.map(lambda leaf: leaf.mean(0), state.devices[0].params)
        return [classify_stationary_point(loss, mean, batch(slice(None)))]
    target: tuple = ()
    if measure is measure_distillation:
        reference = problem.reference[:]
        target = reference, population.predict(state.devices, reference).mean(0)
    points: list[EndPoint] = []
    start = 0
    for group, stacked in zip(population.groups, state.devices, strict=True):
        for n in range(min(group.size, devices - start)):
            params = jax.tree.map(lambda leaf, n=n: leaf[n], stacked.params)
            objective = group.learner.objective
            points.append(classify_stationary_point(objective, params, batch(start + n), *target))
        start += group.size
    return points
