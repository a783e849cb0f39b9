"""Simulated times, compared with a loop over events, and with a case worked out by hand."""

import dataclasses
import heapq
import itertools
import types
from collections import defaultdict

import jax
import numpy as np
import pytest
from testlib.small import random_timing

from ddjax.experiments import build
from ddjax.networks import as_network, build_topology
from ddjax.networks.relays import find_relay_paths
from ddjax.simulation import Evaluation
from ddjax.simulation.accounting import Bytes
from ddjax.simulation.divergence import DivergenceMonitor
from ddjax.simulation.timing import COMMUNICATION_FIRST, LOCAL_STEPS_FIRST, SERVER_FIRST, Timing
from ddjax.simulation.totals import Totals
from ddjax.types import Info, Traffic

SIZES = Traffic(peer={"value": 100, "index": 7}, up={"value": 300}, down={"mean": 200})


def simulated(order, speeds, steps, messages, served):
    """The times at which the devices end the last round, by a queue of events.

    `speeds` are the seconds of a step, to make messages, to learn from an answer, to send and to receive a byte, and
    the latency of each device. For each round, `steps` are those of the devices, `messages` the bytes
    `{(sender, receiver): bytes}`, and `served` the bytes to the server and back, `{device: (up, down)}`.
    """
    devices, events, number, ends = range(len(speeds)), [], itertools.count(), {}
    arrived, opened, waiting = defaultdict(int), {}, defaultdict(list)

    def happen(time, what, device, round, stage=0):
        heapq.heappush(events, (time, next(number), what, device, round, stage))

    def latency(m, n):
        return (speeds[m][5] + speeds[n][5]) / 2

    def gather(time, what, round, stage):
        """Let all devices go on as soon as the last one has come."""
        waiting[round, stage].append(time)
        if len(waiting[round, stage]) == len(speeds):
            for device in devices:
                happen(time, what, device, round, stage)

    for device in devices:
        happen(0.0, "begin", device, 0)
    while events:
        time, _, what, n, round, stage = heapq.heappop(events)
        step, phase, digest, send, receive, ping = speeds[n]
        receivers = [to for m, to in messages[round] if m == n]
        senders = [m for m, to in messages[round] if to == n]
        up, down = served[round].get(n, (0, 0))
        present, part = steps[round][n] > 0, order[stage] if stage < len(order) else "end"
        if what == "come":
            gather(time, "begin", round, stage)
        elif what == "begin" and part == "up" and any(bytes for bytes, _ in served[round].values()):
            happen(time + up * send + (ping / 2 if up else 0), "come", n, round, stage + 1)
        elif what == "begin" and part == "peer":
            for to in receivers:
                first = time + latency(n, to)
                opened[to, round] = min(first, opened.get((to, round), first))
            happen(time + send * sum(messages[round][n, to] for to in receivers), "send", n, round, stage)
        elif what == "begin" and part != "end":
            computing = {"steps": steps[round][n] * step, "phase": phase * present, "digest": digest * present}
            answer = down * receive + (ping / 2 if down else 0)
            happen(time + (computing | {"up": 0, "down": answer})[part], "begin", n, round, stage + 1)
        elif what == "send":
            for to in receivers:
                happen(time + latency(n, to), "arrive", to, round, stage)
            happen(time, "arrive", n, round, stage)  # so that a device waits for the end of its own upload, too
        elif what == "arrive":
            arrived[n, round] += 1
            if arrived[n, round] == len(senders) + 1:
                carried = opened.get((n, round), 0) + receive * sum(messages[round][m, n] for m in senders)
                happen(max(time, carried), "begin", n, round, stage + 1)
        elif what == "begin" and not all(steps[round]):  # some device is absent
            gather(time, "end", round, stage + 1)
        elif round + 1 < len(steps):
            happen(time, "begin", n, round + 1)
        else:
            ends[n] = time
    return [ends[n] for n in devices]


CASES = [
    (LOCAL_STEPS_FIRST, False),
    (LOCAL_STEPS_FIRST, True),
    (COMMUNICATION_FIRST, False),
    (COMMUNICATION_FIRST, True),
    (SERVER_FIRST, True),
]


