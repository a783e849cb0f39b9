"""The compiled CPU kernels beside XLA's own convolutions and pooling."""

import json
import os
import platform
import subprocess
import sys
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax import lax
from testlib.commands import posix_only

import ddjax
from ddjax.backend import host
from ddjax.backend.cores import keep_kernels_on_one_core
from ddjax.backend.footprint import matmul_flops
from ddjax.models.kernels import compilation, operations
from ddjax.models.kernels.compilation import load_kernels
from ddjax.models.kernels.primitive import Axis, Geometry, call_kernel
from ddjax.models.layers import max_pool, normalize_groups
from ddjax.models.normalization import batch_norm, weighted_examples

pytestmark = pytest.mark.skipif(bool(load_kernels()), reason="there is no C++ compiler")


def normal(seed, *shape):
    return jnp.asarray(np.random.default_rng(seed).normal(size=shape), jnp.float32)


def assert_same(fast, plain, *arrays, uses_kernels=True):
    """Compare values and gradients, relative to the largest number of each."""

    def with_gradients(function):
        y, pull = jax.vjp(function, *arrays)
        return y, *pull(normal(9, *y.shape))

    assert not uses_kernels or "ddjax_" in str(jax.make_jaxpr(fast)(*arrays))
    for a, b in zip(*(jax.jit(lambda f=f: with_gradients(f))() for f in (fast, plain)), strict=True):
        np.testing.assert_allclose(a, b, atol=3e-5 * np.abs(b).max(initial=0), strict=True)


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


def network(fast):
    """Return the loss of a convolution with normalization and pooling, as a function of the kernel and the images."""

    def loss(kernel, x):
        with operations.allow_kernels(fast):
            y = convolve(operations if fast else lax)(x, kernel)
            return jnp.sin(max_pool(normalize_groups(y, 3, 1e-5, 1 + kernel[0, 0, 0], kernel[1, 1, 1]))).mean()

    return loss


def adapt(loss):
    """Return MAML's objective: the loss after gradient steps within `scan`."""

    def adapted(kernel, x):
        step = lambda kernel, _: (kernel - 0.5 * jax.grad(loss)(kernel, x), None)  # noqa: E731
        return loss(lax.scan(step, kernel, length=2)[0], x)

    return adapted


def shard_images(loss):
    mesh = jax.make_mesh((1,), ("images",), axis_types=(jax.sharding.AxisType.Auto,))
    average = lambda kernel, x: lax.pmean(loss(kernel, x), "images")  # noqa: E731
    return jax.shard_map(average, mesh=mesh, in_specs=(jax.P(), jax.P("images")), out_specs=jax.P())


TRANSFORMATIONS = {
    "jvp": lambda loss: lambda *arrays: jax.jvp(loss, arrays, jax.tree.map(jnp.cos, arrays)),
    "jvp of grad": lambda loss: lambda *arrays: jax.jvp(jax.grad(loss, (0, 1)), arrays, jax.tree.map(jnp.cos, arrays)),
    "grad of grad through scan": lambda loss: jax.grad(adapt(loss), (0, 1)),
    "shard_map": lambda loss: jax.grad(shard_images(loss), (0, 1)),
    "checkpoint": lambda loss: jax.grad(jax.checkpoint(loss), (0, 1)),
}


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("case", TRANSFORMATIONS)
def test_transformations_give_what_xla_gives_and_use_only_the_kernels(case):
    arrays = normal(1, 3, 3, 3, 9), normal(0, 2, 6, 6, 3)
    fast, plain = (jax.jit(TRANSFORMATIONS[case](network(kernels))) for kernels in (True, False))
    assert "conv_general_dilated" not in str(fast.trace(*arrays).jaxpr)
    for a, b in zip(jax.tree.leaves(fast(*arrays)), jax.tree.leaves(plain(*arrays)), strict=True):
        np.testing.assert_allclose(a, b, atol=2e-4 * np.abs(b).max())


