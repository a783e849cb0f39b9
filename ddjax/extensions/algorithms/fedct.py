"""Federated co-training: devices send hard labels of public examples and learn from the majority vote."""

import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms.registry import ALGORITHMS, ATTACKABLE, AlgorithmEntry, Preference
from ddjax.learning import Population, round_keys
from ddjax.learning.reference_phase import check_reference_training, train_with_pseudo_labels
from ddjax.mixing.registry import OVER_LINKS
from ddjax.networks import NetworkRound, check_network
from ddjax.stacked import expand_like
from ddjax.types import Algorithm, Device, Info, Problem, Traffic

# Number of examples that are labelled at a time. Soft decisions on a whole large reference set would not fit in memory.
_BLOCK = 1024


class State(NamedTuple):
    """State of co-training between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: a `Device` for each group of devices with one architecture, stacked along a leading device axis.
      labels: `[N, R]` int32, pseudo-labels of the public examples; before the first exchange they are −1, which the
        loss ignores.
    """

    round: jax.Array
    devices: tuple[Device, ...]
    labels: jax.Array


# `(labels [N, b], network, classes) → [N, b]`, the pseudo-label of each example on each device.
Vote = Callable[[jax.Array, NetworkRound, int], jax.Array]


def fedct(population: Population) -> Algorithm:
    """Federated co-training, FedCT (Abourayya et al., AAAI 2025, algorithm 1), with a server.

    The local steps of a round use minibatches of the device's own examples `D_n`. After the first exchange, each
    minibatch also contains equally many examples from `P_n`, the pseudo-labelled public examples. After the local
    steps, every device sends a label for each of the `R` reference examples. The server sends back the majority label
    of each example, and these labels form the new `P_n`. The smallest label wins a tie. A device that the server does
    not reach uses the labels that it predicted itself. A round corresponds to the paper's communication period. A
    message contains `R` labels of one byte each, or of two bytes each if there are more than 256 classes.

    A round needs several local steps. With a single step, FedCT learns nothing useful: the first pseudo-labels are
    random guesses, and the devices then fit these guesses.

    The minibatches are composed as in the authors' published `experiment.py`. The paper's pseudocode instead trains on
    the union of `D_n` and `P_n`. Devices label the public examples in evaluation mode.

    Args:
      population: the devices; their architectures may differ.

    Examples:
      >>> algorithm = ddjax.fedct(population)
      >>> algorithm.message_bytes(problem).up  # 359 labels of one byte
      {'labels': 359}
    """

    def vote(labels: jax.Array, network: NetworkRound, classes: int) -> jax.Array:
        votes = jax.nn.one_hot(labels, classes, dtype=jnp.int32)
        if network.reached is None:
            return jnp.broadcast_to(votes.sum(0).argmax(-1), labels.shape)
        majority = jnp.where(expand_like(network.reached, votes), votes, 0).sum(0).argmax(-1)
        return jnp.where(network.reached[:, None], majority, labels)

    def sent(network: NetworkRound) -> Traffic:
        messages = jnp.ones(population.size, jnp.int32)
        return Traffic(up={"labels": messages}, down={"consensus": messages})

    def message_bytes(problem: Problem) -> Traffic:
        size = _labels_bytes(population, problem)
        return Traffic(up={"labels": size}, down={"consensus": size})

    return _build_co_training("fedct", population, vote, sent, message_bytes)


def fedct_neighbors(population: Population) -> Algorithm:
    """FedCT without a server: each device labels the public examples by a majority vote with its neighbours.

    The mixing matrix only determines which devices are neighbours; its weights have no effect.

    Args:
      population: the devices; their architectures may differ.

    Examples:
      >>> algorithm = ddjax.fedct_neighbors(population)
      >>> algorithm.message_bytes(problem).peer  # 359 labels of one byte
      {'labels': 359}
    """

    def vote(labels: jax.Array, network: NetworkRound, classes: int) -> jax.Array:
        uniform = network.received.uniform()
        vote_fractions = uniform.product_with(jax.nn.one_hot(labels, classes))
        # All weights of a device are 1 / (number of votes that it counts). Division by this weight turns fractions into
        # numbers of votes, up to rounding errors.
        return jnp.round(vote_fractions / uniform.own_weights[:, None, None]).argmax(-1)

    def sent(network: NetworkRound) -> Traffic:
        return Traffic({"labels": network.sent.broadcasts()})

    def message_bytes(problem: Problem) -> Traffic:
        return Traffic({"labels": _labels_bytes(population, problem)})

    algorithm = _build_co_training("fedct_neighbors", population, vote, sent, message_bytes)

    def check(problem: Problem) -> None:
        algorithm.check(problem)
        check_network(problem.network, "links")

    return algorithm._replace(check=check)


def _build_co_training(
    name: str, population: Population, vote: Vote, sent: Callable, message_bytes: Callable
) -> Algorithm:
    def init(key: jax.Array, problem: Problem) -> State:
        labels = jnp.full((population.size, problem.reference.shape[0]), -1, jnp.int32)
        return State(jnp.zeros((), jnp.int32), population.init(key), labels)

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys = round_keys(key)
        network = problem.network.at_round(keys.graph, state.round)
        devices, phase = jax.lax.cond(
            state.round > 0,
            lambda: train_with_pseudo_labels(population, keys.train, state.round, state.devices, problem, state.labels),
            lambda: population.train(keys.train, state.round, state.devices, problem),
        )

        def consensus(rows: jax.Array) -> jax.Array:
            s = population.predict(devices, problem.reference[rows])
            s = population.heard(jax.random.fold_in(keys.mix, rows[0]), state.round, s, network.reached)
            return vote(s.argmax(-1), network, s.shape[-1])

        size = problem.reference.shape[0]
        block = min(size, _BLOCK)
        rows = jnp.arange(math.ceil(size / block) * block).reshape(-1, block) % size
        labels = jnp.moveaxis(jax.lax.map(consensus, rows), 0, 1).reshape(population.size, -1)[:, :size]
        state = State(state.round + 1, devices, labels.astype(jnp.int32))
        return state, Info(phase.loss, phase.distillation_loss, phase.steps, sent(network))

    def check(problem: Problem) -> None:
        population.check(problem)
        check_reference_training(problem, name, joins=population)

    return Algorithm(init, round, lambda state, x: population.predict(state.devices, x), message_bytes, check)


def _labels_bytes(population: Population, problem: Problem) -> int:
    """Return the size in bytes of a message, which contains one label for each reference example."""
    return problem.reference.shape[0] * (1 if population.outputs_count(problem) <= 256 else 2)


_CONTENTS = {"labels": "labels of {reference} reference examples", "consensus": "{reference} labels by majority vote"}
_PREFERRED = {"local_epochs": Preference(1, "the votes of untrained models would become lasting labels")}
_VOTING = partial(AlgorithmEntry, contents=_CONTENTS, traits={"labels"}, sends="soft_decisions", prefers=_PREFERRED)
ALGORITHMS.add(_VOTING("fedct", fedct, uses=ATTACKABLE, title="FedCT"))
ALGORITHMS.add(_VOTING("fedct_neighbors", fedct_neighbors, uses=(*ATTACKABLE, *OVER_LINKS), title="FedCT on a graph"))
