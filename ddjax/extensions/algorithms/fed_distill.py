"""Federated distillation: devices of any architectures exchange their mean outputs for each class."""

import jax
import jax.numpy as jnp

from ddjax.algorithms.registry import ALGORITHMS
from ddjax.algorithms.weaknesses import warn_of_common_test_set, warn_of_fewer_than_four_bits
from ddjax.errors import check_number
from ddjax.extensions.algorithms.heterogeneous import (
    HETEROGENEOUS,
    SHARED,
    State,
    download_class_means,
    train_participants,
    upload_class_means,
)
from ddjax.extensions.protocols.algorithm import build_protocol
from ddjax.extensions.protocols.operations import ProtocolOperations
from ddjax.extensions.protocols.setup import Setup
from ddjax.learning import LossTerm, Population, class_means
from ddjax.learning.class_means import ClassMeans
from ddjax.learning.reference_phase import soft_cross_entropy
from ddjax.mixing import Compressor
from ddjax.types import Activations, Algorithm


def fed_distill(
    population: Population, *, extra_loss_weight: float = 1.0, compressor: Compressor | None = None
) -> Algorithm:
    """Federated distillation (FD; Jeong et al. 2018, algorithm 1), which needs no reference set.

    A device sends its mean softmax output for each class that it saw in its local steps. The server averages these
    means over the devices, with equal weights. Each device adds a distillation term to the loss of an example: `γ`
    times the cross-entropy between the device's prediction and the server's average for the example's class.

    In the paper, the average that a device receives excludes its own outputs. Here and in the benchmark library
    HtFLlib, all devices get the same average. HtFLlib sends logits instead, and uses them as targets without a softmax.
    We know of no code by the authors.

    Args:
      population: the devices; their architectures may differ.
      extra_loss_weight: `γ ≥ 0`, the weight of the distillation term; with 0, the devices learn alone.
      compressor: compression of the messages in both directions, without error feedback.

    Raises:
      InputError: the task is regression, or a learner uses DP-SGD.

    Examples:
      >>> ddjax.fed_distill(population).message_bytes(problem).up  # 10 outputs per class, and a bit for each class
      {'class mean': 40, 'class mean (mask of rows)': 2}
    """
    check_number("extra_loss_weight", extra_loss_weight)
    class_means.check_class_means(population, "fed_distill")
    term = LossTerm(
        lambda seen, targets: extra_loss_weight * soft_cross_entropy(seen.outputs, targets[seen.labels]),
        _sum_soft_decisions,
    )

    def start(net: ProtocolOperations) -> State:
        classes = population.outputs_count(net.problem)
        return State(jnp.int32(0), net.devices, ClassMeans(jnp.zeros((classes, classes)), jnp.zeros(classes, bool)))

    def step(state: State, net: ProtocolOperations) -> dict[str, ClassMeans]:
        received = download_class_means(net, "class mean", state.server)  # a missing mean is 0, and so is its term
        collected = train_participants(net, population, term=term, arrays=received.means)
        sent = upload_class_means(net, "class mean", class_means.to_class_means(*collected))
        return {"server": class_means.average_class_means(sent, state.server)}

    return build_protocol(Setup(population, compressor, common_start=True), step, start, SHARED)


def _sum_soft_decisions(seen: Activations, weights: jax.Array) -> tuple[jax.Array, jax.Array]:
    return class_means.sum_by_class(jax.nn.softmax(seen.outputs), seen.labels, weights, seen.outputs.shape[1])


_CONTENTS = {"class mean": "the mean {decisions} for the examples of each class"}
ALGORITHMS.add(
    HETEROGENEOUS(
        "fed_distill",
        fed_distill,
        settings={name: name for name in ("extra_loss_weight", "compressor")},
        contents=_CONTENTS,
        title="FedDistill",
        recommended={"local_epochs": 1},
        warnings=(warn_of_common_test_set, warn_of_fewer_than_four_bits),
    )
)
