"""The evaluation of devices, against NumPy."""

import jax
import numpy as np
import pytest

from ddjax.experiments import build
from ddjax.simulation import metrics


@pytest.mark.parametrize("rounds", [0, 3], ids=["equal models", "different models"])
def test_one_pass_over_blocks_gives_the_metrics_of_numpy(rounds, monkeypatch):
    monkeypatch.setattr(metrics, "_BLOCK", 64 * 32)  # neither set is a multiple of the block
    run = build(algorithm="dsgd", models="linear", devices=64, reference_size=50, eval_examples=70)
    simulation, problem, key = run.simulation, run.problem, jax.random.key(0)
    state, _ = simulation.advance(key, simulation.init(key), simulation.zeros(), rounds)
    test, shared = (np.asarray(run.algorithm.predict(state, x[:])) for x in (problem.x_test, problem.reference))
    measures, y = simulation.measure(state), np.asarray(problem.y_test)
    correct = test.argmax(-1) == y
    np.testing.assert_allclose(measures.score, correct.mean(1), 1e-6)
    np.testing.assert_allclose(measures.balanced_score, np.mean([correct[:, y == c].mean(1) for c in set(y)], 0), 1e-5)
    np.testing.assert_allclose(measures.ensemble_score, (test.mean(0).argmax(-1) == y).mean(), 1e-6)
    np.testing.assert_allclose(measures.disagreement, shared.var(0).sum(-1).mean(), 1e-4, 1e-10)
