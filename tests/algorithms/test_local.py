"""Centralized training holds all examples."""

import numpy as np

import ddjax


def test_centralized_holds_all_examples(problem):
    pooled = ddjax.pool(problem)
    held = np.asarray(pooled.private_indices[0])
    assert sorted(held) == list(range(len(problem.x)))
    assert pooled.private_counts.tolist() == [len(problem.x)]
