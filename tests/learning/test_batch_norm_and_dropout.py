"""Models with running statistics (BatchNorm) and chance (Dropout)."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import ddjax
from ddjax.errors import InputError


class Net(nnx.Module):
    """`x W`, then one or two layers."""

    def __init__(self, *layers, rngs: nnx.Rngs):
        self.linear = nnx.Linear(2, 3, use_bias=False, rngs=rngs)
        self.layers = nnx.List([layer(rngs) for layer in layers])

    def __call__(self, x):
        x = self.linear(x)
        for layer in self.layers:
            x = layer(x)
        return x


def norm(rngs):
    return nnx.BatchNorm(3, momentum=0.75, rngs=rngs)


def dropout(rngs):
    return nnx.Dropout(0.5, rngs=rngs)


def learner(*layers, **settings):
    optimizer = optax.chain(optax.add_decayed_weights(0.1), optax.sgd(0.1, momentum=0.9))
    return ddjax.supervised_learner(lambda rngs: Net(*layers, rngs=rngs), optimizer, **settings)


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_two_steps_move_the_statistics_as_a_loop_does_and_padding_does_not_count():
    student, rng = learner(norm, micro_batch=2), np.random.default_rng(0)
    device = student.init(jax.random.key(0))
    mean, variance = np.zeros(3), np.ones(3)
    for weight in (None, jnp.array([1.0, 0.0, 1.0, 1.0])):
        x = rng.normal(1, 2, (4, 2)).astype(np.float32)
        hidden = [
            row @ np.array(device.params["linear"]["kernel"])
            for row, counts in zip(x, [1, weight is None, 1, 1], strict=False)
            if counts
        ]
        mean, variance = 0.75 * mean + 0.25 * np.mean(hidden, 0), 0.75 * variance + 0.25 * np.var(hidden, 0)
        gradient, _ = student.gradient(jax.random.key(1), device.params, (x, jnp.array([0, 1, 2, 0]), weight))
        device = student.update(device, gradient)
    statistics = device.params["layers"][0]
    np.testing.assert_allclose(statistics["mean"], mean, rtol=1e-5)
    np.testing.assert_allclose(statistics["var"], variance, rtol=1e-5)

    hidden = (x @ device.params["linear"]["kernel"] - mean) / np.sqrt(variance + 1e-5)
    expected = jax.nn.softmax(hidden * statistics["scale"] + statistics["bias"])
    np.testing.assert_allclose(student.predict(device, x), expected, atol=1e-5)


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("is_masked", [False, True])
def test_private_and_reference_examples_share_their_batch_statistics(is_masked):
    """Padding and unknown reference examples count neither in the statistics nor in the loss."""
    student = learner(norm, distillation_weight=3.0)
    params = student.init(jax.random.key(0)).params
    x, reference = np.random.default_rng(0).normal(1, 2, (2, 4, 2)).astype(np.float32)
    y = np.array([0, 1, 2, 0])
    targets = np.full((4, 3), 1 / 3, np.float32)
    is_example = np.array([True, not is_masked, True, True])
    is_known = np.array([not is_masked, True, not is_masked, True])
    inputs = np.concatenate([x[is_example], reference[is_known]])

    def loss_by_hand(kernel):
        hidden = inputs @ kernel
        s = jax.nn.softmax((hidden - hidden.mean(0)) / jnp.sqrt(hidden.var(0) + 1e-5))
        count = is_example.sum()
        private = -jnp.log(s[np.arange(count), y[is_example]]).mean()
        return private + 3 * jnp.square(s[count:] - 1 / 3).sum(1).mean()

    batch = x, y, is_example.astype(np.float32) if is_masked else None
    mask = is_known if is_masked else None
    gradient, info = student.gradient(jax.random.key(1), params, batch, reference, targets, mask)
    kernel = params["linear"]["kernel"]
    np.testing.assert_allclose(info.loss + 3 * info.distillation_loss, loss_by_hand(kernel), rtol=1e-5)
    np.testing.assert_allclose(gradient["linear"]["kernel"], jax.grad(loss_by_hand)(kernel), atol=1e-5)
    np.testing.assert_allclose(-gradient["layers"][0]["mean"], 0.25 * np.mean(inputs @ kernel, 0), rtol=1e-5)
    if not is_masked:
        objective = student.objective(params, batch, reference, targets)
        np.testing.assert_allclose(objective, loss_by_hand(kernel), rtol=1e-5)


def test_other_statistics_refuse_padding():
    class Centered(nnx.Module):
        def __init__(self, rngs):
            self.mean = nnx.BatchStat(jnp.zeros(3))

        def __call__(self, x):
            self.mean[...] = x.mean(0)
            return x - self.mean[...]

    student, x, y = learner(Centered), jnp.ones((2, 2)), jnp.zeros(2, jnp.int32)
    params = student.init(jax.random.key(0)).params
    student.gradient(None, params, (x, y, None))
    with pytest.raises(InputError, match="padding would count"):
        student.gradient(None, params, (x, y, jnp.array([1.0, 0.0])))


def test_dropout_draws_from_the_key_of_the_step_and_never_in_predictions():
    student = learner(dropout, dropout)
    device = student.init(jax.random.key(0))
    assert list(device.params) == ["linear"]
    batch = jnp.ones((64, 2)), jnp.zeros(64, jnp.int32), None

    def loss(key):
        return float(student.gradient(jax.random.key(key), device.params, batch)[1].loss)

    assert loss(1) == loss(1) != loss(2)
    x = batch[0]
    np.testing.assert_allclose(student.outputs(device.params, x), x @ device.params["linear"]["kernel"], rtol=1e-6)


def test_the_masks_of_two_layers_are_independent():
    # With the same mask in both layers, half of the outputs would be zero instead of three quarters.
    pure = ddjax.learning.pure_model.PureModel(lambda rngs: Net(dropout, dropout, rngs=rngs))
    out, _ = pure.trained_outputs(pure.init(jax.random.key(0)), jnp.ones((1000, 2)), jax.random.key(1))
    assert abs(float((out == 0).mean()) - 0.75) < 0.03


@pytest.mark.parametrize("layer", [norm, dropout])
def test_private_steps_refuse_such_layers(layer):
    with pytest.raises(InputError, match="epsilon needs a model that treats each example alone"):
        learner(layer, protected=True)


def test_a_dropout_without_a_key_is_refused_unless_it_is_off():
    with pytest.raises(InputError, match="no key"):
        learner(lambda rngs: nnx.Dropout(0.5))
    learner(norm, lambda rngs: nnx.Dropout(0.5, deterministic=True))
