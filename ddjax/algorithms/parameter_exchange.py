"""Periodic exchange of parameters between devices of one architecture, within another algorithm."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.errors import InputError
from ddjax.learning import Population
from ddjax.learning.draws import RoundKeys
from ddjax.mixing import check_mixing
from ddjax.networks import Network, NetworkRound
from ddjax.networks.parts import induced_subgraph, traffic_in_full_graph
from ddjax.types import Device, Mixer, MixerState, PyTree, Traffic

Devices = tuple[Device, ...]
States = tuple[MixerState, ...]


class ParameterExchange(NamedTuple):
    """Pure functions with which devices of the same architecture periodically average their parameters.

    Attributes:
      init: `(devices) → states`, which returns the initial state of the mixer for each architecture.
      mix: `(keys, round [], devices, states, network) → (devices, states, Traffic)`, called in every round after the
        local steps. In a round without an exchange, it changes nothing and counts no message.
      message_bytes: `() → Traffic`, the size in bytes of each kind of message.
      check: `(network)`; raises `InputError` for a graph on which parameters cannot be mixed.
    """

    init: Callable[[Devices], States]
    mix: Callable[[RoundKeys, jax.Array, Devices, States, Network], tuple[Devices, States, Traffic]]
    message_bytes: Callable[[], Traffic]
    check: Callable[[Network], None]


def parameter_exchange(population: Population, mixer: Mixer, every: int) -> ParameterExchange:
    """Mix parameters periodically, over the links between devices of one architecture.

    Two groups of devices count as one architecture if they share the same `Learner` object. The devices of an
    architecture form a subgraph (see `networks.parts.induced_subgraph`). A device that has no neighbour in this
    subgraph keeps its parameters. Optimizer state is not sent. If the topology cycles through several graphs, the cycle
    advances once per exchange instead of once per round. Exchanges thus visit every graph, even if `every` is a
    multiple of the cycle's length.

    Args:
      population: the devices.
      mixer: operation that mixes the parameters of an architecture.
      every: number of rounds from one exchange to the next, at least 1.
    """
    architectures = group_by_architecture(population)
    single = len(architectures) == 1
    members = [numbers for _, numbers in architectures]

    def label_messages(messages: Traffic, numbers: np.ndarray) -> Traffic:
        group = "" if single else f" (devices {_format_ranges(numbers)})"

        def name(kind: str) -> str:
            return ("parameters" if kind == "value" else f"{kind} of parameters") + group

        return Traffic(*({name(kind): counts for kind, counts in kinds.items()} for kinds in messages))

    def mix_among(keys: RoundKeys, params: PyTree, state: MixerState, numbers: np.ndarray, network: NetworkRound):
        if len(numbers) == 1:
            return params, state, Traffic()
        whole_graph = single or "relayed" in mixer.traits
        member_mixer = mixer.among(numbers) if mixer.among else mixer
        params, state, sent = member_mixer.mix(
            keys.mix, params, state, network if whole_graph else induced_subgraph(network, numbers, mixer.weights)
        )
        return (
            params,
            state,
            label_messages(sent if whole_graph else traffic_in_full_graph(sent, numbers, network.sent), numbers),
        )

    def mix(keys: RoundKeys, round: jax.Array, devices: Devices, states: States, network: Network):
        def exchange():
            network_round = network.at_round(keys.graph, round // every)
            new_params = list(params_before)
            new_states = []
            messages = []
            for (groups, numbers), state in zip(architectures, states, strict=True):
                params, state, sent = mix_among(
                    keys, concatenate_params(devices, groups), state, numbers, network_round
                )
                start = 0
                for group in groups:
                    stop = start + population.groups[group].size
                    new_params[group] = jax.tree.map(lambda leaf, start=start, stop=stop: leaf[start:stop], params)
                    start = stop
                new_states.append(state)
                messages.append(sent)
            return tuple(new_params), tuple(new_states), merge_traffic(*messages)

        def skip_exchange():
            no_messages = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, leaf.dtype), jax.eval_shape(exchange)[2])
            return params_before, tuple(states), no_messages

        params_before = tuple(stacked.params for stacked in devices)
        # Everything that passes through `lax.cond` is copied in every round, so optimizer states stay outside.
        params, states, sent = jax.lax.cond((round + 1) % every == 0, exchange, skip_exchange)
        new_devices = (stacked._replace(params=leaves) for stacked, leaves in zip(devices, params, strict=True))
        return tuple(new_devices), states, sent

    def message_bytes() -> Traffic:
        exchanges = [
            (population.shapes[groups[0]].params, numbers) for groups, numbers in architectures if len(numbers) > 1
        ]
        return merge_traffic(
            *(label_messages(mixer.message_bytes(params, 1), numbers) for params, numbers in exchanges)
        )

    def check(network: Network) -> None:
        check_mixing(mixer, network)
        _check_members(members, network, mixer)

    def init(devices: Devices) -> States:
        return tuple(mixer.init(concatenate_params(devices, groups), 1) for groups, _ in architectures)

    return ParameterExchange(init, mix, message_bytes, check)


def merge_traffic(*messages: Traffic) -> Traffic:
    """Merge several `Traffic` values into one; no kind of message may occur in more than one of them."""
    directions = zip(*messages, strict=True)
    return Traffic(
        *({kind: counts for kinds in direction for kind, counts in kinds.items()} for direction in directions)
    )


def group_by_architecture(population: Population) -> list[tuple[list[int], np.ndarray]]:
    """Return a pair for each architecture: its indices in `population.groups`, and the indices of its devices."""
    groups: dict[int, list[int]] = {}
    for number, group in enumerate(population.groups):
        groups.setdefault(id(group.learner), []).append(number)
    devices = [np.arange(population.size)[members] for _, members in population.members()]
    return [(numbers, np.concatenate([devices[number] for number in numbers])) for numbers in groups.values()]


def concatenate_params(devices: Devices, groups: list[int]) -> PyTree:
    """Concatenate the parameters of several groups along the device axis; `groups` lists their indices."""
    if len(groups) == 1:
        return devices[groups[0]].params
    return jax.tree.map(lambda *leaves: jnp.concatenate(leaves), *(devices[group].params for group in groups))


def _format_ranges(numbers: np.ndarray) -> str:
    """Write ascending numbers as ranges, as in `0 to 3, 8`."""
    runs = np.split(numbers, np.flatnonzero(np.diff(numbers) > 1) + 1)
    return ", ".join(f"{run[0]} to {run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)


def _check_members(members: list[np.ndarray], network: Network, mixer: Mixer) -> None:
    """Raise `InputError` if devices of the same architecture cannot mix their parameters on this graph.

    `members` lists the devices of each architecture. The check fails if no device can reach another device of its
    architecture. It also fails if the mixer needs doubly stochastic weights and an architecture's subgraph lacks them.
    """
    submatrices = [matrix[numbers][:, numbers] for matrix in network.sample_matrices() for numbers in members]
    if not mixer.traits & {"central", "relayed"} and not network.draws:
        linked = any(matrix.nnz > np.count_nonzero(matrix.diagonal()) for matrix in submatrices)
    else:
        linked = any(len(numbers) > 1 for numbers in members)
    if not linked:
        raise InputError(
            "parameters_every has no effect, because no device has a neighbour with the same architecture; use another "
            "topology or other models"
        )
    unbalanced = any(np.abs(matrix.sum(0) - matrix.sum(1)).max() > 1e-6 for matrix in submatrices)
    if len(members) > 1 and mixer.weights == "doubly" and unbalanced:
        raise InputError(
            "parameters_every: the links between devices of one architecture have no doubly stochastic weights on this "
            "directed graph; use an undirected graph, or the mixer push_sum"
        )
