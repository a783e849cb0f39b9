"""CMFD: devices on a graph alternate between learning from their own examples and from neighbours' predictions."""

import dataclasses

import jax
import jax.numpy as jnp

from ddjax.algorithms.registry import ALGORITHMS, ATTACKABLE, UNTIMED, AlgorithmEntry
from ddjax.errors import check_number
from ddjax.learning import Population, round_keys
from ddjax.learning.reference_phase import check_reference_training, distill_on_reference, draw_reference
from ddjax.mixing.inboxes import mixer_from_rule
from ddjax.mixing.registry import OVER_LINKS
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


def cmfd(population: Population, *, reference_batch_size: int, sharing_rate: float = 1.0) -> Algorithm:
    """Consensus-based multi-hop federated distillation (CMFD; Taya et al., IEEE TSIPN 2022, algorithm 2).

    In a round, devices take their local steps, and send their softmax outputs on `b` reference examples to their
    neighbours. Each device then trains for one epoch on these examples, with the unweighted mean of its neighbours'
    outputs as targets. The device's own outputs are excluded. As in the authors' code, this training minimizes the
    squared error, averaged over the classes, by plain SGD with the step size `ε`. In the authors' experiments, devices
    send their outputs on the whole reference set after each local epoch.

    Args:
      population: the devices; their architectures may differ.
      reference_batch_size: `b`, number of reference examples drawn without replacement in each round.
      sharing_rate: `ε ≥ 0`, the step size for fitting the neighbours' outputs; with 0, the devices learn alone.

    Raises:
      InputError: `ε` is negative. `Algorithm.check` raises this error if the task is regression.

    Examples:
      >>> ddjax.cmfd(population, reference_batch_size=32).message_bytes(problem).peer  # 32 soft decisions
      {'value': 1280}
    """
    check_number("sharing_rate", sharing_rate)
    mixer = mixer_from_rule(_mean_of_neighbors, name="cmfd", weights="links")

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
        s = population.heard(keys.mix, state.round, jax.nn.softmax(population.outputs(devices, reference)), None)
        targets, _, sent = mixer.mix(keys.mix, s, MixerState(), problem.network.at_round(keys.graph, state.round))
        informed = targets.any((1, 2))
        devices, distance = distill_on_reference(
            students, keys.mix, state.round, devices, problem, reference, targets, _mean_squared_error, 1, informed
        )
        return DevicesState(state.round + 1, devices), Info(phase.loss, distance * phase.steps, phase.steps, sent)

    def message_bytes(problem: Problem) -> Traffic:
        return Traffic({"value": reference_batch_size * population.outputs_count(problem) * working_dtype().itemsize})

    def check(problem: Problem) -> None:
        population.check(problem)
        check_reference_training(problem, "cmfd", reference_batch_size)

    return Algorithm(init, round, lambda state, x: population.predict(state.devices, x), message_bytes, check)


def _mean_of_neighbors(values: jax.Array, weights: jax.Array) -> jax.Array:
    """Average the messages that a device received from its neighbours; return 0 if none arrived."""
    arrived = weights[1:, None] != 0
    return jnp.where(arrived, values[1:], 0).sum(0) / jnp.maximum(arrived.sum(), 1)


def _mean_squared_error(outputs: jax.Array, targets: jax.Array) -> jax.Array:
    return jnp.square(jax.nn.softmax(outputs) - targets).mean(-1)


ALGORITHMS.add(
    AlgorithmEntry(
        "cmfd",
        cmfd,
        settings={name: name for name in ("reference_batch_size", "sharing_rate")},
        uses=(*ATTACKABLE, *OVER_LINKS),
        refuses=UNTIMED,
        sends="soft_decisions",
        contents={"value": "{batch} {decisions}"},
    )
)
