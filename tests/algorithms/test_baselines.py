"""The federated baselines beside loops over devices in NumPy, with a perceptron whose gradient is written by hand."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from testlib.loops import Drawn, softmax, with_bias
from testlib.small import BATCH, CLASSES, DEVICES, DIMENSIONS, RATE, close, jit, rounds, small_problem

import ddjax
from ddjax.errors import InputError
from ddjax.experiments import Settings, build
from ddjax.learning import draw_without_replacement, round_keys, with_proxy, with_sharpness_awareness
from ddjax.learning.optimizers import build_server_optimizer
from ddjax.simulation.selection import SELECTIONS, Candidates, with_client_selection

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


@pytest.mark.parametrize("name", ["momentum", "adam", "yogi"])
def test_server_optimizers_take_the_steps_of_keras(name):
    rate, tau = 0.3, 1e-2
    optimizer = build_server_optimizer(name, rate, 0.8, tau)
    state, states = rounds(
        ddjax.fedavg(population(learner()), fraction=0.5, server_optimizer=optimizer), PROBLEM, ROUNDS
    )
    server, m, v = Model.of(states[0].params), 0, 0
    for t, (clients, batches, _) in enumerate(draws(half=True), 1):
        g = (server - average([descend(server, batches[n]) for n in clients], clients)).flat
        m = 0.8 * m + g if name == "momentum" else 0.9 * m + 0.1 * g
        v = v + 0.001 * (g**2 - v if name == "adam" else np.sign(g**2 - v) * g**2)
        step = rate * (m if name == "momentum" else np.sqrt(1 - 0.999**t) / (1 - 0.9**t) * m / (np.sqrt(v) + tau))
        server = server - Model(step[:24].reshape(4, 6), step[24:].reshape(3, 5))
    same([Model.of(state.params)], [server])


def test_feddyn_is_the_loop():
    state, states = rounds(ddjax.feddyn(population(learner()), fraction=0.5, proximal_weight=0.3), PROBLEM, ROUNDS)
    cloud = Model.of(states[0].params)
    history = [0 * cloud] * DEVICES
    for clients, batches, _ in draws(half=True):
        results = []
        for n in clients:
            alpha, center = 0.3 * SIZES.mean() / SIZES[n], cloud - history[n]
            results.append(
                descend(cloud, batches[n], lambda m, rows, a=alpha, c=center: m.gradient(rows) + a * (m - c))
            )
            history[n] = history[n] + results[-1] - cloud
        server = 1 / 3 * sum(results)
        cloud = server + 1 / DEVICES * sum(history)
    same([Model.of(state.params)], [server])


def test_fednova_normalizes_by_the_weights_of_the_gradients():
    """With one example on repeat, the order of an epoch does not matter, and devices take unequal numbers of steps."""
    problem = PROBLEM._replace(
        private_indices=jnp.broadcast_to(PROBLEM.private_indices[:, :1], PROBLEM.private_indices.shape)
    )
    devices = population(learner(optimizer=optax.sgd(0.02, 0.9)), local_steps=1, local_epochs=1)
    state, states = rounds(ddjax.fednova(devices, local_momentum=0.9), problem, 2)
    server = Model.of(states[0].params)
    for _ in range(2):
        updates, works = [], []
        for n in range(DEVICES):
            model, velocity, weight, work = server, 0 * server, 0, 0
            for _ in range(-(-SIZES[n] // BATCH)):
                velocity, weight = 0.9 * velocity + model.gradient(HELD[n][:1]), 0.9 * weight + 1
                model, work = model - 0.02 * velocity, work + weight
            updates.append(1 / work * (model - server))
            works.append(work)
        server = server + average(works) * average(updates)
    assert len(set(works)) > 2
    same([Model.of(state.params)], [server])


def sharp_gradient(model, rows):
    first = model.gradient(rows)
    return (model + 0.5 / np.linalg.norm(first.flat) * first).gradient(rows)


def test_fedsam_is_the_loop():
    state, states = rounds(ddjax.fedavg(population(with_sharpness_awareness(learner(), 0.5))), PROBLEM, ROUNDS)
    server = Model.of(states[0].params)
    for clients, batches, _ in draws():
        server = average([descend(server, batches[n], sharp_gradient) for n in clients])
    same([Model.of(state.params)], [server])


def test_dfedavgm_with_sharpness_aware_steps_is_the_loop():
    devices = population(with_sharpness_awareness(learner(), 0.5))
    state, states = rounds(ddjax.dfedavgm(devices, ddjax.weighted_average(), momentum=0.7), PROBLEM, ROUNDS)
    current = models(states[0])
    for clients, batches, _ in draws():
        for n in clients:
            previous = current[n]
            for rows in batches[n]:
                previous, current[n] = (
                    current[n],
                    current[n] - RATE * sharp_gradient(current[n], rows) + 0.7 * (current[n] - previous),
                )
        current = [1 / 3 * (current[n - 1] + current[n] + current[(n + 1) % DEVICES]) for n in clients]
    same(models(state), current)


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


def test_fedper_is_the_loop():
    state, states = rounds(ddjax.fedper(population(learner()), fraction=0.5), PROBLEM, ROUNDS)
    current = models(states[0])
    for clients, batches, _ in draws(half=True):
        for n in clients:
            current[n] = descend(current[n], batches[n])
        body = average([current[n].body for n in clients], clients)
        current = [Model(body, model.head) for model in current]
    same(models(state), current)


MIXED = population(learner(4), learner(6))


def means_by_class(values, labels):
    return {k: np.mean([v for v, y in zip(values, labels, strict=True) if y == k], 0) for k in sorted(set(labels))}


def pooled_means(messages):
    return means_by_class(*zip(*((mean, k) for message in messages for k, mean in message.items()), strict=True))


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
    assert counted(algorithm, states[-2]) == [0, 20 * sum(map(len, messages)), 20 * DEVICES * received]


def full_batches(widths=(4, 6)):
    """Devices that take two steps on all their examples, so that a server takes all prototypes at once, too."""
    return population(*map(learner, widths), batch_size=0)


def prototypes_of(current):
    return [means_by_class(model.features(X[rows]), Y[rows]) for model, rows in zip(current, HELD, strict=True)]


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
    assert counted(algorithm, state) == [0, 20 * len(means), DEVICES * 4 * head.size]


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


def test_selection_by_examples_draws_in_proportion():
    examples = jnp.array([1, 2, 3, 14])
    devices = Candidates(1, 0, examples, None, None)
    draw = jax.vmap(lambda key: SELECTIONS.parse("examples").build().priority(key, devices).argmax())
    close(np.bincount(draw(jax.random.split(KEY, 20_000))) / 20_000, examples / 20, 0.01)


def test_selection_by_loss_takes_the_highest_reports_and_weights_them_equally():
    algorithm = with_client_selection(
        ddjax.fedavg(population(learner()), fraction=0.5), SELECTIONS.parse("loss:2").build(), 0.5
    )
    state, states = rounds(algorithm, PROBLEM, ROUNDS)
    server, losses = Model.of(states[0].params), np.full(DEVICES, np.inf)
    for t, (_, batches, _) in enumerate(draws()):
        clients = np.flatnonzero(states[t + 1].reports[0] == t)
        assert len(clients) == 3
        assert losses[clients].min() >= np.delete(losses, clients).max()
        for n in clients:
            visited = [descend(server, batches[n][:step]) for step in range(STEPS)]
            losses[n] = np.mean(
                [-np.log(1 + m.error(r)[range(BATCH), Y[r]]) for m, r in zip(visited, batches[n], strict=True)]
            )
        server = 1 / 3 * sum(descend(server, batches[n]) for n in clients)
    same([Model.of(state.params)], [server])
    assert counted(algorithm, state) == [0, 3 * (39 + 1) * 4, 3 * 39 * 4]


SMALL = {"dataset": "synthetic_classification:3:5", "devices": 4, "examples_per_device": 20, "rounds": 2}


def test_label_flipping_changes_the_labels_of_the_byzantine_devices_only():
    honest, attacked = (
        build(Settings(**SMALL, algorithm="fedavg", models="linear", liars=attack))
        for attack in ("", "label_flip:0.25")
    )
    scored = np.asarray(attacked.algorithm.extras["scored"])
    assert scored.sum() == 3
    for n, (rows, count) in enumerate(zip(honest.problem.private_indices, honest.problem.private_counts, strict=True)):
        before, after = (np.asarray(run.problem.y)[np.asarray(rows)[:count]] for run in (honest, attacked))
        np.testing.assert_array_equal(after, before if scored[n] else 2 - before)
    state = honest.algorithm.init(KEY, honest.problem)  # the devices send what they learn
    close(*(jit(run.algorithm.round)(KEY, state, attacked.problem)[0] for run in (honest, attacked)), 0)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"algorithm": "fednova", "optimizer": "adam"}, "needs --optimizer=sgd"),
        ({"algorithm": "feddyn", "compressor": "sign"}, "--compressor is not used by feddyn"),
        ({"algorithm": "fedadam", "server_optimizer": "yogi"}, "fedadam fixes --server_optimizer=adam"),
        ({"algorithm": "fedavg", "server_learning_rate": 0.1}, "needs --server_optimizer"),
        ({"algorithm": "fedavg", "client_selection": "loss"}, "needs --participation below 1"),
        (
            {"algorithm": "fedproto", "dataset": "synthetic_regression:4", "learning_rate": 0.1},
            "only for classification",
        ),
        ({"algorithm": "fedgh", "models": "mlp_3"}, "input and output sizes differ, but both are 3"),
        ({"algorithm": "fedavg", "mixing": "krum"}, "needs at least 5 devices in a round, but got 4"),
        ({"algorithm": "fedper", "models": "linear"}, "only one layer"),
    ],
)
def test_what_a_baseline_cannot_do_is_refused(settings, message):
    with pytest.raises(InputError, match=message):
        build(Settings(**SMALL | settings))
