"""Weighted averaging preserves the mean and counts its messages."""

import jax
import jax.numpy as jnp
import numpy as np
from testlib.small import DEVICES, one_round

import ddjax


def test_mixing_preserves_the_mean_and_counts_messages(problem):
    x = {
        "a": jax.random.normal(jax.random.key(0), (DEVICES, 3, 2)),
        "b": jax.random.normal(jax.random.key(1), (DEVICES,)),
    }
    mixer = ddjax.weighted_average()
    mixed, _, sent = mixer.mix(None, x, mixer.init(x, 1), one_round(problem.network))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a.mean(0), b.mean(0), atol=1e-6), x, mixed)
    np.testing.assert_array_equal(sent.peer["value"], np.roll(np.eye(DEVICES), 1, 0) + np.roll(np.eye(DEVICES), -1, 0))
    assert mixer.message_bytes(x, 1).peer == {"value": (6 + 1) * 4}


def test_messages_are_counted_where_they_are_sent():
    """Device 0 sends to 1 and 2, which send to no device: column 0 holds the weights."""
    mixing_matrix = jnp.array([[1.0, 0, 0], [0.5, 0.5, 0], [0.5, 0, 0.5]])
    _, _, sent = ddjax.weighted_average().mix(None, jnp.ones((3, 2)), ddjax.MixerState(), one_round(mixing_matrix))
    assert sent.peer["value"].sum(0).tolist() == [2, 0, 0]
