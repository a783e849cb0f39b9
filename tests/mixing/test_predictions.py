"""The mixing of compressed predictions, against NumPy."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from testlib.small import CLASSES, DEVICES, close, compressor, jit, one_round

import ddjax
from ddjax.experiments import build
from ddjax.experiments.weaknesses import describe_weaknesses
from ddjax.mixing.base import mix_in_full_precision
from ddjax.mixing.compression import Compressor, declare_unbiased
from ddjax.mixing.delayed import delayed
from ddjax.mixing.predictions import adapt_compression
from ddjax.networks import Faulty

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


def test_a_copy_with_another_name_is_adapted_like_its_original(problem):
    original = mix_in_full_precision(ddjax.encoded(ddjax.weighted_average(), UNBIASED))
    copy = original._replace(name="mine", needs={"fixed_graph"})
    np.testing.assert_array_equal(mix(copy, problem), mix(original, problem))
    adapted = adapt_compression(copy, keeps_mean=False)
    assert (adapted.name, adapted.needs) == ("mine", {"fixed_graph"})


def test_a_copy_of_a_compressor_stays_unbiased(problem):
    copy = UNBIASED._replace(message_bytes=lambda shape: 5)
    mixers = (ddjax.encoded(ddjax.weighted_average(), one) for one in (copy, UNBIASED))
    np.testing.assert_array_equal(*(mix(mixer, problem) for mixer in mixers))


def list_warnings(**settings):
    return " ".join(describe_weaknesses(build(models="linear", devices=4, rounds=2000, **settings)))


@pytest.mark.parametrize("field", ["mix", "init"])
def test_a_run_says_that_it_cannot_adapt_a_mixer_with_another_function(field):
    original = ddjax.encoded(ddjax.weighted_average(), UNBIASED)
    mixer = original._replace(**{field: lambda *arguments: getattr(original, field)(*arguments)})
    assert adapt_compression(mixer, keeps_mean=False) is mixer
    assert "cannot adapt the compression" in list_warnings(mixing=mixer)


@pytest.mark.second_tier("training")
def test_warnings_go_by_what_a_mixer_does():
    assert "use --compressor=bits:4" in list_warnings(mixing=ddjax.tree(compressor("bits:2"))._replace(name="mine"))
    assert not list_warnings(mixing=ddjax.server(compressor("bits:2"))._replace(name="tree"), consensus="neighbors")
    lossy = ddjax.encoded(ddjax.weighted_average(), compressor("sign"))
    assert "average has no error feedback" in list_warnings(algorithm="dsgd", mixing=lossy)


def test_a_device_that_misses_the_answer_of_a_server_keeps_its_value(problem):
    network = Faulty(problem.network, message_loss=0.3).at_round(jax.random.key(1), 0)
    reached = np.asarray(network.reached)
    assert 1 < reached.sum() < DEVICES
    mixer = adapt_compression(ddjax.server(UNBIASED), keeps_mean=False, bounds=(0, 1))
    answers = np.asarray(jit(mixer.mix)(KEY, X, mixer.init(X, 2), network)[0])
    np.testing.assert_array_equal(answers[~reached], X[~reached])
    np.testing.assert_allclose(answers[reached] - Q[reached].mean(0), 0, atol=1 / 255)
