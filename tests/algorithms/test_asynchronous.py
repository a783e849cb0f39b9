"""Asynchronous algorithms and deadlines beside simulations on a priority queue, event by event."""

import heapq
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pandas as pd
import pytest
from testlib.loops import _places, drawn_batches, joined, sgd_step, step_on
from testlib.small import (
    CLASSES,
    DEVICES,
    RATE,
    REFERENCE_BATCH,
    STEP,
    close,
    compressor,
    make_learners,
    matrix_of,
    rounds,
    small_problem,
)

import ddjax
from ddjax.experiments import build
from ddjax.experiments.construction.profiles import load_profiles
from ddjax.extensions.algorithms.fedbuff import STALENESS_WEIGHTS
from ddjax.learning import round_keys
from ddjax.reports.figures.run_figures import plot
from ddjax.simulation.deadline import with_deadline
from ddjax.simulation.timing import Timing

pytestmark = pytest.mark.usefixtures("float64")

STEPS, ROUNDS, MODEL_BYTES = 2, 14, 18 * 8
# Seconds of a step. They are exact in binary, so some jobs end at the same moment.
SPEEDS = np.array([1.0, 1.0, 1.5, 2.25, 0.375, 7.0])
SEND, RECEIVE, LATENCY = 2.0**-10, 2.0**-12, 0.25


def timed(problem, speeds=SPEEDS, jitter=None):
    def column(values):
        return jnp.broadcast_to(jnp.asarray(values, float), DEVICES)[:, None]

    tables = map(column, (speeds, 0, SEND, RECEIVE, LATENCY, 3, 2))
    return problem._replace(timing=Timing(("test",), *tables, jitter=jitter and column(jitter)))


def duration(device, received=MODEL_BYTES, sent=MODEL_BYTES):
    return STEPS * SPEEDS[device] + received * RECEIVE + sent * SEND + LATENCY


def keys_of(round):
    return round_keys(jax.random.fold_in(jax.random.key(7), round))


def train(problem, model, round, device, repeat=0, pull=0.0):
    """Take the local steps of a job; a device's further jobs in a round draw as if they were further devices."""
    places = _places(keys_of(round).train, jnp.tile(problem.private_counts, repeat + 1), STEPS)[
        device + DEVICES * repeat
    ]
    start = model
    for rows in np.asarray(problem.private_indices)[device][np.asarray(places)]:
        model = step_on(problem)(model, rows) - RATE * pull * (model - start)
    return model


def serve(problem, model, size, apply, pull=0.0):
    """Simulate a server with a buffer of `size` while all devices train; return its models, the time and staleness."""
    queue = [(duration(n), n) for n in range(DEVICES)]
    heapq.heapify(queue)
    models, received, buffer, staleness, waiting = [model], [0] * DEVICES, [], [], []
    while len(models) <= ROUNDS:
        now, n = heapq.heappop(queue)
        round, start = len(models) - 1, models[received[n]]
        trained = train(problem, start, round, n, sum(job[0] == n for job in buffer), pull)
        buffer.append((n, start, trained, round - received[n]))
        if len(buffer) == size:
            models.append(apply(models[-1], buffer))
            staleness, buffer = staleness + [job[3] for job in buffer], []
        waiting.append(n)
        if not queue or queue[0][0] > now:  # simultaneous arrivals come first
            for m in waiting:
                received[m] = len(models) - 1
                heapq.heappush(queue, (now + duration(m), m))
            waiting = []
    return models, now, staleness


def check_activity(state, seconds, staleness):
    close(state.activity.sums.sum(0), np.array([seconds, sum(staleness)]), 1e-9)
    assert (state.activity.largest_staleness, state.activity.jobs) == (max(staleness), len(staleness))


