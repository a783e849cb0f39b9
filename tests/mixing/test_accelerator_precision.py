"""What programs ask of an accelerator: rounding that its compiler cannot remove, and aggregation in float32."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen
from testlib.small import compressor
from testlib.tiny_runs import base_settings

from ddjax.errors import InputError
from ddjax.experiments import build
from ddjax.experiments.construction import execution
from ddjax.mixing import Compressor
from ddjax.mixing.base import one_message_per_link, uncompressed_mixer
from ddjax.mixing.inboxes import mixer_from_rule


@pytest.mark.accelerator
def test_float16_rounds_like_numpy_behind_a_barrier():
    """On a GPU, XLA removes a cast that is directly followed by the cast back."""
    x = np.geomspace(1e-9, 6e4, 200, dtype=np.float32)
    compress = jax.jit(lambda x: compressor("float16").compress(None, x))
    np.testing.assert_array_equal(compress(x), x.astype(np.float16))
    assert re.search(r"optimization_barrier .*xf16>", compress.lower(x).as_text())


def test_narrow_parameters_are_rounded_behind_a_barrier():
    model = linen.Sequential([lambda x: x.reshape(len(x), -1), linen.Dense(3, param_dtype=jnp.bfloat16)])
    text = build(**base_settings("local", models=model)).simulation.lower().as_text()
    assert re.search(r"optimization_barrier .*xbf16>", text)


def project(x):
    """Multiply a vector by matrices with a side of 77, by which a test finds these products."""
    basis = jnp.eye(x.shape[-1], 77)
    return x @ basis @ basis.T


def mix(key, x, state, network):
    return jax.tree.map(project, x), state, one_message_per_link(network)


RULE = mixer_from_rule(lambda values, weights: project(weights @ values), name="projected")
COMPONENTS = {
    "a mixer": ("dsgd", {"mixing": uncompressed_mixer(mix, name="projecting")}),
    "a rule on a graph": ("dsgd", {"mixing": RULE}),
    "a rule at a server": ("fedavg", {"mixing": RULE}),
    "a compressor": ("fedavg", {"compressor": Compressor(lambda key, x: project(x), lambda shape: 4 * 77)}),
}


@pytest.mark.parametrize(("algorithm", "settings"), COMPONENTS.values(), ids=COMPONENTS)
def test_only_training_multiplies_in_the_lower_precision(algorithm, settings, monkeypatch):
    monkeypatch.setattr(execution, "matmul_precision", lambda precision: "bfloat16")
    text = build(**base_settings(algorithm, **settings)).simulation.lower().as_text()
    products = re.findall(r"dot_general .* precision = \[(\w+).* : (.*)", text)
    assert {precision for precision, types in products if "77x" in types} == {"HIGHEST"}
    assert "DEFAULT" in dict(products)


def test_a_tpu_refuses_float64(monkeypatch):
    monkeypatch.setattr(jax, "default_backend", lambda: "tpu")
    with pytest.raises(InputError, match=r"not available on TPUs.*JAX_PLATFORMS=cpu"):
        build(**base_settings("local", precision="float64"))
