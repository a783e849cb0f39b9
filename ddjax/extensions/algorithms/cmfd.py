"""CMFD: devices on a graph alternate between learning from their own examples and from neighbours' predictions."""

import dataclasses

import jax
import jax.numpy as jnp

from ddjax.algorithms.registry import ALGORITHMS, ATTACKABLE, AlgorithmEntry
from ddjax.algorithms.weaknesses import warn_of_fewer_than_two_bits, warn_of_public_statistics
from ddjax.errors import check_number
from ddjax.extensions.protocols.algorithm import build_protocol
from ddjax.extensions.protocols.operations import ProtocolOperations
from ddjax.extensions.protocols.setup import Setup
from ddjax.learning import CLASSIFICATION, Population
from ddjax.learning.reference_phase import (
    check_logit_training,
)
from ddjax.learning.tasks import average_positions, map_positions
from ddjax.learning.wrappers import with_update
from ddjax.mixing import Compressor
from ddjax.mixing.registry import OVER_LINKS
from ddjax.registry import Argument
from ddjax.settings.fields import weight_setting
from ddjax.stacked import fill_missing
from ddjax.types import (
    Algorithm,
    Device,
    DevicesState,
    Learner,
    Problem,
    PyTree,
)


def cmfd(
    population: Population,
    by_degree: bool = False,
    *,
    reference_batch_size: int,
    sharing_rate: float = 1.0,
    divergence: str = "squared_euclidean",
    compressor: Compressor | None = None,
) -> Algorithm:
    """Consensus-based multi-hop federated distillation (CMFD; Taya et al., IEEE TSIPN 2022, algorithm 2).

    In a round, devices take their local steps, and send their softmax outputs on `b` reference examples to their
    neighbours. Each device then trains for one epoch on these examples, with the unweighted mean of its neighbours'
    outputs as targets. The device's own outputs are excluded. As in the authors' code, this training uses plain SGD
    with the step size `ε`, and teachers with BatchNorm use their running statistics. In the authors' experiments,
    devices send their outputs on the whole reference set after each local epoch.

    Args:
      population: the devices; their architectures may differ.
      by_degree: whether a device multiplies `ε` by its number of neighbours, an option of the authors' code.
      reference_batch_size: `b`, number of reference examples drawn without replacement in each round.
      sharing_rate: `ε ≥ 0`, the step size for fitting the neighbours' outputs; with 0, the devices learn alone.
      divergence: `squared_euclidean` for the squared error, averaged over the classes; or another name in
        `DIVERGENCES`, such as `cross_entropy`, which the authors' code also offers.
      compressor: compression of the messages, without error feedback.

    Raises:
      InputError: `ε` is negative. `Algorithm.check` raises this error if the task is regression.

    Examples:
      >>> ddjax.cmfd(population, reference_batch_size=32).message_bytes(problem).peer  # 32 soft decisions
      {'value': 1280}
    """
    check_number("sharing_rate", sharing_rate)
    task = population.groups[0].learner.task
    loss = CLASSIFICATION.divergence(divergence)

    def compare_position(outputs: jax.Array, targets: jax.Array) -> jax.Array:
        if divergence == "squared_euclidean":
            return jnp.square(jax.nn.softmax(outputs) - targets).mean(-1)
        return loss(jax.nn.log_softmax(outputs), targets)

    def compare(outputs: jax.Array, targets: jax.Array) -> jax.Array:
        """Compute the loss of each example; with `by_degree`, the last column of `targets` holds its factor."""
        targets, factor = (targets[:, :-1], targets[:, -1]) if by_degree else (targets, 1)
        return factor * average_positions(task, compare_position, outputs, targets)

    def with_plain_steps(learner: Learner) -> Learner:
        def update(device: Device, gradient: PyTree) -> Device:
            steps = fill_missing(jax.tree.map(lambda g: sharing_rate * g, learner.trained(gradient)), gradient)
            return device._replace(params=jax.tree.map(jnp.subtract, device.params, steps))

        return with_update(learner, update)

    groups = [group._replace(learner=with_plain_steps(group.learner)) for group in population.groups]
    students = dataclasses.replace(population, groups=groups)

    def step(state: DevicesState, net: ProtocolOperations) -> None:
        net.train()
        s = map_positions(task, jax.nn.softmax, net.predict(logits=True))
        targets = net.mix(s, rule=_mean_of_neighbors, name="value")
        informed = targets.any((1, 2))
        if by_degree:
            degrees = jnp.round(1 / net._network.received.uniform().own_weights) - 1
            targets = jnp.concatenate([targets, jnp.broadcast_to(degrees[:, None, None], (*s.shape[:2], 1))], -1)
        net._distill(students, net.reference, targets, compare, 1, informed)

    def check(problem: Problem) -> None:
        check_logit_training(population, problem, "cmfd", reference_batch_size)

    return build_protocol(Setup(population, compressor, reference_batch_size, has_graph=True), step, check=check)


def _mean_of_neighbors(values: jax.Array, weights: jax.Array) -> jax.Array:
    """Average the messages that a device received from its neighbours; return 0 if none arrived."""
    arrived = weights[1:, None] != 0
    return jnp.where(arrived, values[1:], 0).sum(0) / jnp.maximum(arrived.sum(), 1)


def _parse_degree(text: str) -> bool:
    if text != "degree":
        raise ValueError("must be the word degree")
    return True


SETTINGS = {
    "sharing_rate": weight_setting(1.0, "ε: step size toward the neighbours' soft decisions.", destabilizes=True),
}
ALGORITHMS.add(
    AlgorithmEntry(
        "cmfd",
        cmfd,
        (Argument("degree", _parse_degree, optional=True),),
        settings={name: name for name in ("reference_batch_size", "sharing_rate", "divergence", "compressor")},
        uses=(*ATTACKABLE, *OVER_LINKS, "position_mask"),
        traits={"digests"},
        sends="soft_decisions",
        contents={"value": "{batch} {decisions}"},
        title="CMFD",
        recommended={"local_epochs": 1, "reference_batch_size": 0},
        warnings=(warn_of_public_statistics, warn_of_fewer_than_two_bits),
    )
)
