"""Checks of an algorithm."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ddjax.backend import sharding
from ddjax.backend.unstable import open_program
from ddjax.learning import Group, Population, supervised_learner
from ddjax.models import build_model
from ddjax.simulation import Simulation
from ddjax.testing.base import assert_float64, assert_same_shapes, assert_trees_close, check_traffic, small_problem
from ddjax.types import Algorithm, Problem

_DEVICES, _ROUNDS = 4, 4


def check_algorithm(
    make: Callable[[Population], Algorithm],
    *,
    topology: str = "ring",
    stochastic: str = "doubly",
    loop: Callable[[Problem, Any, list[jax.Array]], Any] | None = None,
    model: str = "linear",
) -> None:
    """Check an algorithm on four devices with small models and labelled data.

    A run must:

    - count its rounds in `state.round`, and keep its state finite (except for the state of a mixer);
    - give the same numbers with and without interruptions, and with and without sharding over several accelerators;
    - keep the structure of its state, and use only float64 in double precision;
    - return predictions of shape `[N, B, K]` (devices, examples, outputs);
    - list the same message types in its message counts and in `message_bytes`;
    - never call back to the host, because such a call can deadlock when the run is sharded.

    Args:
      make: `(population) → Algorithm`. It is called in both single and double precision.
      topology: specification of a topology that the algorithm accepts.
      stochastic: which sums of the mixing matrix must be 1: `column` (each column), `row` (each row), `doubly` (both)
        or `links` (no requirement).
      loop: optional reference implementation, `(problem, initial state, keys) → parameters`. It runs one round per key,
        as a plain loop over devices in NumPy, and returns one stacked pytree for each entry of `state.devices`. The
        algorithm must reach the same parameters.
      model: name of the model of each device.

    Raises:
      AssertionError: a check fails; the message says what is wrong.
      InputError: the algorithm rejects the topology.

    Examples:
      >>> check_algorithm(lambda population: ddjax.dsgd(population, ddjax.weighted_average()))
    """
    problem = small_problem(topology, _DEVICES, stochastic)
    algorithm = make(_small_population(model))
    mesh = sharding.make_device_mesh(jax.devices()[:1])
    simulation = Simulation(algorithm, problem, mesh)
    program = str(open_program(simulation.traced))
    calls = any(word in program for word in ("callback", "debug_print"))
    assert not calls, "a round calls back to the host; move work that cannot be compiled to `start`"
    _check_info(simulation.shapes.totals.info)
    state, totals = _run_with_stops(simulation, [_ROUNDS])
    assert int(state.round) == _ROUNDS, f"state.round is {state.round} after {_ROUNDS} rounds"
    for path, leaf in jax.tree_util.tree_leaves_with_path(state):
        finite = not np.issubdtype(leaf.dtype, np.floating) or np.isfinite(leaf).all()
        assert finite or "mixer" in jax.tree_util.keystr(path), f"state{jax.tree_util.keystr(path)} is not finite"
    interrupted = _run_with_stops(simulation, [1, 3, _ROUNDS])
    jax.tree.map(lambda a, b: np.testing.assert_array_equal(a, b, "a run that was interrupted"), interrupted[0], state)
    check_traffic(totals.info.messages, algorithm.message_bytes(problem), (_DEVICES, _DEVICES), _DEVICES)
    s = np.asarray(algorithm.predict(state, problem.x_test))
    assert s.shape == (_DEVICES, len(problem.x_test), 3), f"predictions have shape {s.shape}, not [N, B, K]"
    if jax.device_count() > 1:
        assert_trees_close(_run_with_stops(Simulation(algorithm, problem), [_ROUNDS])[0], state, "one shard or several")
    with jax.enable_x64(True):
        simulation = Simulation(make(_small_population(model)), small_problem(topology, _DEVICES, stochastic), mesh)
        assert_float64(simulation.init(jax.random.key(3)), "state")
        after = simulation.traced.out_info[0]
        assert_float64(after, "state")
        assert_same_shapes(after, simulation.shapes.state, "the state after a round")
    if loop:
        _check_loop(algorithm, problem, loop)


def _small_population(model: str) -> Population:
    learner = supervised_learner(build_model(model, (5,), 3), optax.sgd(0.1), distillation_weight=2.0)
    return Population([Group(learner, _DEVICES)], batch_size=4)


def _run_with_stops(simulation: Simulation, stops: list[int]) -> tuple[Any, Any]:
    """Run a simulation, pausing after each of the rounds in `stops`.

    Return the final state and the `Totals` of the rounds between the last two stops, as NumPy arrays.
    """
    key = jax.random.key(3)
    state = simulation.init(key)
    totals = None
    for stop in stops:
        state, totals = simulation.advance(key, state, simulation.zeros(), stop)
    simulation.measure(state)
    return jax.tree.map(np.asarray, (state, totals))


def _check_info(info: Any) -> None:
    for name in ("loss", "distillation_loss", "steps"):
        shape = getattr(info, name).shape
        assert shape == (_DEVICES,), f"info.{name} has shape {shape}, not ({_DEVICES},)"
    assert np.issubdtype(info.steps.dtype, np.integer), f"info.steps is {info.steps.dtype}"


def _check_loop(algorithm: Algorithm, problem: Problem, loop: Callable) -> None:
    keys = [jax.random.fold_in(jax.random.key(7), t) for t in range(_ROUNDS)]
    first = state = algorithm.init(jax.random.key(3), problem)
    step = jax.jit(algorithm.round)
    for key in keys:
        state, _ = step(key, state, problem)
    params = [group.params for group in state.devices]
    assert_trees_close(params, jax.tree.map(jnp.asarray, loop(problem, first, keys)), "the plain loop", 1e-4)
