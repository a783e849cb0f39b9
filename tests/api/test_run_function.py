"""A run as a pure function."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ddjax

SMALL = {"models": "linear", "devices": 4, "rounds": 5, "eval_every": 2, "examples_per_device": 30, "seed": 3}


def test_the_function_gives_the_metrics_of_train_under_jit_and_vmap():
    settings = SMALL | {"algorithm": "choco", "participation": 1.0, "private_test": 0.2}
    batch = jax.jit(jax.vmap(lambda run, key, rate: run(key, learning_rate=rate), (None, 0, 0)))
    keys = jax.vmap(jax.random.key)(jnp.array([3, 0]))
    metrics = batch(ddjax.make_run_function(**settings), keys, jnp.array([0.2, 1e9]))
    assert metrics.pop("diverged").tolist() == [[False] * 4, [False, True, True, True]]
    expected = ddjax.train(**settings, learning_rate=0.2, verbose=False).metrics
    for name, values in metrics.items():
        np.testing.assert_allclose(values[0], expected[name], rtol=1e-4, atol=1e-7, err_msg=name)


@pytest.mark.slow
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
