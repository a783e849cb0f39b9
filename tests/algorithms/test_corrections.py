"""FedAdagrad, FFA-LoRA, AD-PSGD and IFCA do what their authors run, and earlier sweeps continue."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from testlib.tiny_runs import base_settings

import ddjax
from ddjax.experiments import build
from ddjax.experiments.options import resolution
from ddjax.learning.optimizers import build_server_optimizer

FROZEN = np.random.default_rng(0).normal(size=(16, 2)).astype("float32") / 4


def train(until, **keywords):
    simulation, key = build(**keywords).simulation, jax.random.key(0)
    return simulation.advance(key, simulation.init(key), simulation.zeros(), until)[0]


def test_fedadagrad_adds_tau_to_the_root():
    optimizer = build_server_optimizer("adagrad", 0.1, 0.9, 1e-3)
    state, squares = optimizer.init(jnp.zeros(1)), 0
    for gradient in (1e-3, -4e-3):
        step, state = optimizer.update(jnp.full(1, gradient), state)
        squares += gradient**2
        assert step[0] == pytest.approx(-0.1 * gradient / (squares**0.5 + 1e-3), rel=1e-5)


class OnlyB(nnx.Module):
    def __init__(self, rngs):
        self.lora_b = nnx.Param(jnp.ones((2, 3)) * jnp.arange(3))

    def __call__(self, x):
        return x.reshape(len(x), -1) @ (self.lora_a[...] if hasattr(self, "lora_a") else FROZEN) @ self.lora_b[...]


class BothMatrices(OnlyB):
    def __init__(self, rngs):
        super().__init__(rngs)
        self.lora_a = nnx.Param(jnp.asarray(FROZEN))


def test_ffa_lora_treats_its_frozen_matrix_as_a_constant():
    frozen, constant = (
        train(2, **base_settings(algorithm, models=model, sam_radius=0.5)).params["lora_b"]
        for algorithm, model in (("ffa_lora", BothMatrices), ("fedavg", OnlyB))
    )
    np.testing.assert_allclose(frozen, constant, atol=1e-5)


class Normalized(nnx.Module):
    def __init__(self, rngs):
        self.norm, self.out = nnx.BatchNorm(16, momentum=0.5, rngs=rngs), nnx.Linear(16, 3, rngs=rngs)

    def __call__(self, x):
        return self.out(self.norm(x.reshape(len(x), -1) / 100))


def test_ad_psgd_keeps_variances_positive():
    """The variance falls from 1 to nearly 0 in a job, so adding this change to an average would make it negative."""
    experiment = build(**base_settings("ad_psgd", models=Normalized, local_steps=20, eval_every=1))
    lowest = [float(snapshot.state.devices[0].params["norm"]["var"].min()) for snapshot, _ in experiment.iterate()]
    assert min(lowest) > 0
    assert lowest[-1] < 0.1


def test_ifca_separates_models_with_given_weights():
    state = train(0, **base_settings("ifca", models=OnlyB))
    assert 0 < abs(state.server["lora_b"][0] - state.params["lora_b"]).max() < 0.1


@pytest.mark.slow
def test_a_sweep_that_listed_an_idle_activation_continues(tmp_path, monkeypatch):
    keywords = base_settings("local", activation=["relu", "tanh"], sweep_dir=tmp_path, verbose=False)
    with monkeypatch.context() as patch:
        patch.setattr(resolution, "_applies_activation", lambda model: True)
        before = ddjax.sweep(**keywords)
    assert ddjax.sweep(**keywords).equals(before)
    assert len(json.loads((tmp_path / "sweep.json").read_text())["cells"]) == 2
