"""The newer baselines that mix parameters over a graph: loops over devices in NumPy, limit cases, refusals.

The authors' code ran beside ddjax, too (2026-11-28): linear least squares on six devices with different data, float64,
full batches, 300 rounds from the same start. The largest difference in any coefficient was

- `dsgd`, ring: 3e−16 (`gossip` of epfml/relaysgd, branch paper-figures);
- `gradient_tracking`, binary tree: 9e−16 (epfml/relaysgd; that of epfml/quasi-global-momentum combines before it
  adapts);
- `exact_diffusion`, binary tree: 4e−14 (epfml/relaysgd);
- `relaysgd`, binary tree and path: 5e−15 (`relaysum_model` of epfml/relaysgd);
- `quasi_global_momentum`, ring: 2e−15 (`decentralized_qg_sgd` of epfml/quasi-global-momentum).
"""

import jax
import networkx as nx
import numpy as np
import optax
import pytest
from testlib.loops import Drawn, joined, step_on
from testlib.pooled import distance, regression
from testlib.records import plain_record
from testlib.small import CLASSES, DEVICES, DIMENSIONS, RATE, close, compressor, make_learners, rounds, small_problem

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.errors import InputError
from ddjax.experiments import Settings, build
from ddjax.mixing.gossip import gossip
from ddjax.networks import build_graph, build_topology

KEY = jax.random.key(7)  # of `rounds`
PARAMETERS = CLASSES * (DIMENSIONS + 1)
ROUNDS = 12


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["def_kt", "relaysgd", "fedct_neighbors"])
def test_weights_of_the_graph_change_nothing_where_links_are_all(name):
    problem, algorithm, found = small_problem("path"), ALGORITHMS[name].build(make_learners()), []
    for weights in ("metropolis_hastings", "lazy_metropolis_hastings"):
        network = build_topology("path", DEVICES, weights).network
        found.append(rounds(algorithm, problem._replace(network=network), 4)[0].devices)
    jax.tree.map(np.testing.assert_array_equal, *found)


def run(algorithm, problem, loop, local_steps=1):
    """Compare some rounds with `loop(start, gradients, drawn, W)`; both sides have parameters `[N, K, P + 1]`."""
    state, states = rounds(algorithm, problem, ROUNDS)
    drawn = (Drawn(jax.random.fold_in(KEY, t), problem, local_steps).private for t in range(ROUNDS))

    def gradients(x, private, step=0):
        return np.array([(x[n] - step_on(problem)(x[n], private[n][step])) / RATE for n in range(DEVICES)])

    w = np.asarray(problem.network.dense(), float)
    start, end = (joined(each.devices[0].params) for each in (states[0], state))
    close(end, loop(start, gradients, drawn, w), 1e-4)
    return states


def test_gradient_tracking_is_the_algorithm_box_in_numpy():
    def loop(x, gradients, drawn, w):
        y = g_old = np.zeros_like(x)
        for private in drawn:
            g = gradients(x, private)
            y = y + g - g_old
            g_old = g
            half = x - RATE * y
            x = np.array([sum(w[n, m] * half[m] for m in range(DEVICES)) for n in range(DEVICES)])
            y = np.array([sum(w[n, m] * y[m] for m in range(DEVICES)) for n in range(DEVICES)])
        return x

    run(ddjax.gradient_tracking(make_learners(), ddjax.weighted_average()), small_problem("star"), loop)


def test_exact_diffusion_is_the_algorithm_box_of_d2_in_numpy():
    def loop(x, gradients, drawn, w):
        lazy, x_last, g_last = (np.eye(DEVICES) + w) / 2, None, None
        for private in drawn:
            g = gradients(x, private)
            half = x - RATE * g if x_last is None else 2 * x - x_last - RATE * (g - g_last)
            x_last, g_last = x, g
            x = np.array([sum(lazy[n, m] * half[m] for m in range(DEVICES)) for n in range(DEVICES)])
        return x

    run(ddjax.exact_diffusion(make_learners(), ddjax.weighted_average()), small_problem("star"), loop)


