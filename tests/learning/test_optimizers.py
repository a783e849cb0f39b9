"""The optimizers that have names, and their schedules."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from testlib.small import close, jit, rounds

from ddjax.learning import OPTIMIZERS

pytestmark = pytest.mark.second_tier("training")


def test_learning_rate_schedule_counts_rounds_not_steps():
    from ddjax.experiments import Settings, build

    settings = Settings(algorithm="local", devices=4, models="linear", local_steps=2, rounds=4, learning_rate=0.15)
    falling = build(dataclasses.replace(settings, learning_rate_schedule="inverse_time:1", learning_rate=0.3))
    _, (_, first, second) = rounds(falling.algorithm, falling.problem, 2)
    plain = build(settings)  # the step size of round 1, 0.3 / (1 + 1)
    start = jit(plain.algorithm.init)(jax.random.key(3), plain.problem)
    device = start.devices[0]._replace(params=first.devices[0].params)
    state, _ = rounds(plain.algorithm, plain.problem, 1, state=start._replace(round=first.round, devices=(device,)))
    close(state.devices[0].params, second.devices[0].params, 1e-6)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_every_optimizer_by_name_takes_a_schedule_and_keeps_its_state_shapes(name):
    params = {"kernel": jnp.ones((3, 4)), "bias": jnp.ones(4)}
    built = OPTIMIZERS[name].build(lambda count: 0.01 / (1 + count))
    state = jit(built.init)(params)
    updates, after = jax.jit(built.update)(params, state, params)
    assert jax.tree.map(jnp.shape, after) == jax.tree.map(jnp.shape, state)
    assert any(np.asarray(update).any() for update in jax.tree.leaves(updates))
