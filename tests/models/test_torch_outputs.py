"""PyTorch models keep their meaning: their last layer, their outputs, their wrappers and their inputs."""

import copy

import jax
import numpy as np
import optax
import pytest
from sklearn.datasets import load_digits
from testlib import tiny_runs
from testlib.tiny_runs import BASE, base_settings

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.experiments import build
from ddjax.learning.layers import mark_last_layer
from ddjax.models import by_name

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = pytest.mark.slow

X, Y = load_digits(return_X_y=True)
X, Y = (X[:300] / 16).astype("f"), Y[:300]
SMALL = {"dataset": (X[:200], Y[:200], X[200:], Y[200:]), "algorithm": "fedavg", "devices": 4, "rounds": 2}


def network(*tail):
    return nn.Sequential(nn.Linear(64, 12), nn.ReLU(), *tail)


class Scaled(nn.Module):
    def __init__(self):
        super().__init__()
        self.scale, self.top, self.body = nn.Parameter(torch.tensor(2.0)), nn.Linear(12, 10), network()

    def forward(self, x):
        return self.scale * self.top(self.body(x))


class Gated(nn.Module):
    """A softmax weights two experts, whose outputs are logits."""

    def __init__(self):
        super().__init__()
        self.gate, self.experts = nn.Linear(64, 2), nn.Linear(64, 20)

    def forward(self, x):
        return (self.gate(x).softmax(1)[..., None] * self.experts(x).reshape(-1, 2, 10)).sum(1)


def learn(model, classes=10):
    learner = ddjax.supervised_learner(ddjax.build_model(model, (64,), classes), optax.sgd(0.1))
    return learner, learner.init(jax.random.key(0))


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    ("model", "more", "head"),
    [
        (Scaled, (), "scale top.bias top.weight"),
        (lambda: network(nn.Linear(12, 10, bias=False)), (), "2.weight"),
        (lambda: network(nn.Linear(12, 12), nn.Linear(12, 10, bias=False)), ["2"], "2.bias 2.weight 3.weight"),
        (
            lambda: network(nn.Linear(12, 10, bias=False), nn.BatchNorm1d(10, affine=False)),
            (),
            "2.weight 3.running_mean 3.running_var",
        ),
        (
            lambda: network(nn.utils.parametrizations.weight_norm(nn.Linear(12, 10, bias=False))),
            (),
            "2.parametrizations.weight.original0 2.parametrizations.weight.original1",
        ),
    ],
)
def test_the_head_is_the_last_multiplication_and_what_follows(model, more, head):
    problem = ddjax.make_problem((X, Y), np.eye(1))
    assert [
        name for name, marked in by_name(mark_last_layer(learn(model)[0], problem, more)).items() if marked
    ] == head.split()


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    ("model", "classes", "decide"),
    [
        (network(nn.Linear(12, 10), nn.Softmax(1)), 10, lambda p: p),
        (network(nn.Linear(12, 10), nn.LogSoftmax(1)), 10, torch.exp),
        (Gated(), 10, lambda f: f.softmax(1)),
        (network(nn.Linear(12, 1)), 2, lambda f: torch.cat([(-f).sigmoid(), f.sigmoid()], 1)),
        (network(nn.Linear(12, 1), nn.Sigmoid(), nn.Flatten(0)), 2, lambda p: torch.stack([1 - p, p], 1)),
    ],
)
def test_soft_decisions_are_the_probabilities_that_the_model_means(model, classes, decide):
    learner, device = learn(model, classes)
    np.testing.assert_allclose(learner.predict(device, X), decide(model(torch.tensor(X))).detach(), atol=1e-6)


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    "wrap",
    [
        lambda module: torch.compile(module, backend="eager"),
        nn.DataParallel,
        lambda module: nn.Sequential(nn.DataParallel(module)),
        lambda module: module.double(),
    ],
    ids=["compiled", "parallel", "nested", "float64"],
)
def test_a_wrapped_module_trains_like_the_plain_one(wrap):
    module = Scaled()
    wrapped = wrap(copy.deepcopy(module))
    with torch.no_grad():
        run = ddjax.train(**SMALL, models=[wrapped, copy.deepcopy(wrapped)], verbose=False)
    wrapped.load_state_dict(run.state_dict())
    plain = ddjax.train(**SMALL, models=module, verbose=False).state_dict()
    assert plain["scale"] != 2
    for got, wanted in zip(wrapped.state_dict().values(), plain.values(), strict=True):
        np.testing.assert_allclose(got, wanted, atol=1e-6)


