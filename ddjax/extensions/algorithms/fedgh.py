"""FedGH: a server trains a common last layer for devices whose architectures may differ."""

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
    train_participants,
    upload_class_means,
)
from ddjax.extensions.protocols.algorithm import build_protocol
from ddjax.extensions.protocols.operations import ProtocolOperations
from ddjax.extensions.protocols.setup import Setup
from ddjax.learning import Population, class_means
from ddjax.learning.heads import Head, Heads
from ddjax.mixing import Compressor
from ddjax.stacked import replicate_tree
from ddjax.types import Algorithm


def fedgh(
    population: Population,
    *,
    server_learning_rate: float = 0.01,
    server_epochs: int = 1,
    compressor: Compressor | None = None,
) -> Algorithm:
    """FedGH (Yi et al., ACM Multimedia 2023, algorithm 1).

    The head is the last layer of a model, and the features are the inputs of that layer. A device replaces its head
    with the server's head, and trains its whole model. It then sends the mean features of each class, computed over all
    its examples. The server trains the head by SGD on these means, with their classes as labels. A device predicts with
    the server's head. Features are average-pooled to the feature width of the narrowest model.

    The server's update follows the paper and the benchmark library HtFLlib. The authors' script for heterogeneous
    models deviates from the paper: it calls the last device's optimizer instead of an optimizer for the head.

    Args:
      population: the devices; their architectures may differ. The server uses their `batch_size`.
      server_learning_rate: step size of the server.
      server_epochs: number of epochs for which the server trains on the class means that it receives in a round.
      compressor: compression of the messages in both directions, without error feedback.

    Raises:
      InputError: as in `fedproto`.

    Examples:
      >>> sizes = ddjax.fedgh(population).message_bytes(problem)
      >>> sizes.up, sizes.down
      ({'prototype': 256, 'prototype (mask of rows)': 2}, {'last layer': 2600})
    """
    check_number("server_epochs", server_epochs, 1)
    class_means.check_class_means(population, "fedgh")

    def start(net: ProtocolOperations) -> State:
        heads = Heads(population, net.problem, "fedgh")
        head = jax.tree.map(lambda leaf: leaf[0], heads.read(net.devices))
        return State(jnp.int32(0), heads.write(net.devices, head), head)

    def step(state: State, net: ProtocolOperations) -> dict[str, Head]:
        heads = Heads(population, net.problem, "fedgh")
        train_participants(net, heads.population)
        sent = upload_class_means(net, "prototype", compute_prototypes(net, heads.width))
        schedule = population.batch_size, server_epochs, server_learning_rate
        head = class_means.fit_to_class_means(_head_loss, state.server, net._keys.reference, sent, *schedule)
        # A device that misses this round gets the head with the next round in which it takes part.
        received, _ = net._transmit("down", replicate_tree(head, 1), None, None, "last layer")
        net.devices = heads.write(net.devices, jax.tree.map(lambda leaf: leaf[0], received))
        return {"server": head}

    return build_protocol(Setup(population, compressor, common_start=True), step, start, SHARED)


def _head_loss(head: Head, means: jax.Array, labels: jax.Array) -> jax.Array:
    return optax.softmax_cross_entropy_with_integer_labels(
        means @ head.kernel + (0 if head.bias is None else head.bias), labels
    )


ALGORITHMS.add(
    HETEROGENEOUS(
        "fedgh",
        fedgh,
        traits={"personal", "head", "staged"},
        settings={name: name for name in ("server_learning_rate", "server_epochs", "compressor")},
        contents={
            "prototype": "the mean features of each class",
            "last layer": "parameters of the last layer",
        },
        defaults={"server_learning_rate": 0.01},
        title="FedGH",
        recommended={"local_epochs": 1},
        warnings=(warn_of_common_test_set, warn_of_fewer_than_four_bits),
    )
)
