"""Which layers FedBN keeps on the devices, by a count of the parameters that they send."""

import optax
import pytest
from flax import nnx
from testlib.small import CLASSES, DIMENSIONS, small_problem

import ddjax

LINEAR = (DIMENSIONS + 1) * 4 + (4 + 1) * CLASSES


def count_sent(network):
    learner = ddjax.supervised_learner(ddjax.build_model(network, (DIMENSIONS,), CLASSES), optax.sgd(0.1))
    problem = small_problem()
    algorithm = ddjax.fedbn(ddjax.Population([ddjax.Group(learner, len(problem.private_counts))], batch_size=4))
    return algorithm.message_bytes(problem).up["parameters"] // 4


def test_slopes_in_flax_are_shared():
    class Slopes(nnx.Module):
        def __init__(self):
            self.slope = nnx.Param(nnx.initializers.ones(None, (4,)))

        def __call__(self, x):
            return nnx.leaky_relu(x, self.slope[...])

    def network(rngs):
        norms = nnx.BatchNorm(4, rngs=rngs), nnx.RMSNorm(4, rngs=rngs)
        return nnx.Sequential(nnx.Linear(DIMENSIONS, 4, rngs=rngs), *norms, Slopes(), nnx.Linear(4, CLASSES, rngs=rngs))

    assert count_sent(network) == LINEAR + 4


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_slopes_and_layer_scales_in_pytorch_are_shared():
    torch = pytest.importorskip("torch")
    nn = torch.nn

    class LayerScale(nn.Module):
        def __init__(self):
            super().__init__()
            self.weight = nn.Parameter(torch.ones(4))

        def forward(self, x):
            return x * self.weight

    class OwnRMSNorm(LayerScale):
        def forward(self, x):
            return super().forward(x * x.square().mean(1, keepdim=True).rsqrt())

    class LinearNorm(nn.Linear): ...

    def network():
        norms = nn.BatchNorm1d(4), OwnRMSNorm(), nn.Unflatten(1, (2, 2)), nn.LayerNorm((2, 2)), nn.Flatten()
        return nn.Sequential(LinearNorm(DIMENSIONS, 4), *norms, nn.PReLU(4), LayerScale(), nn.Linear(4, CLASSES))

    assert count_sent(network) == LINEAR + 4 + 4
