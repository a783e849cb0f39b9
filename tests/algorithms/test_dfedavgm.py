"""DFedAvgM against a loop over devices in NumPy."""

from testlib.perceptron import PROBLEM, ROUNDS, draws, learner, models, population, same, sharp_gradient
from testlib.small import DEVICES, RATE, rounds

import ddjax
from ddjax.learning import with_sharpness_awareness


def test_dfedavgm_with_sharpness_aware_steps_is_the_loop():
    devices = population(with_sharpness_awareness(learner(), 0.5))
    state, states = rounds(ddjax.dfedavgm(devices, ddjax.weighted_average(), momentum=0.7), PROBLEM, ROUNDS)
    current = models(states[0])
    for clients, batches, _ in draws():
        for n in clients:
            previous = current[n]
            for rows in batches[n]:
                previous, current[n] = (
                    current[n],
                    current[n] - RATE * sharp_gradient(current[n], rows) + 0.7 * (current[n] - previous),
                )
        current = [1 / 3 * (current[n - 1] + current[n] + current[(n + 1) % DEVICES]) for n in clients]
    same(models(state), current)
