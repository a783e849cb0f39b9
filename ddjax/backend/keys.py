"""The random key of a run, made and placed with as few compilations as possible."""

import jax
import numpy as np

from ddjax.backend import sharding


def make_key(seed: int) -> jax.Array:
    """Return `jax.random.key(seed)`, which would compile a further program only to copy the seed."""
    return jax.random.key(jax.device_put(np.int64(seed)))


def place_key(key: jax.Array, mesh: jax.sharding.Mesh) -> jax.Array:
    """Put a PRNG key on every accelerator of a mesh."""
    replicated = sharding.replicated_sharding(mesh)
    if getattr(key, "sharding", None) == replicated and not key.shape:
        return key
    bits = sharding.place_on_mesh(np.asarray(jax.random.key_data(key)), replicated)
    return jax.random.wrap_key_data(bits, impl=jax.random.key_impl(key))
