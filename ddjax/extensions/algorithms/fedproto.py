"""FedProto and FedTGP: devices of any architectures share a prototype (a typical feature vector) for each class."""

from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp
import optax

from ddjax.algorithms.registry import ALGORITHMS
from ddjax.algorithms.weaknesses import warn_of_common_test_set, warn_of_fewer_than_four_bits
from ddjax.errors import check_number
from ddjax.extensions.algorithms.heterogeneous import (
    HETEROGENEOUS,
    SHARED,
    State,
    compute_prototypes,
    download_class_means,
    train_participants,
    upload_class_means,
)
from ddjax.extensions.protocols.algorithm import build_protocol
from ddjax.extensions.protocols.operations import ProtocolOperations
from ddjax.extensions.protocols.setup import Setup
from ddjax.learning import LossTerm, Population, class_means
from ddjax.learning.class_means import ClassMeans
from ddjax.learning.features import pool_features
from ddjax.learning.heads import Head, Heads
from ddjax.mixing import Compressor
from ddjax.types import Activations, Algorithm, PyTree

_NEVER = -1e9  # the output for a class without a prototype


def fedproto(
    population: Population, *, extra_loss_weight: float = 1.0, compressor: Compressor | None = None
) -> Algorithm:
    """FedProto (Tan et al., AAAI 2022, algorithm 1).

    The loss of an example has the additional term `λ · mean((f − P_y)²)`, where `f` are its features and `P_y` is the
    server's prototype of its class. A device sends the mean features of each class that it saw in its local steps, and
    the server averages these means with equal weights, as in the authors' code. If no device sends a mean for a class,
    the prototype of that class stays unchanged. A device predicts the class of the nearest prototype; its own last
    layer is used only in training. ddjax implements this prediction by writing the prototypes into the weights of the
    last layer. If that layer has no bias, a device instead chooses the prototype with the highest cosine similarity to
    the features.

    Features are the inputs of the last layer, average-pooled to the feature width of the narrowest model. The authors'
    code collects features in the last local epoch, and lets a device predict only its own classes. ddjax and the
    benchmark library HtFLlib collect features in all local epochs, and predict all classes.

    Args:
      population: the devices; their architectures may differ.
      extra_loss_weight: `λ ≥ 0`, the weight of the loss term that pulls features toward the prototype of their class.
      compressor: compression of the messages in both directions, without error feedback.

    Raises:
      InputError: the task is regression, or a learner uses DP-SGD. The simulation raises this error later if the last
        layer of a model is not a plain dense layer, or if it has as many inputs as outputs.

    Examples:
      >>> ddjax.fedproto(population).message_bytes(problem).up  # 64 features per class, and a bit for each class
      {'prototype': 256, 'prototype (mask of rows)': 2}
    """

    def combine(key: jax.Array, sent: ClassMeans, former: ClassMeans, server: tuple) -> tuple[ClassMeans, tuple]:
        return class_means.average_class_means(sent, former), server

    return _build_prototypes(Setup(population, compressor, common_start=True), "fedproto", extra_loss_weight, combine)


def fedtgp(
    population: Population,
    *,
    extra_loss_weight: float = 1.0,
    server_learning_rate: float = 0.01,
    server_epochs: int = 1,
    max_margin: float = 100.0,
    compressor: Compressor | None = None,
) -> Algorithm:
    """FedTGP (Zhang, Liu, Hua, Cao, AAAI 2024, algorithm 1): `fedproto` with trainable global prototypes.

    After its local steps, a device computes and sends its prototypes: the mean features of each class, over all its
    examples. The server's prototypes are the outputs of an MLP with one hidden layer, applied to trainable class
    embeddings. The server trains the MLP and the embeddings by SGD. The loss encourages each received prototype to be
    closer, by a margin, to the server's prototype of its class than to those of the other classes. To set the margin,
    the server averages the received prototypes by class, and measures the distance from each average to the nearest
    other average. As in the authors' code, the margin is the largest of these distances. The authors run 100 epochs at
    the server, with the devices' learning rate. In the benchmark library HtFLlib, a device computes its prototypes with
    the model that it stored before its local steps, so the prototypes are one round old. Here, a device uses the model
    after its local steps.

    Args:
      population: the devices; their architectures may differ. The server uses their `batch_size`.
      extra_loss_weight: `λ ≥ 0`, the weight of the loss term that pulls features toward the prototype of their class.
      server_learning_rate: step size of the server.
      server_epochs: number of epochs for which the server trains on the prototypes that it receives in a round.
      max_margin: upper bound on the margin.
      compressor: compression of the messages in both directions, without error feedback.

    Raises:
      InputError: as in `fedproto`.

    Examples:
      >>> ddjax.fedtgp(population).message_bytes(problem).down
      {'prototype': 256, 'prototype (mask of rows)': 2}
    """
    check_number("server_epochs", server_epochs, 1)

    def init(key: jax.Array, classes: int, width: int) -> tuple[jax.Array, ...]:
        keys = jax.random.split(key, 3)
        bound = width**-0.5  # PyTorch's initialization
        layers = (jax.random.uniform(key, (width + 1, width), float, -bound, bound) for key in keys[1:])
        return jax.random.normal(keys[0], (classes, width)), *layers

    def generate(params: tuple[jax.Array, ...]) -> jax.Array:
        embeddings, first, second = params  # the last row of a layer is its bias
        with jax.default_matmul_precision("highest"):
            return jax.nn.relu(embeddings @ first[:-1] + first[-1]) @ second[:-1] + second[-1]

    def combine(key: jax.Array, sent: ClassMeans, former: ClassMeans, params: PyTree) -> tuple[ClassMeans, PyTree]:
        centers, present = class_means.to_class_means(sent.means.sum(0), sent.present.sum(0))
        pairs = present & present[:, None] & ~jnp.eye(len(present), dtype=bool)
        gaps = _distances(centers, centers).min(1, where=pairs, initial=jnp.inf)
        margin = jnp.minimum(gaps.max(where=present, initial=0), max_margin)

        def loss(params: PyTree, means: jax.Array, labels: jax.Array) -> jax.Array:
            distances = _distances(means, generate(params)) + margin * jax.nn.one_hot(labels, len(present))
            return optax.softmax_cross_entropy_with_integer_labels(-distances, labels)

        schedule = population.batch_size, server_epochs, server_learning_rate
        params = class_means.fit_to_class_means(loss, params, key, sent, *schedule)
        return ClassMeans(generate(params), jnp.ones_like(present)), params

    return _build_prototypes(
        Setup(population, compressor, common_start=True), "fedtgp", extra_loss_weight, combine, init
    )


