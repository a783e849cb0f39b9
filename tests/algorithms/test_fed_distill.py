"""Federated distillation against a loop over devices in NumPy."""

import numpy as np
from testlib.loops import softmax
from testlib.perceptron import MIXED, PROBLEM, ROUNDS, X, Y, draws, means_by_class, models, pooled_means, same
from testlib.small import RATE, rounds

import ddjax


def test_fed_distill_is_the_loop():
    state, states = rounds(ddjax.fed_distill(MIXED, extra_loss_weight=2.0), PROBLEM, ROUNDS)
    current, targets = models(states[0]), {}
    for clients, batches, _ in draws():
        messages = []
        for n in clients:
            seen = []
            for rows in batches[n]:
                seen.extend(s := softmax(current[n].logits(X[rows])))
                pull = s - [targets.get(y, own) for y, own in zip(Y[rows], s, strict=True)]
                current[n] = current[n] - RATE * current[n].gradient(rows, 2 * pull)
            messages.append(means_by_class(seen, Y[np.concatenate(batches[n])]))
        targets |= pooled_means(messages)
    same(models(state), current)
