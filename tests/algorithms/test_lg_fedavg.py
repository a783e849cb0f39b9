"""LG-FedAvg against a loop over devices in NumPy."""

from testlib.perceptron import MIXED, PROBLEM, ROUNDS, Model, average, counted, descend, draws, models, same
from testlib.small import DEVICES, rounds

import ddjax


def test_lg_fedavg_is_the_loop():
    algorithm = ddjax.lg_fedavg(MIXED)
    state, states = rounds(algorithm, PROBLEM, ROUNDS)
    current = models(states[0], pooled=True)
    for clients, batches, _ in draws():
        current = [descend(current[n], batches[n]) for n in clients]
        head = average([model.head for model in current])
        current = [Model(model.body, head) for model in current]
    same(models(state, pooled=True), current)
    assert counted(algorithm, state) == [0, DEVICES * 4 * head.size, DEVICES * 4 * head.size]
