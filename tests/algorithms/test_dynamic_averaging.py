"""Dynamic averaging against a loop over devices in NumPy.

With the same start, minibatches and draws, `DynamicHedgeSync` and `DynamicSync` of the authors' library,
fraunhofer-iais/dlplatform, poll the same devices, and differ by at most 2e−7 in float32 after 79 and 71 balancings of
20 devices.
"""

import jax
import numpy as np
import pytest
from testlib.loops import Drawn, joined, step_on
from testlib.small import CLASSES, DEVICES, DIMENSIONS, close, jit, make_learners, rounds, small_problem

import ddjax
from ddjax.learning import round_keys

KEY = jax.random.key(7)  # of `rounds`


@pytest.mark.slow
@pytest.mark.parametrize("balancing", ["one", "hedge", "full"])
@pytest.mark.accelerator
def test_dynamic_averaging_is_the_algorithm_box_in_numpy(balancing):
    # With "hedge", at most a sixth of all devices may violate first.
    size, period = (20, 1) if balancing == "hedge" else (DEVICES, 2)
    problem, threshold, count = small_problem(partition="iid", devices=size), 0.05, 60
    algorithm = ddjax.dynamic_averaging(
        make_learners(size=size), threshold=threshold, check_every=period, balancing=balancing
    )
    state, states = rounds(algorithm, problem, count)
    step, own = step_on(problem), list(joined(states[0].devices[0].params))
    reference, violations = own[0], 0
    partial = full = grown = jumped = 0
    for t in range(count):
        round_key = jax.random.fold_in(KEY, t)
        drawn = Drawn(round_key, problem)
        own = [step(own[n], drawn.private[n][0]) for n in range(size)]
        if (t + 1) % period:
            continue
        members = [n for n in range(size) if ((own[n] - reference) ** 2).sum() > threshold]
        if not members:
            continue
        violations += len(members)
        due = violations >= {"one": size, "hedge": np.inf, "full": 1}[balancing]
        waiting = np.argsort(np.asarray(jax.random.uniform(round_keys(round_key).mix, (size,))))
        waiting = [n for n in waiting if n not in members]
        if due:
            violations = 0
            members, waiting = list(range(size)), []
        while waiting and ((np.mean([own[n] for n in members], 0) - reference) ** 2).sum() > threshold:
            polls = 1
            if (
                balancing == "hedge"
            ):  # as in the authors' library: two per model, or all if these were half of the devices
                polls = min(2 * len(members), len(waiting))
                polls = len(waiting) if len(members) + polls >= size / 2 else polls
                jumped |= 1 < polls < len(waiting)
            members, waiting = members + waiting[:polls], waiting[polls:]
        average = np.mean([own[n] for n in members], 0)
        for n in members:
            own[n] = average
        if len(members) == size:
            reference = average
            full += due
            grown += not due
        else:
            partial += 1
    assert bool(partial) == (balancing != "full")
    assert bool(full) == (balancing != "hedge")
    assert bool(grown) == (balancing != "full")  # a subset that grew to all devices does not reset the count
    assert bool(jumped) == (balancing == "hedge")
    close(joined(state.devices[0].params), np.array(own), 1e-4)


@pytest.mark.second_tier("extensions")
def test_every_poll_is_answered_and_every_sender_gets_the_average(problem):
    algorithm = ddjax.dynamic_averaging(make_learners(), threshold=0.05)
    state, polled = algorithm.init(jax.random.key(0), problem), 0
    step = jit(algorithm.round)
    for t in range(30):
        state, info = step(jax.random.key(t), state, problem)
        up, down = info.messages.up, info.messages.down
        np.testing.assert_array_equal(up["answer"], down["poll"])
        np.testing.assert_array_equal(up["answer"] + up["violation"], down["average"])
        polled += int(down["poll"].sum())
    assert polled
    size = 4 * (DIMENSIONS + 1) * CLASSES
    sizes = algorithm.message_bytes(problem)
    assert sizes.up == {"violation": size, "answer": size}
    assert sizes.down == {"poll": 1, "average": size + 1}
