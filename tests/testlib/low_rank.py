"""A model that trains one factor of a low-rank product."""

import jax.numpy as jnp
import numpy as np
from flax import nnx

FROZEN = np.random.default_rng(0).normal(size=(16, 2)).astype("float32") / 4


class OnlyB(nnx.Module):
    def __init__(self, rngs):
        self.lora_b = nnx.Param(jnp.ones((2, 3)) * jnp.arange(3))

    def __call__(self, x):
        return x.reshape(len(x), -1) @ (self.lora_a[...] if hasattr(self, "lora_a") else FROZEN) @ self.lora_b[...]
