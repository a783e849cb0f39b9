"""Distillation that also exchanges parameters: against a plain loop, its limit cases, its counts and its refusals."""

import jax
import numpy as np
import optax
import pytest
from testlib.loops import Drawn, joined, logits, sgd_step, softmax
from testlib.small import (
    BATCH,
    CLASSES,
    DEVICES,
    DIMENSIONS,
    RATE,
    REFERENCE_BATCH,
    STEP,
    WEIGHT,
    close,
    compressor,
    jit,
    make_learners,
    matrix_of,
    rounds,
    small_problem,
)

import ddjax
from ddjax.errors import InputError
from ddjax.mixing import gossip
from ddjax.models import FeatureView, build_model
from ddjax.networks import build_topology
from ddjax.networks.parts import induced_subgraph
from ddjax.simulation import accounting
from ddjax.testing import check_algorithm

EVERY = 3


def exchanging(population, mixer=None, every=EVERY, consensus="tracking"):
    return ddjax.distillation(
        population,
        mixer or ddjax.weighted_average(),
        reference_batch_size=REFERENCE_BATCH,
        consensus=consensus,
        consensus_step_size=STEP,
        parameters_every=every,
    )


def two_architectures(groups):
    """Linear models of the first columns (architecture 0) and of the other columns (architecture 1)."""

    def learner(view):
        model = build_model("linear", (DIMENSIONS,), CLASSES, view=(view, 2))
        return ddjax.supervised_learner(model, optax.sgd(RATE), distillation_weight=WEIGHT)

    learners = learner(0), learner(1)
    return ddjax.Population([ddjax.Group(learners[view], size) for view, size in groups], BATCH)


def rounded(x):
    """The nearest of 256 levels, as a receiver of `uint8` decodes them."""
    step = (x.max() - x.min()) / 255
    return x.min() + np.round((x - x.min()) / step) * step


HALVES, APART = ((0, 3), (1, 3)), ((0, 2), (1, 3), (0, 1))  # architecture and size of each group


@pytest.mark.slow
@pytest.mark.parametrize(("consensus", "encode", "groups"), [("tracking", rounded, APART), ("neighbors", None, HALVES)])
def test_the_round_is_a_plain_loop_with_two_architectures(consensus, encode, groups, float64):
    problem = small_problem("barabasi_albert:2")
    mixer = ddjax.encoded(ddjax.weighted_average(), compressor("uint8")) if encode else ddjax.weighted_average()
    state, states = rounds(exchanging(two_architectures(groups), mixer, consensus=consensus), problem, 8)
    sent = encode or (lambda x: x)

    x, y, w, x_reference = (
        np.asarray(a) for a in (problem.x, problem.y, matrix_of(problem.network), problem.reference)
    )
    group = [view for view, size in groups for _ in range(size)]
    seen = [slice(*FeatureView(group[n], 2).find_range((DIMENSIONS,))) for n in range(DEVICES)]

    def parameters(state):
        return [model for stacked in state.devices for model in joined(stacked.params["model"])]

    def mixed(n, values, members):
        """The value of a device after it has heard its neighbours among the members."""
        return values[n] + sum(w[n, m] * (sent(values[m]) - sent(values[n])) for m in members if m != n)

    theta, everyone = parameters(states[0]), range(DEVICES)
    z = np.full((DEVICES, len(x_reference), CLASSES), 1 / CLASSES)
    previous = z.copy()
    for t in range(8):
        drawn = Drawn(jax.random.fold_in(jax.random.key(7), t), problem)
        b, s = drawn.reference, [None] * DEVICES
        targets = z[:, b]
        if consensus == "neighbors":
            decisions = [softmax(logits(theta[n], x_reference[b][:, seen[n]])) for n in everyone]
            targets = [mixed(n, decisions, everyone) for n in everyone]
        for n in everyone:
            rows = drawn.private[n][0]
            public, target = x_reference[b][:, seen[n]], np.clip(targets[n], 0, 1)
            theta[n], s[n] = sgd_step(theta[n], x[rows][:, seen[n]], y[rows], public, target)
        if consensus == "tracking":
            z[:, b] = [mixed(n, z[:, b] + s - previous[:, b], everyone) for n in everyone]
        previous[:, b] = s
        if (t + 1) % EVERY == 0:
            theta = [mixed(n, theta, [m for m in everyone if group[m] == group[n]]) for n in everyone]

    close(parameters(state), theta, 1e-9)
    if consensus != "neighbors":
        close(state.estimate, z, 1e-9)


MIXERS = {
    "gossip": gossip.gossip,
    "choco": lambda: ddjax.choco(compressor("top_k:0.5"), 0.3),
}


def test_devices_start_alike(problem):
    start = jit(exchanging(make_learners()).init)(jax.random.key(0), problem)
    assert all((leaf == leaf[0]).all() for leaf in map(np.asarray, jax.tree.leaves(start.devices)))


