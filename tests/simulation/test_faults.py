"""Faults of the network: limit cases, a plain loop, what mixing keeps, and every system with every fault."""

import dataclasses
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import scipy.stats
from test_testing import VALUES, algorithm
from testlib.loops import Drawn, dsgd_round, joined, logits, softmax, step_on
from testlib.records import plain_record
from testlib.samples import sample
from testlib.small import DEVICES, close, jit, make_distillation, make_learners, matrix_of, normalized, small_problem

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.cli.console import print_overview
from ddjax.errors import InputError
from ddjax.experiments import Settings, build
from ddjax.learning import draw_without_replacement, round_keys
from ddjax.mixing import ATTACKS
from ddjax.mixing.server import make_server_receiver
from ddjax.models import MODELS, ModelEntry
from ddjax.networks import Faulty, as_network, build_topology, check_network
from ddjax.networks.faults import draw_rates
from ddjax.simulation.accounting import count_bytes
from ddjax.simulation.faults import with_faults
from ddjax.types import Algorithm, Info, Traffic

KEY, ROUNDS = jax.random.key(7), 4
EVERY = {"message_loss": 0.4, "churn": (3.0, 2.0), "participation": 0.7}


def faulty(spec="ring", stochastic="doubly", product="", **faults):
    network = build_topology(spec, DEVICES, stochastic=stochastic, product=product).network
    return Faulty(as_network(network), **faults, by_sender=stochastic == "column")


def on(network):
    return small_problem()._replace(network=network)


def run(algorithm, problem):
    """The states and reports of a few rounds, as `Simulation` computes them."""
    if isinstance(problem.network, Faulty):
        algorithm = with_faults(algorithm)
        algorithm.check(problem)
    step, states, reports = jit(algorithm.round), [jit(algorithm.init)(jax.random.key(3), problem)], []
    for t in range(ROUNDS):
        state, info = step(jax.random.fold_in(KEY, t), states[-1], problem)
        states.append(state)
        reports.append(info)
    return jax.device_get((states, reports))


@functools.cache
def drawn(t, participation):
    """The devices that are drawn to take part in a round: those that `fedavg` draws."""
    numbers = draw_without_replacement(
        round_keys(jax.random.fold_in(KEY, t)).mix, DEVICES, int(participation * DEVICES)
    )
    return np.isin(np.arange(DEVICES), numbers)


def same(a, b):
    jax.tree.map(np.testing.assert_array_equal, a, b)


# Every system.

REFUSED = {
    "choco": "needs a fixed graph",
    "tree_dsgd": "needs a fixed graph",
    "co_regularization": "without a graph",
    "corlsr": "predictions of all devices",
    "exact_diffusion": "can grow without bound",
    "relaysgd": "needs every sum",
    "student_distillation": "a tree breaks",
    **dict.fromkeys(("fedbuff", "fedasync", "ad_psgd", "async_distillation"), "does not work with faults"),
    **{entry.name: "needs all devices" for entry in ALGORITHMS.entries() if "method" in entry.traits},
}


# Their messages pass where those of another system do.
ALIKE = {"fedprox", "local_dsgd", "quasi_global_momentum", "server_distillation", "ds_fl", "idkd", "def_kt"}
ALIKE |= {"ditto_neighbors", "fedrep", "deprl", "fedbn"}
ALIKE |= {"fedavgm", "fedyogi", "fedsam", "dfedsam", "dfedavgm", "fedper", "ffa_lora", "fedsa_lora"}
SYSTEMS = [entry.name for entry in ALGORITHMS.entries() if "pooled" not in entry.traits and entry.name not in ALIKE]


