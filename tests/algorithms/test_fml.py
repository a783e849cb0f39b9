"""Federated mutual learning against a loop over devices in NumPy."""

from testlib.loops import softmax
from testlib.perceptron import PROBLEM, ROUNDS, Model, X, draws, learner, models, population, same
from testlib.small import DEVICES, RATE, rounds

import ddjax
from ddjax.learning import with_proxy


def test_fml_is_the_loop():
    def mutual(model, other, rows):
        pull = softmax(model.logits(X[rows])) - softmax(other.logits(X[rows]))
        return model - RATE * model.backward(X[rows], 0.7 * model.error(rows) + 0.3 * pull)

    proxy = learner(4)
    algorithm = ddjax.fml(population(*(with_proxy(learner(width), proxy) for width in (4, 6))), mutual_weight=0.3)
    state, states = rounds(algorithm, PROBLEM, ROUNDS)
    current, server = models(states[0], part=lambda params: params.model), Model.of(states[0].server[0])
    for clients, batches, _ in draws():
        memes = [server] * DEVICES
        for n in clients:
            for rows in batches[n]:
                current[n], memes[n] = mutual(current[n], memes[n], rows), mutual(memes[n], current[n], rows)
        server = 1 / DEVICES * sum(memes)
    same([*models(state, part=lambda params: params.model), Model.of(state.server[0])], [*current, server])
