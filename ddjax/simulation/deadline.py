"""Deadlines and over-selection: a synchronous server that stops waiting for slow devices."""

import dataclasses
import math
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.algorithms import events
from ddjax.algorithms.fedavg import draw_clients
from ddjax.errors import InputError, check_number
from ddjax.learning import Population, round_keys
from ddjax.networks import Faulty
from ddjax.simulation.selection import extend_state
from ddjax.types import Algorithm, Info, Problem


def with_deadline(
    algorithm: Algorithm, population: Population, drawn: int, awaited: int, seconds: float = math.inf
) -> Algorithm:
    """Wrap an algorithm so that its server ends a round at a deadline, or when enough devices have answered.

    The server ignores all later answers (Bonawitz et al., MLSys 2019). A late device still completes its job, and the
    job's traffic and energy are counted. The device can nevertheless be drawn again in the next round. The server sends
    uncompressed models, because a late device may have missed the previous model. `Problem.timing` gives the speeds of
    the devices.

    Args:
      algorithm: must draw its clients with `fedavg.draw_clients`. Its state gets the additional field `activity`.
      population: the devices.
      drawn: number of devices that the algorithm draws in a round.
      awaited: number of answers after which the round ends; with over-selection, it is below `drawn`.
      seconds: simulated seconds after which the round ends.

    Raises:
      InputError: `Algorithm.check` raises this error if no device is fast enough for the deadline.
    """
    check_number("deadline", seconds, positive=True)

    def as_faulty(problem: Problem) -> Problem:
        return problem if isinstance(problem.network, Faulty) else problem._replace(network=Faulty(problem.network))

    def pace(problem: Problem) -> events.Pace:
        _, up, down = algorithm.message_bytes(as_faulty(problem))
        timing = problem.timing
        passes = algorithm.extras.get("passes", 1)
        if timing and passes > 1:
            problem = problem._replace(timing=dataclasses.replace(timing, step=passes * timing.step))
        return events.Pace(population, problem, sum(down.values()), sum(up.values()))

    def init(key: jax.Array, problem: Problem) -> Any:
        return extend_state(algorithm.init(key, problem), activity=events.start_activity(population.size))

    def round(key: jax.Array, state: Any, problem: Problem) -> tuple[Any, Info]:
        keys = round_keys(key)
        network = as_faulty(problem).network
        size = population.size
        ids = jnp.arange(size, dtype=jnp.int32)[draw_clients(keys.mix, size, drawn, problem)]
        jobs = pace(problem).begin_first(jax.random.fold_in(keys.graph, size + 3), ids)
        present = jnp.ones(size, bool) if network.present is None else network.present
        answers = network.at_round(keys.graph, state.round).reached[ids]
        arrivals = jnp.where(answers, jobs.end, jnp.inf)
        order = jnp.argsort(arrivals, stable=True)
        on_time = answers & (jnp.argsort(order) < awaited) & (arrivals <= seconds)
        duration = jnp.minimum(arrivals[order[awaited - 1]], seconds)
        duration = jnp.where(jnp.isfinite(duration), duration, jnp.where(answers, arrivals, 0).max())
        late = jnp.zeros(size, bool).at[ids].set(answers & ~on_time)
        after, info = algorithm.round(
            key, state, problem._replace(network=dataclasses.replace(network, present=present & ~late))
        )
        up = {kind: counts + late for kind, counts in info.messages.up.items()}
        activity = state.activity.record(jobs, duration, jnp.zeros_like(ids), answers, on_time)
        return extend_state(after, activity=activity), info._replace(messages=info.messages._replace(up=up))

    def check(problem: Problem) -> None:
        algorithm.check(problem)
        ids = jnp.arange(population.size)
        fastest = float(pace(problem).begin(ids, jnp.zeros(len(ids)), 0, 0).end.min())
        if fastest > seconds:
            raise InputError(
                f"no device meets the deadline of {seconds:g} s, because the fastest needs {fastest:.3g} s"
            )

    return algorithm._replace(
        init=init,
        round=round,
        message_bytes=lambda problem: algorithm.message_bytes(as_faulty(problem)),
        check=check,
        extras={**algorithm.extras, "shared": (*algorithm.extras.get("shared", ()), "activity")},
    )
