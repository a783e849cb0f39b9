"""Graphs that change from round to round."""

import jax
import numpy as np
import pytest
from testlib.small import DEVICES, close, jit, make_distillation, make_learners, matrix_of, rounds, small_problem

import ddjax
from ddjax.data.synthetic import synthetic_classification
from ddjax.networks import as_network, build_topology

KEY = jax.random.key(7)  # of `rounds`


@pytest.mark.second_tier("training")
def test_a_cycle_goes_through_its_matrices(problem):
    population = make_learners()
    first, second = (matrix_of(build_topology(name, DEVICES).network) for name in ("ring", "star"))
    algorithm = ddjax.dsgd(population, ddjax.weighted_average())
    cycle = problem._replace(network=as_network(np.stack([first, second])))
    state, _ = rounds(algorithm, cycle, 3)
    other = None
    for matrix in (first, second, first):
        fixed = problem._replace(network=as_network(matrix))
        other, _ = rounds(algorithm, fixed, 1, state=other)
    close(state.devices, other.devices, 0)


@pytest.mark.parametrize("devices", [2, 8, 16])
def test_one_peer_exponential_averages_exactly_after_one_cycle(devices):
    built = build_topology("one_peer_exponential", devices)
    x = np.random.default_rng(0).normal(size=devices)
    for matrix in built.matrices:
        assert (matrix.count_nonzero(axis=1) <= 2).all()
        x = matrix @ x
    np.testing.assert_allclose(x, x.mean(), atol=1e-12)
    assert built.spectral_gap == pytest.approx(1)


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("spec", ["random_matching", "fresh_random_regular:3", "fresh_erdos_renyi:0.4"])
def test_drawn_graphs_are_doubly_stochastic_and_differ(spec):
    network = ddjax.make_problem(
        synthetic_classification(0, 8, 200, 20, 3, 4, 0.0), build_topology(spec, 8).network
    ).network
    draw = jax.jit(lambda key: network.at_round(key, 0).sent.dense())
    matrices = np.array([draw(jax.random.key(i)) for i in range(50)])
    np.testing.assert_allclose(matrices.sum(1), 1, atol=1e-6)
    np.testing.assert_array_equal(matrices, matrices.transpose(0, 2, 1))
    assert matrices.min() >= 0
    assert len({matrix.tobytes() for matrix in matrices}) > 25
    degrees = (matrices != 0).sum(1) - 1
    if spec != "fresh_erdos_renyi:0.4":
        assert (degrees == {"random_matching": 1, "fresh_random_regular:3": 3}[spec]).all()
    else:  # 50 × 28 coins: 5 standard errors, wrong once in 10⁶
        links = degrees.sum() / 2 / (50 * 28)
        assert abs(links - 0.4) < 5 * np.sqrt(0.4 * 0.6 / (50 * 28))


def test_random_matchings_are_uniform():
    """All 15 pairs of 6 devices are equally frequent: 3,000 matchings, 5 standard errors each (wrong once in 10⁵)."""
    network = build_topology("random_matching", 6).network
    draw = jax.jit(jax.vmap(lambda key: network.at_round(key, 0).sent.dense()))
    drawn = np.asarray(draw(jax.random.split(jax.random.key(0), 3000)))
    often = (drawn != 0).mean(0)[np.triu_indices(6, 1)]
    assert np.abs(often - 0.2).max() < 5 * np.sqrt(0.2 * 0.8 / 3000)


@pytest.mark.parametrize("spec", ["random_matching", "fresh_random_regular:3", "fresh_erdos_renyi:0.3"])
def test_disagreement_shrinks_at_the_spectral_gap_of_drawn_graphs(spec):
    """E‖x − x̄‖² after a round is (1 − gap)² times that before: 2,000 draws, 5 standard errors, and 0.03 for
    the gap itself where that is estimated from 64 draws."""
    built = build_topology(spec, 12)
    x = np.random.default_rng(1).normal(size=12)
    x -= x.mean()
    draw = jax.jit(jax.vmap(lambda key: built.network.at_round(key, 0).sent.dense()))
    draws = np.asarray(draw(jax.random.split(jax.random.key(3), 2000)), float)
    left = ((draws @ x) ** 2).sum(1) / (x**2).sum()
    slack = 0.03 if "erdos" in spec else 0
    assert abs(left.mean() - (1 - built.spectral_gap) ** 2) < 5 * left.std() / np.sqrt(2000) + slack


@pytest.mark.second_tier("training")
def test_changing_networks_are_the_same_for_every_algorithm_and_cut():
    """A run over random matchings gives the same numbers wherever it is cut; two systems see the same links."""
    problem = small_problem("random_matching")
    links = []
    for algorithm in (make_distillation(make_learners()), ddjax.dsgd(make_learners(), ddjax.weighted_average())):
        _, info = jit(algorithm.round)(KEY, jit(algorithm.init)(KEY, problem), problem)
        links.append(info.messages.peer["value"])
        assert links[-1].sum() == DEVICES
    np.testing.assert_array_equal(*links)
    simulation = ddjax.Simulation(algorithm, problem)
    runs = [list(ddjax.iterate(simulation, key=KEY, rounds=9, eval_every=n)) for n in (4, 9)]
    close(*(run[-1][0].state for run in runs), 0)
