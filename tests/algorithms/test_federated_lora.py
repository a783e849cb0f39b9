"""FFA-LoRA against a model whose frozen matrix is a constant."""

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from testlib.low_rank import FROZEN, OnlyB
from testlib.tiny_runs import base_settings

from ddjax.experiments import build


def train(until, **keywords):
    simulation, key = build(**keywords).simulation, jax.random.key(0)
    return simulation.advance(key, simulation.init(key), simulation.zeros(), until)[0]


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
