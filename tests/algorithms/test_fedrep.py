"""FedPer against a loop over devices in NumPy."""

from testlib.perceptron import PROBLEM, ROUNDS, Model, average, descend, draws, learner, models, population, same
from testlib.small import rounds

import ddjax


def test_fedper_is_the_loop():
    state, states = rounds(ddjax.fedper(population(learner()), fraction=0.5), PROBLEM, ROUNDS)
    current = models(states[0])
    for clients, batches, _ in draws(half=True):
        for n in clients:
            current[n] = descend(current[n], batches[n])
        body = average([current[n].body for n in clients], clients)
        current = [Model(body, model.head) for model in current]
    same(models(state), current)