@pytest.mark.second_tier("training")
def test_a_trained_module_gets_its_inputs_unchanged():
    module, x, y = nn.Linear(64, 10), torch.tensor(X * 100), torch.tensor(Y)
    with torch.no_grad():  # the nearest class mean
        means = torch.stack([x[y == label].mean(0) for label in range(10)])
        module.weight.copy_(means / 100), module.bias.copy_(-means.square().sum(1) / 200)
    run = ddjax.train(**SMALL | {"dataset": (x, y, x, y), "rounds": 0}, models=module, verbose=False)
    assert run.summary["accuracy_mean"] == pytest.approx((module(x).argmax(1) == y).float().mean())
    fresh = build(**SMALL | {"dataset": (x, y)}, models=nn.Linear(64, 10))
    assert fresh.facts["standardized"]["inputs"]["how"] == "columns"


@pytest.mark.second_tier("training")
def test_integers_are_token_ids_for_a_model_with_an_embedding():
    ids = torch.tensor(Y)[:, None] + torch.tensor([1, 1, 10])
    model = nn.Sequential(nn.Embedding(25, 4), nn.Flatten(), nn.Linear(12, 10))
    run = ddjax.train(**SMALL | {"dataset": (ids, Y), "rounds": 0}, models=model, verbose=False)
    assert run.predict(ids + 5)["class"].tolist() == model(ids + 5).argmax(1).tolist()


def normalized():
    return nn.Sequential(nn.Flatten(), nn.Linear(16, 6), nn.BatchNorm1d(6), nn.ReLU(), nn.Linear(6, 3, bias=False))


@pytest.mark.second_tier("training")
def test_batch_norm_refuses_a_single_value_per_channel():
    with pytest.raises(ddjax.InputError, match="batch_size"):
        build(**base_settings("fedavg", models=normalized, batch_size=1))


REFUSED = {"co_regularization", "corlsr", "ffa_lora", "fedsa_lora"}


@pytest.mark.parametrize(
    "algorithm",
    [
        pytest.param(
            name, marks=[pytest.mark.second_tier("extensions")] if name != "distillation" else [pytest.mark.slow]
        )
        for name in ALGORITHMS.own
    ],
)
def test_every_algorithm_survives_an_interruption_or_is_refused(algorithm, tmp_path):
    def interrupt(metrics):
        if metrics["round"] == 2:
            raise KeyboardInterrupt

    settings = base_settings(algorithm, dataset=BASE["dataset"], models=normalized, eval_every=2, verbose=False)
    if algorithm in REFUSED:
        with pytest.raises(ddjax.InputError, match=r"\A.*\Z"):
            ddjax.train(**settings)
        return
    with pytest.raises(KeyboardInterrupt):
        ddjax.train(**settings, checkpoint_every=2, output_dir=tmp_path / "run", callbacks=[interrupt])
    ddjax.train(**settings, output_dir=tmp_path / "run", resume=True)
    resumed, whole = ddjax.load_run(tmp_path / "run", models=normalized), ddjax.train(**settings)
    np.testing.assert_equal(resumed.models.weights(0), whole.models.weights(0))
    predictions = resumed.predict(tiny_runs.X[200:], "each")
    accuracy = (predictions["class"] == tiny_runs.Y[200:][predictions["example"]]).mean()
    assert accuracy == pytest.approx(whole.summary["accuracy_mean"], abs=1e-6)
