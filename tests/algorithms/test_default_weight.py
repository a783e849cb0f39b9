"""Without a given weight, the paper's distillation limits its weight by Polyak's step size."""

import jax
import numpy as np
import optax
import pytest
from scipy.special import softmax, xlogy
from testlib.tiny_runs import base_settings

import ddjax
from ddjax.experiments import Settings, build


def correlated_classes(count):
    """Generate inputs that vary mostly in one direction, as spectrograms do."""
    rng = np.random.default_rng(0)
    y = rng.integers(0, 4, count)
    loudness = 2 * rng.normal(size=(count, 1))
    x = 0.3 * rng.normal(size=(4, 300))[y] + loudness + rng.normal(size=(count, 300))
    return x.astype(np.float32), y


@pytest.mark.second_tier("training")
def test_the_default_helps_where_the_constant_weight_harms():
    settings = {"dataset": correlated_classes(1200), "models": "mlp_16", "devices": 8, "examples_per_device": 30}
    settings |= {"reference_size": 128, "rounds": 200, "eval_every": 200, "host_devices": 1, "verbose": False}
    default, constant, local = (
        ddjax.train(**settings, **change).summary["accuracy_mean"]
        for change in ({}, {"distillation_weight": 10}, {"algorithm": "local"})
    )
    assert default > max(constant, local) + 0.05, (default, constant, local)


def test_the_limit_follows_momentum_a_schedule_and_local_steps_as_in_a_loop():
    settings = {"algorithm": "server_distillation", "dataset": correlated_classes(60), "models": "linear", "devices": 2}
    settings |= {"examples_per_device": 10, "reference_size": 8, "batch_size": 0, "local_steps": 2, "rounds": 3}
    settings |= {"optimizer": "momentum", "learning_rate": 0.001, "learning_rate_schedule": "exponential:0.1"}
    run = build(**settings, divergence="cross_entropy", eval_every=3)

    def read_weights(snapshot):
        bias, kernel = jax.tree.leaves(snapshot.state.devices[0].params)
        return np.concatenate([kernel.mT, bias[:, None]], 1).astype(float)

    def with_ones(x):
        return np.concatenate([x, np.ones((*x.shape[:-1], 1))], -1)

    w, result = (read_weights(snapshot) for snapshot, _ in run.iterate())
    rows = np.asarray(run.problem.private_indices)
    x = with_ones(np.asarray(run.problem.x)[rows])
    y = np.eye(4)[np.asarray(run.problem.y)[rows]]
    reference = with_ones(np.asarray(run.problem.reference))
    velocity = 0
    weights = []
    for rate in 0.001 * 0.1 ** np.arange(3):
        z = softmax(reference @ w, -1).mean(0)
        for _ in range(2):
            s = softmax(reference @ w, -1)
            slope = reference.T @ (s - z) / 8
            kl = xlogy(z, z / s).sum((1, 2)) / 8
            weights.append(np.minimum(10, kl / (2 * rate / (1 - 0.9**2) * (slope**2).sum((1, 2)) + 1e-30)))
            velocity = 0.9 * velocity + x.mT @ (softmax(x @ w, -1) - y) / 10 + weights[-1][:, None, None] * slope
            w = w - rate * velocity
    assert 0 < np.min(weights[1:]) < np.max(weights) == 10
    np.testing.assert_allclose(result, w, atol=2e-6)


@pytest.mark.second_tier("training")
def test_a_run_function_keeps_a_given_weight_constant_and_differentiates_the_limit():
    settings = base_settings("distillation", learning_rate=2.0, verbose=None, host_devices=None)
    key = jax.random.key(0)
    run = ddjax.make_run_function(**settings)
    constant = ddjax.make_run_function(**settings, distillation_weight=10.0)(key)["loss"][-1].item()
    limited, slope = jax.value_and_grad(lambda rate: run(key, learning_rate=rate)["loss"][-1])(2.0)
    assert run(key, distillation_weight=10.0)["loss"][-1] == pytest.approx(constant, rel=1e-5)
    assert limited != pytest.approx(constant, rel=1e-2)
    assert np.isfinite(slope)


@pytest.mark.parametrize(
    ("optimizer", "step_size"),
    [
        (optax.sgd(0.3), 0.3),
        (optax.sgd(optax.linear_schedule(0, 0.5, 10), 0.6), 0.2 / 0.64),
        (optax.chain(optax.add_decayed_weights(0.1), optax.sgd(0.3, 0.8, nesterov=True)), 0.3 / 0.36),
        (lambda rate: optax.inject_hyperparams(optax.sgd)(rate, 0.6), 0.05 / 0.64),
    ],
)
def test_sgd_of_optax_gets_the_limit_of_its_rate_and_momentum(optimizer, step_size):
    learner = build(optimizer=optimizer, models="linear", devices=2).population.groups[0].learner
    assert jax.jit(learner.step_sizes)(4) == pytest.approx(step_size, rel=1e-5)


@pytest.mark.parametrize("optimizer", ["adam", optax.sign_sgd(0.1), optax.MultiSteps(optax.sgd(0.1), 2)])
def test_the_limit_is_refused_for_an_optimizer_with_unknown_steps(optimizer):
    with pytest.raises(ddjax.InputError, match="must know the length of a step"):
        build(optimizer=optimizer, polyak_limit=1.0)


def test_a_settings_object_has_the_limit_unless_it_has_a_weight():
    assert build(Settings(models="linear", devices=2)).settings.polyak_limit == 1
    assert build(Settings(models="linear", devices=2, distillation_weight=10.0)).settings.polyak_limit == 0


@pytest.mark.second_tier("training")
def test_a_report_names_the_optimizer_and_not_the_limit_that_follows_from_it():
    results = ddjax.sweep(**base_settings("distillation", rounds=1, optimizer=["sgd", "adam"]))
    first, second = ddjax.report(results).table().index.str.lower()
    assert "adam" in second
    assert "limit" not in first