@pytest.mark.slow
def test_quasi_global_momentum_is_the_algorithm_box_in_numpy():
    """With two local steps; the learning rate falls."""
    beta, steps = 0.8, 2

    def loop(x, gradients, drawn, w):
        m = np.zeros_like(x)
        for t, private in enumerate(drawn):
            eta, before = RATE / (1 + t), x
            for step in range(steps):
                x = x - eta * (gradients(x, private, step) + beta * m)
            x = np.array([sum(w[n, k] * x[k] for k in range(DEVICES)) for n in range(DEVICES)])
            m = beta * m + (1 - beta) * (before - x) / (eta * steps)
        return x

    population = make_learners(optimizer=optax.sgd(lambda count: RATE / (1 + count // steps)), local_steps=steps)
    algorithm = ddjax.quasi_global_momentum(
        population, ddjax.weighted_average(), learning_rate=lambda t: RATE / (1 + t), momentum=beta
    )
    problem = small_problem()
    algorithm.check(problem)
    run(algorithm, problem, loop, steps)


@pytest.mark.second_tier("extensions")
def test_quasi_global_momentum_stands_still_at_a_learning_rate_of_zero():
    schedule = optax.linear_schedule(0, RATE, 4)
    population = make_learners(optimizer=optax.sgd(schedule))
    algorithm = ddjax.quasi_global_momentum(population, ddjax.weighted_average(), learning_rate=schedule)
    problem = small_problem()
    key = jax.random.key(0)
    state, _ = jax.jit(algorithm.round)(key, algorithm.init(key, problem), problem)
    assert not any(leaf.any() for leaf in jax.tree.leaves(state.momentum))


def test_relaysgd_is_the_algorithm_box_in_numpy():
    problem = small_problem("binary_tree")

    def loop(x, gradients, drawn, w):
        near = [[m for m in range(DEVICES) if m != n and w[n, m]] for n in range(DEVICES)]
        start = x[0]
        sums = {(m, n): 0.0 for n in range(DEVICES) for m in near[n]}  # from m to n
        counts = dict.fromkeys(sums, 0)
        for private in drawn:
            half = x - RATE * gradients(x, private)
            old_sums, old_counts = dict(sums), dict(counts)
            for n in range(DEVICES):
                for m in near[n]:
                    sums[n, m] = half[n] + sum(old_sums[k, n] for k in near[n] if k != m)
                    counts[n, m] = 1 + sum(old_counts[k, n] for k in near[n] if k != m)
            x = np.empty_like(x)
            for n in range(DEVICES):
                heard = 1 + sum(counts[m, n] for m in near[n])
                x[n] = half[n] + sum(sums[m, n] for m in near[n]) + (DEVICES - heard) * start
                x[n] /= DEVICES
        return x

    run(ddjax.relaysgd(make_learners()), problem, loop)


@pytest.mark.second_tier("extensions")
def test_relaysgd_averages_parameters_as_old_as_they_are_far():
    """Without messages: `x_n = 1/N Σ_m x_m`, where a device `d` links away counts with its parameters after the local
    steps of `d − 1` rounds ago, or with its start."""
    problem = small_problem("path", product="gather")
    states = rounds(ddjax.relaysgd(make_learners()), problem, 2 * DEVICES)[1]
    far = dict(nx.all_pairs_shortest_path_length(build_graph("path", DEVICES)))
    x, halves = [joined(state.devices[0].params) for state in states], []
    for t, now in enumerate(x[:-1]):
        private = Drawn(jax.random.fold_in(KEY, t), problem).private
        halves.append(np.array([step_on(problem)(now[n], private[n][0]) for n in range(DEVICES)]))
        for n in range(DEVICES):
            old = [t - max(far[n][m] - 1, 0) for m in range(DEVICES)]
            close(x[t + 1][n], np.mean([halves[o][m] if o >= 0 else x[0][m] for m, o in enumerate(old)], axis=0), 1e-5)


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
@pytest.mark.usefixtures("float64")
@pytest.mark.parametrize(
    ("name", "mixer", "local_steps"),
    [
        ("gradient_tracking", ddjax.weighted_average(), 3),
        ("gradient_tracking", ddjax.choco(compressor("top_k:0.5"), 0.3), 1),
        ("exact_diffusion", ddjax.weighted_average(), 1),
    ],
)
def test_a_correction_reaches_the_pooled_solution(name, mixer, local_steps):
    """The step size is constant; D-SGD then stays more than 1e-3 away (see the test of DIGing)."""
    assert distance(name, regression(), mixer, local_steps) < 1e-9


def test_messages_are_counted_with_all_they_hold():
    tree, population = small_problem("binary_tree"), make_learners()
    average = ddjax.weighted_average()
    assert ddjax.gradient_tracking(population, average).message_bytes(tree).peer == {"value": 2 * 4 * PARAMETERS}
    assert ddjax.exact_diffusion(population, average).message_bytes(tree).peer == {"value": 4 * PARAMETERS}
    algorithm = ddjax.relaysgd(population)
    assert algorithm.message_bytes(tree).peer == {"sum and count": 4 * PARAMETERS + 4}
    _, info = jax.eval_shape(algorithm.round, KEY, jax.eval_shape(algorithm.init, KEY, tree), tree)
    assert info.messages.peer["sum and count"].shape == (DEVICES, DEVICES)


# Refusals.


def refusal(make, problem=None):
    with pytest.raises(InputError) as error:
        make(make_learners()).check(problem or small_problem())
    assert "\n" not in str(error.value)
    return str(error.value)


@pytest.mark.parametrize(
    ("algorithm", "message"),
    [
        (ddjax.gradient_tracking, "drifts if the mixer 'average' compresses messages"),
        (ddjax.exact_diffusion, "average with a compressor is not"),
    ],
)
def test_messages_that_lose_something_are_refused(algorithm, message):
    lossy = ddjax.encoded(ddjax.weighted_average(), compressor("top_k:0.5"))
    assert message in refusal(lambda population: algorithm(population, lossy))


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("directed_ring", "a symmetric mixing matrix"),
        ("random_matching", "needs a fixed graph, but this graph changes"),
    ],
)
def test_exact_diffusion_refuses_what_it_may_diverge_on(spec, message):
    problem = small_problem(spec)
    assert message in refusal(lambda population: ddjax.exact_diffusion(population, ddjax.weighted_average()), problem)


@pytest.mark.parametrize(("spec", "grows"), [("ring", False), ("hypercube", False), ("directed_ring", True)])
def test_without_a_symmetric_matrix_exact_diffusion_grows_even_without_gradients(spec, grows):
    """The eigenvalues of `x ← W̄ (2 x − x_last)`, written as one matrix, show whether it grows."""
    w, one = build_topology(spec, 8).matrices[0].toarray(), np.eye(8)
    lazy = (one + w) / 2
    both = np.block([[2 * lazy, -lazy], [one, 0 * one]])
    assert (np.abs(np.linalg.eigvals(both)).max() > 1.01) == grows


@pytest.mark.parametrize("mixer", [gossip(), ddjax.push_sum(), ddjax.choco(compressor("sign"), 0.1)])
def test_exact_diffusion_refuses_mixings_that_are_not_one_matrix(mixer):
    assert "applies one matrix and keeps the mean" in refusal(
        lambda population: ddjax.exact_diffusion(population, mixer)
    )


def test_gradient_tracking_refuses_a_mixing_that_loses_the_mean():
    assert "keeps the mean" in refusal(lambda population: ddjax.gradient_tracking(population, gossip()))


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("ring", "needs a tree (5 links between 6 devices), but this graph has 6 links"),
        ("directed_ring", "but this graph has 6 directed links"),
        ("one_peer_exponential", "needs a fixed tree"),
    ],
)
def test_relaysgd_refuses_what_is_no_tree(spec, message):
    assert message in refusal(ddjax.relaysgd, small_problem(spec))


