"""Co-regularization against its joint objective."""

import jax
import numpy as np
import pytest
from testlib.loops import with_bias
from testlib.server_loops import parts
from testlib.small import CLASSES, DEVICES, DIMENSIONS, close, make_learners, small_problem

import ddjax
from ddjax.theory import least_squares

KEY = jax.random.key(7)  # of `rounds`


def least_squares_problem():
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(40, 4)), rng.normal(size=(40, 2))
    sizes = np.array([12, 8, 20])
    private = np.zeros((3, 20), int)
    for n, start in enumerate(np.cumsum(sizes) - sizes):
        private[n, : sizes[n]] = np.arange(start, start + sizes[n])
    return x, y, private, sizes, rng.normal(size=(15, 4))


def co_regularized(x, y, private, sizes, reference, weight):
    problem = ddjax.Problem(x, y, private, sizes, reference, None, None, None)
    return least_squares.co_regularized(least_squares.normal_equations(problem, y.shape[1]), weight)


@pytest.mark.parametrize("weight", [0.1, 3.0])
def test_co_regularization_minimizes_the_joint_objective(weight):
    """Compared with one dense system of all devices, built from the objective instead of its normal equations."""
    x, y, private, sizes, reference = least_squares_problem()
    found = co_regularized(x, y, private, sizes, reference, weight)
    devices, features = 3, 5
    rows, targets = [], []
    for n in range(devices):
        mine = private[n, : sizes[n]]
        block = np.zeros((sizes[n], devices, features))
        block[:, n] = with_bias(x[mine])
        rows.append(block / np.sqrt(sizes[n]))
        targets.append(y[mine] / np.sqrt(sizes[n]))
        pull = -np.repeat(with_bias(reference)[:, None], devices, 1) / devices
        pull[:, n] += with_bias(reference)
        rows.append(pull * np.sqrt(weight / len(reference)))
        targets.append(np.zeros((len(reference), 2)))
    matrix = np.concatenate(rows).reshape(-1, devices * features)
    expected = np.linalg.lstsq(matrix, np.concatenate(targets))[0].reshape(devices, features, 2)
    np.testing.assert_allclose(found, expected, rtol=1e-9, atol=1e-10)


def test_co_regularization_ends():
    """ρ → 0 gives the local solutions; ρ → ∞ gives agreement, at the mean of the devices' normal equations."""
    x, y, private, sizes, reference = least_squares_problem()
    apart = co_regularized(x, y, private, sizes, reference, 1e-9)
    for n in range(3):
        mine = private[n, : sizes[n]]
        np.testing.assert_allclose(apart[n], np.linalg.lstsq(with_bias(x[mine]), y[mine])[0], atol=1e-6)
    together = co_regularized(x, y, private, sizes, reference, 1e6)
    weight = np.concatenate([np.full(size, 1 / size) for size in sizes])[:, None] ** 0.5
    mine = np.concatenate([private[n, : sizes[n]] for n in range(3)])
    pooled = np.linalg.lstsq(weight * with_bias(x[mine]), weight * y[mine])[0]
    for n in range(3):
        np.testing.assert_allclose(together[n], pooled, atol=1e-4)


@pytest.mark.second_tier("extensions")
def test_co_regularization_runs_as_a_system(problem):
    algorithm = ddjax.co_regularization(make_learners(), distillation_weight=1.0)
    state, history = ddjax.run(algorithm, problem, key=KEY, rounds=2, eval_every=1)
    targets = np.eye(CLASSES)[np.asarray(problem.y)]
    expected = co_regularized(
        *(
            np.asarray(a)
            for a in (problem.x, targets, problem.private_indices, problem.private_counts, problem.reference)
        ),
        1.0,
    )
    np.testing.assert_allclose(state.coefficients, expected, atol=1e-4)
    x = with_bias(np.asarray(problem.x_test))
    np.testing.assert_allclose(algorithm.predict(state, problem.x_test), x @ expected, atol=1e-4)
    assert history[0].score.tolist() == history[-1].score.tolist()
    assert history[-1].bytes.total == 0


def test_co_regularization_with_a_ridge_solves_the_sums_of_the_paper():
    """Brefeld et al. (2006): sums over examples and pairs of equally large devices, as one dense system."""
    problem, weight, ridge = small_problem(partition="iid", examples_per_device=16), 2.0, 0.3
    inputs, targets, reference = parts(problem)
    held = len(inputs[0])
    assert {len(rows) for rows in inputs} == {held}
    theirs, pairs = held * ridge, weight * held / (2 * DEVICES * len(reference))
    features = DIMENSIONS + 1
    matrix, side = np.zeros((DEVICES * features, DEVICES * features)), np.zeros((DEVICES * features, CLASSES))
    blocks = [slice(n * features, (n + 1) * features) for n in range(DEVICES)]
    for n, block in enumerate(blocks):
        matrix[block, block] += inputs[n].T @ inputs[n] + theirs * np.eye(features)
        side[block] = inputs[n].T @ targets[n]
        for other in blocks:  # every ordered pair, those of a device with itself are zero
            for a, b, sign in ((block, block, 1), (other, other, 1), (block, other, -1), (other, block, -1)):
                matrix[a, b] += sign * pairs * reference.T @ reference
    expected = np.linalg.solve(matrix, side).reshape(DEVICES, features, CLASSES)
    algorithm = ddjax.co_regularization(make_learners(), distillation_weight=weight, ridge=ridge)
    state = algorithm.extras["start"](algorithm.init(KEY, problem), problem)
    close(state.coefficients, expected, 1e-5)
    plain = ddjax.co_regularization(make_learners(), distillation_weight=weight)
    assert np.abs(plain.extras["start"](plain.init(KEY, problem), problem).coefficients - expected).max() > 1e-2