@pytest.mark.slow
@pytest.mark.parametrize("name", sample(SYSTEMS, 0, slow=12, always=(*REFUSED, "gradient_tracking")))
def test_every_system_runs_with_every_fault_or_says_why_not(name):
    population = make_learners(optimizer=optax.sgd(VALUES["learning_rate"]), batch_size=0)
    heard = make_server_receiver(ATTACKS["constant"].build(0.2), jnp.arange(DEVICES) == 1, None)
    told = []  # what byzantine change
    population = dataclasses.replace(population, heard=lambda *message: told.append(heard(*message)) or told[-1])
    system = algorithm(name, population)
    problem = on(faulty(**EVERY | ({"message_loss": 0.0} if name == "local" else {})))
    if name in REFUSED:
        with pytest.raises(InputError, match=REFUSED[name]):
            run(system, problem)
        return
    states, reports = run(system, problem)
    is_protocol = ALGORITHMS[name].family == "different architectures"  # whose operations attack every message
    assert bool(told) == bool(ALGORITHMS[name].sends or is_protocol)
    sizes = with_faults(system).message_bytes(problem)
    for t, (before, after, info) in enumerate(zip(states, states[1:], reports, strict=False)):
        absent = ~(np.asarray(before.on) & drawn(t, EVERY["participation"]))
        traffic = count_bytes(jax.tree.map(np.asarray, info.messages), sizes, problem.network)
        assert np.isfinite(info.loss).all()
        assert not any(np.asarray(numbers)[absent].any() for numbers in (info.steps, traffic.sent, traffic.received))
        if hasattr(after, "devices") and not hasattr(after, "server"):  # those predict with the server's latest
            same(*(jax.tree.map(lambda leaf, absent=absent: leaf[absent], s.devices) for s in (before, after)))
    if name == "gradient_tracking":  # the mean of all y is the mean gradient
        close(
            jax.tree.map(lambda leaf: leaf.mean(0), states[-1].correction),
            jax.tree.map(lambda leaf: 0 * leaf[0], states[-1].correction),
            1e-6,
        )


# Limit cases, and a plain loop.


@pytest.mark.second_tier("training")
def test_no_fault_changes_nothing_and_full_loss_isolates_devices():
    system = ddjax.dsgd(make_learners(batch_size=0), ddjax.weighted_average())
    ring, alone = as_network(build_topology("ring", DEVICES).network), as_network(np.eye(DEVICES))
    always = {"training_rates": np.ones(DEVICES), "link_rates": np.ones((DEVICES, DEVICES))}
    for faults, network in ((always, ring), ({"message_loss": 1.0}, alone)):
        same(run(system, on(Faulty(ring, **faults)))[0][-1], run(system, on(network))[0][-1])


@pytest.mark.slow
def test_dsgd_with_faults_is_the_plain_loop():
    training, links = np.array([0.0, 1.0, 0.5, 0.5, 0.5, 0.5])[:DEVICES], np.ones((DEVICES, DEVICES))
    links[0, 2] = links[2, 0] = links[1, 3] = links[3, 1] = 0
    rates = {"training_rates": training, "link_rates": links}
    problem = on(faulty("complete", message_loss=0.5, participation=0.7, **rates))
    states, reports = run(ddjax.dsgd(make_learners(), ddjax.weighted_average()), problem)
    models, take = list(joined(states[0].devices[0].params)), step_on(problem)

    def step(model, rows):
        return model if rows is None else take(model, rows)

    for t, info in enumerate(reports):
        key, there = jax.random.fold_in(KEY, t), drawn(t, 0.7)
        works = np.asarray(problem.network.arrivals(round_keys(key).graph, t)[0])
        np.testing.assert_array_equal(works, works.T)
        matrix, sent, lost = matrix_of(problem.network), 0, 0
        trains = np.asarray(info.steps) > 0
        np.testing.assert_array_equal(trains[training != 0.5], (there & (training == 1))[training != 0.5])
        assert not trains[~there].any()
        for n in range(DEVICES):
            for m in range(DEVICES):
                used = n != m and there[n] and there[m] and links[n, m]
                if n != m and not (used and works[n, m]):
                    matrix[n, n] += matrix[n, m]
                    matrix[n, m] = 0
                sent += used
                lost += used and not works[n, m]
        batches = [rows if trains[n] else None for n, (rows,) in enumerate(Drawn(key, problem).private)]
        trained = dsgd_round(models, matrix, batches, step)
        models = [new if there[n] else old for n, (new, old) in enumerate(zip(trained, models, strict=True))]
        assert (info.messages.peer["value"].sum(), info.messages.peer["lost value"].sum()) == (sent - lost, lost)
    close(joined(states[-1].devices[0].params), np.array(models), 1e-4)


