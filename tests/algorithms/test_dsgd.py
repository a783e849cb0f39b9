"""D-SGD against a loop over devices in NumPy."""

import jax
import numpy as np
import pytest
from testlib.loops import Drawn, dsgd_round, joined, step_on
from testlib.small import close, make_learners, rounds, small_problem

import ddjax


@pytest.mark.accelerator
def test_dsgd_is_the_paper_pseudocode_in_numpy():
    problem = small_problem("directed_exponential")
    algorithm = ddjax.dsgd(make_learners(), ddjax.weighted_average())
    state, states = rounds(algorithm, problem, 20)
    w, models = np.asarray(problem.network.dense(), float), joined(states[0].devices[0].params)
    for t in range(20):
        batches = [rows for (rows,) in Drawn(jax.random.fold_in(jax.random.key(7), t), problem).private]
        models = dsgd_round(models, w, batches, step_on(problem))
    close(joined(state.devices[0].params), np.array(models), 1e-4)
