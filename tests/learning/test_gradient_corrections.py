"""Gradient and update apart: an update is an Optax step, and what corrects a gradient is as in a plain loop."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from testlib.loops import Drawn, joined, step_on
from testlib.small import CLASSES, DEVICES, DIMENSIONS, RATE, close, make_learners, normalized, small_problem

import ddjax
from ddjax.learning import Population, round_keys

KEY, PULL = jax.random.key(7), 0.7


def proximal(key, gradient, params, start):
    """The gradient of `½ μ ‖θ − θ⁰‖²` added, as in FedProx."""
    return jax.tree.map(lambda g, p, s: g + PULL * (p - s), gradient, params, start)


def trained(population, problem, **arguments):
    @jax.jit
    def train(problem):
        devices = population.init(jax.random.key(3))
        start = (devices[0].params,) if "correct" in arguments else None
        keys = round_keys(KEY)
        (moved,), phase = population.train(keys.train, jnp.int32(0), devices, problem, corrections=start, **arguments)
        return devices[0].params, moved.params, phase

    return jax.device_get(train(problem))


@pytest.mark.second_tier("training")
def test_a_proximal_term_is_that_of_a_loop_in_numpy():
    problem, steps = small_problem(), 3
    start, moved, phase = trained(make_learners(local_steps=steps), problem, correct=proximal)
    drawn = Drawn(KEY, problem, steps)
    for n, first in enumerate(joined(start)):
        now, gradients = first, []
        for rows in drawn.private[n]:
            gradients.append((now - step_on(problem)(now, rows)) / RATE)
            now = now - RATE * (gradients[-1] + PULL * (now - first))
        close(joined(moved)[n], now, 1e-5)
        close(joined(phase.gradients[0])[n], np.mean(gradients, 0), 1e-5)  # before they were corrected


@pytest.mark.second_tier("training")
def test_correcting_nothing_changes_nothing(problem):
    population = make_learners(local_steps=2)
    _, plain, without = trained(population, problem)
    _, same, phase = trained(population, problem, correct=lambda key, gradient, params, correction: gradient)
    close(plain, same, 1e-6)
    assert without.gradients is None
    assert jax.tree.map(jnp.shape, phase.gradients[0]) == jax.tree.map(jnp.shape, plain)


@pytest.mark.second_tier("training")
def test_corrections_leave_running_statistics_alone(problem):
    learner = ddjax.supervised_learner(
        lambda rngs: normalized((DIMENSIONS,), CLASSES, None, rngs), optax.sgd(RATE, momentum=0.9)
    )
    population = Population([ddjax.Group(learner, DEVICES)], batch_size=4)
    _, plain, _ = trained(population, problem)
    start, stopped, _ = trained(
        population, problem, correct=lambda key, gradient, params, correction: jax.tree.map(jnp.zeros_like, gradient)
    )
    assert not np.allclose(start["layers"][1]["mean"], plain["layers"][1]["mean"])
    for name in ("mean", "var"):
        start["layers"][1][name] = plain["layers"][1][name]
    close(stopped, start, 1e-6)


@pytest.mark.second_tier("training")
def test_the_mean_gradient_is_over_the_steps_that_were_taken():
    """With epochs a device of few examples takes fewer steps; under plain SGD its way is `−η` times their sum."""
    problem = small_problem()
    population = Population(make_learners().groups, batch_size=4, local_epochs=2)
    start, moved, phase = trained(population, problem, correct=lambda key, gradient, params, correction: gradient)
    assert len(set(phase.steps.tolist())) > 1
    way = jax.tree.map(lambda a, b: (a - b) / RATE, start, moved)
    total = jax.tree.map(lambda g: g * phase.steps.reshape(-1, *[1] * (g.ndim - 1)), phase.gradients[0])
    close(way, total, 1e-4)


@pytest.mark.second_tier("training")
def test_corrections_are_given_group_by_group_and_those_who_rest_stay(problem):
    population, active = make_learners(("linear", "mlp")), np.arange(DEVICES) % 2 == 0

    @jax.jit
    def train(problem, active):
        devices = population.init(jax.random.key(3))
        start = tuple(device.params for device in devices)
        return start, *population.train(
            KEY, jnp.int32(0), devices, problem, active=active, correct=proximal, corrections=start
        )

    start, moved, phase = jax.device_get(train(problem, active))
    for first, before, after, gradient in zip((0, DEVICES // 2), start, moved, phase.gradients, strict=True):
        taking = active[first : first + DEVICES // 2]
        for old, new, g in zip(*map(jax.tree.leaves, (before, after.params, gradient)), strict=True):
            np.testing.assert_array_equal(old[~taking], new[~taking])
            assert not g[~taking].any()
            assert g[taking].any()


@pytest.mark.parametrize("optimizer", [optax.sgd(0.1), optax.adam(0.01)])
def test_an_update_is_an_optax_step(optimizer):
    model = ddjax.models.build_model("linear", (DIMENSIONS,), CLASSES)
    learner = ddjax.supervised_learner(model, optimizer)
    device = learner.init(jax.random.key(0))
    gradient = jax.tree.map(lambda leaf: jnp.cos(jnp.arange(leaf.size, dtype=float)).reshape(leaf.shape), device.params)
    updates, state = optimizer.update(gradient, device.optimizer, device.params)
    moved = learner.update(device, gradient)
    jax.tree.map(np.testing.assert_array_equal, moved.params, optax.apply_updates(device.params, updates))
    jax.tree.map(np.testing.assert_array_equal, moved.optimizer, state)


@pytest.mark.second_tier("training")
def test_a_gradient_is_that_of_the_objective(problem):
    learner = make_learners().groups[0].learner

    @jax.jit
    def gradients(x, y, *public):
        params, batch = learner.init(jax.random.key(0)).params, (x, y, None)
        return learner.gradient(KEY, params, batch, *public)[0], jax.grad(learner.objective)(params, batch, *public)

    x, y, targets = np.asarray(problem.x)[:4], np.asarray(problem.y)[:4], np.full((20, CLASSES), 1 / CLASSES)
    for public in ((None, None), (problem.reference, targets)):
        close(*gradients(x, y, *public), 1e-6)
