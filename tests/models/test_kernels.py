"""The compiled CPU kernels beside XLA's own convolutions and pooling."""

import os
import platform
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

from ddjax.models.kernels import operations
from ddjax.models.kernels.compilation import load_kernels
from ddjax.models.layers import normalize_groups
from ddjax.models.normalization import batch_norm, weighted_examples

pytestmark = pytest.mark.skipif(bool(load_kernels()), reason="there is no C++ compiler")


def normal(seed, *shape):
    return jnp.asarray(np.random.default_rng(seed).normal(size=shape), jnp.float32)


def assert_same(fast, plain, *arrays):
    """Compare values and gradients, relative to the largest number of each."""

    def with_gradients(function):
        y, pull = jax.vjp(function, *arrays)
        return y, *pull(normal(9, *y.shape))

    assert "ddjax_" in str(jax.make_jaxpr(fast)(*arrays))
    for a, b in zip(*(jax.jit(lambda f=f: with_gradients(f))() for f in (fast, plain)), strict=True):
        np.testing.assert_allclose(a, b, atol=3e-5 * np.abs(b).max())


CONVOLUTIONS = {
    "narrow, four pixels at a time": ((3, 12, 12, 1), (5, 5, 1, 6), {"padding": "VALID"}),
    "odd sizes in several blocks": ((70, 5, 4, 7), (2, 3, 7, 67), {"padding": [(1, 0), (2, 3)]}),
    "strides that skip pixels": ((2, 9, 10, 3), (2, 2, 3, 17), {"window_strides": (3, 4), "padding": "VALID"}),
    "dilated": ((2, 9, 9, 5), (3, 3, 5, 40), {"rhs_dilation": (2, 3)}),
    "one by one": ((2, 30, 30, 130), (1, 1, 130, 9), {}),
    "winograd": ((2, 7, 9, 16), (3, 3, 16, 32), {}),
    "winograd in several blocks": ((9, 10, 11, 80), (3, 3, 80, 96), {"padding": [(0, 3), (3, 1)]}),
    "winograd with 16 channels": ((3, 14, 13, 16), (3, 3, 16, 16), {}),
    "winograd with few tiles": ((1, 4, 4, 16), (3, 3, 16, 16), {}),
    "depthwise": ((2, 9, 8, 20), (3, 5, 1, 20), {"feature_group_count": 20, "window_strides": (2, 1)}),
}


@pytest.mark.parametrize("layout", ["HWIO", "OIHW"])
@pytest.mark.parametrize("case", CONVOLUTIONS)
def test_convolutions_and_their_gradients_are_those_of_xla(case, layout):
    images, kernel, options = CONVOLUTIONS[case]
    options = {"window_strides": (1, 1), "padding": "SAME", "dimension_numbers": ("NHWC", layout, "NHWC")} | options
    kernel = normal(1, *kernel).transpose(["HWIO".index(axis) for axis in layout])
    fast, plain = (lambda x, k, f=f: f.conv_general_dilated(x, k, **options) for f in (operations, lax))
    assert_same(fast, plain, normal(0, *images), kernel)


def convolve(module):
    return lambda x, k: module.conv_general_dilated(x, k, (1, 1), "SAME", dimension_numbers=("NHWC", "HWIO", "NHWC"))


def test_vmap_maps_either_operand_at_several_levels():
    fast, plain = (jax.vmap(jax.vmap(convolve(module), (0, None)), (None, 0)) for module in (operations, lax))
    assert_same(fast, plain, normal(0, 2, 1, 5, 5, 3), normal(1, 3, 3, 3, 3, 9))


def test_second_derivatives_exist():
    def curvature(module):
        loss = lambda k: jnp.sin(convolve(module)(normal(0, 2, 5, 5, 3), k)).sum()  # noqa: E731
        return jax.jit(jax.grad(lambda k: jax.grad(loss)(k).sum()))(normal(1, 3, 3, 3, 9))

    np.testing.assert_allclose(curvature(operations), curvature(lax), rtol=1e-3, atol=1e-3)


@pytest.mark.parametrize(("side", "size", "stride", "pad"), [(8, 2, 2, 0), (7, 2, 2, 0), (9, 3, 2, 1)])
def test_max_pooling_gives_ties_to_the_first_pixel_as_xla_does(side, size, stride, pad):
    def plain(x):
        pads = (0, 0), (pad, pad), (pad, pad), (0, 0)
        return lax.reduce_window(x, -jnp.inf, lax.max, (1, size, size, 1), (1, stride, stride, 1), pads)

    def fast(x):
        return operations.max_pool(plain, x, (size, size), (stride, stride), (pad, pad))

    x = normal(0, 2, side, side, 19).round()
    assert_same(fast, plain, x)
    assert np.isnan(fast(x.at[0, 0, 0, 0].set(np.nan))[0, 0, 0, 0])


def normalize_batch(x, scale, bias, weight=None):
    with weighted_examples(weight):
        y, mean, variance = batch_norm(x, scale, bias, jnp.zeros(20), jnp.ones(20))
    return y + lax.stop_gradient(mean + variance)


NORMALIZATIONS = {
    "batch": normalize_batch,
    "batch with padding": lambda *arrays: normalize_batch(*arrays, jnp.array([1.0, 0.0, 1.0])),
    "only padding": lambda *arrays: normalize_batch(*arrays, jnp.zeros(3)),
    "groups": lambda x, scale, bias: normalize_groups(x, 4, 1e-5, scale, bias),
}


@pytest.mark.parametrize("case", NORMALIZATIONS)
def test_normalization_and_its_gradients_are_those_of_plain_jax(case):
    def plain(*arrays):
        with operations.allow_kernels(False):
            return NORMALIZATIONS[case](*arrays)

    assert_same(NORMALIZATIONS[case], plain, 2 + normal(0, 3, 5, 7, 20), normal(1, 20), normal(2, 20))


def test_a_large_mean_does_not_spoil_the_variance():
    x = 1000 + normal(0, 2, 9, 9, 3)
    np.testing.assert_allclose(operations.image_moments(x)[1].squeeze(), np.asarray(x, float).var((1, 2)), rtol=1e-4)


def run_program(program, **variables):
    return subprocess.run(
        [sys.executable, *program], env=os.environ | variables, capture_output=True, text=True, timeout=600
    )


@pytest.mark.slow
def test_without_a_compiler_a_run_says_so_and_uses_plain_jax(tmp_path):
    flags = "--models=cnn", "--devices=2", "--rounds=1", "--algorithm=local", "--host_devices=1"
    done = run_program(["-m", "ddjax", "train", *flags, f"--output_dir={tmp_path}"], CXX="missing-compiler")
    assert done.returncode == 0, done.stderr
    assert "convolutions as matrix multiplications, because there is no C++ compiler" in done.stdout


@pytest.mark.release
@pytest.mark.skipif(platform.machine() != "x86_64", reason="the options are for x86")
@pytest.mark.parametrize("without", ["-mno-avx512f", "-mno-avx"])
def test_narrower_vectors_give_the_same(without, tmp_path):
    tests = ["-m", "pytest", "-n0", "-q", __file__, "-k", "OIHW or pooling or normalization"]
    done = run_program(tests, CXX=f"c++ {without}", XDG_CACHE_HOME=str(tmp_path))
    assert done.returncode == 0, done.stdout
    assert "skipped" not in done.stdout
