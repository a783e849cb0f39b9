"""Warm-ups and skipped steps, as users of Optax write them."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ddjax
from ddjax.experiments import build
from ddjax.experiments.construction.factory import find_end_of_warmup

SMALL = {"algorithm": "fedavg", "models": "linear", "devices": 4, "rounds": 10, "local_steps": 2, "host_devices": 1}


@pytest.mark.parametrize(
    ("settings", "step"),
    [
        ({}, 0),
        ({"learning_rate_schedule": "cosine"}, 0),
        ({"learning_rate_warmup": 4}, 8),
        ({"learning_rate_schedule": optax.warmup_cosine_decay_schedule(0, 0.1, 6, 20)}, 6),
        ({"optimizer": optax.adam(optax.warmup_cosine_decay_schedule(0, 0.1, 6, 20))}, 6),
    ],
)
def test_fine_tuning_begins_where_the_warmup_ends(settings, step):
    assert find_end_of_warmup(build(**SMALL | settings).record, 2) == step


@pytest.mark.second_tier("training")
def test_fine_tuning_after_a_warmup_from_zero_changes_the_models():
    schedule = optax.warmup_constant_schedule(0, 0.1, 6)
    run = ddjax.train(**SMALL, learning_rate_schedule=schedule, personal_steps=1, private_test=0.3, verbose=False)
    last = run.metrics.iloc[-1]
    assert last["accuracy_personal_mean"] > last["accuracy_private_mean"]


@pytest.mark.parametrize("algorithm", ["scaffnew", "lead", "quasi_global_momentum"])
def test_formulas_that_divide_by_the_rate_take_a_warmup_from_zero(algorithm):
    settings = {"algorithm": algorithm, "models": "linear", "devices": 4, "rounds": 20, "host_devices": 1}
    first, *_, last = build(**settings, learning_rate_schedule=optax.warmup_constant_schedule(0, 0.05, 4)).run()
    assert last.score.mean() > first.score.mean() + 0.1


def test_a_method_refuses_the_rate_of_an_optimizer_that_skips_steps():
    with pytest.raises(ddjax.InputError, match="need an update in every step"):
        build(algorithm="extra", models="linear", devices=4, optimizer=optax.MultiSteps(optax.sgd(0.1), 2))


@pytest.mark.second_tier("training")
def test_apply_if_finite_skips_a_bad_minibatch_until_it_gives_up():
    x = np.random.default_rng(0).normal(size=(200, 3)).astype(np.float32)
    y = np.arange(200) % 2
    y[:8] = 2

    def loss(logits, y):
        return optax.softmax_cross_entropy_with_integer_labels(logits, y) * jnp.where(y == 2, jnp.inf, 1)

    def train(tolerated):
        optimizer = optax.apply_if_finite(optax.sgd(0.1), tolerated)
        settings = SMALL | {"dataset": (x, y, x[8:], y[8:]), "batch_size": 4, "partition": "iid", "verbose": False}
        return ddjax.train(**settings, loss=loss, optimizer=optimizer, reference_dataset="none")

    assert np.isfinite(train(100).metrics["loss"].iloc[-1])
    with pytest.raises(ddjax.DivergedError):
        train(0)
