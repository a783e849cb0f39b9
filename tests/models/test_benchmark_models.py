"""The gradients of the models in `benchmarks/models.py` in float32, against those of PyTorch."""

import contextlib
import runpy
from pathlib import Path

import jax
import numpy as np
import optax
import pytest

import ddjax
from ddjax.models.parameters import by_name, from_names

torch = pytest.importorskip("torch")

MODELS = runpy.run_path(str(Path(__file__).parents[2] / "benchmarks/models.py"))


def shallow_mobile_net():
    """Keep the first four blocks of MobileNetV2, which have all its kinds of layers."""
    layers = [*MODELS["MobileNetV2"]()][:7]
    return torch.nn.Sequential(*layers, torch.nn.AdaptiveAvgPool2d(1), torch.nn.Flatten(), torch.nn.Linear(32, 10))


MODELS["shallow_mobile_net"] = shallow_mobile_net
NAMES = ("FedAvgCNN", "NarrowCNN", "shallow_mobile_net")


@torch.no_grad()
def avoid_kinks(module, x):
    """Shift the bias before each ReLU a little, so that rounding cannot move any of its inputs across a kink."""
    biases = []

    def shift(layer, inputs):
        values = inputs[0].transpose(0, 1).flatten(1)
        shifts = torch.linspace(0, 0.05, 16) * values.std()
        margins = [torch.minimum((values + s).abs(), (values + s - 6).abs()).amin(1) for s in shifts]
        best = shifts[torch.stack(margins).argmax(0)]
        biases[-1] += best
        return inputs[0] + best.reshape(-1, *[1] * (inputs[0].ndim - 2))

    with contextlib.ExitStack() as hooks:
        for layer in module.modules():
            if getattr(layer, "bias", None) is not None:
                hooks.enter_context(layer.register_forward_pre_hook(lambda layer, inputs: biases.append(layer.bias)))
            elif isinstance(layer, torch.nn.ReLU | torch.nn.ReLU6):
                hooks.enter_context(layer.register_forward_pre_hook(shift))
        module(x)


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("name", NAMES)
def test_gradients_in_float32_equal_those_of_pytorch_in_float64(name):
    torch.manual_seed(0)
    module, x, y = MODELS[name](), torch.randn(4, 3, 32, 32), torch.arange(4)
    avoid_kinks(module, x)
    learner = ddjax.supervised_learner(ddjax.build_model(module, (32, 32, 3), 10), optax.sgd(0.1))
    params = from_names(module.state_dict(), jax.eval_shape(learner.init, jax.random.key(0)).params)
    batch = x.permute(0, 2, 3, 1).numpy(), y.int().numpy(), None
    ours = by_name(jax.jit(learner.gradient)(jax.random.key(0), jax.tree.map(torch.Tensor.numpy, params), batch)[0])
    torch.nn.functional.cross_entropy(module.double()(x.double()), y).backward()
    exact = {key: parameter.grad.numpy() for key, parameter in module.named_parameters()}
    largest = max(np.abs(value).max() for value in exact.values())
    error = max(np.abs(np.asarray(ours[key]) - value).max() for key, value in exact.items()) / largest
    assert error < 1e-4
