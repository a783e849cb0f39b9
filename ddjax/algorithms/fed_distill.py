"""Federated distillation: devices of any architectures exchange their mean outputs for each class."""

import jax
import jax.numpy as jnp

from ddjax.algorithms.fedavg import replicate_tree
from ddjax.algorithms.heterogeneous import HETEROGENEOUS, Devices, Turn, build_heterogeneous
from ddjax.algorithms.registry import ALGORITHMS
from ddjax.algorithms.weaknesses import warn_of_common_test_set
from ddjax.errors import check_number
from ddjax.learning import LossTerm, Phase, Population, class_means
from ddjax.learning.class_means import ClassMeans
from ddjax.learning.reference_phase import soft_cross_entropy
from ddjax.types import Activations, Algorithm, Problem, Traffic


def fed_distill(population: Population, *, extra_loss_weight: float = 1.0) -> Algorithm:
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

    Raises:
      InputError: the task is regression, or a learner uses DP-SGD.

    Examples:
      >>> ddjax.fed_distill(population).message_bytes(problem).up  # 10 outputs and a class, for each class
      {'class mean': 44}
    """
    check_number("extra_loss_weight", extra_loss_weight)
    class_means.check_class_means(population, "fed_distill")
    term = LossTerm(
        lambda seen, targets: extra_loss_weight * soft_cross_entropy(seen.outputs, targets[seen.labels]),
        _sum_soft_decisions,
    )

    def init(key: jax.Array, devices: Devices, problem: Problem) -> tuple[Devices, ClassMeans]:
        classes = population.outputs_count(problem)
        return devices, ClassMeans(jnp.zeros((classes, classes)), jnp.zeros(classes, bool))

    def step(turn: Turn, devices: Devices, received: ClassMeans) -> tuple[Devices, ClassMeans, Phase, Traffic]:
        targets = replicate_tree(received.means, population.size)  # 0 for a class without a mean, so its term is 0
        devices, phase = turn.train(population, devices, term=term, arrays=targets)
        sent = class_means.to_class_means(*phase.collected)
        counts = class_means.count_class_means("class mean", turn.answers, sent, received)
        return devices, class_means.average_class_means(sent, received), phase, counts

    def message_bytes(problem: Problem) -> Traffic:
        size = class_means.class_mean_bytes(population.outputs_count(problem))
        return Traffic(up={"class mean": size}, down={"class mean": size})

    return build_heterogeneous(population, init, step, message_bytes)


def _sum_soft_decisions(seen: Activations, weights: jax.Array) -> tuple[jax.Array, jax.Array]:
    return class_means.sum_by_class(jax.nn.softmax(seen.outputs), seen.labels, weights, seen.outputs.shape[1])


_CONTENTS = {"class mean": "the mean {decisions} for the examples of one class"}
ALGORITHMS.add(
    HETEROGENEOUS(
        "fed_distill",
        fed_distill,
        settings={"extra_loss_weight": "extra_loss_weight"},
        contents=_CONTENTS,
        title="FedDistill",
        recommended={"local_epochs": 1},
        warnings=(warn_of_common_test_set,),
    )
)
