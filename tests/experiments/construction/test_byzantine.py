"""Attacks on the data of Byzantine devices."""

import numpy as np
import pytest
from testlib.perceptron import KEY, SMALL
from testlib.small import close, jit

from ddjax.experiments import Settings, build


@pytest.mark.second_tier("integration")
def test_label_flipping_changes_the_labels_of_the_byzantine_devices_only():
    honest, attacked = (
        build(Settings(**SMALL, algorithm="fedavg", models="linear", byzantine=attack))
        for attack in ("", "label_flip:0.25")
    )
    scored = np.asarray(attacked.algorithm.extras["scored"])
    assert scored.sum() == 3
    for n, (rows, count) in enumerate(zip(honest.problem.private_indices, honest.problem.private_counts, strict=True)):
        before, after = (np.asarray(run.problem.y)[np.asarray(rows)[:count]] for run in (honest, attacked))
        np.testing.assert_array_equal(after, before if scored[n] else 2 - before)
    state = honest.algorithm.init(KEY, honest.problem)  # the devices send what they learn
    close(*(jit(run.algorithm.round)(KEY, state, attacked.problem)[0] for run in (honest, attacked)), 0)