def draw_convolution(rng):
    """Draw arrays and options of a convolution in one to three dimensions; about a third of them are invalid."""
    sides, groups = rng.choice([1, 2, 2, 2, 2, 3]), int(rng.choice([1, 1, 1, 2, 5]))
    inputs, outputs = rng.choice([1, 3, 16, 17, 32], 2)
    winograd = rng.random() < 0.3

    def per_axis(*choices):
        return tuple(int(value) for value in rng.choice(choices[:1] if winograd else choices, sides))

    x = [rng.integers(1, 5), *rng.integers(1, 12, sides), inputs * groups + rng.choice([0] * 8 + [-1, 16])]
    kernel = [*per_axis(3, 1, 2, 5), inputs, outputs * groups + (rng.random() < 0.1)]
    spatial = "DHW"[-sides:]
    order = f"{spatial}IO" if rng.random() < 0.5 else f"OI{spatial}"
    options = {
        "window_strides": per_axis(1, 1, 2, 3),
        "padding": [tuple(int(pad) for pad in rng.integers(-1, 4, 2)) for _ in range(sides)],
        "lhs_dilation": per_axis(1, 1, 1, 2),
        "rhs_dilation": per_axis(1, 1, 2),
        "feature_group_count": groups,
        "dimension_numbers": (f"N{spatial}C", order, f"N{spatial}C"),
    }
    return normal(0, *x), normal(1, *kernel).transpose([f"{spatial}IO".index(axis) for axis in order]), options


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("seed", range(int(os.environ.get("CONVOLUTIONS", 40))))
def test_random_convolutions_are_computed_or_refused_as_by_xla(seed):
    x, kernel, options = draw_convolution(np.random.default_rng(seed))
    fast, plain = (partial(module.conv_general_dilated, **options) for module in (operations, lax))
    try:
        jax.eval_shape(plain, x, kernel)
    except ValueError, TypeError:
        with pytest.raises((ValueError, TypeError)):
            fast(x, kernel)
    else:
        assert_same(fast, plain, x, kernel, uses_kernels=False)


def test_a_model_whose_channels_do_not_match_is_refused():
    class Mismatched(nnx.Module):
        def __init__(self, rngs):
            self.first, self.second = nnx.Conv(1, 64, (3, 3), rngs=rngs), nnx.Conv(32, 10, (3, 3), rngs=rngs)

        def __call__(self, x):
            return self.second(self.first(x.reshape(-1, 8, 8, 1))).mean((1, 2))

    with pytest.raises(ddjax.InputError, match="expects 32 channels, but its input has 64"):
        ddjax.train(models=Mismatched, algorithm="local", devices=2, rounds=1, verbose=False)


def test_the_library_refuses_arrays_that_do_not_fit_the_geometry():
    axis = Axis(input=4, output=4, size=1, stride=1, dilation=1, padding=0)
    geometry = Geometry(axis, axis, batch=2, inputs=8, outputs=3, steps=(24, 3, 1), weights=(1, 1, 8, 3))
    x, kernel = normal(0, 2, 4, 4, 8), normal(1, 1, 1, 8, 3)
    np.testing.assert_allclose(call_kernel("convolve", geometry, x, kernel), x @ kernel[0, 0], atol=1e-5)
    for wrong in (
        (geometry, x[..., :4], kernel),
        (geometry, x, kernel[:, :, :4]),
        (geometry._replace(steps=(24, 9, 1)), x, kernel),
    ):
        with pytest.raises(Exception, match="do not fit the geometry"):
            call_kernel("convolve", *wrong).block_until_ready()


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(("channels", "size", "side"), [(16, 3, 16), (144, 3, 8), (5, 5, 13)])
def test_the_number_of_threads_changes_no_bit(channels, size, side):
    def compute():
        arrays = normal(1, size, size, channels, 144), normal(0, 17, side, side, channels)
        return jax.jit(jax.value_and_grad(network(True), (0, 1)))(*arrays)

    with keep_kernels_on_one_core():
        alone = compute()
    jax.tree.map(np.testing.assert_array_equal, alone, compute())