@pytest.mark.parametrize(
    ("optimizer", "rate"),
    [(optax.adam(RATE), RATE), (optax.sgd(RATE, momentum=0.9), RATE), (optax.sgd(RATE), 2 * RATE)],
)
def test_quasi_global_momentum_refuses_other_steps_than_it_counts_with(optimizer, rate):
    algorithm = ddjax.quasi_global_momentum(
        make_learners(optimizer=optimizer), ddjax.weighted_average(), learning_rate=rate
    )
    with pytest.raises(InputError, match="do not take plain SGD steps"):
        algorithm.check(small_problem())


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"algorithm": "local_dsgd", "local_epochs": 2}, "local_dsgd fixes --local_epochs=1"),
        ({"algorithm": "local_dsgd", "local_steps": 2}, "local_steps or --local_epochs, not both"),
        ({"algorithm": "dsgd", "momentum": 0.5}, "it belongs to .*quasi_global_momentum"),
        ({"algorithm": "relaysgd", "mixing": "choco"}, "mixing is not used by relaysgd"),
        ({"topology": "base_k_plus_one:1", "mixing_weights": "uniform"}, "has its own mixing weights"),
        ({"topology": "base_k_plus_one:0"}, "K must be a whole number of at least 1"),
    ],
)
def test_settings_that_do_not_go_with_them_are_refused(settings, message):
    with pytest.raises(InputError, match=message):
        build(Settings(devices=4, models="linear", **settings))


def test_local_dsgd_is_dsgd_with_one_epoch_a_round():
    named = plain_record(algorithm="local_dsgd")
    assert named.local_epochs == 1
    assert ALGORITHMS["local_dsgd"].build is ALGORITHMS["dsgd"].build
    assert not {"local_steps", "local_epochs"} & named.used
