"""Devices with proxies: the network knows only the proxies, and the models learn from the network's targets."""

import dataclasses

import jax
import numpy as np
import pytest
from testlib.loops import Drawn, joined, sgd_step
from testlib.small import close, make_distillation, make_learners, rounds, small_problem

from ddjax.learning import with_proxy
from ddjax.learning.proxy import get_proxies
from ddjax.testing import check_algorithm

pytestmark = pytest.mark.second_tier("training")


def represented(population, proxy):
    groups = [group._replace(learner=with_proxy(group.learner, proxy)) for group in population.groups]
    return dataclasses.replace(population, groups=groups)


def exchanging(population, consensus="tracking"):
    return make_distillation(population, consensus, parameters_every=3)


@pytest.mark.parametrize("consensus", ["gradient", "neighbors"])  # the tests below have tracking
def test_proxies_learn_like_devices_without_other_models(consensus, problem):
    alone = make_learners()
    represents = represented(make_learners(("linear", "mlp")), alone.groups[0].learner)
    state, _ = rounds(exchanging(represents, consensus), problem, 8)
    expected, _ = rounds(exchanging(alone, consensus), problem, 8)
    proxies = jax.tree.map(lambda *leaves: np.concatenate(leaves), *get_proxies(state.devices))
    close((proxies, state.estimate), (expected.devices[0], expected.estimate))


def test_a_model_takes_plain_steps_towards_the_targets_of_the_network(float64):
    problem, population = small_problem(), make_learners()
    represents = represented(population, population.groups[0].learner)
    state, states = rounds(exchanging(represents), problem, 8)
    x, y, reference = (np.asarray(a) for a in (problem.x, problem.y, problem.reference))
    for n, model in enumerate(joined(states[0].devices[0].params.model)):
        for t, before in enumerate(states[:-1]):
            drawn = Drawn(jax.random.fold_in(jax.random.key(7), t), problem)
            rows, b = drawn.private[n][0], drawn.reference
            target = np.clip(np.asarray(before.estimate)[n, b], 0, 1)
            model = sgd_step(model, x[rows], y[rows], reference[b], target)[0]
        close(joined(state.devices[0].params.model)[n], model, 1e-9)


def test_a_run_with_proxies_can_be_interrupted_and_sharded():
    def make(population):
        return exchanging(represented(population, population.groups[0].learner))

    check_algorithm(make)