def test_operations_of_the_kernels_are_counted_like_those_of_xla():
    arrays = normal(0, 4, 2, 6, 6, 3), normal(1, 4, 3, 3, 3, 9)
    counted = sum(matmul_flops(jax.make_jaxpr(jax.vmap(convolve(operations)))(*arrays)))
    assert counted == 2 * (4 * 2 * 6 * 6 * 9) * (3 * 3 * 3)


def test_pooling_without_the_kernels_gives_ties_to_the_same_pixel():
    def plain(x):
        with operations.allow_kernels(False):
            return max_pool(x)

    assert_same(max_pool, plain, normal(0, 2, 6, 7, 19).round())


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


@pytest.mark.second_tier("training")
def test_without_a_compiler_a_run_says_so_and_uses_plain_jax(tmp_path):
    flags = "--models=cnn", "--devices=2", "--rounds=1", "--algorithm=local", "--host_devices=1"
    done = run_program(["-m", "ddjax", "train", *flags, f"--output_dir={tmp_path}"], CXX="missing-compiler")
    assert done.returncode == 0, done.stderr
    assert "convolutions are slow, because there is no C++ compiler" in done.stdout


@pytest.mark.second_tier("training")
@pytest.mark.skipif(platform.machine() != "x86_64", reason="the options are for x86")
@pytest.mark.parametrize("without", ["-mno-avx512f", "-mno-avx"])
def test_narrower_vectors_give_the_same(without, tmp_path):
    tests = ["-m", "pytest", "-n0", "-q", __file__, "-k", "OIHW or pooling or normalization"]
    done = run_program(tests, CXX=f"c++ {without}", JAX_COMPILATION_CACHE_DIR=str(tmp_path))
    assert done.returncode == 0, done.stdout
    assert "skipped" not in done.stdout


@pytest.fixture
def builds(tmp_path, monkeypatch):
    """Return the list of compilations for an empty cache; a copy of the intact library stands in for the compiler."""
    load_kernels("threefry")  # which the stand-in cannot build
    name = f"kernels-{compilation._digest_build()}.so"
    library, compiled = (host.cache_folder() / name).read_bytes(), []

    def copy(compiler, path):
        compiled.append(path)
        path.write_bytes(library)
        path.chmod(0o700)
        return path

    monkeypatch.setattr(compilation, "_compile_kernels", copy)
    monkeypatch.setattr(jax.ffi, "register_ffi_target", lambda *arguments, **options: None)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "home"))
    before = jax.config.jax_compilation_cache_dir
    jax.config.update("jax_compilation_cache_dir", str(tmp_path))
    yield tmp_path / name, library, compiled
    jax.config.update("jax_compilation_cache_dir", before)


@pytest.mark.parametrize(("length", "mode"), [(0, 0o700), (5000, 0o700), (None, 0o777)])
@posix_only
def test_a_library_that_is_damaged_or_open_to_others_is_rebuilt(builds, length, mode):
    path, library, compiled = builds
    path.write_bytes(library[:length])
    path.chmod(mode)
    assert [load_kernels.__wrapped__(), load_kernels.__wrapped__()] == ["", ""]
    assert len(compiled) == 1
    assert path.read_bytes() == library


@posix_only
def test_no_library_is_loaded_from_a_folder_that_others_can_write_to(builds):
    path, library, compiled = builds
    path.write_bytes(library)
    path.parent.chmod(0o777)
    with pytest.warns(UserWarning, match="other users can write"):
        assert load_kernels.__wrapped__() == ""
    assert compiled[0].is_relative_to(path.parent / "home" / "ddjax")


@pytest.mark.second_tier("training")
def test_a_run_keeps_the_users_cache_folder_and_records_its_convolution(builds, tmp_path):
    ddjax.train(models="cnn", algorithm="local", devices=2, rounds=1, output_dir=tmp_path / "run", verbose=False)
    assert jax.config.jax_compilation_cache_dir == str(tmp_path)
    assert json.loads((tmp_path / "run" / "config.json").read_text("utf-8"))["convolution"] == "kernels"
