"""FedProto and FedTGP against a loop over devices in NumPy."""

import numpy as np
from testlib.loops import softmax, with_bias
from testlib.perceptron import (
    HELD,
    MIXED,
    PROBLEM,
    ROUNDS,
    STEPS,
    X,
    Y,
    counted,
    descend,
    draws,
    full_batches,
    means_by_class,
    models,
    pooled_means,
    prototypes_of,
)
from testlib.small import CLASSES, DEVICES, RATE, close, rounds

import ddjax


def toward(prototypes, rows, features):
    """The derivative of twice the mean squared error from the prototypes."""
    return 2 * 2 / 4 * (features - [prototypes.get(y, f) for y, f in zip(Y[rows], features, strict=True)])


def test_fedproto_is_the_loop_and_predicts_the_nearest_prototype():
    algorithm = ddjax.fedproto(MIXED, extra_loss_weight=2.0)
    state, states = rounds(algorithm, PROBLEM, ROUNDS)
    current, prototypes = models(states[0], pooled=True), {}
    for clients, batches, _ in draws():
        messages, received = [], len(prototypes)
        for n in clients:
            seen = []
            for rows in batches[n]:
                seen.extend(features := current[n].features(X[rows]))
                current[n] = current[n] - RATE * current[n].gradient(
                    rows, by_features=toward(prototypes, rows, features)
                )
            messages.append(means_by_class(seen, Y[np.concatenate(batches[n])]))
        prototypes |= pooled_means(messages)
    x = np.asarray(PROBLEM.x_test, float)
    distances = [[np.square(model.features(x) - prototypes[k]).sum(1) for k in range(CLASSES)] for model in current]
    close(algorithm.predict(state, PROBLEM.x_test), softmax(-np.swapaxes(distances, 1, 2)), 1e-4)
    assert sum(map(len, messages)) < DEVICES * CLASSES
    assert counted(algorithm, states[-2]) == [0, 16 * sum(map(len, messages)) + DEVICES, DEVICES * (16 * received + 1)]


def test_fedtgp_is_the_loop():
    def generate(embeddings, first, second):
        return with_bias(np.maximum(with_bias(embeddings) @ first, 0)) @ second

    state, states = rounds(ddjax.fedtgp(full_batches(), extra_loss_weight=2.0, server_learning_rate=0.5), PROBLEM, 2)
    current, server, prototypes = models(states[0], pooled=True), [np.array(p, float) for p in states[0].server[2]], {}
    for _ in range(2):
        current = [
            descend(
                model,
                [rows] * STEPS,
                lambda m, rows, p=prototypes: m.gradient(rows, 0, toward(p, rows, m.features(X[rows]))),
            )
            for model, rows in zip(current, HELD, strict=True)
        ]
        centers = pooled_means(messages := prototypes_of(current))
        margin = max(min(np.linalg.norm(centers[a] - centers[b]) for b in centers if b != a) for a in centers)

        def loss(params, messages=messages, margin=margin):
            rows = [(k, np.linalg.norm(p - generate(*params), axis=1)) for m in messages for k, p in m.items()]
            return np.mean([-np.log(softmax(-distances - margin * np.eye(CLASSES)[k])[k]) for k, distances in rows])

        stepped = [array.copy() for array in server]
        for number, array in enumerate(server):
            for index in np.ndindex(array.shape):  # finite differences
                moved = [a.copy() for a in server]
                moved[number][index] += 1e-7
                stepped[number][index] -= 0.5 * (loss(moved) - loss(server)) / 1e-7
        server = stepped
        prototypes = dict(enumerate(generate(*server)))
    close(state.server[0].means, generate(*server), 1e-4)
    close([model.body for model in models(state)], [model.body for model in current], 1e-4)
