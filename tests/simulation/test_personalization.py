"""Personal models after the last round, against a loop in which each device goes on alone."""

import jax
import numpy as np
import pytest
from testlib.loops import drawn_batches, joined, step_on
from testlib.small import DEVICES, close, make_learners, small_problem

import ddjax
from ddjax.errors import InputError
from ddjax.simulation.personal import personalize


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("make", [ddjax.fedavg, ddjax.local])
def test_devices_go_on_from_their_models_or_from_the_servers(make):
    problem, population, key, steps = small_problem(), make_learners(local_steps=2), jax.random.key(5), 3
    state = make(population).init(jax.random.key(3), problem)
    devices = jax.jit(lambda: personalize(population, key, state, problem, steps))()
    server = make is ddjax.fedavg
    models = [joined(state.params)] * DEVICES if server else list(joined(state.devices[0].params))
    for n, batches in enumerate(drawn_batches(key, problem, steps)):
        for rows in batches:
            models[n] = step_on(problem)(models[n], rows)
    close(joined(devices[0].params), np.array(models), 1e-4)


def test_a_state_without_models_is_refused():
    problem, population = small_problem(), make_learners()
    state = ddjax.corlsr(population, distillation_weight=1.0).init(jax.random.key(0), problem)
    with pytest.raises(InputError, match="needs an algorithm whose state has `devices`"):
        personalize(population, jax.random.key(0), state, problem, 1)