@pytest.mark.parametrize("size", [1, 3, 8])
def test_fedbuff_is_the_event_loop(size):
    def apply(model, buffer):
        return model + 0.7 * sum((trained - start) / np.sqrt(1 + age) for _, start, trained, age in buffer) / size

    problem = timed(small_problem())
    algorithm = ddjax.fedbuff(make_learners(local_steps=STEPS), buffer_size=size, server_optimizer=optax.sgd(0.7))
    last, states = rounds(algorithm, problem, ROUNDS)
    models, seconds, staleness = serve(problem, joined(states[0].params), size, apply)
    close([joined(state.params) for state in states], models, 1e-9)
    check_activity(last, seconds, staleness)


@pytest.mark.parametrize(("spec", "weight"), [
    ("constant", lambda age: 1),
    ("polynomial:2", lambda age: 1 / (1 + age) ** 2),
    ("hinge:3:1", lambda age: 1 if age <= 1 else 1 / (3 * (age - 1) + 1)),
])  # fmt: skip
def test_fedasync_is_the_event_loop(spec, weight):
    def apply(model, buffer):
        ((_, _, trained, age),) = buffer
        return (1 - 0.6 * weight(age)) * model + 0.6 * weight(age) * trained

    problem, population = timed(small_problem()), make_learners(local_steps=STEPS)
    algorithm = ddjax.fedasync(population, staleness_weight=STALENESS_WEIGHTS.parse(spec).build(), proximal_weight=0.5)
    _, states = rounds(algorithm, problem, ROUNDS)
    close([joined(state.params) for state in states], serve(problem, joined(states[0].params), 1, apply, 0.5)[0], 1e-9)


def test_fedbuff_with_equal_devices_and_a_full_buffer_is_fedavg():
    problem, population = (
        timed(small_problem(partition="iid", examples_per_device=12), 1.0),
        make_learners(local_steps=2),
    )
    buffered = rounds(ddjax.fedbuff(population, buffer_size=DEVICES, compressor=compressor("identity")), problem, 5)[0]
    close(buffered.params, rounds(ddjax.fedavg(population), problem, 5)[0].params, 1e-12)
    assert buffered.activity.largest_staleness == 0


@pytest.mark.second_tier("extensions")
def test_a_limited_concurrency_keeps_so_many_distinct_devices_busy_and_draws_them_uniformly():
    problem = timed(small_problem(), jitter=0.3)
    last, states = rounds(ddjax.fedbuff(make_learners(local_steps=STEPS), concurrency=2, buffer_size=10), problem, 50)
    assert jax.tree.leaves(last.models)[0].shape[0] == 3
    assert all(sorted([*state.queue.device, *state.idle[:-1]]) == [*range(DEVICES)] for state in states)
    assert all(set(state.queue.version.tolist()) <= set(state.versions.tolist()) for state in states)
    device, start, *stages, _ = np.asarray(last.activity.log[:500]).T
    end = start + sum(stages)
    busy = (start[:, None] <= start + 1e-9) & (start + 1e-9 < end[:, None])
    assert set(busy.sum(0)[start < start.max() - 40]) == {2}
    assert np.bincount(device.astype(int)).min() > 40
    noise = np.log(stages[1] / (STEPS * SPEEDS[device.astype(int)]))
    assert (noise.mean(), noise.std()) == pytest.approx((-0.045, 0.3), abs=0.04)


def finish_in_order(durations):
    """Yield `(round, time, devices that finish at that time)`; a round ends before a device finishes again."""
    queue, round, finished = sorted(zip(durations, itertools.count())), 0, set()
    while True:
        now = queue[0][0]
        devices = [heapq.heappop(queue)[1] for _ in range(sum(time == now for time, _ in queue))]
        if finished & set(devices):
            round, finished = round + 1, set()
        if round == ROUNDS:
            return
        finished |= set(devices)
        yield round, now, devices
        for n in devices:
            heapq.heappush(queue, (now + durations[n], n))


