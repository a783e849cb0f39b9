"""Algorithms refuse the models and the arguments that they cannot take."""

import pytest
from testlib.perceptron import SMALL
from testlib.small import make_learners

import ddjax
from ddjax.errors import InputError
from ddjax.experiments import Settings, build


@pytest.mark.parametrize(
    "factory",
    [
        ddjax.gossip,
        ddjax.fedavg,
        lambda population: ddjax.dynamic_averaging(population, threshold=1.0),
        lambda population: ddjax.dsgd(population, ddjax.weighted_average()),
    ],
)
def test_different_architectures_cannot_share_parameters(factory):
    with pytest.raises(InputError, match="shares parameters"):
        factory(make_learners(("linear", "mlp")))


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: ddjax.fedprox(make_learners(), proximal_weight=-1.0), "proximal_weight must be at least 0"),
        (lambda: ddjax.fedprox(make_learners(), fraction=2.0, proximal_weight=1.0), "must lie in"),
        (lambda: ddjax.fedprox(make_learners(("linear", "mlp")), proximal_weight=1.0), "fedprox shares parameters"),
        (lambda: ddjax.scaffold(make_learners(("linear", "mlp"))), "scaffold shares parameters"),
        (lambda: ddjax.scaffold(make_learners(), server_step_size=-1.0), "server_step_size must be at least 0"),
        (lambda: ddjax.corlsr(make_learners(("mlp",)), distillation_weight=1.0), "use --models=linear"),
        (lambda: ddjax.corlsr(make_learners(size=1), distillation_weight=1.0), "at least two devices"),
        (lambda: ddjax.corlsr(make_learners(), distillation_weight=1.0, ridge=-1.0), "ridge must be at least 0"),
    ],
)
def test_what_these_refuse(make, message):
    with pytest.raises(InputError, match=message):
        make()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"algorithm": "fednova", "optimizer": "adam"}, "needs --optimizer=sgd"),
        ({"algorithm": "feddyn", "compressor": "sign"}, "--compressor is not used by feddyn"),
        ({"algorithm": "fedadam", "server_optimizer": "yogi"}, "fedadam fixes --server_optimizer=adam"),
        ({"algorithm": "fedavg", "server_learning_rate": 0.1}, "needs --server_optimizer"),
        ({"algorithm": "fedavg", "client_selection": "loss"}, "needs --participation below 1"),
        (
            {"algorithm": "fedproto", "dataset": "synthetic_regression:4", "learning_rate": 0.1},
            "only for classification",
        ),
        ({"algorithm": "fedgh", "models": "mlp_3"}, "input and output sizes differ, but both are 3"),
        ({"algorithm": "fedavg", "mixing": "krum"}, "needs at least 5 devices in a round, but got 4"),
        ({"algorithm": "fedper", "models": "linear"}, "only one layer"),
    ],
)
def test_what_a_baseline_cannot_do_is_refused(settings, message):
    with pytest.raises(InputError, match=message):
        build(Settings(**SMALL | settings))
