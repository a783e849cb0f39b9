"""CMFD: devices on a graph alternate between learning from their own examples and from neighbours' predictions."""

import dataclasses

import jax
import jax.numpy as jnp

from ddjax.algorithms.registry import ALGORITHMS, ATTACKABLE, AlgorithmEntry
from ddjax.algorithms.weaknesses import warn_of_public_statistics
from ddjax.errors import check_number
from ddjax.learning import CLASSIFICATION, Population, round_keys
from ddjax.learning.reference_phase import (
    check_logit_training,
    distill_on_reference,
    draw_reference,
)
from ddjax.learning.tasks import average_positions, map_positions
from ddjax.mixing.inboxes import mixer_from_rule
from ddjax.mixing.registry import OVER_LINKS
from ddjax.registry import Argument
from ddjax.stacked import fill_missing
from ddjax.types import (
    Algorithm,
    Device,
    DevicesState,
    Info,
    Learner,
    MixerState,
    Problem,
    PyTree,
    Traffic,
    working_dtype,
)


def cmfd(
    population: Population,
    by_degree: bool = False,
    *,
    reference_batch_size: int,
    sharing_rate: float = 1.0,
    divergence: str = "squared_euclidean",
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

    Raises:
      InputError: `ε` is negative. `Algorithm.check` raises this error if the task is regression.

    Examples:
      >>> ddjax.cmfd(population, reference_batch_size=32).message_bytes(problem).peer  # 32 soft decisions
      {'value': 1280}
    """
    check_number("sharing_rate", sharing_rate)
    mixer = mixer_from_rule(_mean_of_neighbors, name="cmfd", weights="links")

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

        return learner._replace(update=update)

    groups = [group._replace(learner=with_plain_steps(group.learner)) for group in population.groups]
    students = dataclasses.replace(population, groups=groups)

    def init(key: jax.Array, problem: Problem) -> DevicesState:
        return DevicesState(jnp.zeros((), jnp.int32), population.init(key))

    def round(key: jax.Array, state: DevicesState, problem: Problem) -> tuple[DevicesState, Info]:
        keys = round_keys(key)
        reference = draw_reference(keys.reference, problem, reference_batch_size)
        devices, phase = population.train(keys.train, state.round, state.devices, problem)
        s = map_positions(task, jax.nn.softmax, population.outputs(devices, reference))
        s = population.heard(keys.mix, state.round, s, None)
        network = problem.network.at_round(keys.graph, state.round)
        targets, _, sent = mixer.mix(keys.mix, s, MixerState(), network)
        informed = targets.any((1, 2))
        if by_degree:
            degrees = jnp.zeros(len(s)).at[network.received.pairs()[0]].add(network.received.links())
            targets = jnp.concatenate([targets, jnp.broadcast_to(degrees[:, None, None], (*s.shape[:2], 1))], -1)
        devices, distance = distill_on_reference(
            students, keys.mix, state.round, devices, problem, reference, targets, compare, 1, informed
        )
        return DevicesState(state.round + 1, devices), Info(phase.loss, distance * phase.steps, phase.steps, sent)

    def message_bytes(problem: Problem) -> Traffic:
        return Traffic({"value": reference_batch_size * population.outputs_count(problem) * working_dtype().itemsize})

    def check(problem: Problem) -> None:
        population.check(problem)
        check_logit_training(population, problem, "cmfd", reference_batch_size)

    return Algorithm(init, round, lambda state, x: population.predict(state.devices, x), message_bytes, check)


def _mean_of_neighbors(values: jax.Array, weights: jax.Array) -> jax.Array:
    """Average the messages that a device received from its neighbours; return 0 if none arrived."""
    arrived = weights[1:, None] != 0
    return jnp.where(arrived, values[1:], 0).sum(0) / jnp.maximum(arrived.sum(), 1)


def _parse_degree(text: str) -> bool:
    if text != "degree":
        raise ValueError("must be the word degree")
    return True


ALGORITHMS.add(
    AlgorithmEntry(
        "cmfd",
        cmfd,
        (Argument("degree", _parse_degree, optional=True),),
        settings={name: name for name in ("reference_batch_size", "sharing_rate", "divergence")},
        uses=(*ATTACKABLE, *OVER_LINKS, "position_mask"),
        traits={"digests"},
        sends="soft_decisions",
        contents={"value": "{batch} {decisions}"},
        title="CMFD",
        recommended={"local_epochs": 1, "reference_batch_size": 0},
        warnings=(warn_of_public_statistics,),
    )
)