def run(algorithm, problem, count):
    """The messages of a run by directed link and kind."""
    simulation, key = ddjax.Simulation(algorithm, problem), jax.random.key(0)
    state, totals = simulation.advance(key, simulation.init(key), simulation.zeros(), count)
    messages = jax.tree.map(np.asarray, totals.info.messages)
    links = accounting.traffic_by_link(messages, simulation.message_bytes, problem.network)
    return state, {
        (link["sender"], link["receiver"], link["kind"]): (link["messages"], link["bytes"]) for link in links
    }


@pytest.mark.second_tier("training")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("product", "groups", "members"),
    [
        ("dense", HALVES, {"0 to 2": {0, 1, 2}, "3 to 5": {3, 4, 5}}),
        ("gather", APART, {"0 to 1, 5": {0, 1, 5}, "2 to 4": {2, 3, 4}}),
    ],
)
def test_every_message_is_counted_on_its_link(product, groups, members):
    """On a ring, parameters do not cross from one architecture to the other."""
    _, sent = run(exchanging(two_architectures(groups)), small_problem("ring", product=product), 7)
    expected = {}
    for sender in range(DEVICES):
        for receiver in ((sender + 1) % DEVICES, (sender - 1) % DEVICES):
            link = str(sender), str(receiver)
            expected[*link, "value"] = 7, 7 * 4 * REFERENCE_BATCH * CLASSES
            for columns, (name, devices) in zip((3, 2), members.items(), strict=True):
                if {sender, receiver} <= devices:
                    expected[*link, f"parameters (devices {name})"] = 2, 2 * 4 * (columns + 1) * CLASSES
    assert sent == expected


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_a_server_averages_each_architecture():
    state, sent = run(exchanging(two_architectures(HALVES), ddjax.server(), consensus="neighbors"), small_problem(), 3)
    for leaf in jax.tree.leaves([stacked.params for stacked in state.devices]):
        np.testing.assert_allclose(leaf, np.broadcast_to(leaf[0], leaf.shape), rtol=1e-6)
    assert sent["server", "4", "mean of parameters (devices 3 to 5)"][0] == 1
    assert ("server", "1", "mean of parameters (devices 3 to 5)") not in sent


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_exchanges_go_through_all_graphs_of_a_cycle():
    """The cycle has three graphs, so that every third round has the same one."""
    problem = small_problem("one_peer_exponential", devices=8)
    _, sent = run(exchanging(make_learners(size=8)), problem, 9)
    hops = [(int(receiver) - int(sender)) % 8 for sender, receiver, kind in sent if kind == "parameters"]
    assert sorted(hops) == [1] * 8 + [2] * 8 + [4] * 8


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_a_run_can_be_interrupted_and_uses_the_working_precision():
    def make(population):
        mixer = ddjax.choco(compressor("top_k:0.5"), 0.3)
        return ddjax.distillation(population, mixer, reference_batch_size=4, consensus="tracking", parameters_every=2)

    check_algorithm(make)


def test_weights_inside_a_part_sum_to_one_where_those_of_the_network_do():
    undirected = build_topology("barabasi_albert:2", 8).network
    pushing = build_topology("star", 8, "column_uniform", stochastic="column").network
    doubly = induced_subgraph(undirected.at_round(None, 0), np.arange(2, 7)).sent.dense()
    np.testing.assert_allclose([doubly.sum(0), doubly.sum(1)], np.ones((2, 5)), rtol=1e-6)
    column = induced_subgraph(pushing.at_round(None, 0), np.arange(4), "column").sent.dense()
    np.testing.assert_allclose(column.sum(0), np.ones(4), rtol=1e-6)


def test_networks_on_which_parameters_cannot_be_averaged_are_refused():
    halves = exchanging(make_learners(("linear", "mlp")))
    with pytest.raises(InputError, match="no doubly stochastic weights on this directed graph"):
        halves.check(small_problem("directed_ring"))
    names = ("linear", "mlp", "linear", "mlp", "linear", "mlp")
    for mixer, consensus in ((None, "tracking"), (ddjax.server(), "neighbors")):
        with pytest.raises(InputError, match="no device has a neighbour with the same architecture"):
            exchanging(make_learners(names), mixer, consensus=consensus).check(small_problem())
    with pytest.raises(InputError, match="parameters_every must be at least 0"):
        exchanging(make_learners(), every=-1)


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_devices_of_another_architecture_pass_sums_on():
    """On a ring, devices 0, 2 and 4 have one architecture: 2 and 4 are two links from 0, in both directions."""
    population = two_architectures([(number % 2, 1) for number in range(DEVICES)])
    algorithm = exchanging(population, ddjax.tree(), every=1)
    problem, key = small_problem(), jax.random.key(0)
    state, info = jit(algorithm.round)(key, algorithm.init(key, problem), problem)
    for kind in ("sum", "mean"):
        counts = info.messages.peer[f"relayed {kind} of parameters (devices 0, 2, 4)"]
        np.testing.assert_array_equal(np.ptp(np.argwhere(counts), 1) % 4, 1)  # along links of the ring
        assert counts.sum() == 4
    for numbers in ([0, 2, 4], [1, 3, 5]):
        weights = [jax.tree.leaves(state.devices[number].params)[0] for number in numbers]
        np.testing.assert_array_equal(weights, weights[:1] * 3)
