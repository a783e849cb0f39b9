"""IFCA with given weights."""

import jax
from testlib.low_rank import OnlyB
from testlib.tiny_runs import base_settings

from ddjax.experiments import build


def train(until, **keywords):
    simulation, key = build(**keywords).simulation, jax.random.key(0)
    return simulation.advance(key, simulation.init(key), simulation.zeros(), until)[0]


def test_ifca_separates_models_with_given_weights():
    state = train(0, **base_settings("ifca", models=OnlyB))
    assert 0 < abs(state.server["lora_b"][0] - state.params["lora_b"]).max() < 0.1
