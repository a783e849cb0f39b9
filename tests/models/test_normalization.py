"""Batch normalization, compared with a loop in NumPy."""

import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from ddjax.errors import InputError
from ddjax.models.normalization import BatchNorm, batch_norm, normalize_channels, weighted_examples


@pytest.mark.second_tier("training")
def test_padding_counts_neither_in_the_output_nor_in_the_running_statistics():
    rng = np.random.default_rng(0)
    x, weight = rng.normal(3, 2, (5, 2, 4, 3)).astype(np.float32), np.array([1, 0, 1, 1, 0])
    scale, bias, mean, variance = rng.random((4, 3)).astype(np.float32)

    with weighted_examples(jnp.array(weight)):
        y, new_mean, new_variance = batch_norm(x, scale, bias, mean, variance, momentum=0.3)

    for channel in range(3):
        values = [
            value for image, counts in zip(x, weight, strict=True) if counts for value in image[..., channel].flat
        ]
        center, spread = np.mean(values), np.var(values)
        expected = (x[..., channel] - center) / np.sqrt(spread + 1e-5) * scale[channel] + bias[channel]
        np.testing.assert_allclose(y[..., channel], expected, rtol=2e-5, atol=2e-6)
        np.testing.assert_allclose(new_mean[channel], 0.7 * mean[channel] + 0.3 * center, rtol=1e-5)
        np.testing.assert_allclose(
            new_variance[channel], 0.7 * variance[channel] + 0.3 * np.var(values, ddof=1), rtol=1e-5
        )


@pytest.mark.second_tier("training")
def test_one_value_beside_padding_tells_nothing_about_the_variance():
    with weighted_examples(jnp.array([1.0, 0.0])):
        y, mean, variance = batch_norm(jnp.full((2, 2), 3.0), None, None, jnp.zeros(2), jnp.full(2, 0.5))
    assert y[0].tolist() == [0, 0]
    assert variance.tolist() == [0.5, 0.5]
    np.testing.assert_allclose(mean, 0.3, rtol=1e-6)


def test_without_any_example_the_statistics_stay():
    with weighted_examples(jnp.zeros(2)):
        y, mean, variance = batch_norm(
            jnp.ones((2, 1, 1)), None, None, jnp.array([0.5]), jnp.array([2.0]), correction=0
        )
    assert np.isfinite(y).all()
    assert (mean.tolist(), variance.tolist()) == ([0.5], [2.0])


def test_the_layer_computes_what_flax_computes():
    x = np.random.default_rng(0).normal(3, 2, (4, 2, 3)).astype(np.float32)
    mask = np.arange(8).reshape(4, 2, 1) % 3 > 0
    layers = [kind(3, rngs=nnx.Rngs(0)) for kind in (nnx.BatchNorm, BatchNorm)]
    expected, y = (layer(x, mask=mask) for layer in layers)
    np.testing.assert_allclose(y, expected, atol=1e-5)
    for layer in layers:
        layer.eval()
    np.testing.assert_allclose(layers[1](x), layers[0](x), atol=1e-5)


def test_weights_that_do_not_belong_to_rows_are_refused():
    with weighted_examples(jnp.ones(2)), pytest.raises(InputError, match="6 rows for 2 examples"):
        BatchNorm(3, rngs=nnx.Rngs(0))(jnp.ones((6, 3)))


def test_a_variance_that_a_message_made_negative_counts_as_zero():
    x, zeros = jnp.ones((1, 2)), jnp.zeros(2)
    assert normalize_channels(x, None, None, zeros, jnp.array([-1.0, 0.0])).tolist() == [
        [pytest.approx(1e-5**-0.5)] * 2
    ]
