"""Compressors: unbiased or contracting as their papers say, and as many bytes as their payload has."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from testlib.small import compressor

from ddjax.errors import InputError
from ddjax.experiments import build
from ddjax.mixing import COMPRESSORS
from ddjax.mixing.compression import top_k_mask, top_k_mask_by_bits

DRAWS = 4000


def compress(spec, x):
    return np.asarray(jax.jit(compressor(spec).compress)(jax.random.key(0), np.asarray(x, np.float32)))


def draws(spec, x):
    keys = jax.random.split(jax.random.key(0), DRAWS)
    return np.asarray(jax.jit(jax.vmap(lambda key: compressor(spec).compress(key, x)))(keys), np.float64)


def heavy_tailed(*shape):
    return np.random.default_rng(5).standard_t(2.5, shape).astype(np.float32)


@pytest.mark.parametrize(
    ("spec", "delta"),
    [("identity", 1.0), ("top_k:7", 7 / 60), ("top_k:0.25", 15 / 60), ("top_k:60", 1.0), ("sign", None)],
)
@pytest.mark.accelerator
def test_deterministic_compressors_contract(spec, delta):
    """‖Q(x) − x‖² ≤ (1 − δ) ‖x‖², for 50 vectors; of `sign` the δ is its own, with equality."""
    x = heavy_tailed(50, 60)
    q = np.asarray(jax.jit(jax.vmap(lambda row: compressor(spec).compress(None, row)))(x), float)
    size = (x.astype(float) ** 2).sum(1)
    left = ((q - x) ** 2).sum(1) / size
    if spec == "sign":
        np.testing.assert_allclose(left, 1 - np.abs(x).sum(1) ** 2 / (60 * size), atol=1e-5)
    else:
        assert (left <= 1 - delta + 1e-6).all()


def test_top_k_keeps_the_largest():
    x = [[0.1, -5.0, 2.0], [3.0, 0.0, -0.2]]
    np.testing.assert_array_equal(compress("top_k:2", x), [[0, -5, 0], [3, 0, 0]])


@pytest.mark.parametrize(("size", "k"), [(1, 1), (64, 64), (127, 1), (199, 50)])
@pytest.mark.accelerator
def test_the_largest_are_found_by_bits_as_by_sorting(size, k):
    """Of equal entries the first, zeros and tiny numbers included."""
    rng = np.random.default_rng(0)
    x = np.abs([*rng.standard_normal((20, size)), *rng.integers(0, 4, (20, size)), np.full(size, 1e-30)])
    x = x.astype(np.float32)
    expected = np.argsort(np.argsort(-x, kind="stable")) < k
    for find in (top_k_mask, top_k_mask_by_bits):
        np.testing.assert_array_equal(jax.jit(jax.vmap(lambda row, find=find: find(row, k)))(x), expected)


def test_random_k_contracts_with_equality():
    """E‖Q(x) − x‖² = (1 − k/P) ‖x‖²; the mean of 4,000 draws within 4.9 standard errors: wrong once in a million."""
    x = heavy_tailed(40)
    drawn = draws("random_k:10", x)
    assert ((drawn != 0).sum(1) == 10).all()
    left = ((drawn - x) ** 2).sum(1) / (x**2).sum()
    assert abs(left.mean() - 0.75) < 4.9 * left.std() / np.sqrt(DRAWS)
    often = (drawn != 0).mean(0)  # every entry alike: 40 binomial tests at 5.5 standard errors
    assert np.abs(often - 0.25).max() < 5.5 * np.sqrt(0.25 * 0.75 / DRAWS)


@pytest.mark.parametrize("levels", [1, 4, 16])
def test_qsgd_is_unbiased_but_for_its_factor_and_contracts(levels):
    """E Q(x) = x/τ and E‖Q(x) − x‖² ≤ (1 − 1/τ) ‖x‖², τ = 1 + min(P/s², √P/s).

    An entry is rounded up with probability p: Bernstein's inequality for 4,000 such draws, 10⁻⁶ for all 40 entries.
    """
    x = heavy_tailed(40)
    norm, tau = float(np.linalg.norm(x)), 1 + min(40 / levels**2, np.sqrt(40) / levels)
    drawn = draws(f"qsgd:{levels}", x)
    p = levels * np.abs(x.astype(float)) / norm % 1
    log = np.log(2 * 40 * 1e6)
    bound = np.sqrt(2 * p * (1 - p) * log / DRAWS) + 2 * log / (3 * DRAWS)
    error = np.abs(drawn.mean(0) - x / tau) * levels * tau / norm
    assert (error <= bound + 1e-5).all()
    left = ((drawn - x) ** 2).sum(1) / norm**2
    assert left.mean() <= 1 - 1 / tau + 4.9 * left.std() / np.sqrt(DRAWS)
    assert len(np.unique(np.abs(drawn / norm * levels * tau).round(3))) <= levels + 1


@pytest.mark.parametrize(("spec", "error"), [("float16", 2.0**-11), ("uint8", 1 / 510)])
def test_rounding_is_to_the_nearest(spec, error):
    s = np.asarray(jax.nn.softmax(jax.random.normal(jax.random.key(1), (20, 7)) * 3))
    q = compress(spec, s)
    assert np.abs(q - s).max() <= error * (s.max() - (0 if spec == "float16" else s.min())) + 1e-7
    assert np.abs(q - s).max() > 0
    np.testing.assert_array_equal(compress(spec, np.full_like(s, 0.25)), 0.25)


def test_top_classes_stay_in_the_simplex():
    s = np.array([[0.5, 0.1, 0.3, 0.06, 0.04], [0.2, 0.2, 0.2, 0.2, 0.2]], np.float32)
    q = compress("top_classes:2", s)
    np.testing.assert_allclose(q[0], [0.5, 0.2 / 3, 0.3, 0.2 / 3, 0.2 / 3], rtol=1e-6)
    np.testing.assert_allclose(q.sum(1), 1, rtol=1e-6)
    np.testing.assert_allclose(compress("top_classes:5", s), s)


@pytest.mark.parametrize(
    ("spec", "shape", "size"),
    [
        ("identity", (64, 10), 2560),
        ("float16", (64, 10), 1280),
        ("uint8", (64, 10), 640 + 8),
        ("sign", (10,), 4 + 2),
        ("top_k:3", (200,), 3 * (4 + 1)),
        ("top_k:3", (256,), 3 * (4 + 1)),
        ("top_k:3", (257,), 3 * (4 + 2)),
        ("top_k:0.01", (101770,), 1018 * (4 + 4)),
        ("random_k:0.01", (101770,), 1018 * 4),
        ("qsgd:1", (100,), 4 + 25),  # three values: 2 bits
        ("qsgd:4", (100,), 4 + 50),  # nine values: 4 bits
        ("qsgd:16", (100,), 4 + 75),  # 33 values: 6 bits
        ("top_classes:3", (64, 10), 64 * (3 * 5 + 4)),
    ],
)
def test_bytes_of_a_message(spec, shape, size):
    assert compressor(spec).message_bytes(shape) == size


@pytest.mark.parametrize(
    "spec", [entry.usage.replace("[", "").replace("]", "").replace("SPEC", "sign") for entry in COMPRESSORS.entries()]
)
def test_nothing_stays_nothing(spec):
    """Of zero everywhere a receiver makes zero."""
    np.testing.assert_array_equal(compress(re.sub("[A-Z]+", "2", spec), np.zeros((40, 50))), 0)


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("topk:3", "did you mean 'top_k'"),
        ("top_k", "expected 'top_k:K'"),
        ("top_k:0", "positive whole number, or a fraction"),
        ("top_k:2.5", "positive whole number, or a fraction"),
        ("top_k:nan", "positive whole number"),
        ("qsgd:0.5", "expected 'qsgd:LEVELS'"),
        ("qsgd:-1", "a whole number of at least 1"),
        ("sign:1", "expected 'sign'"),
    ],
)
def test_bad_compressors_are_refused(spec, message):
    with pytest.raises(InputError, match=message):
        compressor(spec)


def test_more_than_the_payload_is_refused():
    with pytest.raises(InputError, match="cannot keep 11 of the 10 numbers in a message"):
        compressor("top_k:11").message_bytes((10,))
    with pytest.raises(InputError, match=r"more classes than there are \(5\)"):
        compressor("top_classes:6").message_bytes((4, 5))
    with pytest.raises(InputError, match="use top_k for parameters"):
        compressor("top_classes:2").message_bytes((100,))


def test_rounding_to_two_bits_has_four_levels_and_no_bias():
    rounding, x = compressor("bits:2"), np.linspace(-1, 2, 11, dtype=np.float32)
    sent = jax.vmap(rounding.compress, (0, None))(jax.random.split(jax.random.key(0), 4000), x)
    assert np.unique(sent).tolist() == [-1, 0, 1, 2]
    np.testing.assert_allclose(sent.mean(0), x, atol=4 * 0.5 / 4000**0.5)
    assert rounding.message_bytes(x.shape) == 3 + 2 * 4


@pytest.mark.parametrize(
    "spec",
    [*(f"unbiased_random_k:{k}" for k in (0.3, 0.7)), *(f"unbiased_qsgd:{s}" for s in (6, 12)), "bits:1", "bits:2"],
)
def test_a_compressor_declares_whether_error_feedback_stays_bounded(spec):
    codec, error = compressor(spec), jnp.zeros(400)

    def send(error, key):
        total = jax.random.normal(jax.random.fold_in(key, 1), error.shape) + error
        return total - codec.compress(key, total), None

    error, _ = jax.lax.scan(send, error, jax.random.split(jax.random.key(0), 100))
    assert codec.contracts(400) == bool(jnp.sqrt((error**2).mean()) < 20)


@pytest.mark.parametrize(
    "algorithm", ["fedavg", "scaffold", "fedbuff", "fedavg_per_architecture", "choco", "tree_dsgd", "ef21", "beer"]
)
def test_error_feedback_refuses_a_compressor_that_does_not_contract(algorithm):
    with pytest.raises(InputError, match=r"not contractive for messages of .* numbers, so error feedback"):
        build(algorithm=algorithm, models="linear", devices=4, compressor="unbiased_random_k:0.2")


@pytest.mark.parametrize("algorithm", ["dsgd", "diana", "student_distillation"])
def test_algorithms_without_error_feedback_take_it(algorithm):
    sizes = build(algorithm=algorithm, models="linear", devices=4, compressor="unbiased_random_k:5").simulation
    assert 5 * 4 in jax.tree.leaves(sizes.message_bytes)
