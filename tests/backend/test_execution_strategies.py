"""Forms of execution: rules that follow from shapes and from the abilities of a chip."""

import re

import jax
import jax.numpy as jnp
import pytest
from jax import lax

from ddjax.backend import strategies
from ddjax.experiments import build

MLP = 101_770  # parameters


def test_on_cpu_a_sparse_product_is_a_sum_over_links():
    assert strategies.choose_mixing_strategy("cpu", 512, 2, MLP, 1, True) == "gather"
    assert strategies.choose_mixing_strategy("cpu", 512, 2, MLP, 2, False) == "gather"
    assert (
        strategies.choose_mixing_strategy("cpu", 512, 2, MLP, 2, True) == "shift"
    )  # host devices exchange only a few rows


@pytest.mark.parametrize("platform", ["tpu", "gpu"])
def test_few_hops_are_shifted_and_many_multiplied(platform):
    """A ring reads its values a few times; an exponential graph of 512 devices is one fast product."""
    assert strategies.choose_mixing_strategy(platform, 512, 2, MLP, 1, True) == "shift"
    assert strategies.choose_mixing_strategy(platform, 512, 17, MLP, 1, True) == "dense"
    assert (
        strategies.choose_mixing_strategy(platform, 10_000, 26, MLP, 1, True) == "shift"
    )  # a product grows with N squared


@pytest.mark.parametrize("platform", ["tpu", "gpu"])
def test_a_graph_without_hops_is_never_shifted(platform):
    assert strategies.choose_mixing_strategy(platform, 100_000, 2, MLP, 1, False) == "gather"
    assert strategies.choose_mixing_strategy(platform, 64, 8, MLP, 1, False) == "dense"


def test_an_accelerator_takes_what_fits_and_whole_tiles_of_it():
    assert strategies.chunk_size_that_fits("tpu", 1000, 1) == 1000
    some = strategies.chunk_size_that_fits("tpu", 1000, 2**22)
    assert 0 < some < 1000
    assert some % 8 == 0
    assert strategies.chunk_size_that_fits("tpu", 1000, 2**40) == 1
    assert strategies.chunk_size_that_fits("gpu", 1000, 2**22) >= some


def test_a_chunk_takes_up_to_an_eighth_of_the_free_memory(monkeypatch):
    for gigabytes, devices in ((11, 1024), (15, 1024), (30, 2048), (0, 1)):
        monkeypatch.setattr(strategies, "plannable_memory", lambda free=gigabytes * 2**30: free)
        assert strategies.chunk_size_that_fits("gpu", 10**6, 2**20) == devices


def test_a_gpu_trains_one_large_cnn_at_a_time_with_native_convolutions():
    assert strategies.choose_convolution_strategy("gpu") == "native"
    assert strategies.choose_device_chunk("gpu", True, 4 * 175_000) == 1  # resnet14
    assert strategies.choose_device_chunk("gpu", True, 4 * 62_000) is None  # lenet
    assert strategies.choose_device_chunk("gpu", False, 4 * 10**7) is None


def test_the_loop_is_a_cuda_graph_only_on_request():
    assert strategies.loop_compiler_options("cpu", 10**4) == strategies.one_shot_compiler_options("cpu")
    with strategies.loop_in_cuda_graph(True):
        assert "WHILE" in strategies.loop_compiler_options("gpu", 100)["xla_gpu_enable_command_buffer"].split(",")
        assert strategies.loop_compiler_options("cpu", 100) == strategies.loop_compiler_options("tpu", 10**4) == {}
    assert strategies.loop_compiler_options("gpu", 100) == {}


@pytest.mark.parametrize("platform", ["cpu", "gpu", "tpu"])
@pytest.mark.parametrize(("precision", "bits"), [("float32", 24), ("tf32", 11), ("bfloat16", 8)])
def test_jax_multiplies_in_the_precision_that_is_named(platform, precision, bits):
    """Compared with JAX's description of a product: on a GPU the algorithm gives the bits of a factor."""
    with jax.default_matmul_precision(strategies.matmul_precision(platform, precision)):
        (product,) = jax.make_jaxpr(jnp.matmul)(jnp.ones((2, 2)), jnp.ones((2, 2))).eqns
    algorithm = product.params["precision"]
    if platform == "gpu" and precision != "float32":
        assert {"TF32": 11, "BF16": 8}[algorithm.name.split("_")[0]] == bits
        assert algorithm.accumulation_type == jnp.float32
    else:
        assert set(algorithm) == {{24: lax.Precision.HIGHEST, 11: lax.Precision.HIGH, 8: lax.Precision.DEFAULT}[bits]}


@pytest.mark.second_tier("training")
def test_a_chunk_does_not_copy_the_optimizer_states_of_all_devices(optimized):
    settings = {"algorithm": "local", "dataset": "synthetic_classification", "models": "linear", "optimizer": "adam"}
    program = build(**settings, devices=48, device_chunk=4).simulation.lower().compile().as_text()
    loops, stacked = program.partition("\nENTRY")[0], r"f32\[48,(10,60|60,10)\]\S* "
    assert re.search(stacked + "dynamic-update-slice", loops)
    assert not re.search(stacked + "copy", loops)
