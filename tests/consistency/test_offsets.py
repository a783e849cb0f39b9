"""Check 7: a run gives the same numbers whether the rows of its devices are a padded table or offsets."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from testlib.samples import sample
from testlib.tiny_runs import base_settings, distinct_algorithms

import ddjax
from ddjax.backend import offsets
from ddjax.backend.placement import as_flat_examples
from ddjax.experiments import build


@ddjax.protocol(reference="none", graph=True)
def reads_its_rows(state, net):
    (group,), data = net.devices, net.problem
    learner = net.population.groups[0].learner

    def step(params, rows, count):
        def loss(params):
            return learner.example_losses(params, data.x[rows], data.y[rows]).mean(where=jnp.arange(len(rows)) < count)

        return jax.tree.map(lambda value, slope: value - 0.1 * slope, params, jax.grad(loss)(params))

    params = jax.vmap(step)(group.params, data.private_indices, data.private_counts)
    net.devices = [group._replace(params=net.mix(params))]


CASES = [{"algorithm": name} for name in distinct_algorithms()]
FEATURES = [
    {"algorithm": "fedavg", "local_epochs": 2, "participation": 0.5},
    {"algorithm": "dsgd", "batch_size": 0, "dataset": "synthetic_regression"},
    {"algorithm": reads_its_rows},
]
CASES += [
    *FEATURES,
    {"algorithm": "fedavg", "epsilon": 4, "seed": 0},
    {"algorithm": "fedavg", "byzantine": "backdoor:0.25", "logit_adjustment": 1},
    {"algorithm": "fedavg", "client_selection": "loss", "participation": 0.5},
    {"algorithm": "dsgd", "private_test": 0.3, "audit": True},
]


@pytest.mark.second_tier("exhaustive")
@pytest.mark.usefixtures("fresh_programs")
@pytest.mark.parametrize("case", sample(CASES, quick=0, slow=0, always=FEATURES))
def test_offsets_give_the_numbers_of_a_table(case, monkeypatch):
    settings = base_settings(str(case["algorithm"]), partition="quantity", host_devices=1) | case
    expected = build(**settings).run()[-1]
    monkeypatch.setattr(offsets, "_SMALL_TABLE", 0)
    monkeypatch.setattr(offsets, "_MOST_PADDING", 0)
    experiment = build(**settings)
    found = experiment.run()[-1]
    assert isinstance(experiment.problem.private_indices, offsets.Offsets) or experiment.population.size == 1
    np.testing.assert_allclose(found.score, expected.score, rtol=1e-4)
    np.testing.assert_allclose(found.loss, expected.loss, rtol=1e-4)
    assert (found.steps, found.bytes) == (expected.steps, expected.bytes)


def test_offsets_can_be_used_like_their_table():
    table = np.array([[0, 1, 2], [3, 3, 3], [4, 5, 4]])
    rows = offsets.Offsets(jnp.array([0, 3, 4]), jnp.array([3, 1, 2]), 3)
    picked = np.array([2, 0])
    for index in (1, picked, np.s_[1:], np.s_[:, 0], np.s_[:, :2], np.s_[2, :2], (picked, picked), table > 2, (2, -2)):
        np.testing.assert_array_equal(rows[index], table[index])
    np.testing.assert_array_equal([*rows], table)
    np.testing.assert_array_equal(as_flat_examples(10 * jnp.arange(6))[rows], 10 * table)
    np.testing.assert_array_equal(jax.vmap(lambda row: row[1] + row.sum())(rows), table[:, 1] + table.sum(1))
    np.testing.assert_array_equal(offsets.sum_by_device(jnp.arange(8.0), rows), [3, 3, 9])
