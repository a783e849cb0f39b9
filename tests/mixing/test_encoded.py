"""Compressed messages under any mixer."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from testlib.small import CLASSES, DEVICES, close, compressor, jit, one_round

import ddjax

KEY = jax.random.key(7)  # of `rounds`


@pytest.mark.parametrize("spec", ["float16", "uint8", "top_classes:2", "sign"])
def test_encoded_messages_keep_the_mean_and_the_limit(problem, spec):
    x = jax.nn.softmax(3 * jax.random.normal(jax.random.key(0), (DEVICES, 4, CLASSES)))
    mixer = ddjax.encoded(ddjax.weighted_average(), compressor(spec))
    mixed, _, _ = jit(mixer.mix)(jax.random.key(0), x, mixer.init(x, 2), one_round(problem.network))
    mixed, x = np.asarray(mixed), np.asarray(x)
    np.testing.assert_allclose(mixed.mean(0), x.mean(0), atol=1e-6)
    w = np.asarray(problem.network.dense(), float)
    q = np.asarray(jax.vmap(lambda row: compressor(spec).compress(None, row))(x))
    expected = [x[n] + sum(w[n, m] * (q[m] - q[n]) for m in range(DEVICES)) for n in range(DEVICES)]
    np.testing.assert_allclose(mixed, expected, atol=1e-6)
    assert mixer.message_bytes(x, 2).peer == {"value": compressor(spec).message_bytes((4, CLASSES))}


def test_encoding_with_the_identity_changes_nothing(problem):
    x, network = jax.random.normal(jax.random.key(0), (DEVICES, 4, CLASSES)), one_round(problem.network)
    for inner in (ddjax.weighted_average(), ddjax.server(), ddjax.push_sum()):
        results = []
        for mixer in (inner, ddjax.encoded(inner, compressor("identity"))):
            state, mix, mixed = mixer.init(x, 1), jit(mixer.mix), x
            for _ in range(3):
                mixed, state, _ = mix(KEY, mixed, state, network)
            results.append(mixed)
        close(*results)


def test_encoding_shrinks_the_way_up_and_leaves_the_weights_of_push_sum():
    x = jnp.zeros((DEVICES, 4, CLASSES))
    half = compressor("float16")
    served = ddjax.encoded(ddjax.server(), half).message_bytes(x, 2)
    assert (served.up, served.down) == ({"value": 24}, {"mean": 48})
    pushed = ddjax.encoded(ddjax.push_sum(), half).message_bytes(x, 2)
    assert pushed.peer == {"numerator and weight": 24 + 4 * 4}
