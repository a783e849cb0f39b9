"""MOON against a loop over devices in NumPy."""

import jax
import numpy as np
from testlib.perceptron import PROBLEM, ROUNDS, Model, X, average, descend, draws, learner, population, same
from testlib.small import DEVICES, rounds

import ddjax


def test_moon_is_the_loop():
    def cosine(f, g):
        """The similarity, and its derivative by `f`."""
        norm, unit = np.linalg.norm(f, axis=1, keepdims=True), g / np.linalg.norm(g, axis=1, keepdims=True)
        similarity = (f * unit).sum(1, keepdims=True) / norm
        return similarity, (unit - similarity * f / norm) / norm

    def gradient(model, rows):
        (s, ds), (r, dr) = (cosine(model.features(X[rows]), m.features(X[rows])) for m in (server, previous[n]))
        return model.gradient(rows, by_features=2 * (dr - ds) / 0.5 / (1 + np.exp((s - r) / 0.5)))

    state, states = rounds(ddjax.moon(population(learner()), fraction=0.5, extra_loss_weight=2.0), PROBLEM, ROUNDS)
    server = Model.of(states[0].params)
    previous = [Model.of(jax.tree.map(lambda leaf, n=n: leaf[n], states[0].memory)) for n in range(DEVICES)]
    for clients, batches, _ in draws(half=True):
        for n in clients:
            previous[n] = descend(server, batches[n], gradient)
        server = average([previous[n] for n in clients], clients)
    same([Model.of(state.params)], [server])
