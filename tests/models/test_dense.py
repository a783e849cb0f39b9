"""The multiplication of dense layers under `vmap`, against a plain matrix multiplication."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from testlib.small import close

from ddjax.models.dense import kernel_matmul


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("axes", [(0, None), (0, 0), (None, 0), (2, None)])
def test_stacked_multiplications_have_the_values_and_derivatives_of_plain_ones(axes):
    rng = np.random.default_rng(0)
    kernel, x = (
        jnp.asarray(rng.normal(0, 0.5, shape if axis is None else np.insert(shape, axis, 4)))
        for shape, axis in zip([(3, 5), (6, 5)], axes, strict=True)
    )

    def derive(multiply):
        gradient = jax.vmap(jax.grad(lambda kernel, x: jnp.sin(multiply(kernel, x)).sum(), (0, 1)), axes)
        second = jax.grad(lambda kernel: (gradient(kernel, x)[0] ** 2).sum())
        return jax.vmap(multiply, axes)(kernel, x), gradient(kernel, x), second(kernel)

    close(*jax.jit(lambda: (derive(kernel_matmul), derive(lambda kernel, x: kernel @ x.T)))(), 1e-4)
