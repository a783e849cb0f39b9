"""A fingerprint follows what a function computes, and ignores names, dead code and rounding."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from ddjax.backend.hashing.fingerprints import fingerprint_arrays, fingerprint_function

X = np.ones(4, np.float32)


def scale_gradient(factor):
    function = jax.custom_vjp(lambda x: x)
    function.defvjp(lambda x: (x, None), lambda _, g: (factor * g,))
    return jax.grad(lambda x: function(x).sum())


def with_custom_rule(factor):
    function = jax.custom_jvp(lambda x: factor * x)
    function.defjvps(lambda tangent, result, x: tangent)
    return function


FUNCTIONS = {
    "scalar": lambda n: lambda x: (1 - 1e-6 * n) * x,
    "power": lambda n: lambda x: x**n,
    "order": lambda n: lambda x: jnp.sin(x) - x if n == 2 else x - jnp.sin(x),
    "array in jit": lambda n: jax.jit(lambda x: x * np.array([1, 2, n, -1e9], np.float32)),
    "scaled array": lambda n: lambda x: x + 1e-12 * n * X,
    "indices": lambda n: lambda x: x[np.array([0, n])],
    "key": lambda n: (lambda key: lambda x: jax.random.normal(key))(jax.random.key(n)),
    "remat": lambda n: jax.checkpoint(lambda x: n * x),
    "scan": lambda n: lambda x: jax.lax.scan(lambda total, y: (n * total + y, None), 0.0, x)[0],
    "branch": lambda n: lambda x: jax.lax.cond(x[0] > 0, lambda: x, lambda: n * x),
    "custom derivative": scale_gradient,
    "body of a custom rule": with_custom_rule,
}


@pytest.mark.parametrize("make", FUNCTIONS.values(), ids=FUNCTIONS)
def test_only_another_computation_has_another_fingerprint(make):
    first, same, changed = (fingerprint_function(make(n), X) for n in (2, 2, 3))
    stored = json.loads(json.dumps(first))
    assert (first.is_complete, same.matches(stored), changed.matches(stored)) == (True, True, False)


def test_names_and_prints_do_not_count_and_a_callback_hides_its_code():
    @jax.jit
    def double(x):
        jax.debug.print("{}", x.sum())
        return 2 * x

    assert fingerprint_function(double, X) == fingerprint_function(jax.jit(lambda y: 2 * y), X)
    assert not fingerprint_function(lambda x: jax.pure_callback(np.sin, x, x), X).is_complete


@pytest.mark.parametrize("size", [4, 300])
def test_orthogonal_weights_may_differ_by_rounding_but_not_in_one_entry(size):
    matrix = np.random.default_rng(0).normal(size=(size, size)).astype(np.float32)
    exact = np.linalg.qr(matrix.astype(float))[0].astype(np.float32)
    rounded = np.array(jnp.linalg.qr(matrix)[0])
    stored = fingerprint_arrays({"kernel": exact})
    assert (exact != rounded).any()
    assert fingerprint_arrays({"kernel": rounded}).matches(stored)
    rounded[1, 2] *= -1
    assert not fingerprint_arrays({"kernel": rounded}).matches(stored)


def test_a_fixed_random_key_hides_nothing():
    def trace(seed, generator):
        return fingerprint_function(lambda x: x + jax.random.normal(jax.random.key(seed, impl=generator)), X)

    fingerprints = trace(0, "threefry2x32"), trace(1, "threefry2x32"), trace(0, "rbg")
    assert len({fingerprint.digest for fingerprint in fingerprints if fingerprint.is_complete}) == 3