@pytest.mark.parametrize("absent", [False, True])
@pytest.mark.parametrize("number", range(len(CASES)))
def test_times_and_energy_are_those_of_a_loop_over_events(number, absent):
    """Random graphs, stored in both forms, with neighbours, a server or both; some messages are lost."""
    rng, rounds, (order, server) = np.random.default_rng(number), 4, CASES[number]
    devices = int(rng.integers(4, 9))
    network = build_topology(
        "barabasi_albert:2", devices, seed=number, product=["gather", "dense"][(number + absent) % 2]
    ).network
    links = np.asarray(network.links())
    timing = dataclasses.replace(
        random_timing(network, links.shape, number), order=order, digest=rng.uniform(0.5, 2, (devices, 2))
    )
    sizes = SIZES._replace(peer=SIZES.peer | {"lost value": 100}) if "peer" in order else SIZES._replace(peer={})
    problem = types.SimpleNamespace(network=network)
    after = jax.jit(lambda totals, info: totals.after(info, jax.random.key(0), 0, problem, timing, sizes))
    zeros, steps, messages, served, joules = np.zeros(devices, np.float32), [], [], [], 0
    totals = Totals(
        None, DivergenceMonitor(zeros + np.inf, zeros), zeros > 0, np.zeros((devices, 2)), np.zeros(devices, int)
    )
    sent, received = np.zeros((2, devices), int)
    for _ in range(rounds):
        present = rng.random(devices) < 0.6 if absent else np.ones(devices, bool)
        if absent:
            present[rng.integers(devices)] = False
        numbers = rng.integers(1, 4, devices) * present
        mask = np.outer(present, present)
        if links.ndim == 1:
            mask = mask[network.ends(np.ones(links.shape))]
        peer = {kind: links * mask * rng.integers(0, 3, links.shape) for kind in sizes.peer}
        up, down = rng.integers(0, 2, (2, devices)) * present * server
        info = Info(zeros, zeros, numbers, Traffic(peer, {"value": up}, {"mean": down}))
        totals = after(totals._replace(info=totals.info or jax.tree.map(np.zeros_like, info)), info)
        total = sum((sizes.peer[kind] * peer[kind] for kind in peer), np.zeros(links.shape, int))
        receivers, senders = network.ends(total)
        exchanged = dict(zip(zip(senders.tolist(), receivers.tolist(), strict=True), total[total > 0], strict=True))
        steps.append(numbers)
        messages.append(exchanged)
        served.append({n: (300 * up[n], 200 * down[n]) for n in range(devices) if up[n] or down[n]})
        for n in range(devices):
            uploaded = sum(size for (m, _), size in exchanged.items() if m == n) + 300 * up[n]
            downloaded = sum(size for (_, m), size in exchanged.items() if m == n) + 200 * down[n]
            sent[n], received[n] = sent[n] + uploaded, received[n] + downloaded
            busy = numbers[n] * timing.step[n] + (timing.phase[n] + timing.digest[n] if present[n] else 0)
            radio = uploaded * timing.send[n] + downloaded * timing.receive[n]
            joules += (timing.compute_watts[n] * busy + timing.radio_watts[n] * radio) / devices
    speeds = (timing.step, timing.phase, timing.digest, timing.send, timing.receive, timing.latency)
    for profile in range(2):
        expected = simulated(order, np.stack([speed[:, profile] for speed in speeds], 1), steps, messages, served)
        np.testing.assert_allclose(totals.times[:, profile], expected, rtol=1e-5)
    start = Evaluation(0, "accuracy", zeros, 0, 0, 0, 0, 0, Bytes((0,) * devices, (0,) * devices, 0, 0), 0)
    last = start._replace(round=rounds, bytes=Bytes(tuple(sent), tuple(received), 0, 0))
    timed = timing.timed(last, timing.timed(start, None, None), totals)
    np.testing.assert_allclose([*timed.joules.values()], joules, rtol=1e-5)
    np.testing.assert_allclose([*timed.seconds.values()], totals.times.max(0), rtol=1e-6)


def test_a_round_by_hand():
    """Device 0 computes for 1 s, device 1 for 2 s; each sends 100 bytes in 1 s, and its download takes 3 s for them.

    The latency of a message is 0.3 s. The first byte reaches device 0 at 2.3 s and device 1 at 1.3 s.
    """

    def column(*values):
        return np.array(values)[:, None]

    powers = {"compute_watts": column(1, 1), "radio_watts": column(1, 1)}
    both = {"phase": column(0, 0), "send": column(0.01, 0.01), "receive": column(0.03, 0.03)}
    timing = Timing(("slow",), step=column(1, 2), latency=column(0.2, 0.4), **both, **powers)
    info = Info(None, None, np.array([1, 1]), Traffic({"value": 1 - np.eye(2, dtype=int)}))
    times = timing.after(column(0.0, 0.0), info, SIZES)
    np.testing.assert_allclose(times[:, 0], [5.3, 4.3], rtol=1e-6)
    served = info._replace(messages=Traffic(up={"value": np.array([1, 0])}, down={"mean": np.array([1, 0])}))
    np.testing.assert_allclose(timing.after(times, served, SIZES)[:, 0], [5.3 + 1 + 3 + 6 + 0.2, 9.4], rtol=1e-6)


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("product", ["dense", "gather"])
def test_messages_on_a_tree_wait_for_one_another(product):
    """On a path of four devices, a sum passes three links and the mean comes back on them, 1 s and 0.3 s each."""
    network = as_network(build_topology("path", 4, product=product).network)
    speeds = dict.fromkeys(("phase", "receive", "compute_watts", "radio_watts"), np.zeros((4, 1)))
    timing = Timing(
        ("slow",),
        step=np.ones((4, 1)),
        send=np.full((4, 1), 0.01),
        latency=np.full((4, 1), 0.3),
        links=None if product == "dense" else network.endpoints(6),
        **speeds,
    )
    paths = find_relay_paths(network, np.arange(4))
    info = Info(None, None, np.ones(4, int), Traffic({"relayed sum": paths.up, "relayed mean": paths.down}))
    sizes = Traffic({"relayed sum": 100, "relayed mean": 100})
    # The last device to send the mean on ends with its upload; device 3 ends when the mean arrives.
    times = timing.after(np.zeros((4, 1)), info, sizes)
    np.testing.assert_allclose(times[:, 0], [1 + 3.9 + 1, 1 + 5.2 + 1, 1 + 6.5 + 1, 1 + 7.8], rtol=1e-6)


def test_sums_of_a_million_equal_rounds_lose_nothing_to_rounding():
    simulation = build(algorithm="fedavg", models="linear", devices=2, clock="phones").simulation
    zeros = simulation.zeros()
    info = jax.tree.map(lambda leaf: leaf + 1, zeros.info)._replace(loss=np.float32([0.1, 0.7]))

    @jax.jit
    def add_up(rounds, info, timing):
        def add(round, sums):
            return sums.after(info, jax.random.key(0), round, simulation.problem, timing, simulation.message_bytes)

        return jax.lax.fori_loop(0, rounds, add, zeros)

    single, total = (add_up(rounds, info, simulation.timing) for rounds in (1, 10**6))
    np.testing.assert_allclose(total.times, 1e6 * single.times, 1e-6)
    np.testing.assert_allclose(total.info.loss, [1e5, 7e5], 1e-6)
