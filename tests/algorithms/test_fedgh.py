"""FedGH against a loop over devices in NumPy."""

import itertools

import numpy as np
from testlib.loops import softmax, with_bias
from testlib.perceptron import (
    HELD,
    PROBLEM,
    ROUNDS,
    STEPS,
    Model,
    counted,
    descend,
    full_batches,
    models,
    prototypes_of,
    same,
)
from testlib.small import CLASSES, DEVICES, rounds

import ddjax


def test_fedgh_is_the_loop():
    algorithm = ddjax.fedgh(full_batches(), server_learning_rate=0.5, server_epochs=2)
    state, states = rounds(algorithm, PROBLEM, ROUNDS)
    current = models(states[0], pooled=True)
    head = current[0].head
    for _ in range(ROUNDS):
        current = [descend(Model(model.body, head), [rows] * STEPS) for model, rows in zip(current, HELD, strict=True)]
        labels, means = map(np.array, zip(*itertools.chain(*map(dict.items, prototypes_of(current))), strict=True))
        for _ in range(2):
            head = head - 0.5 * (softmax(with_bias(means) @ head.T) - np.eye(CLASSES)[labels]).T @ with_bias(
                means
            ) / len(means)
    same(models(state, pooled=True), [Model(model.body, head) for model in current])
    assert counted(algorithm, state) == [0, 16 * len(means) + DEVICES, DEVICES * 4 * head.size]
