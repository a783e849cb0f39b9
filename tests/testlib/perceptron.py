"""A perceptron whose gradient is written by hand, for loops over devices in NumPy."""

import jax
import numpy as np
import optax

import ddjax
from ddjax.learning import draw_without_replacement, round_keys
from testlib.loops import Drawn, softmax, with_bias
from testlib.small import BATCH, CLASSES, DEVICES, DIMENSIONS, RATE, jit, small_problem

KEY, ROUNDS, STEPS = jax.random.key(7), 3, 2
PROBLEM = small_problem(partition="class_shares")
X, Y, SIZES = np.asarray(PROBLEM.x, float), np.asarray(PROBLEM.y), np.asarray(PROBLEM.private_counts)
HELD = [np.asarray(rows)[:size] for rows, size in zip(PROBLEM.private_indices, SIZES, strict=True)]
# PyTorch's AdaptiveAvgPool1d from 6 to 4 numbers.
POOLS = {
    4: np.eye(4),
    6: np.array([[1, 1, 0, 0, 0, 0], [0, 1, 1, 0, 0, 0], [0, 0, 0, 1, 1, 0], [0, 0, 0, 0, 1, 1]]) / 2,
}


def learner(width=4, optimizer=None):
    model = ddjax.build_model(f"mlp_{width}", (DIMENSIONS,), CLASSES, "tanh")
    return ddjax.supervised_learner(model, optimizer or optax.sgd(RATE))


def population(*learners, **phase):
    groups = [ddjax.Group(one, DEVICES // len(learners)) for one in learners]
    return ddjax.Population(groups, **{"batch_size": BATCH, "local_steps": STEPS} | phase)


class Model:
    """Two layers with their biases as last columns; the head reads the pooled features."""

    def __init__(self, body, head):
        self.body, self.head = body, head

    @classmethod
    def of(cls, params, pooled=False):
        body, head = (np.hstack([params[n]["kernel"], np.array(params[n]["bias"])[:, None]]) for n in ("first", "out"))
        kernel = head[:, :-1] @ np.linalg.pinv(POOLS[len(body)]) if pooled else head[:, :-1]
        return cls(body.astype(float), np.hstack([kernel, head[:, -1:]]))

    def __add__(self, other):
        return Model(self.body + other.body, self.head + other.head)

    def __radd__(self, zero):
        return self

    def __rmul__(self, number):
        return Model(number * self.body, number * self.head)

    def __sub__(self, other):
        return self + -1 * other

    __array_ufunc__ = None

    @property
    def flat(self):
        return np.concatenate([self.body.ravel(), self.head.ravel()])

    @property
    def pool(self):
        return POOLS[len(self.body)] if self.head.shape[1] == 5 else np.eye(len(self.body))

    def features(self, x):
        return np.tanh(with_bias(x) @ self.body.T) @ self.pool.T

    def logits(self, x):
        return with_bias(self.features(x)) @ self.head.T

    def backward(self, x, by_logits, by_features=0):
        """The gradient of a mean loss, from its derivatives for each example."""
        hidden = (
            (by_logits @ self.head[:, :-1] + by_features) @ self.pool * (1 - np.tanh(with_bias(x) @ self.body.T) ** 2)
        )
        return 1 / len(x) * Model(hidden.T @ with_bias(x), by_logits.T @ with_bias(self.features(x)))

    def error(self, rows):
        return softmax(self.logits(X[rows])) - np.eye(CLASSES)[Y[rows]]

    def gradient(self, rows, by_logits=0, by_features=0):
        return self.backward(X[rows], self.error(rows) + by_logits, by_features)


def models(state, pooled=False, part=lambda params: params):
    return [
        Model.of(jax.tree.map(lambda leaf, n=n: leaf[n], part(group.params)), pooled)
        for group in state.devices
        for n in range(len(jax.tree.leaves(group.params)[0]))
    ]


def same(a, b):
    np.testing.assert_allclose(*(np.concatenate([model.flat for model in side]) for side in (a, b)), atol=5e-5)


def draws(half=False):
    """For each round: the devices that take part, the minibatches of all devices, and the reference examples."""
    for t in range(ROUNDS):
        key = jax.random.fold_in(KEY, t)
        drawn = Drawn(key, PROBLEM, STEPS)
        clients = np.asarray(draw_without_replacement(round_keys(key).mix, DEVICES, 3)) if half else range(DEVICES)
        yield list(clients), drawn.private, np.asarray(PROBLEM.reference, float)[drawn.reference]


def descend(model, batches, gradient=Model.gradient):
    for rows in batches:
        model = model - RATE * gradient(model, rows)
    return model


def average(results, clients=range(DEVICES)):
    return sum(SIZES[n] / SIZES[list(clients)].sum() * result for n, result in zip(clients, results, strict=True))


def counted(algorithm, state):
    """The bytes that all devices send and receive in the round after a state."""
    _, info = jit(algorithm.round)(jax.random.fold_in(KEY, state.round), state, PROBLEM)
    sizes = algorithm.message_bytes(PROBLEM)
    return [
        sum(int(counts[kind].sum()) * size[kind] for kind in counts)
        for counts, size in zip(info.messages, sizes, strict=True)
    ]


def sharp_gradient(model, rows):
    first = model.gradient(rows)
    return (model + 0.5 / np.linalg.norm(first.flat) * first).gradient(rows)


MIXED = population(learner(4), learner(6))


def means_by_class(values, labels):
    return {k: np.mean([v for v, y in zip(values, labels, strict=True) if y == k], 0) for k in sorted(set(labels))}


def pooled_means(messages):
    return means_by_class(*zip(*((mean, k) for message in messages for k, mean in message.items()), strict=True))


def full_batches(widths=(4, 6)):
    """Devices that take two steps on all their examples, so that a server takes all prototypes at once, too."""
    return population(*map(learner, widths), batch_size=0)


def prototypes_of(current):
    return [means_by_class(model.features(X[rows]), Y[rows]) for model, rows in zip(current, HELD, strict=True)]


SMALL = {"dataset": "synthetic_classification:3:5", "devices": 4, "examples_per_device": 20, "rounds": 2}
