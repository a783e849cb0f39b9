"""FedDF against a loop over devices in NumPy."""

import numpy as np
from testlib.loops import softmax
from testlib.perceptron import (
    HELD,
    PROBLEM,
    ROUNDS,
    STEPS,
    Model,
    average,
    counted,
    descend,
    draws,
    full_batches,
    models,
)
from testlib.small import rounds

import ddjax


def test_feddf_is_the_loop():
    algorithm = ddjax.feddf(full_batches(), reference_batch_size=5, server_epochs=2, server_learning_rate=0.05)
    state, states = rounds(algorithm, PROBLEM, ROUNDS)
    current = models(states[0])
    for clients, _, x in draws():
        current = [descend(current[n], [HELD[n]] * STEPS) for n in clients]
        target = softmax(np.mean([model.logits(x) for model in current], 0))
        for members in (range(3), range(3, 6)):
            student, m, v = average([current[n] for n in members], members), 0, 0
            for t, rate in enumerate((0.05, 0.025), 1):  # a cosine over two steps
                g = student.backward(x, softmax(student.logits(x)) - target).flat
                m, v = 0.9 * m + 0.1 * g, 0.999 * v + 0.001 * g**2
                body, head = np.split(
                    rate * m / (1 - 0.9**t) / (np.sqrt(v / (1 - 0.999**t)) + 1e-8), [student.body.size]
                )
                student = student - Model(body.reshape(student.body.shape), head.reshape(student.head.shape))
            current[members.start : members.stop] = [student] * 3
    np.testing.assert_allclose(
        *(np.concatenate([m.flat for m in side]) for side in (models(state), current)), atol=1e-3
    )
    assert counted(algorithm, state) == [0, *[4 * sum(model.flat.size for model in current)] * 2]
