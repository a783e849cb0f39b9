"""Push-sum against a loop over devices in NumPy.

The loop follows the pseudocode of the paper; the authors' code did not run beside it.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from testlib.loops import Drawn, joined, step_on
from testlib.small import close, jit, make_learners, one_round, rounds, small_problem

import ddjax
from ddjax.errors import InputError
from ddjax.networks import as_network, build_topology

KEY = jax.random.key(7)  # of `rounds`
# The graph is strongly connected, but without self-loops no doubly stochastic matrix has exactly these links: device 1
# hears only from 0 and must give it weight 1, so 2 could not hear from 0. Columns sum to 1.
UNBALANCED = jnp.array([[0.0, 0.0, 1.0], [0.5, 0.0, 0.0], [0.5, 1.0, 0.0]])


@pytest.mark.slow
def test_push_sum_is_the_algorithm_box_in_numpy():
    problem = small_problem(devices=3)._replace(network=as_network(UNBALANCED))
    algorithm = ddjax.dsgd(make_learners(size=3), ddjax.push_sum())
    state, states = rounds(algorithm, problem, 25)
    p, step = np.asarray(UNBALANCED, float), step_on(problem)
    numerator, weight = joined(states[0].devices[0].params), np.ones(3)
    for t in range(25):
        drawn = Drawn(jax.random.fold_in(KEY, t), problem)
        half = []
        for n in range(3):
            z = numerator[n] / weight[n]
            half.append(numerator[n] + step(z, drawn.private[n][0]) - z)
        numerator = [sum(p[n, m] * half[m] for m in range(3)) for n in range(3)]
        weight = p @ weight
    close(joined(state.devices[0].params), np.array([u / w for u, w in zip(numerator, weight, strict=True)]), 1e-4)
    assert np.ptp(weight) > 0.1


def test_push_sum_reaches_the_exact_average_where_no_doubly_stochastic_matrix_exists():
    """Also on a directed graph from a file, with the weights built for it; plain averaging misses the mean."""
    irregular = np.array([[0, 0, 1, 0], [1, 0, 0, 0], [1, 1, 0, 1], [1, 0, 0, 0]]) + np.eye(4)
    for matrix in (UNBALANCED, jnp.asarray(irregular / irregular.sum(0), jnp.float32)):
        network = one_round(matrix)
        start = jax.random.normal(jax.random.key(0), (len(matrix), 5))
        mixer, plain, x = ddjax.push_sum(), np.asarray(start), start
        state, mix = mixer.init(x, 1), jit(mixer.mix)
        for _ in range(200):
            x, state, _ = mix(None, x, state, network)
            plain = np.asarray(matrix) @ plain
        np.testing.assert_allclose(x, np.broadcast_to(start.mean(0), x.shape), atol=1e-5)
        assert np.abs(plain - start.mean(0)).max() > 0.1


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_tracking_over_push_sum_reaches_the_exact_mean():
    """With a frozen population, every row ends at the mean of the soft decisions, however often it was drawn."""
    population = make_learners(size=3, optimizer=optax.sgd(0.0))
    problem = small_problem(devices=3)._replace(network=as_network(UNBALANCED))
    algorithm = ddjax.distillation(population, ddjax.push_sum(), reference_batch_size=7, consensus="tracking")
    state, states = rounds(algorithm, problem, 400)
    s = population.predict(states[0].devices, problem.reference)
    close(state.estimate, np.broadcast_to(s.mean(0), s.shape), 1e-4)


def test_the_consensus_step_size_of_push_sum_is_stable_up_to_its_limit(tmp_path):
    """`z ← mix(z) + ζ (0 − z)` through the mixer itself, a little below the limit and a little above."""
    path = tmp_path / "graph.txt"
    path.write_text("0 1\n0 2\n0 3\n1 2\n2 0\n3 2\n", "utf-8")
    built = build_topology(f"directed_edges:{path}", 4, stochastic="column")
    limit = built.largest_consensus_step_size()
    mixer, network = ddjax.push_sum(), one_round(built.network)
    start = jax.random.normal(jax.random.key(0), (4, 3))

    def size_after(step_size):
        def one(_, carry):
            z, state = carry
            mixed, state, _ = mixer.mix(None, z, state, network)
            return mixed - step_size * z, state

        return float(jnp.abs(jax.lax.fori_loop(0, 600, one, (start, mixer.init(start, 1)))[0]).max())

    assert size_after(0.97 * limit) < 1e-2
    assert size_after(1.03 * limit) > 1e2


def test_no_limit_is_made_up_for_push_sum_on_a_network_that_changes(tmp_path):
    for name, edges in (("a", "0 1\n1 2\n2 3\n"), ("b", "3 0\n")):
        (tmp_path / name).write_text(edges, "utf-8")
    spec = f"alternating:directed_edges:{tmp_path / 'a'}+directed_edges:{tmp_path / 'b'}"
    with pytest.raises(InputError, match="use consensus tracking"):
        build_topology(spec, 4, stochastic="column").largest_consensus_step_size()