@pytest.mark.second_tier("training")
def test_devices_train_and_links_are_used_at_their_rates():
    network = as_network(build_topology("ring", DEVICES).network)
    devices, links = (draw_rates(network, 0.5, 0.5, 1, by_link=by_link) for by_link in (False, True))
    np.testing.assert_array_equal(links, links.T)

    def round(key, state, problem):
        used = problem.network.at_round(round_keys(key).graph, 0).sent.links()
        return state, Info(jnp.zeros(DEVICES), jnp.zeros(DEVICES), problem.network.training, Traffic({"value": used}))

    counting = with_faults(Algorithm(None, round, None, None))
    problem = on(Faulty(network, training_rates=devices, link_rates=links))
    info = jax.jit(jax.vmap(lambda key: counting.round(key, (), problem)[1]))(jax.random.split(KEY, 4000))
    ring = matrix_of(network) * (1 - np.eye(DEVICES)) > 0
    np.testing.assert_allclose(info.steps.mean(0), devices, atol=0.04)  # five standard deviations
    np.testing.assert_allclose(info.messages.peer["value"].mean(0), ring * links, atol=0.04)
    assert scipy.stats.kstest(draw_rates(as_network(np.eye(2000)), 2, 5), scipy.stats.beta(2, 5).cdf).pvalue > 0.01
    for name, rates in {"training_rates": 0.5, "link_rates": links[0]}.items():
        with pytest.raises(InputError, match=f"{name} must be an array of shape"):
            counting.check(on(Faulty(network, **{name: rates})))
    with pytest.raises(InputError, match="training_rates must be probabilities"):
        counting.check(on(Faulty(network, training_rates=np.full(DEVICES, np.nan))))


@pytest.mark.second_tier("training")
def test_running_statistics_are_averaged_and_an_absent_device_keeps_its_own():
    MODELS.add(ModelEntry("normalized", normalized))
    population, problem = make_learners(("normalized",)), on(faulty("ring", participation=0.7))
    first, after = run(ddjax.dsgd(population, ddjax.weighted_average()), problem)[0][:2]
    key, there = round_keys(jax.random.fold_in(KEY, 0)).train, drawn(0, 0.7)
    assert 0 < there.sum() < DEVICES
    trained = jit(population.train)(key, jnp.int32(0), first.devices, problem)[0][0].params["layers"][1]
    matrix = matrix_of(problem.network) * np.outer(there, there)
    matrix += np.diag(1 - matrix.sum(1))
    for name, expected in {"mean": np.zeros(4), "var": np.ones(4)}.items():
        statistics = np.where(there[:, None], matrix @ np.asarray(trained[name]), expected)
        np.testing.assert_allclose(after.devices[0].params["layers"][1][name], statistics, atol=1e-6)


@pytest.mark.second_tier("training")
def test_participation_draws_the_devices_of_fedavg():
    population, ring = make_learners(batch_size=0), as_network(build_topology("ring", DEVICES).network)
    server = run(ddjax.fedavg(population, fraction=0.5), on(ring))[0][-1]
    close(run(ddjax.fedavg(population), on(Faulty(ring, participation=0.5)))[0][-1], server)
    settings = plain_record(algorithm="fedavg", participation=0.3)
    assert settings.sampled_fraction == 0.3
    network = build(Settings(algorithm="fedavg", participation=0.3, models="linear", devices=4)).problem.network
    assert not isinstance(network, Faulty)  # which would drop devices a second time


# What mixing keeps.


@pytest.mark.second_tier("training")
def test_tracking_keeps_the_mean():
    rates = {"training_rates": np.arange(DEVICES) / DEVICES, "link_rates": np.full((DEVICES, DEVICES), 0.5)}
    problem = on(faulty(**EVERY, **rates))
    states, _ = run(make_distillation(make_learners(batch_size=0), "tracking"), problem)
    heard = np.any(states[-1].previous[0] != states[0].previous[0], axis=-1)  # device 0 never trains, but it sends
    s = softmax(logits(joined(states[0].devices[0].params)[0], np.asarray(problem.reference)))
    assert heard.any()
    close(states[-1].previous[0][heard], s[heard])
    assert np.ptp(states[-1].estimate, axis=0).max() > 0.01
    close(states[-1].estimate.mean(0), states[-1].previous.mean(0))


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("product", ["dense", "gather"])
def test_push_sum_loses_no_mass_on_a_directed_graph(product):
    network, mixer = faulty("directed_exponential", "column", product, message_loss=0.3), ddjax.push_sum()
    start = x = jax.random.normal(KEY, (DEVICES, 2))
    state, mix = mixer.init(x, 1), jax.jit(lambda key, x, state: mixer.mix(key, x, state, network.at_round(key, 0)))
    for t in range(60):
        x, state, _ = mix(jax.random.fold_in(KEY, t), x, state)
    assert np.ptp(state.rows[0]) > 0.1
    close(x, jnp.broadcast_to(start.mean(0), x.shape))


