"""The random key of a run, made and placed with as few compilations as possible."""

import functools

import jax
import numpy as np

from ddjax.backend import sharding


def make_key(seed: int) -> jax.Array:
    """Return `jax.random.key(seed)`, which would compile a further program only to copy the seed."""
    return jax.random.key(jax.device_put(np.int64(seed)))


def convert_to_threefry(key: jax.Array) -> jax.Array:
    """Return a key of the generator Threefry that follows from `key`, which is `key` itself if it is such a key.

    With `unsafe_rbg`, `fold_in` is an exclusive or, so different sequences of numbers would give equal keys.
    """
    if jax.random.key_impl(key) == "threefry2x32":
        return key
    return functools.reduce(jax.random.fold_in, jax.random.key_data(key), jax.random.key(0, impl="threefry2x32"))


def place_key(key: jax.Array, mesh: jax.sharding.Mesh) -> jax.Array:
    """Put a PRNG key on every accelerator of a mesh."""
    replicated = sharding.replicated_sharding(mesh)
    if getattr(key, "sharding", None) == replicated and not key.shape:
        return key
    bits = sharding.place_on_mesh(np.asarray(jax.random.key_data(key)), replicated)
    return jax.random.wrap_key_data(bits, impl=jax.random.key_impl(key))
