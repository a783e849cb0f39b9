"""Common code of model-heterogeneous algorithms, in which devices keep their own models and talk to a server."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms.registry import SENDING, UNTIMED, AlgorithmEntry
from ddjax.learning import Phase, Population, round_keys
from ddjax.learning.draws import RoundKeys
from ddjax.types import Algorithm, Device, Info, Problem, PyTree, Traffic

Devices = tuple[Device, ...]


class State(NamedTuple):
    """State of a model-heterogeneous algorithm between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: the models with which the devices predict: a `Device` for each group of devices with one architecture,
        stacked along a leading device axis.
      server: everything else that the algorithm keeps.
    """

    round: jax.Array
    devices: Devices
    server: PyTree


class Turn(NamedTuple):
    """Inputs of one round.

    Attributes:
      keys: the random keys of the round.
      round: `[]` number of rounds done.
      problem: the data of the devices and their communication graph.
      reached: `[N]` bool, the devices that take part; `None` for all.
    """

    keys: RoundKeys
    round: jax.Array
    problem: Problem
    reached: jax.Array | None

    @property
    def answers(self) -> jax.Array:
        """Each device's number of replies to the server in this round, `[N]`: 1 if the device takes part, else 0."""
        return jnp.ones_like(self.problem.private_counts, jnp.int32) * (1 if self.reached is None else self.reached)

    def train(self, population: Population, devices: Devices, **options: Any) -> tuple[Devices, Phase]:
        """Run this round's local training on the devices that take part, starting with fresh optimizers.

        `options` are passed to `Population.train`. Return the trained devices and the training metrics.
        """
        fresh = tuple(
            jax.vmap(group.learner.restart)(stacked.params)
            for group, stacked in zip(population.groups, devices, strict=True)
        )
        return population.train(self.keys.train, self.round, fresh, self.problem, active=self.reached, **options)


def build_heterogeneous(
    population: Population,
    init: Callable[[jax.Array, Devices, Problem], tuple[Devices, PyTree]],
    step: Callable[[Turn, Devices, PyTree], tuple[Devices, PyTree, Phase, Traffic]],
    message_bytes: Callable[[Problem], Traffic],
) -> Algorithm:
    """Make an algorithm with a server, for devices whose architectures may differ.

    Args:
      population: the devices, which start from different random parameters.
      init: `(key, devices, problem) → (devices, server)`, which makes the initial state. `server` is all state other
        than the devices.
      step: `(turn, devices, server) → (devices, server, Phase, message counts)`, which runs one round. This function is
        responsible for leaving out the devices that do not take part.
      message_bytes: `(problem) → Traffic`, the size in bytes of each kind of message.
    """

    def start(key: jax.Array, problem: Problem) -> State:
        server_key = jax.random.fold_in(key, population.size)
        return State(jnp.zeros((), jnp.int32), *init(server_key, population.init(key), problem))

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys = round_keys(key)
        turn = Turn(keys, state.round, problem, problem.network.at_round(keys.graph, state.round).reached)
        devices, server, phase, sent = step(turn, state.devices, state.server)
        return State(state.round + 1, devices, server), Info(phase.loss, phase.distillation_loss, phase.steps, sent)

    def predict(state: State, x: jax.Array) -> jax.Array:
        return population.predict(state.devices, x)

    return Algorithm(start, round, predict, message_bytes, population.check, {"shared": ("devices", "server")})


# Entries of algorithms with this round.
HETEROGENEOUS = partial(
    AlgorithmEntry, uses=SENDING, offers="", traits={"personal"}, refuses=UNTIMED, family="different architectures"
)
