"""No communication: every device learns only from its own data."""

import dataclasses

import jax
import jax.numpy as jnp

from ddjax.algorithms.registry import ALGORITHMS, TRAINING, AlgorithmEntry
from ddjax.learning import Population, round_keys
from ddjax.theory.convergence import measure_local_training
from ddjax.types import Algorithm, DevicesState, Info, Problem, Traffic


def local(population: Population) -> Algorithm:
    """No communication: every device starts from its own initial parameters and learns only from its own data.

    Args:
      population: the devices; their architectures may differ.

    Examples:
      >>> algorithm = ddjax.local(population)
      >>> state = algorithm.init(jax.random.key(0), problem)
      >>> algorithm.predict(state, problem.x_test).shape  # [N, B, K]
      (8, 360, 10)
    """

    def init(key: jax.Array, problem: Problem) -> DevicesState:
        return DevicesState(jnp.zeros((), jnp.int32), population.init(key))

    def round(key: jax.Array, state: DevicesState, problem: Problem) -> tuple[DevicesState, Info]:
        devices, phase = population.train(round_keys(key).train, state.round, state.devices, problem)
        info = Info(phase.loss, phase.distillation_loss, phase.steps, Traffic())
        return DevicesState(state.round + 1, devices), info

    def predict(state: DevicesState, x: jax.Array) -> jax.Array:
        return population.predict(state.devices, x)

    return Algorithm(init, round, predict, lambda problem: Traffic(), population.check)


_ENTRY = AlgorithmEntry(
    "local", local, uses=TRAINING, measure=measure_local_training, offers="nothing", title="Local training"
)
ALGORITHMS.add(dataclasses.replace(_ENTRY, uses=(*TRAINING, "churn", "participation", "training_rates")))
ALGORITHMS.add(
    dataclasses.replace(
        _ENTRY,
        name="centralized",
        offers="parameters",
        traits={"pooled"},
        refuses={"clock": "one model learns from the data of all devices"},
        title="Centralized",
    )
)