def _distances(a: jax.Array, b: jax.Array) -> jax.Array:
    return optax.safe_norm(a[:, None] - b, 1e-12, axis=-1)


def _build_prototypes(
    setup: Setup, name: str, weight: float, combine: Callable, init_server: Callable | None = None
) -> Algorithm:
    """Make an algorithm in which devices share class prototypes: `fedproto` or `fedtgp`.

    If `init_server` is given, devices compute their prototypes after training, as in `fedtgp`. Otherwise, they collect
    them during training.
    """
    population = setup.population
    check_number("extra_loss_weight", weight)
    class_means.check_class_means(population, name)

    def pull(seen: Activations, prototypes: ClassMeans) -> jax.Array:
        targets = prototypes.means[seen.labels]
        errors = jnp.square(pool_features(seen.features, targets.shape[1]) - targets).mean(1)
        return weight * prototypes.present[seen.labels] * errors

    def start(net: ProtocolOperations) -> State:
        heads = Heads(population, net.problem, name)
        classes = population.outputs_count(net.problem)
        prototypes = ClassMeans(jnp.zeros((classes, heads.width)), jnp.zeros(classes, bool))
        params = init_server(net._keys.mix, classes, heads.width) if init_server else ()
        return State(jnp.int32(0), net.devices, (prototypes, heads.read(net.devices), params))

    def step(state: State, net: ProtocolOperations) -> dict[str, PyTree]:
        former, trained_heads, params = state.server
        heads = Heads(population, net.problem, name)

        def collect(seen: Activations, weights: jax.Array) -> PyTree:
            features = pool_features(seen.features, heads.width)
            return class_means.sum_by_class(features, seen.labels, weights, len(former.present))

        term = LossTerm(pull, None if init_server else collect)
        received = download_class_means(net, "prototype", former)
        net.devices = heads.write(net.devices, trained_heads)
        collected = train_participants(net, heads.population, term=term, arrays=received)
        means = compute_prototypes(net, heads.width) if init_server else class_means.to_class_means(*collected)
        prototypes, params = combine(net._keys.reference, upload_class_means(net, "prototype", means), former, params)
        # Devices predict with the prototypes as the next round delivers them.
        present = prototypes.present
        (means,), _ = net._encode("down", prototypes.means[None], present[None])
        # The nearest prototype has the largest `2 P·f − ‖P‖²`, so the last layer of a model can find it.
        nearest = Head(2 * means.T, jnp.where(present, -jnp.square(means).sum(1), _NEVER))
        if not heads.has_bias:
            nearest = Head(means.T * present / optax.safe_norm(means, 1e-12, axis=1), None)
        trained_heads = heads.read(net.devices)
        net.devices = heads.write(net.devices, nearest)
        return {"server": (prototypes, trained_heads, params)}

    return build_protocol(setup, step, start, SHARED)


_CONTENTS = {"prototype": "the mean features of each class"}
_SETTINGS = {name: name for name in ("extra_loss_weight", "server_learning_rate", "server_epochs", "compressor")}
_ENTRY = partial(HETEROGENEOUS, contents=_CONTENTS, traits={"personal", "head", "staged"})
ALGORITHMS.add(
    _ENTRY(
        "fedproto",
        fedproto,
        settings={name: name for name in ("extra_loss_weight", "compressor")},
        title="FedProto",
        recommended={"local_epochs": 1},
        warnings=(warn_of_common_test_set, warn_of_fewer_than_four_bits),
    )
)
ALGORITHMS.add(
    _ENTRY(
        "fedtgp",
        fedtgp,
        settings=_SETTINGS,
        defaults={"server_learning_rate": 0.01},
        title="FedTGP",
        # The paper's λ = 0.1 weights the Euclidean distance. The authors' code weights the mean squared error by 10.
        recommended={"local_epochs": 1, "extra_loss_weight": 10.0, "server_epochs": 100},
        warnings=(warn_of_common_test_set, warn_of_fewer_than_four_bits),
    )
)
