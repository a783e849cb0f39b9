"""Bytes against a plain count over a list of messages."""

import collections
import random

import numpy as np
import pytest
from testlib.small import make_learners, small_problem

import ddjax
from ddjax.errors import InputError
from ddjax.mixing import check_mixing
from ddjax.networks import as_network
from ddjax.simulation.accounting import LOST, as_counts, count_bytes, traffic_by_link
from ddjax.types import Traffic

DEVICES = 4
NETWORK = as_network(np.ones((DEVICES, DEVICES)) / DEVICES)
SIZES = Traffic(peer={"model": 10**12 + 1, "age": 4}, up={"model": 10**12 + 1}, down={"poll": 1, "model": 10**12 + 2})


def drawn_messages(number=500):
    """Messages as `(sender, receiver, kind)`, and their counts."""
    rng = random.Random(0)
    counts = Traffic(
        peer={kind: np.zeros((DEVICES, DEVICES), np.int64) for kind in SIZES.peer},
        up={kind: np.zeros(DEVICES, np.int64) for kind in SIZES.up},
        down={kind: np.zeros(DEVICES, np.int64) for kind in SIZES.down},
    )
    log = []
    for _ in range(number):
        way = rng.choice(["peer", "up", "down"])
        kind = rng.choice(sorted(getattr(SIZES, way)))
        sender, receiver = rng.sample(range(DEVICES), 2)
        if way == "peer":
            counts.peer[kind][receiver, sender] += 1
        elif way == "up":
            counts.up[kind][sender] += 1
            receiver = "server"
        else:
            counts.down[kind][receiver] += 1
            sender = "server"
        log.append((str(sender), str(receiver), kind, getattr(SIZES, way)[kind]))
    return log, counts


def test_bytes_are_those_of_the_messages_one_by_one():
    log, counts = drawn_messages()
    sent, received, links = collections.Counter(), collections.Counter(), collections.Counter()
    for sender, receiver, _, size in log:
        sent[sender] += size
        received[receiver] += size
        links[sender, receiver] += size
    found = count_bytes(counts, SIZES, NETWORK)
    assert found.sent == tuple(sent[str(n)] for n in range(DEVICES))
    assert found.received == tuple(received[str(n)] for n in range(DEVICES))
    assert found.server == sent["server"]
    assert found.total == sum(size for *_, size in log)
    assert found.busiest_link == max(links.values())
    rows = {
        (row["sender"], row["receiver"], row["kind"]): (row["messages"], row["bytes"])
        for row in traffic_by_link(counts, SIZES, NETWORK)
    }
    expected = collections.Counter(message[:3] for message in log)
    sizes = {message[:3]: message[3] for message in log}
    assert rows == {link: (number, number * sizes[link]) for link, number in expected.items()}


def test_lost_messages_are_sent_but_not_received():
    link = np.zeros((DEVICES, DEVICES), np.int64)
    link[1, 0] = 1  # from device 0 to device 1
    last = np.array([0, 0, 0, 1])
    lost = LOST + "model"
    counts = Traffic(peer={"model": 2 * link, lost: 3 * link}, down={"model": 5 * last, lost: 7 * last})
    sizes = {"model": 10, lost: 10}
    found = count_bytes(counts, Traffic(peer=sizes, down=sizes), NETWORK)
    assert found.sent == (50, 0, 0, 0)
    assert found.server == 120
    assert found.received == (0, 20, 0, 50)


def test_no_messages_are_no_bytes():
    found = count_bytes(Traffic(), Traffic(), as_network(np.ones((3, 3)) / 3))
    assert found == ((0, 0, 0), (0, 0, 0), 0, 0)
    assert list(traffic_by_link(Traffic(), Traffic(), NETWORK)) == []


def test_messages_that_cannot_be_counted_are_refused():
    def mix(key, x, state, network):
        return x, state, Traffic({"model": network.sent.links()})

    algorithm = ddjax.dsgd(make_learners(), ddjax.weighted_average()._replace(mix=mix))
    with pytest.raises(InputError, match="of the kind 'model', but"):
        ddjax.Simulation(algorithm, small_problem())
    with pytest.raises(InputError, match=r"whole numbers, but .* 0\.5"):
        as_counts(Traffic({"value": np.array([1, 0.5])}))


def test_a_misspelt_requirement_on_weights_is_refused():
    with pytest.raises(InputError, match="did you mean 'row'"):
        check_mixing(ddjax.weighted_average()._replace(weights="rows"), NETWORK)
