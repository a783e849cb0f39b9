"""Co-regularized least squares with a server against a loop over devices in NumPy."""

import jax
import numpy as np
import pytest
from testlib.server_loops import KEY, parts
from testlib.small import CLASSES, DEVICES, DIMENSIONS, close, jit, make_learners, rounds, small_problem

import ddjax
from ddjax.theory import least_squares
from ddjax.types import Traffic


def test_corlsr_converges_to_co_regularization_at_the_rate_of_its_iteration():
    with jax.enable_x64(True):
        problem, weight, ridge = small_problem(), 1.0, 0.05
        assert len(set(np.asarray(problem.private_counts))) > 1
        algorithm = ddjax.corlsr(make_learners(), distillation_weight=weight, ridge=ridge)
        state = algorithm.extras["start"](algorithm.init(KEY, problem), problem)
        final, states = rounds(algorithm, problem, 400, state=state)
    equations = least_squares.add_ridge(least_squares.normal_equations(problem, CLASSES), ridge)
    solution = least_squares.co_regularized(equations, weight)
    np.testing.assert_allclose(final.coefficients, solution, atol=1e-6)
    inputs, _, reference = parts(problem)
    gram, features = reference.T @ reference / len(reference), DIMENSIONS + 1
    iteration = np.zeros((DEVICES * features, DEVICES * features))
    for n in range(DEVICES):
        own = inputs[n].T @ inputs[n] / len(inputs[n]) + ridge * np.eye(features) + weight * (1 - 1 / DEVICES) * gram
        for m in set(range(DEVICES)) - {n}:
            block = np.ix_(range(n * features, (n + 1) * features), range(m * features, (m + 1) * features))
            iteration[block] = np.linalg.solve(own, weight / DEVICES * gram)
    rate = np.abs(np.linalg.eigvals(iteration)).max()
    assert 0 < rate < 1
    error = np.array([np.linalg.norm(np.asarray(s.coefficients) - solution) for s in states])
    late = np.flatnonzero((error < 1e-3 * error[0]) & (error > 1e-8 * error[0]))
    measured = (error[late[-1]] / error[late[0]]) ** (1 / (late[-1] - late[0]))
    assert measured == pytest.approx(rate, abs=2e-3)


def test_a_round_of_corlsr_is_a_loop_in_which_each_device_hears_the_others(problem):
    weight, ridge = 1.5, 0.1
    algorithm = ddjax.corlsr(make_learners(), distillation_weight=weight, ridge=ridge)
    state, states = rounds(
        algorithm, problem, 3, state=algorithm.extras["start"](algorithm.init(KEY, problem), problem)
    )
    inputs, targets, reference = parts(problem)
    pulled = weight * (1 - 1 / DEVICES) / len(reference)

    def solve(n, others):
        own = inputs[n].T @ inputs[n] / len(inputs[n]) + ridge * np.eye(DIMENSIONS + 1)
        side = inputs[n].T @ targets[n] / len(inputs[n]) + pulled * reference.T @ others
        return np.linalg.solve(own + pulled * reference.T @ reference, side)

    theta = [solve(n, np.zeros((len(reference), CLASSES))) for n in range(DEVICES)]
    close(states[0].coefficients, np.array(theta), 1e-4)
    for _ in range(3):
        sent = [reference @ coefficients for coefficients in theta]
        theta = [solve(n, np.mean([sent[m] for m in range(DEVICES) if m != n], 0)) for n in range(DEVICES)]
    close(state.coefficients, np.array(theta), 1e-4)
    messages = jit(algorithm.round)(KEY, state, problem)[1].messages
    assert messages.up["predictions"].tolist() == messages.down["mean"].tolist() == [1] * DEVICES
    size = 4 * len(reference) * CLASSES
    assert algorithm.message_bytes(problem) == Traffic(up={"predictions": size}, down={"mean": size})
