"""The mixing of compressed predictions, against NumPy."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from testlib.small import CLASSES, DEVICES, close, compressor, jit, one_round

import ddjax
from ddjax.mixing.base import mix_in_full_precision
from ddjax.mixing.compression import Compressor, declare_unbiased
from ddjax.mixing.delayed import delayed
from ddjax.mixing.predictions import adapt_compression

KEY = jax.random.key(0)
# Estimates of soft decisions, some of which lie outside [0, 1].
X = np.random.default_rng(0).uniform(-0.3, 1.3, (DEVICES, 4, CLASSES)).astype(np.float32)
# NumPy can repeat this compressor, because it draws nothing.
THIRDS = Compressor(lambda key, x: jnp.round(3 * x) / 3, lambda shape: 3)
UNBIASED = declare_unbiased(THIRDS, lambda size: size / 18)
Q = np.round(3 * X.clip(0, 1)) / 3


def mix(mixer, problem, x=X, keeps_mean=False, key=KEY):
    adapted = adapt_compression(mixer, keeps_mean=keeps_mean, bounds=(0, 1))
    return np.asarray(jit(adapted.mix)(key, x, adapted.init(x, 2), one_round(problem.network))[0])


def test_a_device_averages_its_exact_value_with_the_clipped_messages(problem):
    w = np.asarray(problem.network.dense())
    expected = [sum(w[n, m] * (X if m == n else Q)[m] for m in range(DEVICES)) for n in range(DEVICES)]
    close(mix(ddjax.encoded(ddjax.weighted_average(), UNBIASED), problem), np.array(expected))


def test_a_biased_compressor_keeps_the_compensation(problem):
    expected = np.tensordot(problem.network.dense(), Q, 1) + X - Q
    close(mix(ddjax.encoded(ddjax.weighted_average(), THIRDS), problem), expected)


def test_a_smaller_step_keeps_the_mean(problem):
    change = mix(ddjax.encoded(ddjax.weighted_average(), UNBIASED), problem, keeps_mean=True) - X
    full_step = np.tensordot(problem.network.dense(), Q, 1) - Q
    step_size = (change * full_step).sum() / np.square(full_step).sum()
    close(change, step_size * full_step)
    np.testing.assert_allclose(change.mean(0), 0, atol=1e-6)
    assert step_size == pytest.approx(0.07 * 6, rel=0.35)  # rounding to thirds has the relative error 1/6


def test_a_server_answers_with_the_mean_in_eight_bits(problem):
    mixer = ddjax.server(UNBIASED)
    answers = mix(mixer, problem)
    assert (answers == answers[0]).all()
    np.testing.assert_allclose(answers[0], Q.mean(0), atol=1 / 255)
    sizes = adapt_compression(mixer, keeps_mean=False).message_bytes(X, 2)
    assert (sizes.up, sizes.down) == ({"value": 3}, {"mean": 4 * CLASSES + 8})


@pytest.mark.parametrize("build", [ddjax.server, ddjax.tree])
def test_the_exact_mean_of_rounded_messages_is_unbiased_and_has_no_memory(problem, build):
    mixer = adapt_compression(build(compressor("bits:1")), keeps_mean=False, bounds=(0, 1))
    state = mixer.init(X, 2)
    assert not jax.tree.leaves(state)
    network = one_round(problem.network)
    means = jit(jax.vmap(lambda key: mixer.mix(key, X, state, network)[0][0]))(jax.random.split(KEY, 4000))
    np.testing.assert_allclose(means.mean(0), X.clip(0, 1).mean(0), atol=0.04)


def test_the_layers_around_the_compression_stay(problem):
    mixer = mix_in_full_precision(delayed(ddjax.encoded(ddjax.weighted_average(), UNBIASED), 2))
    adapted = adapt_compression(mixer, keeps_mean=False)
    assert adapted.mix is not mixer.mix
    assert (adapted.name, adapted.traits) == (mixer.name, mixer.traits)


def test_a_mixer_that_a_user_has_changed_is_left_alone():
    mixer = ddjax.encoded(ddjax.weighted_average(), UNBIASED)._replace(name="mine")
    assert adapt_compression(mixer, keeps_mean=False) is mixer
