"""Complete and redrawn graphs that keep no matrix give the results of their dense matrices."""

import jax
import numpy as np
import pytest
from testlib.samples import sample
from testlib.small import jit

import ddjax
from ddjax.experiments import build
from ddjax.learning import round_keys
from ddjax.networks import build_topology, redrawn
from ddjax.networks.complete import Complete
from ddjax.simulation.accounting import traffic_by_link

RUN = {"algorithm": "dsgd", "models": "linear", "devices": 64, "rounds": 3, "eval_every": 3, "eval_examples": 50}
RUN |= {"host_devices": 1, "clock": "phones"}
MIXED = {"algorithm": "distillation", "models": "linear:40+mlp_4:24"}
MAIN = [
    {"topology": "complete"},
    {"topology": "fresh_random_regular:3", "participation": 0.7, "message_loss": 0.2},
    {"topology": "ring", "parameters_every": 1, **MIXED},
]


@ddjax.method
def mixes_with_half(state, net, step_size):
    mask = jax.random.bernoulli(net.key(), 0.5, (len(state.x),))
    x = state.x - step_size * net.grad(state.x)
    return {"x": net.cond(jax.random.bernoulli(net.key()), lambda: net.mix(x), lambda: net.mix(x, mask=mask))}


CASES = [
    *MAIN,
    {"topology": "complete", "algorithm": mixes_with_half, "clock": ""},
    {"topology": "complete", "message_loss": 0.2},
    {"topology": "complete", "churn": "3:2"},
    {"topology": "complete", "parameters_every": 2, **MIXED},
    {"topology": "complete", "mixing": "gossip"},
    *({"topology": "complete", "algorithm": name} for name in ("fedct_neighbors", "cmfd", "choco")),
    *({"topology": "complete", "algorithm": name, "clock": ""} for name in ("gossip", "extra")),
    {"topology": "random_matching", "link_rates": "1:1"},
    {"topology": "random_matching", "algorithm": "gossip", "clock": ""},
    {"topology": "fresh_random_regular:4", "mixing": "adaptive"},
    {"topology": "star", "mixing": "adaptive"},
    {"topology": "barabasi_albert:2", "parameters_every": 1, **MIXED},
]


def train(settings):
    experiment = build(**RUN | settings)
    *_, (snapshot, evaluation) = experiment.iterate()
    links = traffic_by_link(snapshot.messages, experiment.simulation.message_bytes, experiment.problem.network)
    return evaluation, sorted(tuple(row.values()) for row in links), experiment.facts["digest"]


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("case", sample(CASES, quick=0, slow=0, always=MAIN, part="training"))
def test_a_run_equals_that_on_the_dense_matrix(case):
    found, found_links, found_digest = train(case)
    expected, links, digest = train(case | {"mixing_product": "dense"})
    assert (found.bytes, found_links, found_digest) == (expected.bytes, links, digest)
    np.testing.assert_allclose([found.loss, found.disagreement], [expected.loss, expected.disagreement], 1e-3, 1e-9)
    np.testing.assert_allclose([*found.seconds.values()], [*expected.seconds.values()], rtol=1e-5)


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_totals_by_device_count_the_links_of_each_round():
    settings = {"topology": "fresh_erdos_renyi:0.004", "devices": 520, "clock": ""}
    evaluation, rows, _ = train(settings)
    network = build_topology(settings["topology"], 520).network
    keys = [jax.random.fold_in(jax.random.fold_in(jax.random.key(0), 1), round) for round in range(3)]
    draw = jit(lambda key: network.draw(round_keys(key).graph).dense())
    degrees = sum(np.count_nonzero(draw(key), 0) - 1 for key in keys)
    assert evaluation.bytes.sent == evaluation.bytes.received == tuple(650 * 4 * degrees)
    assert evaluation.bytes.busiest_link is None
    assert {receiver for _, receiver, *_ in rows} == {"all"}
    assert sum(row[-1] for row in rows) == evaluation.bytes.total


def test_the_complete_graph_of_a_million_devices_counts_all_links():
    topology = build_topology("complete", 10**6)
    assert (topology.spectral_gap, topology.directed_edges) == (1, 10**6 * (10**6 - 1))
    counts = np.zeros((1, 10**6), int)
    counts[0, 7] = 3
    assert topology.network.sent_by_device(counts)[6:9].tolist() == [0, 3 * (10**6 - 1), 0]
    assert topology.network.received_by_device(counts)[6:9].tolist() == [3, 0, 3]
    assert isinstance(topology.network, Complete)


@pytest.mark.parametrize("devices", [9, 10])
def test_sparse_erdos_renyi_graphs_have_independent_links_and_metropolis_weights(devices):
    probability, draws = 0.3, 4000
    network = redrawn.SparseErdosRenyi(probability, devices)

    def draw(key):
        matrix = network.draw(key)
        return matrix.dense(), matrix.multiply(jax.numpy.eye(devices))

    weights, products = map(np.asarray, jit(jax.vmap(draw))(jax.random.split(jax.random.key(0), draws)))
    links = (weights > 0) & ~np.eye(devices, dtype=bool)
    degree = links.sum(2)
    expected = links / (1 + np.maximum(degree[:, :, None], degree[:, None]))
    expected += np.eye(devices) * (1 - expected.sum(2, keepdims=True))
    np.testing.assert_allclose([weights, products], [expected, expected], atol=1e-6)
    assert (links == links.swapaxes(1, 2)).all()
    edges = links[:, *np.triu_indices(devices, 1)]
    assert abs(edges.mean(0) - probability).max() < 4 * (probability * (1 - probability) / draws) ** 0.5
    assert abs(np.corrcoef(edges.T) - np.eye(edges.shape[1])).max() < 4.5 / draws**0.5
