"""A run as a pure function."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ddjax
from ddjax.backend.derivatives import find_jumps
from ddjax.backend.purposes import tracing_for
from ddjax.learning import OPTIMIZERS
from ddjax.learning.pure_model import optimizer_steps
from ddjax.mixing import COMPRESSORS

SMALL = {"models": "linear", "devices": 4, "rounds": 5, "eval_every": 2, "examples_per_device": 30, "seed": 3}


@pytest.mark.second_tier("integration")
def test_the_function_gives_the_metrics_of_train_under_jit_and_vmap():
    settings = SMALL | {"algorithm": "choco", "participation": 1.0, "private_test": 0.2}
    batch = jax.jit(jax.vmap(lambda run, key, rate: run(key, learning_rate=rate), (None, 0, 0)))
    keys = jax.vmap(jax.random.key)(jnp.array([3, 0]))
    metrics = batch(ddjax.make_run_function(**settings), keys, jnp.array([0.2, 1e9]))
    assert metrics.pop("diverged").tolist() == [[False] * 4, [False, True, True, True]]
    expected = ddjax.train(**settings, learning_rate=0.2, verbose=False).metrics
    for name, values in metrics.items():
        np.testing.assert_allclose(values[0], expected[name], rtol=1e-4, atol=1e-7, err_msg=name)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    ("settings", "name"),
    [({"algorithm": "fedavg", "local_epochs": 1}, "learning_rate"), ({"participation": 0.5}, "distillation_weight")],
)
def test_the_gradient_equals_a_finite_difference(float64, settings, name):
    run = ddjax.make_run_function(**SMALL, **settings, precision="float64")
    loss = jax.jit(jax.value_and_grad(lambda value: run(jax.random.key(0), **{name: value})["loss"][-1]))
    difference = float(loss(0.1 + 1e-6)[0] - loss(0.1 - 1e-6)[0]) / 2e-6
    assert abs(difference) > 1e-5
    assert float(loss(0.1)[1]) == pytest.approx(difference, rel=1e-4)


def test_what_would_have_no_effect_is_refused():
    with pytest.raises(ddjax.InputError, match="clock, output_dir would have no effect"):
        ddjax.make_run_function(**SMALL, clock="lan", output_dir="nowhere")
    with pytest.raises(ddjax.InputError, match="outside of JAX"):
        ddjax.make_run_function(**SMALL, algorithm="co_regularization")
    with pytest.raises(ddjax.InputError, match="distillation_weight is not a hyperparameter"):
        ddjax.make_run_function(**SMALL, algorithm="dsgd")(jax.random.key(0), distillation_weight=1.0)


@pytest.mark.second_tier("integration")
def test_forward_mode_works_inside_jit_on_sparse_features_with_adam_and_8_bits():
    x = (np.random.default_rng(0).random((200, 12)) < 0.15) * (np.arange(12) < 11.0) * 1.0  # one feature never occurs
    settings = {"algorithm": "fedadam", "optimizer": "adam", "compressor": "uint8", "server_epsilon": 0.1, "rounds": 4}
    settings["examples_per_device"] = 25  # the devices get no copies of reference examples

    def loss(rate):
        run = ddjax.make_run_function(**SMALL | settings, dataset=(x, x[:, :6].any(1) * 1), server_learning_rate=0.1)
        return run(jax.random.key(0, impl="rbg"), learning_rate=rate)["loss"][-1]

    both = jax.jit(lambda rate: jax.jvp(loss, (rate,), (1.0,)))
    with warnings.catch_warnings(action="error", category=UserWarning):
        assert float(both(0.02)[1]) == pytest.approx(float(both(0.021)[0] - both(0.019)[0]) / 0.002, rel=0.1)


def test_a_run_without_a_derivative_warns_only_if_it_is_differentiated():
    run = ddjax.make_run_function(**SMALL, algorithm="dsgd", compressor="sign")

    def loss(rate):
        return run(jax.random.key(0), learning_rate=rate)["loss"][-1]

    with warnings.catch_warnings(action="error", category=UserWarning):
        jax.eval_shape(loss, 0.1)
    with pytest.warns(UserWarning, match="not differentiable, because its rounds use signs"):
        jax.eval_shape(jax.grad(loss), 0.1)


@pytest.mark.second_tier("integration")
def test_the_default_generator_may_change_between_runs():
    for name in ("threefry2x32", "rbg"):
        with jax.default_prng_impl(name):
            assert ddjax.train(**SMALL, algorithm="local", verbose=False).summary["loss"] < np.log(10)


@tracing_for("differentiation")
def check_derivative(optimizer, compress, jumps, change, tolerance):
    """Eight steps on a quadratic whose first column has no gradient: the derivative is right, or a jump is found."""
    restart, _ = optimizer_steps(optimizer(0.1), lambda params: params)
    start, curvature = np.random.default_rng(0).normal(size=(20, 5)), np.arange(5.0) / 4

    def step(device, rate):
        device = optimizer_steps(optimizer(rate), lambda params: params)[1](device, curvature * device.params)
        return device._replace(params=compress(jax.random.key(0), device.params))

    def loss(rate):
        return (jax.lax.fori_loop(0, 8, lambda _, device: step(device, rate), restart(start)).params ** 2).sum()

    assert bool(find_jumps(step, jax.eval_shape(restart, start), 0.1)) == jumps
    if not jumps:
        both = jax.jit(jax.value_and_grad(loss))
        assert float(both(0.1)[1]) == pytest.approx(
            float(both(0.1 + change)[0] - both(0.1 - change)[0]) / 2 / change, tolerance
        )


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("name", OPTIMIZERS.own)
def test_derivatives_through_every_optimizer(float64, name):
    jumps = name in ("lion", "sign_sgd", "signum", "yogi")
    check_derivative(OPTIMIZERS[name].build, lambda key, x: x, jumps, 1e-5, 1e-3)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("name", COMPRESSORS.own)
def test_derivatives_through_every_compressor(float64, name):
    arguments = {"random_k": ":90", "low_rank": ":2", "per_layer": ":float16"}
    compressor = COMPRESSORS.parse(name + arguments.get(name, ":2" * len(COMPRESSORS[name].arguments))).build()
    jumps = name in ("sign", "top_classes", "top_k", "qsgd", "unbiased_qsgd", "bits")
    check_derivative(optax.sgd, compressor.compress, jumps, 0.03, 0.1)
