"""A protocol's separate messages to neighbours, against loops over the links and counts by hand."""

from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from testlib.small import DEVICES, close, compressor, make_learners, small_problem

import ddjax
from ddjax.experiments import build
from ddjax.extensions.protocols.operations import ProtocolOperations
from ddjax.extensions.protocols.setup import Setup
from ddjax.learning import round_keys
from ddjax.mixing.server import make_server_receiver
from ddjax.networks import Faulty, Request, as_network
from ddjax.networks.topology import build_requested_topology, state_largest_degree

SMALL = {"models": "linear", "devices": 4, "rounds": 3, "eval_every": 3, "host_devices": 1, "examples_per_device": 20}
PROBLEM = small_problem()
PAIRS = np.random.default_rng(0).normal(size=(DEVICES, DEVICES, 4, 3)).astype(np.float32)  # sender, receiver, …
FAULTS = {"message_loss": 0.4, "present": jnp.arange(DEVICES) != 2}


def open_net(topology, product="", faults=None, population=None, **setup):
    built = build_requested_topology(topology, Request(DEVICES, "", 0, "doubly", product))
    network = as_network(state_largest_degree(built).network)
    problem = PROBLEM._replace(network=Faulty(network, **faults) if faults else network)
    population = population or make_learners()
    state = SimpleNamespace(round=jnp.int32(1), devices=population.shapes)
    setup = Setup(population, has_graph=True, needs_checks=True, **setup)
    return ProtocolOperations(setup, round_keys(jax.random.key(1)), state, problem)


def tabulate_bytes(net):
    """Return the bytes `[receiver, sender]` that were sent."""
    table = np.zeros((DEVICES, DEVICES), int)
    for kind, counts in net._ledger.messages.items():
        np.add.at(table, tuple(map(np.asarray, net._network.sent.pairs())), net._messages[kind].size * counts)
    return table


def address(net, table=PAIRS):
    return table[np.arange(DEVICES)[:, None], np.asarray(net.neighbors)]


@pytest.mark.second_tier("extensions")
@pytest.mark.parametrize(
    ("topology", "product", "faults"),
    [
        ("star", "dense", None),
        ("path", "gather", FAULTS),
        ("fresh_random_regular:3", "dense", FAULTS),
        ("fresh_random_regular:3", "gather", None),
        ("base_k_plus_one:1", "", None),
        ("complete", "", FAULTS),
    ],
)
def test_each_link_carries_the_rows_that_its_sender_has_marked_for_it(topology, product, faults):
    net = open_net(topology, product, faults)
    marks = PAIRS[..., 0] > -0.5
    values, weights = map(np.asarray, net.answer(address(net), mask=address(net, marks)))
    sent, received = (np.asarray(matrix.dense()) for matrix in net._network)
    is_link = (sent != 0) & ~np.eye(DEVICES, dtype=bool)
    for device, neighbors in enumerate(np.asarray(net.neighbors)):
        assert sorted(neighbors[neighbors != device]) == [*np.flatnonzero(is_link[device])]
        for place, sender in enumerate(neighbors):
            is_empty = place > 0 and sender == device
            expected = marks[sender, device] * (0 if is_empty else received[device, sender])
            close(weights[device, place, :, 0], expected)
            close(values[device, place], PAIRS[sender, device] * (expected > 0)[:, None])
    np.testing.assert_array_equal(tabulate_bytes(net), is_link * (12 * marks.sum(-1).T + 1))


@pytest.mark.second_tier("extensions")
def test_an_answer_returns_to_the_device_that_has_asked():
    net = open_net("fresh_random_regular:3")
    numbers = jnp.arange(1, DEVICES + 1)
    questions, _ = net.gather(numbers)
    answers, _ = net.answer(10 * questions + numbers[:, None])
    assert answers.shape == (DEVICES, 4)
    np.testing.assert_array_equal(answers, 10 * numbers[:, None] + net.neighbors + 1)


@pytest.mark.second_tier("extensions")
def test_each_answer_is_compressed_on_its_own_and_a_device_keeps_its_own_exactly():
    net = open_net("ring", compressor=compressor("sign"))
    values, weights = net.answer(address(net), mask=np.arange(DEVICES) > 0)
    close(weights.sum(1).ravel(), np.ones(DEVICES))
    exact = address(net, PAIRS.swapaxes(0, 1))
    signs = np.sign(exact) * np.abs(exact).mean((2, 3), keepdims=True)
    expected = signs * (np.asarray(net.neighbors) > 0)[..., None, None]
    expected[:, 0] = exact[:, 0]
    close(values, expected)
    assert tabulate_bytes(net).sum() == 2 * (DEVICES - 1) * (2 + 4)


@pytest.mark.second_tier("extensions")
def test_a_byzantine_device_forges_all_its_answers():
    heard = make_server_receiver(lambda key, honest: jnp.full_like(honest.value, 7), jnp.arange(DEVICES) == 1, None)
    net = open_net("ring", population=ddjax.Population(make_learners().groups, 4, heard=heard))
    values, _ = net.answer(address(net))
    is_forged = (np.asarray(net.neighbors) == 1) & (np.arange(3) > 0)
    close(values, np.where(is_forged[..., None, None], 7, address(net, PAIRS.swapaxes(0, 1))))


@pytest.mark.second_tier("extensions")
def test_an_answer_waits_for_its_question(tmp_path):
    @ddjax.protocol(reference="none", graph=True)
    def echo(state, net):
        net.train()
        net.answer(net.gather(jnp.zeros((4, 250)))[0])

    clock = tmp_path / "slow.csv"
    head = "gflops,upload_mbps,download_mbps,latency_ms,compute_watts,radio_watts"
    clock.write_text(f"{head}\n1000000,0.8,0.8,200,1,1\n", "utf-8")
    last = build(**SMALL, algorithm=echo, clock=str(clock)).run()[-1]
    assert last.bytes.total == 3 * 2 * 8 * 1000
    assert last.seconds["slow"] == pytest.approx(3 * 2 * (2000 / 1e5 + 0.2), 1e-4)


def ask(net):
    return net.gather(net.predict())[0]


@pytest.mark.parametrize(
    ("step", "settings", "message"),
    [
        (lambda net: net.answer(jnp.roll(ask(net), 1, 0)), {}, "without a message"),
        (lambda net: net.answer(net.predict()[net.neighbors]), {}, "without a message"),
        (lambda net: net.distill(jnp.roll(net.answer(ask(net))[0].mean(1), 1, 0)), {}, "without a message"),
        (lambda net: net.answer(x := ask(net), mask=x.mean() > 0), {}, "without a message"),
        (lambda net: net.answer(ask(net)), {"topology": "directed_ring"}, "undirected"),
        (lambda net: net.answer(net.predict()), {}, r"begin with \[4, 3\].* server=True"),
        (lambda net: net.answer(ask(net), mask=np.ones(5, bool)), {}, r"Booleans \[4\], \[4, 3\]"),
        (lambda net: net.answer(ask(net)), {"mixing": "median"}, "bypass the mixer"),
    ],
)
def test_a_wrong_answer_is_refused(step, settings, message):
    @ddjax.protocol(graph=True)
    def wrong(state, net):
        net.train()
        step(net)

    with pytest.raises(ddjax.InputError, match=message):
        build(**SMALL, **settings, algorithm=wrong, reference_size=8)
