"""Padding with which the seeds of a sweep share a program, although their devices differ in size."""

from collections.abc import Iterator
from typing import Any

import jax
import numpy as np

from ddjax.backend.memo import compute_once
from ddjax.backend.unstable import Jaxpr, open_program, walk_equations
from ddjax.experiments.construction.blueprint import Blueprint
from ddjax.experiments.construction.factory import Hyperparameters
from ddjax.networks import Faulty
from ddjax.simulation.faults import with_faults
from ddjax.stacked import tree_shapes
from ddjax.types import Problem

_GROWTH = 16  # ratio of one width to the next; a device seldom holds this many times the mean number of examples


def pad_indices(problem: Problem, blueprint: Blueprint, values: Hyperparameters) -> Problem:
    """Widen `private_indices` to a width that seldom depends on the seed, unless this could change a result."""
    counts = np.asarray(problem.private_counts)
    if np.ptp(counts) <= 1:
        return problem
    if not compute_once((pad_indices, blueprint), lambda: _ignores_padding(problem, blueprint, values)):
        return problem
    width = int(counts.mean())
    while width < counts.max():
        width = min(_GROWTH * width, counts.sum())
    indices = np.asarray(problem.private_indices)
    return problem._replace(private_indices=jax.device_put(np.pad(indices, [(0, 0), (0, width - indices.shape[1])])))


def _ignores_padding(problem: Problem, blueprint: Blueprint, values: Hyperparameters) -> bool:
    """Return whether an algorithm computes the same arrays for a narrow and a wide table of indices.

    This holds for minibatches that are drawn with replacement, but not for epochs or sums over all examples.
    """
    algorithm = blueprint(values)
    population = algorithm.extras["population"]
    if population.local_epochs or not population.batch_size or "start" in algorithm.extras:
        return False
    algorithm = with_faults(algorithm) if isinstance(problem.network, Faulty) else algorithm
    algorithm.check(problem)

    def outline(width: int) -> list[tuple]:
        indices: Any = jax.ShapeDtypeStruct((len(problem.private_indices), width), np.int32)
        trace = jax.make_jaxpr(lambda key, problem: algorithm.round(key, algorithm.init(key, problem), problem))
        shapes = tree_shapes(problem)._replace(private_indices=indices)
        return [*_list_computed_arrays(open_program(trace(jax.random.key(0), shapes)))]

    try:
        return outline(2) == outline(4099)
    except TypeError, ValueError:  # the algorithm needs the true width, or `Simulation` will explain a mistake
        return False


def _list_computed_arrays(program: Jaxpr) -> Iterator[tuple]:
    """Yield the operation, the length of a scan and the shape for each array that does not hold indices."""
    for equation in walk_equations(program):
        results: list[Any] = [variable.aval for variable in equation.outvars]
        name = equation.primitive.name
        length = equation.params.get("length")
        yield from ((name, length, result.shape) for result in results if result.dtype != np.int32)
