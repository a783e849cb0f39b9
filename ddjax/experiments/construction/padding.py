"""Padding with which the seeds of a sweep share a program, although their devices or their graphs differ in size.

Padding changes no result. It is used only if a trace of the algorithm shows that nothing else depends on these sizes.
"""

import dataclasses
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import numpy as np

from ddjax import schedules
from ddjax.backend.eager import abstract_key
from ddjax.backend.memo import compute_once
from ddjax.backend.offsets import Offsets
from ddjax.backend.unstable import Jaxpr, is_literal, open_program, walk_equations
from ddjax.experiments.construction.blueprint import Blueprint
from ddjax.experiments.construction.factory import Hyperparameters
from ddjax.learning.optimizers import has_own_learning_rate
from ddjax.networks import Faulty, Links
from ddjax.networks.links import pad_links
from ddjax.settings.record import Record
from ddjax.simulation.faults import with_faults
from ddjax.stacked import tree_shapes
from ddjax.types import Algorithm, Problem

# Ratio of one width of `private_indices` to the next. A device seldom holds 16 times the mean number of examples, and
# only epochs, which shuffle the whole width, pay for it.
_GROWTH, _EPOCH_GROWTH = 16, 2
_OTHER_WIDTH = 4099


def pad_for_seeds(
    problem: Problem, blueprint: Blueprint, earlier: Sequence[Blueprint], settings: Record, values: Hyperparameters
) -> tuple[Problem, Blueprint]:
    """Return a problem whose shapes seldom depend on the seed, and the blueprint for it.

    Args:
      problem: the problem of a run, on the host.
      blueprint: the source of its algorithm.
      earlier: the sources of earlier runs' programs; if one serves this run, its traces are not repeated.
      settings: the settings of the run.
      values: its hyperparameters.
    """

    def holds(condition: Callable[[Problem, Algorithm], bool], source: Blueprint) -> bool:
        source = next((candidate for candidate in earlier if candidate.serves(source)), source)
        return compute_once((condition, source), lambda: condition(problem, _build(problem, source, values)))

    counts = np.asarray(problem.private_counts)
    is_unequal = np.ptp(counts) > 1
    if is_unequal and _can_pad_epochs(problem, settings):
        width = _round_up_width(counts, _EPOCH_GROWTH)
        if holds(_reads_only_epoch_width, padded := blueprint.pad_epochs(width)):
            blueprint = padded
            problem = _widen_indices(problem, width)
    elif is_unequal and holds(_ignores_width, blueprint):
        problem = _widen_indices(problem, _round_up_width(counts, _GROWTH))
    has_clock = settings.clock or problem.timing is not None  # which lists the links itself
    if not has_clock and _has_irregular_links(problem) and holds(_ignores_added_links, blueprint):
        problem = _pad_network(problem)
    return problem, blueprint


def _build(problem: Problem, blueprint: Blueprint, values: Hyperparameters) -> Algorithm:
    algorithm = blueprint(values)
    algorithm = with_faults(algorithm) if isinstance(problem.network, Faulty) else algorithm
    algorithm.check(problem)
    return algorithm


def _round_up_width(counts: np.ndarray, growth: int) -> int:
    width = int(counts.mean())
    while width < counts.max():
        width = min(growth * width, int(counts.sum()))
    return width


def _widen_indices(problem: Problem, width: int) -> Problem:
    if isinstance(problem.private_indices, Offsets):
        return problem._replace(private_indices=dataclasses.replace(problem.private_indices, width=width))
    indices = np.asarray(problem.private_indices)
    return problem._replace(private_indices=jax.device_put(np.pad(indices, [(0, 0), (0, width - indices.shape[1])])))