@pytest.mark.second_tier("training")
def test_links_and_arrays_lose_the_same_messages():
    for stochastic in ("doubly", "column"):
        found = [
            faulty("exponential", stochastic, product, message_loss=0.5).at_round(KEY, 0).received.dense()
            for product in ("dense", "gather")
        ]
        close(*found)
        close(found[0].sum(0), np.ones(DEVICES))


def test_mixing_must_keep_the_mean_where_it_matters():
    one_way = faulty("directed_ring", message_loss=0.1)
    check_network(one_way)
    with pytest.raises(InputError, match="tracking needs every message"):
        check_network(one_way, lossless="tracking")
    with pytest.raises(InputError, match="unknown on a directed graph whose links fail"):
        build(Settings(mixing="push_sum", topology="directed_ring", message_loss=0.1))


# Late messages.


def test_late_messages_have_the_values_of_earlier_rounds():
    mixer, network = ddjax.mixing.delayed.delayed(ddjax.weighted_average(), 3), build_topology("ring", DEVICES).network
    matrix, rng, rows = matrix_of(network), np.random.default_rng(0), 5
    z = rng.normal(size=(DEVICES, rows, 2))
    state, history, mix = mixer.init(jnp.asarray(z, float), 2), [], jit(mixer.mix)
    for t in range(12):
        history.append(z.copy())
        batch, key = rng.permutation(rows)[:2], jax.random.fold_in(KEY, t)
        late = np.asarray(jax.random.randint(jax.random.split(key)[0], (DEVICES,), 0, 4))
        part = state._replace(rows=jax.tree.map(lambda leaf, batch=batch: leaf[:, batch], state.rows))
        mixed, part, _ = mix(key, jnp.asarray(z[:, batch]), part, as_network(network).at_round(key, t))
        put = jax.tree.map(lambda leaf, new, batch=batch: leaf.at[:, batch].set(new), state.rows, part.rows)
        state = part._replace(rows=put)
        for n in range(DEVICES):
            others = [matrix[n, m] * history[max(t - late[m], 0)][m, batch] for m in range(DEVICES) if m != n]
            z[n, batch] = matrix[n, n] * history[t][n, batch] + sum(others)
        close(mixed, z[:, batch])


def test_a_run_names_its_faults(capsys):
    faults = {"churn": "9:3", "message_loss": 0.1, "link_rates": "1e9:1"}  # almost all the time
    print_overview(build(Settings(algorithm="dsgd", models="linear", devices=4, **faults)))
    line = "faults     message_loss 0.1, churn 9:3, link_rates 1e9:1 (mean 1, from 1 to 1)\n"
    assert line in capsys.readouterr().out


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"participation": 0.0}, r"participation must lie in \(0, 1\], got 0.0"),
        ({"churn": "60"}, "churn must be ON:OFF, two numbers of rounds as in 60:20, got '60'"),
        ({"churn": "0.5:3"}, "churn must be at least 1, got 0.5"),
        ({"algorithm": "local", "message_loss": 0.1}, "--message_loss is not used by local"),
        ({"algorithm": "centralized", "churn": "6:2"}, "--churn is not used by centralized"),
        ({"algorithm": "fedavg", "message_delay": 2}, "--message_delay is not used by fedavg; it belongs to gossip"),
        ({"algorithm": "fedavg", "link_rates": "1:1"}, "--link_rates is not used by fedavg"),
        ({"training_rates": "1"}, "training_rates must be A:B, two positive numbers as in 0.5:0.5, got '1'"),
        ({"link_rates": "0:1"}, "a parameter of the Beta distribution must be positive, got 0.0"),
        ({"algorithm": "scaffold", "training_rates": "1:1"}, "needs every sending device to train"),
        ({"algorithm": "gradient_tracking", "message_delay": 2}, "keeps the mean over devices"),
        ({"message_delay": 2, "parameters_every": 5}, "not both"),
    ],
)
def test_what_is_refused(settings, message):
    with pytest.raises(InputError, match=message):
        build(Settings(**{"models": "linear", "devices": 4} | settings))
