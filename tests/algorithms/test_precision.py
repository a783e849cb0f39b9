"""Only models multiply in reduced precision; no aggregation does, in any algorithm or mixer."""

import math
import re

import jax
import jax.numpy as jnp
import pytest
from flax import nnx
from testlib.samples import sample
from testlib.tiny_runs import NEEDS, base_settings

from ddjax.algorithms import ALGORITHMS
from ddjax.experiments import build
from ddjax.mixing import MIXERS
from ddjax.models import MODELS, ModelEntry


class Elementwise(nnx.Module):
    """A model without a matrix multiplication, so that any in a round belongs to the algorithm."""

    def __init__(self, shape, outputs, activation, rngs):
        features = math.prod(shape)
        self.norm = nnx.LayerNorm(features, rngs=rngs)
        self.hidden, self.out = (
            nnx.Dict(kernel=nnx.Param(jnp.ones((size, features))), bias=nnx.Param(jnp.zeros(size)))
            for size in (features, outputs)
        )

    def __call__(self, x):
        x = self.norm(x.reshape(len(x), -1))
        for layer in (self.hidden, self.out):
            x = (x[:, None] * layer.kernel[...]).sum(-1) + layer.bias[...]
        return x


DENSE = {"krum": {"topology": "complete", "devices": 6}}
OF_ALGORITHMS = [{"algorithm": name} for name in ALGORITHMS if "lora" not in name]
CASES = sample(OF_ALGORITHMS, 0, slow=12)
CASES += [
    {"algorithm": "dsgd", "mixing": name.replace("_mean", "_mean:1"), **DENSE.get(name, {})}
    for name in MIXERS
    if name != "adaptive"
]
CASES += [
    {"algorithm": "distillation", "mixing": "adaptive", "consensus": "neighbors"},
    {"algorithm": "dsgd", "mixing_product": "dense", "message_delay": 1},
    {"algorithm": "dsgd", "byzantine": "dissensus:0.25"},
    {"algorithm": "fedavg", "mixing": "geometric_median", "byzantine": "collude:0.25"},
    {"algorithm": "fedavg", "epsilon": 8.0},
    {"algorithm": "choco", "compressor": "low_rank:1"},
]


def reduced_products(algorithm, **changes):
    """The matrix multiplications of a round that follow the precision of `--precision=bfloat16` on a GPU."""
    MODELS.add(ModelEntry("elementwise", Elementwise))
    if NEEDS.get(algorithm, {}).get("models") != "linear":
        changes.setdefault("models", "elementwise")
    experiment = build(**base_settings(algorithm, **changes))
    arguments = jax.random.key(0), experiment.simulation.shapes.state, experiment.problem
    with jax.default_matmul_precision("BF16_BF16_F32"):
        lowered = jax.jit(experiment.algorithm.round).lower(*arguments).as_text()
    return re.findall(r"dot_general.*bf16.*", lowered)


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES, ids=lambda case: "-".join(map(str, case.values())))
def test_no_aggregation_has_reduced_precision(case):
    assert not reduced_products(**case)


def test_models_do_have_reduced_precision():
    assert reduced_products(algorithm="local", models="linear")