def _can_pad_epochs(problem: Problem, settings: Record) -> bool:
    """Return whether a run has epochs, and neither their random order nor its learning rate depends on their width."""
    if not (settings.local_epochs and settings.batch_size) or problem.protection is not None:
        return False
    counts_steps = schedules.is_complete_schedule(settings.learning_rate_schedule)
    if counts_steps or has_own_learning_rate(settings.optimizer):
        return False
    draws_by_position = jax.threefry_partitionable.value and str(abstract_key().dtype) == "key<fry>"
    return draws_by_position and problem.private_indices.shape[1] == np.asarray(problem.private_counts).max()


def _ignores_width(problem: Problem, algorithm: Algorithm) -> bool:
    """Return whether an algorithm computes arrays of the same shapes for a narrow and a wide table of indices.

    This holds for minibatches that are drawn with replacement, but not for epochs or sums over all examples.
    """
    population = algorithm.extras["population"]
    if population.local_epochs or not population.batch_size:
        return False
    return _has_equal_outlines(problem, algorithm, 2, _list_computed_arrays)


def _reads_only_epoch_width(problem: Problem, algorithm: Algorithm) -> bool:
    """Return whether only `Population.train_group` reads the table of indices, which it cuts to its own width."""
    return _has_equal_outlines(problem, algorithm, algorithm.extras["population"]._epoch_width, _list_operations)


def _has_equal_outlines(
    problem: Problem, algorithm: Algorithm, width: int, outline: Callable[[Jaxpr], Iterator[tuple]]
) -> bool:
    def trace_outline(width: int) -> list[tuple]:
        indices: Any = jax.ShapeDtypeStruct((len(problem.private_indices), width), np.int32)
        trace = jax.make_jaxpr(lambda key, problem: algorithm.round(key, algorithm.init(key, problem), problem))
        return [*outline(open_program(trace(abstract_key(), tree_shapes(problem)._replace(private_indices=indices))))]

    if "start" in algorithm.extras:  # which is not traced
        return False
    try:
        return trace_outline(width + 1) == trace_outline(width + _OTHER_WIDTH)
    except TypeError, ValueError:  # the algorithm needs the true width, or `Simulation` will explain a mistake
        return False


def _list_computed_arrays(program: Jaxpr) -> Iterator[tuple]:
    """Yield the operation, the length of a scan and the shape for each array that does not hold indices."""
    for equation in walk_equations(program):
        results: list[Any] = [variable.aval for variable in equation.outvars]
        name = equation.primitive.name
        length = equation.params.get("length")
        yield from ((name, length, result.shape) for result in results if result.dtype != np.int32)


def _list_operations(program: Jaxpr) -> Iterator[tuple]:
    """Yield each operation with the length of a scan, its literal operands and the shapes of its results."""
    for equation in walk_equations(program):
        operands: list[Any] = [*equation.invars]
        results: list[Any] = [variable.aval for variable in equation.outvars]
        literals = [str(operand.val) for operand in operands if is_literal(operand)]
        yield equation.primitive.name, equation.params.get("length"), literals, [result.shape for result in results]


def _has_irregular_links(problem: Problem) -> bool:
    """Return whether the graph is fixed and sparse, with unequal degrees and without a rate per link."""
    network = problem.network
    if isinstance(network, Faulty) and network.link_rates is None:
        network = network.inner
    return isinstance(network, Links) and pad_links(network) is not network


def _pad_network(problem: Problem) -> Problem:
    network: Any = problem.network
    if isinstance(network, Faulty):
        inner: Any = network.inner
        return problem._replace(network=dataclasses.replace(network, inner=pad_links(inner)))
    return problem._replace(network=pad_links(network))


def _ignores_added_links(problem: Problem, algorithm: Algorithm) -> bool:
    """Return whether an algorithm keeps nothing per link, and no mixer looks at the padded list of a device's links."""
    if any(mixer.traits & {"by_link", "compares"} for mixer in algorithm.mixers.values()):
        return False

    def infer_state(problem: Problem) -> Any:
        return jax.eval_shape(algorithm.init, abstract_key(), tree_shapes(problem))

    return infer_state(problem) == infer_state(_pad_network(problem))
