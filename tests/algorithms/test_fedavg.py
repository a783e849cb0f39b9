"""FedAvg, FedProx, FedSAM and the server optimizers against a loop over devices in NumPy."""

import dataclasses
from functools import partial
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from testlib.loops import fedavg_round, joined, step_on
from testlib.perceptron import (
    PROBLEM,
    ROUNDS,
    Model,
    average,
    descend,
    draws,
    learner,
    population,
    same,
    sharp_gradient,
)
from testlib.server_loops import PROXIMAL, STEPS, drawn_rounds
from testlib.small import BATCH, CLASSES, DEVICES, DIMENSIONS, RATE, close, jit, make_learners, rounds, small_problem

import ddjax
from ddjax.algorithms.fedavg import average_clients
from ddjax.backend.placement import as_flat_examples
from ddjax.errors import InputError
from ddjax.learning import draw_without_replacement, round_keys, with_sharpness_awareness
from ddjax.learning.optimizers import build_server_optimizer
from ddjax.mixing import ATTACKS, MIXERS
from ddjax.mixing.server import make_server_receiver

KEY = jax.random.key(7)  # of `rounds`


@pytest.mark.accelerator
def test_fedavg_is_the_algorithm_box_in_numpy():
    """C = 1/2, two local epochs in shuffled minibatches whose last is smaller, unequal devices."""
    problem, epochs = small_problem(), 2
    population = ddjax.Population(make_learners().groups, BATCH, local_epochs=epochs)
    algorithm = ddjax.fedavg(population, fraction=0.5)
    state, states = rounds(algorithm, problem, 5)
    private, sizes = np.asarray(problem.private_indices), np.asarray(problem.private_counts)
    assert len(set(sizes)) > 1
    server = joined(states[0].params)
    for t in range(5):
        keys = round_keys(jax.random.fold_in(KEY, t))
        chosen = np.asarray(draw_without_replacement(keys.mix, DEVICES, DEVICES // 2))
        batches = {n: [] for n in chosen}
        for n in chosen:
            shuffling, _ = jax.random.split(jax.random.fold_in(keys.train, n))
            uniform = np.asarray(jax.random.uniform(shuffling, (epochs, private.shape[1])))
            for epoch in range(epochs):
                shuffled = private[n, np.argsort(uniform[epoch, : sizes[n]])]
                batches[n] += [shuffled[start : start + BATCH] for start in range(0, sizes[n], BATCH)]
        server = fedavg_round(server, chosen, sizes, batches, step_on(problem))
    close(joined(state.params), server, 1e-4)
    _, info = jit(algorithm.round)(jax.random.key(0), state, problem)
    assert info.steps.sum() == sum(epochs * -(-sizes[n] // BATCH) for n in np.flatnonzero(info.steps))


def test_fedavg_with_all_devices_and_one_full_batch_is_gradient_descent_on_the_pooled_loss():
    problem = small_problem()
    algorithm = ddjax.fedavg(ddjax.Population(make_learners().groups, batch_size=0, local_epochs=1))
    state, states = rounds(algorithm, problem, 10)
    pooled = joined(states[0].params)
    rows = np.concatenate(
        [np.asarray(p)[:size] for p, size in zip(problem.private_indices, problem.private_counts, strict=True)]
    )
    for _ in range(10):
        pooled = step_on(problem)(pooled, rows)
    close(joined(state.params), pooled, 1e-5)


@pytest.mark.slow
def test_fedavg_counts_both_ways_and_starts_optimizers_afresh(problem):
    """A single step from rest is that of plain SGD, whatever the rounds before."""
    momentum, plain = (
        ddjax.fedavg(make_learners(optimizer=optimizer), fraction=0.4)  # 2 of 6
        for optimizer in (optax.sgd(RATE, momentum=0.9), optax.sgd(RATE))
    )
    state, _ = rounds(momentum, problem, 4)
    close(state.params, rounds(plain, problem, 4)[0].params)
    _, info = jit(momentum.round)(jax.random.key(1), state, problem)
    assert info.messages.up["parameters"].sum() == 2
    np.testing.assert_array_equal(info.messages.up["parameters"], info.messages.down["parameters"])
    assert momentum.message_bytes(problem).up == {"parameters": 4 * (DIMENSIONS + 1) * CLASSES}


def test_fresh_optimizers_follow_the_schedule_over_rounds(problem):
    population = make_learners(optimizer=optax.sgd(lambda count: jnp.where(count < 2, RATE, 0.0)))
    _, states = rounds(ddjax.fedavg(population), problem, 4)
    close(states[2].params, states[4].params, 1e-7)
    assert not np.allclose(states[1].params["dense"]["kernel"], states[2].params["dense"]["kernel"])


@pytest.mark.parametrize("fraction", [0.0, -0.1, 1.01, float("nan")])
def test_fedavg_fraction_must_lie_between_0_and_1(fraction):
    with pytest.raises(InputError, match=r"must lie in \(0, 1\]"):
        ddjax.fedavg(make_learners(), fraction=fraction)


def test_fedprox_is_the_algorithm_box_in_numpy(problem):
    algorithm = ddjax.fedprox(make_learners(local_steps=STEPS), fraction=0.5, proximal_weight=PROXIMAL)
    state, states = rounds(algorithm, problem, 10)
    step, sizes = step_on(problem), np.asarray(problem.private_counts)
    server = joined(states[0].params)
    for clients in drawn_rounds(problem, 10):
        results = []
        for _, batches in clients:
            theta = server
            for rows in batches:
                theta = step(theta, rows) - RATE * PROXIMAL * (theta - server)
            results.append(theta)
        share = np.array([sizes[n] for n, _ in clients])
        server = np.tensordot(share / share.sum(), results, 1)
    close(joined(state.params), server, 1e-4)


@pytest.mark.parametrize("rule", [None, np.median])
def test_fedavg_with_liars_is_the_loop(rule, problem):
    """Two devices send the negative mean of what the honest ones among the drawn devices send."""
    byzantine = np.isin(np.arange(DEVICES), [0, 4])
    heard = make_server_receiver(ATTACKS["flip"].build(0.3), jnp.asarray(byzantine), rule and MIXERS["median"].rule())
    population = dataclasses.replace(make_learners(local_steps=STEPS), heard=heard)
    state, states = rounds(ddjax.fedavg(population, fraction=0.5), problem, 5)
    step, sizes = step_on(problem), np.asarray(problem.private_counts)
    server, lies = joined(states[0].params), 0
    for clients in drawn_rounds(problem, 5):
        results = []
        for _, batches in clients:
            theta = server
            for rows in batches:
                theta = step(theta, rows)
            results.append(theta)
        honest = np.mean([theta for theta, (n, _) in zip(results, clients, strict=True) if not byzantine[n]], 0)
        sent = [-honest if byzantine[n] else theta for theta, (n, _) in zip(results, clients, strict=True)]
        lies += sum(byzantine[n] for n, _ in clients)
        share = np.array([sizes[n] for n, _ in clients])
        server = rule(sent, 0) if rule else np.tensordot(share / share.sum(), sent, 1)
    assert lies > 2
    close(joined(state.params), server, 1e-4)


@pytest.mark.parametrize("make", [
    ddjax.fedavg,
    partial(ddjax.fedprox, proximal_weight=PROXIMAL),
    ddjax.scaffold,
    partial(ddjax.ditto, proximal_weight=PROXIMAL),
])  # fmt: skip
def test_examples_stay_on_their_accelerators_if_all_devices_take_part(make, problem, monkeypatch):
    monkeypatch.setattr(
        "ddjax.learning.population.gather_device_examples", None
    )  # it moves the examples of drawn devices
    spread = {
        name: dataclasses.replace(as_flat_examples(getattr(problem, name)), layout=(DEVICES,)) for name in ("x", "y")
    }
    problem = problem._replace(**spread)

    def trace(fraction):
        algorithm = make(make_learners(), fraction=fraction)
        state = jax.eval_shape(algorithm.init, KEY, problem)
        with jax.sharding.use_abstract_mesh(
            jax.sharding.AbstractMesh((2,), ("devices",), (jax.sharding.AxisType.Auto,))
        ):
            jax.eval_shape(algorithm.round, KEY, state, problem)

    trace(1.0)
    with pytest.raises(TypeError, match="not callable"):
        trace(0.5)


@pytest.mark.parametrize("name", ["momentum", "adam", "yogi"])
def test_server_optimizers_take_the_steps_of_keras(name):
    rate, tau = 0.3, 1e-2
    optimizer = build_server_optimizer(name, rate, 0.8, tau)
    state, states = rounds(
        ddjax.fedavg(population(learner()), fraction=0.5, server_optimizer=optimizer), PROBLEM, ROUNDS
    )
    server, m, v = Model.of(states[0].params), 0, 0
    for t, (clients, batches, _) in enumerate(draws(half=True), 1):
        g = (server - average([descend(server, batches[n]) for n in clients], clients)).flat
        m = 0.8 * m + g if name == "momentum" else 0.9 * m + 0.1 * g
        v = v + 0.001 * (g**2 - v if name == "adam" else np.sign(g**2 - v) * g**2)
        step = rate * (m if name == "momentum" else np.sqrt(1 - 0.999**t) / (1 - 0.9**t) * m / (np.sqrt(v) + tau))
        server = server - Model(step[:24].reshape(4, 6), step[24:].reshape(3, 5))
    same([Model.of(state.params)], [server])


def test_fedsam_is_the_loop():
    state, states = rounds(ddjax.fedavg(population(with_sharpness_awareness(learner(), 0.5))), PROBLEM, ROUNDS)
    server = Model.of(states[0].params)
    for clients, batches, _ in draws():
        server = average([descend(server, batches[n], sharp_gradient) for n in clients])
    same([Model.of(state.params)], [server])


def test_fedadagrad_adds_tau_to_the_root():
    optimizer = build_server_optimizer("adagrad", 0.1, 0.9, 1e-3)
    state, squares = optimizer.init(jnp.zeros(1)), 0
    for gradient in (1e-3, -4e-3):
        step, state = optimizer.update(jnp.full(1, gradient), state)
        squares += gradient**2
        assert step[0] == pytest.approx(-0.1 * gradient / (squares**0.5 + 1e-3), rel=1e-5)


def test_many_large_models_are_averaged_as_in_numpy():
    rng = np.random.default_rng(0)
    models = {
        "large": rng.normal(size=(40, 32, 64)).astype(np.float32),
        "small": rng.normal(size=(40, 3)).astype(np.float32),
    }
    counts = rng.integers(1, 9, 40)
    problem = SimpleNamespace(private_counts=jnp.asarray(counts), selected=None)
    average = jax.jit(lambda models: average_clients(models, None, slice(None), problem, None))
    assert "while" in average.lower(models).as_text()
    for name, leaf in average(models).items():
        np.testing.assert_allclose(leaf, np.average(models[name], 0, counts), atol=1e-6)
