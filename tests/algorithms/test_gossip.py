"""Gossip learning against a loop over devices in NumPy.

The loop follows the pseudocode of the paper; the authors' code did not run beside it.
`gossip --schedule_by_age` with the schedule `inverse_time:1` agrees with `PartitionedTMH` of makgyver/gossipy,
which is not the authors' code, after 12 rounds on 6 devices: to 1e−7 in float32, with equal ages.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from testlib.loops import joined, step_on
from testlib.small import BATCH, DEVICES, RATE, close, jit, make_learners, one_round, rounds, small_problem

import ddjax
from ddjax.errors import InputError
from ddjax.learning import round_keys
from ddjax.mixing.gossip import gossip
from ddjax.networks import as_network

KEY = jax.random.key(7)  # of `rounds`


@pytest.mark.slow
@pytest.mark.parametrize(("by_age", "period", "delay"), [(True, 1, 0), (False, 3, 4)])
@pytest.mark.accelerator
def test_gossip_is_the_algorithm_box_in_numpy(by_age, period, delay):
    """Also with turns, delays and the step size `η/t`, where `t` counts all minibatches of a model up to this one."""
    problem, count = small_problem("complete"), 12 + 4 * delay
    optimizer = optax.sgd(lambda count: RATE / (1 + count)) if by_age else None
    learners = make_learners(optimizer=optimizer)
    algorithm = ddjax.gossip(learners, schedule_by_age=by_age, push_period=period, message_delay=delay)
    state, states = rounds(algorithm, problem, count)
    step, own, age = step_on(problem), joined(states[0].devices[0].params), np.zeros(DEVICES, int)
    turn = np.zeros(DEVICES, int) if period == 1 else np.asarray(state.turn)
    assert period == 1 or 1 < len(set(turn)) <= period
    under_way = []  # (round in which it arrives, receiver, place in the order of its round, parameters, age)
    most = overtaken = 0
    for t in range(count):
        keys = round_keys(jax.random.fold_in(KEY, t))
        pushing, ordering, _ = jax.random.split(keys.mix, 3)
        targets = np.asarray(problem.network.push_targets(pushing))
        late = np.asarray(jax.random.randint(jax.random.fold_in(keys.mix, 3), targets.shape, 0, delay + 1))
        order = np.asarray(jax.random.uniform(ordering, (DEVICES * (delay + 1),)))
        for m in range(DEVICES):
            if t % period == turn[m]:
                under_way.append((t + late[m], targets[m], m * (delay + 1) + t % (delay + 1), own[m].copy(), age[m]))
        arriving = [message for message in under_way if message[0] == t]
        overtaken += sum(due > t for due, *_ in under_way[: under_way.index(arriving[-1])]) if arriving else 0
        for n in range(DEVICES):
            inbox = sorted((order[place], theirs, old) for _, to, place, theirs, old in arriving if to == n)
            most = max(most, len(inbox))
            for number, (_, theirs, old) in enumerate(inbox):
                a = old / (age[n] + old) if age[n] + old else 0.5
                merged = (1 - a) * own[n] + a * theirs
                age[n] = max(age[n], old)
                key = jax.random.fold_in(jax.random.fold_in(jax.random.fold_in(keys.train, number), n), 0)
                drawn = jax.random.randint(jax.random.split(key)[0], (BATCH,), 0, problem.private_counts[n])
                age[n] += BATCH
                new = step(merged, np.asarray(problem.private_indices)[n, np.asarray(drawn)])
                own[n] = merged + (BATCH / age[n] if by_age else 1) * (new - merged)
    assert most > 1  # some device received several messages in one round
    assert bool(overtaken) is bool(delay)
    close(joined(state.devices[0].params), own, 1e-4)
    assert state.age.tolist() == age.tolist()


def test_late_messages_of_gossip_are_counted_when_they_are_sent():
    """A device sends once per period; all messages arrive, except those under way at the end."""
    problem, algorithm = small_problem(), ddjax.gossip(make_learners(), push_period=3, message_delay=4)
    state, step = algorithm.init(jax.random.key(0), problem), jit(algorithm.round)
    sent, steps, turn = np.zeros((30, DEVICES), int), 0, np.asarray(state.turn)
    for t in range(30):
        state, info = step(jax.random.key(t), state, problem)
        sent[t] = np.asarray(info.messages.peer["parameters and age"]).sum(0)
        steps += int(info.steps.sum())
    np.testing.assert_array_equal(sent, np.arange(30)[:, None] % 3 == turn)
    late = (np.asarray(state.under_way.due) >= 30) & (np.asarray(state.under_way.target) < DEVICES)
    assert steps == sent.sum() - late.sum() < sent.sum()


@pytest.mark.parametrize(("given", "message"), [({"push_period": 0}, "push_period"), ({"message_delay": -1}, "delay")])
def test_gossip_refuses_periods_and_delays_that_are_none(given, message):
    with pytest.raises(InputError, match=message):
        ddjax.gossip(make_learners(), **given)


@pytest.mark.second_tier("extensions")
def test_ages_count_the_examples_of_each_device(problem):
    """Each receiver trains two epochs per message; after one round, all sent models had age zero."""
    algorithm = ddjax.gossip(ddjax.Population(make_learners().groups, BATCH, local_epochs=2))
    state, info = jit(algorithm.round)(KEY, algorithm.init(KEY, problem), problem)
    sizes, heard = np.asarray(problem.private_counts), np.asarray(info.messages.peer["parameters and age"]).sum(1)
    assert len(set(sizes)) > 1
    assert state.age.tolist() == (heard * 2 * sizes).tolist()


@pytest.mark.second_tier("extensions")
def test_a_gossip_round_sends_one_message_and_makes_one_update_a_device():
    problem = small_problem("barabasi_albert:2")
    algorithm = ddjax.gossip(make_learners())
    state = algorithm.init(jax.random.key(0), problem)
    links = np.asarray(problem.network.links())
    step = jit(algorithm.round)
    for t in range(20):
        before = state
        state, info = step(jax.random.key(t), state, problem)
        pushed = np.asarray(info.messages.peer["parameters and age"])
        assert (pushed.sum(0) == 1).all()
        assert (pushed <= links).all()
        assert info.steps.tolist() == pushed.sum(1).tolist()
        silent = pushed.sum(1) == 0
        assert (state.age >= before.age).all()
        for new, old in zip(jax.tree.leaves(state.devices), jax.tree.leaves(before.devices), strict=True):
            np.testing.assert_array_equal(np.asarray(new)[silent], np.asarray(old)[silent])


@pytest.mark.second_tier("extensions")
def test_gossip_targets_are_uniform_over_the_out_neighbours():
    """4,000 draws on a star with a chord; every frequency within 5 standard errors (wrong once in 100,000)."""
    matrix = as_network(jnp.array([[1, 1, 1, 1], [1, 1, 1, 0], [1, 1, 1, 0], [1, 0, 0, 1]]) / 4)
    keys = jax.random.split(jax.random.key(0), 4000)
    drawn = jax.jit(jax.vmap(lambda key: matrix.pushes(matrix.push_targets(key))))(keys)
    out = np.asarray(matrix.links())
    expected = out / out.sum(0)
    error = np.abs(np.asarray(drawn).mean(0) - expected)
    assert (error <= 5 * np.sqrt(expected * (1 - expected) / 4000)).all()


@pytest.mark.second_tier("extensions")
def test_subsampled_gossip_merges_the_sampled_part_alone():
    """With learning rate 0, each parameter ends at the receiver's value or halfway to a sender's."""
    population = make_learners(optimizer=optax.sgd(0.0))
    algorithm = ddjax.gossip(population, message_fraction=0.25)
    problem = small_problem()
    state = jit(algorithm.init)(jax.random.key(0), problem)
    state = state._replace(devices=jit(population.init)(jax.random.key(1)))
    after, info = jit(algorithm.round)(jax.random.key(2), state, problem)
    before, now = (joined(each.devices[0].params).reshape(DEVICES, -1) for each in (state, after))
    pushed = np.asarray(info.messages.peer["parameters and age"])
    for n in range(DEVICES):
        moved = np.flatnonzero(np.abs(now[n] - before[n]) > 1e-7)  # a quarter of 18, rounded up
        assert len(moved) <= 5 * pushed[n].sum()
        if pushed[n].sum() == 1:
            (sender,) = np.flatnonzero(pushed[n])
            assert len(moved) >= 1  # biases start at zero everywhere
            close(now[n][moved], (before[n] + before[sender])[moved] / 2)
    assert algorithm.message_bytes(problem).peer == {"parameters and age": 4 * 5 + 4}


@pytest.mark.second_tier("extensions")
def test_the_gossip_mixer_keeps_the_mean_in_expectation_on_a_regular_graph():
    """4,000 draws, 5 means at 5.5 standard errors: wrong once in a million; and always within the convex hull."""
    x, matrix = jax.random.normal(jax.random.key(0), (DEVICES, 5)), small_problem().network
    mix = jax.jit(jax.vmap(lambda key: gossip().mix(key, x, ddjax.MixerState(), one_round(matrix))[0]))
    mixed = np.asarray(mix(jax.random.split(jax.random.key(1), 4000)))
    means = mixed.mean(1)
    assert (np.abs(means.mean(0) - x.mean(0)) <= 5.5 * means.std(0) / np.sqrt(4000)).all()
    assert means.std(0).min() > 0.01  # but not in each round
    assert (mixed >= x.min(0) - 1e-6).all()
    assert (mixed <= x.max(0) + 1e-6).all()
