"""DFedAvgM: local steps with momentum, then averaging over a graph."""

import dataclasses

import jax
import jax.numpy as jnp

from ddjax.algorithms.dsgd import State, dsgd
from ddjax.algorithms.preferences import prefer_several_steps
from ddjax.algorithms.registry import ALGORITHMS, AVERAGING
from ddjax.algorithms.weaknesses import warn_of_one_step
from ddjax.errors import check_number
from ddjax.learning import Population, single_group
from ddjax.learning.wrappers import with_update
from ddjax.stacked import fill_missing
from ddjax.types import Algorithm, Device, Info, Mixer, Problem, PyTree


def dfedavgm(population: Population, mixer: Mixer, *, momentum: float = 0.9) -> Algorithm:
    """Decentralized federated averaging with momentum (DFedAvgM; Sun, Li, Wang, IEEE TPAMI 2023, algorithm 1).

    The algorithm is `dsgd` with heavy-ball momentum in the local steps. The momentum is reset to 0 in each round, so it
    has no effect if a round has only one local step. The mixer may compress messages; the paper's quantized variant is
    not implemented. We know of no code by the authors.

    Args:
      population: devices of one architecture. Their optimizer is given the momentum buffer instead of the gradient.
      mixer: operation that mixes the parameters.
      momentum: the momentum coefficient `β`, in [0, 1].

    Raises:
      InputError: the devices have several architectures, or `β` is out of bounds.

    Examples:
      >>> ddjax.dfedavgm(population, ddjax.weighted_average()).message_bytes(problem).peer
      {'value': 2600}
    """
    check_number("momentum", momentum, 0, 1)
    group = single_group(population, "dfedavgm")
    learner = group.learner

    def update(device: Device, gradient: PyTree) -> Device:
        optimizer, velocity = device.optimizer
        velocity = jax.tree.map(lambda v, g: momentum * v + g, velocity, learner.trained(gradient))
        params, optimizer = learner.update(Device(device.params, optimizer), fill_missing(velocity, gradient))
        return Device(params, (optimizer, velocity))

    heavy = dsgd(dataclasses.replace(population, groups=[group._replace(learner=with_update(learner, update))]), mixer)

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        ((params, optimizer),) = state.devices
        resting = Device(params, (optimizer, jax.tree.map(jnp.zeros_like, learner.trained(params))))
        state, info = heavy.round(key, state._replace(devices=(resting,)), problem)
        ((params, (optimizer, _)),) = state.devices
        return state._replace(devices=(Device(params, optimizer),)), info

    return heavy._replace(round=round)


ALGORITHMS.add(
    AVERAGING(
        "dfedavgm",
        dfedavgm,
        settings={"momentum": "momentum"},
        traits={"penalizes"},
        title="DFedAvgM",
        recommended={"local_epochs": 1},
        prefers={"local_steps": prefer_several_steps("dsgd")},
        warnings=(warn_of_one_step("dsgd"),),
    )
)
