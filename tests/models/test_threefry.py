"""The kernel for random numbers gives the bits of JAX."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from ddjax.backend.sharding import make_device_mesh
from ddjax.models.kernels.compilation import load_kernels
from ddjax.models.kernels.threefry import TESTED_VERSIONS
from ddjax.simulation.programs import Program

pytestmark = pytest.mark.skipif(bool(load_kernels("threefry")), reason="there is no C++ compiler")


def draw(key):
    numbers = jnp.array([0, 7, 2**32 - 1], jnp.uint32)
    keys = jax.vmap(jax.vmap(jax.random.fold_in, (None, 0)), (0, None))(jax.random.split(key), numbers).ravel()
    bits = [jax.vmap(lambda k, n=n: jax.random.bits(k, (3, 13), f"uint{n}"))(keys) for n in (8, 16, 32, 64)]
    nested = jax.lax.cond(bits[0][0, 0, 0] > 9, jax.random.uniform, lambda key: 2.0, jax.random.fold_in(key, 5))
    return bits, nested, jax.random.key_data(jax.random.split(key, (2, 3))), jax.random.bits(key, (0,))


@pytest.mark.parametrize(
    ("generator", "partitionable", "replaced"),
    [("threefry2x32", True, True), ("threefry2x32", False, False), ("rbg", True, False)],
)
def test_draws_equal_those_of_jax(float64, generator, partitionable, replaced):
    key, program = jax.random.key(2**40 + 5, impl=generator), Program(draw, make_device_mesh(jax.devices()[:1]))
    replaced = replaced and jax.__version__ in TESTED_VERSIONS
    with jax.threefry_partitionable(partitionable):
        assert ("ddjax_threefry" in program.lower(key).as_text()) == replaced
        if replaced:
            jax.tree.map(np.testing.assert_array_equal, program(key), jax.jit(draw)(key))
