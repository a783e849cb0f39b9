"""Users' code whose annotations name classes that only a type checker imports."""

from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pytest
from flax import linen, nnx

import ddjax

if TYPE_CHECKING:
    from jax import Array

    from ddjax.algorithms import ProtocolOperations

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(size=(120, 4)).astype(np.float32)
RUN = {"dataset": (X, (X[:, 0] > 0).astype(int)), "devices": 2, "partition": "iid", "rounds": 4, "verbose": False}


class Scale(NamedTuple):
    factor: Array | float


SCALE = Scale(1.0)


class LinenNet(linen.Module):
    @linen.compact
    def __call__(self, x: Array, train: bool = False) -> Array:
        return linen.Dense(2)(SCALE.factor * x)


class NnxNet(nnx.Module):
    def __init__(self, rngs: nnx.Rngs, scale: Array | float = 1.0):
        self.out = nnx.Linear(4, 2, rngs=rngs)

    def __call__(self, x: Array) -> Array:
        return self.out(SCALE.factor * x)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("model", [LinenNet(), NnxNet], ids=["linen", "nnx"])
def test_annotations_of_a_protocol_change_nothing(model, tmp_path):
    @ddjax.protocol(reference="none")
    def annotated(state, net: ProtocolOperations) -> None:
        net.train()

    @ddjax.protocol(reference="none")
    def plain(state, net):
        net.train()

    stored = ddjax.train(**RUN, models=model, algorithm=annotated, output_dir=tmp_path)
    assert stored.predict(X).equals(ddjax.train(**RUN, models=model, algorithm=plain).predict(X))
