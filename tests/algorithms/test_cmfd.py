"""CMFD against a loop over devices in NumPy."""

import numpy as np
from testlib.loops import softmax
from testlib.perceptron import HELD, PROBLEM, ROUNDS, STEPS, descend, draws, full_batches, models, same
from testlib.small import CLASSES, DEVICES, rounds, small_problem

import ddjax


def test_cmfd_is_the_loop():
    state, states = rounds(ddjax.cmfd(full_batches(), reference_batch_size=5, sharing_rate=3.0), PROBLEM, ROUNDS)
    current = models(states[0])
    for clients, _, x in draws():
        current = [descend(current[n], [HELD[n]] * STEPS) for n in clients]
        s = [softmax(model.logits(x)) for model in current]
        for n in clients:
            pull = 2 / CLASSES * (s[n] - (s[n - 1] + s[(n + 1) % DEVICES]) / 2)
            current[n] = current[n] - 3.0 * current[n].backward(x, s[n] * (pull - (s[n] * pull).sum(1, keepdims=True)))
    same(models(state), current)


def test_cmfd_with_the_options_of_its_authors_is_the_loop():
    """On a star, the hub has five neighbours and each other device has one."""
    problem = small_problem("star", partition="class_shares")
    options = {"reference_batch_size": 5, "sharing_rate": 0.1, "divergence": "cross_entropy"}
    state, states = rounds(ddjax.cmfd(full_batches(), True, **options), problem, ROUNDS)
    current = models(states[0])
    for clients, _, x in draws():
        current = [descend(current[n], [HELD[n]] * STEPS) for n in clients]
        s = [softmax(model.logits(x)) for model in current]
        for n in clients:
            neighbors = [0] if n else range(1, DEVICES)
            error = s[n] - np.mean([s[m] for m in neighbors], 0)
            current[n] = current[n] - 0.1 * len(neighbors) * current[n].backward(x, error)
    same(models(state), current)
