"""Consensus rules against NumPy loops, their invariants, and the mistakes that users make in them."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from testlib.loops import Drawn, joined, logits, sgd_step, softmax
from testlib.small import (
    CLASSES,
    DEVICES,
    REFERENCE_BATCH,
    STEP,
    close,
    make_distillation,
    make_learners,
    matrix_of,
    rounds,
    small_problem,
)

import ddjax
from ddjax.algorithms.consensus.rule import make_rule
from ddjax.mixing import MIXERS
from ddjax.networks import Faulty

KEY = jax.random.key(0)


def test_a_rule_with_a_draw_a_mask_two_arrays_and_a_period_is_a_numpy_loop():
    def rule(s, net, period):
        mine = net.predict()
        confidence = mine.max(-1)
        total, weight = net.mix(confidence[..., None] * mine + s.c, confidence, mask=s.round % period == 0)
        net.train(total / weight[..., None], mask=s.seen)
        return {"c": (total - mine) / 4}

    entry = make_rule(rule, state="c", draw=lambda key, round, size, count: 3 * round + jnp.arange(count))
    problem = small_problem("star")
    algorithm = make_distillation(make_learners(), entry, period=3)
    state, states = rounds(algorithm, problem, 10)

    x, y, reference = (np.asarray(part) for part in (problem.x, problem.y, problem.reference))
    models = joined(states[0].devices[0].params)
    c = np.zeros((DEVICES, 20, CLASSES))
    seen = np.zeros(20, bool)
    for t in range(10):
        b = (3 * t + np.arange(REFERENCE_BATCH)) % 20
        w = np.eye(DEVICES) if t % 3 else matrix_of(problem.network)
        s = np.array([softmax(logits(model, reference[b])) for model in models])
        confidence = s.max(-1, keepdims=True)
        total = np.tensordot(w, confidence * s + c[:, b], 1)
        targets = np.clip(total / np.tensordot(w, confidence, 1), 0, 1)
        for n, (rows,) in enumerate(Drawn(jax.random.fold_in(jax.random.key(7), t), problem).private):
            models[n], _ = sgd_step(models[n], x[rows], y[rows], reference[b], targets[n], seen[b])
        c[:, b] = (total - s) / 4
        seen[b] = True
    close((joined(state.devices[0].params), state.tables["c"]), (models, c), 1e-4)

    last = ddjax.run(algorithm, problem, key=KEY, rounds=10, eval_every=10)[1][-1]
    assert last.bytes.total == 4 * 2 * (DEVICES - 1) * REFERENCE_BATCH * (CLASSES + 1) * 4  # in 4 of the 10 rounds


def wrap_gradient(population):
    """Give each learner a gradient without keywords, as a user may write it."""

    def wrap(learner):
        return learner._replace(gradient=lambda *arguments: learner.gradient(*arguments))

    return dataclasses.replace(population, groups=[g._replace(learner=wrap(g.learner)) for g in population.groups])


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_a_step_that_reuses_the_forward_pass_is_the_plain_step(problem):
    population = make_learners(("linear", "mlp"), chunk=2)
    reused, _ = rounds(make_distillation(population, "fresh_tracking"), problem, 6)
    plain, _ = rounds(make_distillation(wrap_gradient(population), "fresh_tracking"), problem, 6)
    close(reused, plain)
    np.testing.assert_allclose(reused.tables["c"].sum(0), 0, atol=1e-5)  # so the targets have the exact mean


def test_the_first_draw_teaches_nothing_to_a_learner_without_keywords(problem):
    taught, _ = rounds(make_distillation(wrap_gradient(make_learners())), problem, 1)
    alone, _ = rounds(ddjax.local(make_learners()), problem, 1)
    close(taught.devices, alone.devices)


def test_a_device_that_misses_the_first_draw_starts_its_estimate_later(problem):
    problem = problem._replace(network=Faulty(problem.network, participation=0.5))
    population = make_learners(optimizer=optax.sgd(0.0))
    alone = ddjax.weighted_average()._replace(mix=lambda key, x, state, network: (x, state, ddjax.Traffic()))
    algorithm = ddjax.distillation(population, alone, reference_batch_size=20, consensus_step_size=0.01)
    state, _ = ddjax.run(algorithm, problem, key=KEY, rounds=20, eval_every=20)
    close(state.estimate, population.predict(state.devices, problem.reference))


def test_the_step_precedes_a_median(problem):
    population = make_learners(optimizer=optax.sgd(0.0))
    algorithm = ddjax.distillation(
        population, MIXERS["median"].build(), reference_batch_size=20, consensus_step_size=STEP
    )
    state, _ = rounds(algorithm, problem, 4)
    z = s = np.asarray(population.predict(state.devices, problem.reference))
    for _ in range(4):
        z = np.median([np.roll(z + STEP * (s - z), hop, 0) for hop in (-1, 0, 1)], 0)
    close(state.estimate, z)


@pytest.mark.parametrize(("hides", "round"), [(False, 5), (True, 10)])
def test_estimates_that_explode_end_the_run(problem, hides, round):
    def growing(s, net):
        net.train(s.z.clip(0, 1) if hides else s.z)
        return {"z": 10 * net.mix(s.z)}

    rule = make_rule(growing, state=lambda uniform: {"z": uniform})
    algorithm = make_distillation(make_learners(), rule, reference_batch_size=20)
    with pytest.raises(ddjax.DivergedError, match=f"consensus estimates .* exploded in round {round};"):
        ddjax.run(algorithm, problem, key=KEY, rounds=20, eval_every=20)


def train_and(result):
    return lambda s, net: result(s, net, net.train(s.c))


@pytest.mark.parametrize(
    ("function", "attributes", "message"),
    [
        (lambda s, net: {}, {}, "must call net.train once, not 0 times"),
        (train_and(lambda s, net, mine: net.train(mine)), {}, "not 2 times"),
        (train_and(lambda s, net, mine: None), {}, r"return dict\(c=…\) for the tables"),
        (train_and(lambda s, net, mine: {"z": mine}), {}, r"got the keys \['z'\]"),
        (train_and(lambda s, net, mine: {"c": mine.sum(-1)}), {}, r"must fit the shape \[6, 5, 3\], got \[6, 5\]"),
        (train_and(lambda s, net, mine: s.z), {}, "declare z in"),
        (train_and(lambda s, net, mine: setattr(s, "c", mine) or {}), {}, "has no effect"),
        (train_and(lambda s, net, mine: net.mix(mine[0])), {}, r"begin with \[6, 5\]"),
        (train_and(lambda s, net, mine: net.mix(mine, mask=s.seen)), {}, "one Boolean for all devices"),
        (train_and(lambda s, net, mine: jax.lax.cond(s.round > 0, net.mix, abs, mine)), {}, "inside jax.lax"),
        (train_and(lambda s, net, mine: {"c": mine}), {"state": lambda u: {"c": u.astype(int)}}, "cannot hold"),
        (lambda s, net: net.train(s.c, mask=s.c), {}, "the mask must fit"),
        (lambda s, net: {}, {"state": lambda uniform: {"c": uniform[0]}}, r"must begin with \[6, 20\]"),
        (lambda s, net: {}, {"state": "seen"}, "named round or seen"),
        (lambda s, net: {}, {"draw": lambda key: key}, "draw takes a function"),
        (lambda s, net: {}, {"draw": lambda key, round, size, count: jnp.arange(3)}, "must return 5 integers"),
        (lambda s, net: {}, {"draw": lambda key, round, size, count: jnp.zeros(count, int)}, "an example twice"),
    ],
)
def test_a_mistake_in_a_rule_is_refused_in_one_line(problem, function, attributes, message):
    with pytest.raises(ddjax.InputError, match=message) as error:
        ddjax.Simulation(
            make_distillation(make_learners(), make_rule(function, **{"state": "c"} | attributes)), problem
        )
    assert "\n" not in str(error.value)
