"""FedDyn against a loop over devices in NumPy."""

from testlib.perceptron import PROBLEM, ROUNDS, SIZES, Model, descend, draws, learner, population, same
from testlib.small import DEVICES, rounds

import ddjax


def test_feddyn_is_the_loop():
    state, states = rounds(ddjax.feddyn(population(learner()), fraction=0.5, proximal_weight=0.3), PROBLEM, ROUNDS)
    cloud = Model.of(states[0].params)
    history = [0 * cloud] * DEVICES
    for clients, batches, _ in draws(half=True):
        results = []
        for n in clients:
            alpha, center = 0.3 * SIZES.mean() / SIZES[n], cloud - history[n]
            results.append(
                descend(cloud, batches[n], lambda m, rows, a=alpha, c=center: m.gradient(rows) + a * (m - c))
            )
            history[n] = history[n] + results[-1] - cloud
        server = 1 / 3 * sum(results)
        cloud = server + 1 / DEVICES * sum(history)
    same([Model.of(state.params)], [server])
