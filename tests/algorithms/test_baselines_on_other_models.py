"""The baselines that read features, on PyTorch models with BatchNorm: features, resuming, prediction and export."""

import jax
import numpy as np
import optax
import pytest
from flax import nnx
from sklearn.datasets import load_digits

import ddjax
from ddjax.models import by_name

torch = pytest.importorskip("torch")
nn = torch.nn


class Net(nn.Module):
    """The last layer is defined first, and a log-softmax follows it."""

    def __init__(self):
        super().__init__()
        self.classifier = nn.Linear(24, 10)
        self.body = nn.Sequential(nn.Linear(64, 24), nn.BatchNorm1d(24), nn.ReLU(), nn.Dropout(0.1))

    def forward(self, x):
        return self.classifier(self.body(x)).log_softmax(1)


@pytest.mark.second_tier("extensions")
def test_features_are_what_pytorch_passes_to_the_last_layer():
    learner = ddjax.supervised_learner(ddjax.build_model(Net, (64,), 10), optax.sgd(0.1))
    params, x = learner.init(jax.random.key(0)).params, np.random.default_rng(0).normal(size=(24, 64)).astype("f")
    module = Net().eval()
    module.load_state_dict({name: torch.tensor(np.array(leaf)) for name, leaf in by_name(params).items()}, strict=False)
    np.testing.assert_allclose(learner.features(params, x), module.body(torch.tensor(x)).detach(), atol=1e-5)


def test_a_model_that_ends_without_a_dense_layer_has_no_features():
    def model(rngs):
        return nnx.LayerNorm(5, rngs=rngs)

    learner = ddjax.supervised_learner(model, optax.sgd(0.1))
    assert learner.features(learner.init(jax.random.key(0)).params, np.ones((2, 5), "f")) is None


@pytest.mark.second_tier("training")
def test_a_run_resumes_to_the_bit_and_its_models_predict_its_score(tmp_path):
    x, y = load_digits(return_X_y=True)
    x = (x / 16).astype("f")
    settings = {"dataset": (x[:1400], y[:1400], x[1400:], y[1400:]), "models": [Net, "mlp_16"], "devices": 4}
    settings |= {"partition": "iid", "local_epochs": 1, "eval_every": 3, "checkpoint_every": 3, "verbose": False}
    settings |= {"algorithm": "fedproto", "participation": 0.5}
    whole = ddjax.train(**settings, rounds=6, output_dir=tmp_path / "whole")
    ddjax.train(**settings, rounds=3, output_dir=tmp_path / "parts")
    resumed = ddjax.train(**settings, rounds=6, output_dir=tmp_path / "parts", resume=True)
    assert resumed.metrics.accuracy_mean.tolist() == whole.metrics.accuracy_mean.tolist()
    scores = [(whole.predict(x[1400:], device=n)["class"].astype(int) == y[1400:]).mean() for n in range(4)]
    assert np.mean(scores) == pytest.approx(whole.summary["accuracy_mean"], abs=1e-6)
    assert scores[0] > 0.5
    module = Net().eval()
    module.load_state_dict(whole.state_dict(0))
    inputs = whole.tensor(x[1400:])
    assert (module(inputs).argmax(1).numpy() == y[1400:]).mean() == pytest.approx(scores[0], abs=0.003)
