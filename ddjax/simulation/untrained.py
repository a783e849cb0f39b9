"""Dry runs: rounds without training, which give the cost of a run in bytes, time and energy."""

import itertools
import operator
from typing import Any

import jax
import jax.numpy as jnp
from jax import export

from ddjax.backend import unstable
from ddjax.backend.keys import convert_to_threefry
from ddjax.errors import InputError
from ddjax.learning.sealing import HELD_OUT, unseal_problem
from ddjax.simulation.simulation import Simulation
from ddjax.stacked import tree_shapes
from ddjax.types import Algorithm, Info, Problem


def dry_run_simulation(simulation: Simulation) -> Simulation:
    """Return a simulation that counts the same messages and optimizer steps as `simulation`, but does not train.

    Dead-code elimination keeps only the part of a round that determines the counts of messages and steps. The
    evaluations of the returned simulation report the steps, bytes, time and energy of a real run, but their scores are
    meaningless.

    Args:
      simulation: simulation on a mesh of one accelerator.

    Raises:
      InputError: if the message counts depend on learned values, and so cannot be computed without training.
    """
    if simulation.problem.timing is not None:
        raise InputError("simulated time decides its messages")
    traced, shapes = simulation.traced, simulation.shapes.state
    _, info = traced.out_info
    leaves, structure = jax.tree.flatten(shapes)
    counts, counts_structure = jax.tree.flatten(
        (info.steps, info.messages, info.operations if simulation.timing else ())
    )
    first = len(leaves) + 2  # in the outputs of a round, the counts follow the state and the two losses
    train = unstable.jaxpr_as_fun(traced.jaxpr)
    inputs = jax.tree.leaves(traced.in_avals)

    def counting(needed: list[bool]) -> tuple[export.Exported, list[bool]]:
        """Export a round that computes only the step and message counts and the state leaves marked in `needed`.

        Also return a mask of the state leaves that this reduced round reads.
        """

        def count(*values: jax.Array) -> tuple[list[jax.Array], list[jax.Array]]:
            results = train(*values)
            return list(itertools.compress(results, needed)), results[first : first + len(counts)]

        program = export.export(jax.jit(count))(*inputs)  # drops what the results do not depend on
        return program, [number in program.module_kept_var_idx for number in range(1, len(leaves) + 1)]

    needed = [leaf is shapes.round for leaf in leaves]
    program, reads = counting(needed)
    # What a round reads must be computed, too.
    while (union := list(map(operator.or_, needed, reads, strict=True))) != needed:
        needed = union
        program, reads = counting(needed)
    if any(need and jnp.issubdtype(leaf.dtype, jnp.inexact) for need, leaf in zip(needed, leaves, strict=True)):
        raise InputError("its messages depend on what the devices learn")
    algorithm = simulation.algorithm
    test_shapes = tree_shapes({name: getattr(simulation.problem, name) for name in HELD_OUT})

    def init(key: jax.Array, problem: Problem) -> Any:
        """Return the initial state, with `None` for the leaves on which the step and message counts do not depend."""
        parts = zip(jax.tree.leaves(algorithm.init(key, problem)), needed, strict=True)
        return jax.tree.unflatten(structure, [leaf if need else None for leaf, need in parts])

    def round(key: jax.Array, state: Any, problem: Problem) -> tuple[Any, Info]:
        values, rest = jax.tree.flatten(state)
        present = iter(values)
        state_leaves = [
            next(present) if need else jnp.zeros(leaf.shape, leaf.dtype)
            for need, leaf in zip(needed, leaves, strict=True)
        ]
        noise_key = None if problem.protection is None else convert_to_threefry(key)  # which no count reads
        # The exported round ignores the test sets, but they are among its inputs.
        test_sets = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, leaf.dtype), test_shapes)
        data = jax.tree.leaves((unseal_problem(problem)._replace(**test_sets), simulation.hyperparameters, noise_key))
        values, counted = program.call(key, *state_leaves, *data)
        zeros = jnp.zeros(info.loss.shape, info.loss.dtype)
        return jax.tree.unflatten(rest, values), Info(zeros, zeros, *jax.tree.unflatten(counts_structure, counted))

    def predict(_: Any, x: jax.Array) -> jax.Array:
        decisions = jax.eval_shape(algorithm.predict, shapes, x)
        return jnp.zeros(decisions.shape, decisions.dtype)

    state = jax.tree.unflatten(structure, [leaf if need else None for leaf, need in zip(leaves, needed, strict=True)])
    extras = {name: value for name, value in algorithm.extras.items() if name == "population"}  # which names the scores
    return simulation.with_algorithm(Algorithm(init, round, predict, algorithm.message_bytes, extras=extras), state)