@pytest.mark.parametrize("product", ["dense", "gather"])
def test_ad_psgd_is_the_event_loop(product):
    problem = timed(small_problem(product=product))
    algorithm = ddjax.ad_psgd(make_learners(local_steps=STEPS))
    last, states = rounds(algorithm, problem, ROUNDS)
    models = list(joined(states[0].devices[0].params))
    read, began, staleness = list(models), [0] * DEVICES, []
    for round, now, devices in finish_in_order([duration(n) for n in range(DEVICES)]):  # noqa: B007
        for n in devices:
            m = int(problem.network.push_targets(keys_of(round).mix)[n])
            models[m] = (models[n] + models[m]) / 2
            models[n] = models[m] + train(problem, read[n], round, n) - read[n]
            staleness.append(len(staleness) - began[n])
        for n in devices:
            read[n], began[n] = models[n], len(staleness)
    close(joined(last.devices[0].params), np.stack(models), 1e-9)
    check_activity(last, now, staleness)
    evaluation = ddjax.run(algorithm, problem, key=jax.random.key(0), rounds=ROUNDS, eval_every=5)[1][-1]
    assert evaluation.bytes.total == 2 * MODEL_BYTES * len(staleness)
    assert evaluation.seconds == {"test": pytest.approx(now)}


@pytest.mark.parametrize(("graph", "product"), [("ring", "dense"), ("star", "gather")])
def test_async_distillation_is_the_event_loop(graph, product):
    problem = timed(small_problem(graph, product=product))
    algorithm = ddjax.async_distillation(
        make_learners(local_steps=STEPS), reference_batch_size=REFERENCE_BATCH + 2, consensus_step_size=STEP
    )
    last, states = rounds(algorithm, problem, ROUNDS)
    models, W = list(joined(states[0].devices[0].params)), matrix_of(problem.network)
    x, y, reference = (np.asarray(part) for part in (problem.x, problem.y, problem.reference))
    z = np.full((DEVICES, len(reference), CLASSES), 1 / CLASSES)
    cycles = [itertools.cycle(np.asarray(last.order)) for _ in models]
    sent = ((W > 0).sum(0) - 1) * (REFERENCE_BATCH + 2) * CLASSES * 8

    def begin(n):
        rows = list(itertools.islice(cycles[n], REFERENCE_BATCH + 2))
        return rows, z[:, rows].copy()

    jobs = [begin(n) for n in range(DEVICES)]
    seen = np.zeros(z.shape[:2], bool)
    for round, _, devices in finish_in_order([duration(n, 0, sent[n]) for n in range(DEVICES)]):
        for n in devices:
            rows, copies = jobs[n]
            for batch in drawn_batches(keys_of(round).train, problem, STEPS)[n]:
                models[n], s = sgd_step(
                    models[n], x[batch], y[batch], reference[rows], np.tensordot(W[n], copies, 1), seen[n, rows]
                )
            neighbours = sum(W[n, m] * copies[m] for m in range(DEVICES) if m != n)
            z[n, rows] = np.where(seen[n, rows, None], (neighbours + STEP * s) / (1 - W[n, n] + STEP), s)
            seen[n, rows] = True
        for n in devices:
            jobs[n] = begin(n)
    close((joined(last.devices[0].params), last.estimate), (np.stack(models), z), 1e-9)


@pytest.mark.second_tier("extensions")
@pytest.mark.parametrize(("awaited", "seconds"), [(6, 3.5), (3, np.inf), (5, 4.0), (6, 100.0)])
def test_a_server_ignores_late_devices_but_counts_what_they_cost(awaited, seconds):
    problem, population = timed(small_problem()), make_learners(local_steps=STEPS)
    algorithm = with_deadline(ddjax.fedavg(population), population, DEVICES, awaited, seconds)
    _, (first, second) = rounds(algorithm, problem, 1)
    times = np.array([duration(n) for n in range(DEVICES)])
    used = [n for n in np.argsort(times, kind="stable")[:awaited] if times[n] <= seconds]
    trained = [train(problem, joined(first.params), 0, n) for n in used]
    close(joined(second.params), np.average(trained, 0, np.asarray(problem.private_counts)[used]), 1e-9)
    last = ddjax.run(algorithm, problem, key=jax.random.key(0), rounds=3, eval_every=2)[1][-1]
    assert last.bytes.total == 3 * 2 * DEVICES * MODEL_BYTES
    assert last.activity["updates"] == [3 * (n in used) for n in range(DEVICES)]
    assert last.seconds["test"] == pytest.approx(3 * min(np.sort(times)[awaited - 1], seconds))
    assert last.joules["test"] == pytest.approx(3 * (3 * STEPS * SPEEDS.mean() + 2 * MODEL_BYTES * (SEND + RECEIVE)))


SMALL = {"devices": 6, "models": "linear", "rounds": 6, "eval_every": 3, "precision": "float64", "verbose": False}


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    "options",
    [
        {"algorithm": "fedbuff", "concurrency": 3, "buffer_size": 2, "compressor": "top_k:0.2"},
        pytest.param(
            {"algorithm": "fedavg", "participation": 0.5, "over_selection": 0.5, "churn": "3:2"}, marks=pytest.mark.slow
        ),
    ],
)
def test_a_resumed_run_is_identical_to_the_bit(options, tmp_path):
    options = SMALL | options | {"clock": "phones:1:0.3", "checkpoint_every": 3}
    uninterrupted = ddjax.train(**options, output_dir=tmp_path / "a")
    ddjax.train(**options | {"rounds": 3}, output_dir=tmp_path / "b")
    resumed = ddjax.train(**options, output_dir=tmp_path / "b", resume=True)
    assert resumed.metrics.iloc[:, :-2].equals(uninterrupted.metrics.iloc[:, :-2])
    for name in ("timeline.csv", "devices.csv"):
        assert (tmp_path / "a" / name).read_text("utf-8") == (tmp_path / "b" / name).read_text("utf-8")
    assert {"staleness_mean", "staleness_max", "seconds_phones"} <= set(resumed.metrics)
    with pytest.raises(ddjax.InputError, match="cannot be timed afterwards"):
        plot(tmp_path / "curves.png", [tmp_path / "a"], "lan")


@pytest.mark.second_tier("extensions")
def test_a_run_without_a_clock_says_which_it_takes_and_draws_its_timeline(tmp_path, capsys, pictures):
    ddjax.train(**SMALL | {"verbose": True}, algorithm="fedasync", output_dir=tmp_path)
    assert "clock='phones:1', because" in capsys.readouterr().out
    assert pd.read_csv(tmp_path / "devices.csv").query("round == 6")["updates"].sum() == 6
    assert (tmp_path / "timeline.png").stat().st_size > 5000


def test_speeds_are_log_normal_and_a_device_keeps_its_speed_among_more_devices():
    many, few = (load_profiles("phones:0.7:0.1", devices, seed=3)["phones"] for devices in (5000, 10))
    assert (np.log(many.gflops).std(), np.median(many.gflops)) == pytest.approx((0.7, 1.7), rel=0.04)
    np.testing.assert_array_equal(many.upload_mbps[:10], few.upload_mbps)


@pytest.mark.parametrize(("options", "message"), [
    ({"algorithm": "fedbuff", "clock": "phones+lan"}, "takes one profile"),
    ({"algorithm": "fedbuff", "churn": "3:2"}, "churn does not work with fedbuff"),
    ({"algorithm": "fedbuff", "participation": 0.5}, "--concurrency limits"),
    ({"algorithm": "fedbuff", "concurrency": 33}, "the number of devices, 32"),
    ({"algorithm": "ad_psgd", "topology": "directed_ring"}, "undirected graph"),
    ({"algorithm": "fedavg", "deadline": 1e-6}, "the fastest needs"),
    ({"algorithm": "fedavg", "over_selection": 0.3}, "participation below 1"),
    ({"algorithm": "fedavg", "deadline": 1.0, "participation": 0.5, "client_selection": "loss"}, "on the losses"),
    ({"algorithm": "fedavg", "clock": "phones:fast"}, "phones:SPREAD"),
])  # fmt: skip
def test_what_is_not_supported_is_refused(options, message):
    with pytest.raises(ddjax.InputError, match=message):
        build(models="linear", **options)
