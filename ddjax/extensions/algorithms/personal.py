"""Personalization: each device keeps its own model, and shares parameters through a server or over a graph."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms.fedavg import (
    CLIENT_SETTINGS,
    aggregate_at_server,
    client_round_info,
    clients_per_round,
    draw_clients,
    replicate_tree,
)
from ddjax.algorithms.registry import ALGORITHMS, MIXING, SAMPLING, TRAINING, AlgorithmEntry
from ddjax.algorithms.server_link import init_residuals, server_link
from ddjax.backend.exchange import put_rows, take_rows
from ddjax.errors import InputError
from ddjax.learning import Phase, Population, round_keys
from ddjax.learning.accountant import check_no_dp_sgd
from ddjax.mixing import Compressor, check_mixing
from ddjax.stacked import fill_missing, select_devices
from ddjax.types import Algorithm, Device, Info, Mixer, MixerState, Problem, PyTree, Traffic


class State(NamedTuple):
    """State of an algorithm with personalized models between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: a tuple with one `Device`, which holds the personalized models stacked along a leading device axis.
      common: the shared parameters. With a server, there is a single copy. With a mixer, each device has its own copy,
        and the copies are stacked.
      mixer: the mixer's state. With a server, this field instead holds the residuals of error feedback (see
        `ServerLink`).
    """

    round: jax.Array
    devices: tuple[Device, ...]
    common: PyTree
    mixer: MixerState


def build_personalized(
    population: Population,
    mixer: Mixer | None,
    fraction: float,
    train: Callable,
    part: Callable[[PyTree, Problem], PyTree] = lambda params, problem: params,
    join: Callable[[PyTree, PyTree], PyTree] = lambda common, params: params,
    compressor: Compressor | None = None,
    passes: int = 1,
) -> Algorithm:
    """Make an algorithm with personalized models.

    Args:
      population: devices of one architecture.
      mixer: operation with which neighbours combine their shared parameters; `None` for a server that averages as in
        `fedavg`.
      fraction: `C` in (0, 1], the fraction of the devices that the server draws in a round. It must be 1 if a mixer is
        given.
      train: `(key, round, devices, common, problem, ids) → (devices, common, Phase)`, which runs the local steps of the
        devices `ids`. `devices` are their personalized models, and `common` are the shared parameters that they
        received.
      part: `(params, problem)` → the part of the parameters that is shared.
      join: `(common, params) → params`, which builds the personalized models at the end of a round from the averaged
        shared parameters and each device's own parameters.
      compressor: compression of messages to and from the server, as in `ServerLink`.
      passes: how often `train` goes through the local steps.

    Raises:
      InputError: `C` is outside (0, 1], or a mixer is given and `C` is not 1.
    """
    size = population.size
    num_clients = clients_per_round(population, fraction)
    if mixer and fraction != 1:
        raise InputError("a fraction of clients is only for a server; with a mixer, all devices take part")

    def init(key: jax.Array, problem: Problem) -> State:
        devices = population.init(key, common=True)
        common = part(devices[0].params, problem)
        if mixer:
            return State(jnp.zeros((), jnp.int32), devices, common, mixer.init(common, 1))
        common = jax.tree.map(lambda leaf: leaf[0], common)
        return State(
            jnp.zeros((), jnp.int32), devices, common, MixerState(rest=init_residuals(compressor, common, size))
        )

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys = round_keys(key)
        mixer_state = state.mixer
        network = problem.network.at_round(keys.graph, state.round)
        if mixer:
            (devices,) = state.devices
            devices, common, phase = train(keys.train, state.round, devices, state.common, problem, slice(None))
            common, mixer_state, sent = mixer.mix(keys.mix, common, state.mixer, network)
            info = Info(phase.loss, phase.distillation_loss, phase.steps, sent)
            received = common
        else:
            ids = draw_clients(keys.mix, size, num_clients, problem)
            before = take_rows(state.devices[0], ids)
            link = server_link(compressor, problem, num_clients)
            received = replicate_tree(state.common, num_clients)
            clients, values, phase = train(keys.train, state.round, before, received, problem, ids)
            if network.reached is not None:
                clients = select_devices(network.reached[ids], clients, before)
            devices = put_rows(state.devices[0], ids, clients)
            common, residuals = aggregate_at_server(
                population,
                link,
                keys,
                state.round,
                problem,
                network.reached,
                state.common,
                values,
                state.mixer.rest,
                ids,
            )
            common, residuals = link.down(keys.mix, state.common, common, residuals)
            mixer_state = MixerState(rest=residuals)
            info = client_round_info(phase, ids, size, "parameters", network.reached)
            received = replicate_tree(common, size)
        devices = devices._replace(params=join(received, devices.params))
        return State(state.round + 1, (devices,), common, mixer_state), info

    def message_bytes(problem: Problem) -> Traffic:
        values = part(population.parameters, problem)
        if mixer:
            return mixer.message_bytes(values, 1)
        return server_link(compressor, problem, num_clients).message_bytes("parameters", values)

    def check(problem: Problem) -> None:
        population.check(problem)
        check_no_dp_sgd(population, "this algorithm", "the accountant does not cover personalized models")
        if not jax.tree.leaves(part(population.parameters, problem)):
            raise InputError(
                "this algorithm has nothing to share, because every layer is frozen or stays on its device; freeze "
                "fewer layers"
            )
        if mixer:
            check_mixing(mixer, problem.network)

    def predict(state: State, x: jax.Array) -> jax.Array:
        return population.predict(state.devices, x)

    return Algorithm(
        init, round, predict, message_bytes, check, {"shared": () if mixer else ("common",), "passes": passes}
    )


def keep_local_layers(
    population: Population,
    stays: Callable[[Problem], PyTree],
    fraction: float,
    compressor: Compressor | None,
) -> Algorithm:
    """Make a variant of `fedavg` in which some parameters stay on each device and are not averaged.

    `stays(problem)` returns a pytree of bool that is true for these parameters.
    """
    group = population.groups[0]

    def part(params: PyTree, problem: Problem) -> PyTree:
        return drop_marked(stays(problem), params)

    def train(
        key: jax.Array, round: jax.Array, devices: Device, received: PyTree, problem: Problem, ids: Any
    ) -> tuple[Device, PyTree, Phase]:
        fresh = jax.vmap(group.learner.restart)(fill_missing(received, devices.params))
        trained, phase = population.train_group(group, key, round, fresh, problem, ids)
        return trained, part(trained.params, problem), phase

    return build_personalized(population, None, fraction, train, part, fill_missing, compressor)


def drop_marked(marks: PyTree, params: PyTree) -> PyTree:
    """Return `params` with `None` in place of the arrays for which `marks` is true."""
    return jax.tree.map(lambda is_marked, leaf: None if is_marked else leaf, marks, params)


def register_personalized(
    name: str, build: Callable, settings: dict[str, str], on_graph: tuple[str, str] | None = None, **attributes: Any
) -> None:
    """Register an algorithm with a server and, under the name and the title `on_graph`, its form with a mixer."""
    usual: dict[str, Any] = {"traits": {"personal"}, "recommended": {"local_epochs": 1}}
    entry = partial(AlgorithmEntry, build=build, family="personalized models", **usual | attributes)
    ALGORITHMS.add(entry(name=name, settings=settings | CLIENT_SETTINGS, uses=SAMPLING, sends="parameters"))
    if on_graph:
        name, title = on_graph
        ALGORITHMS.add(entry(name=name, settings=settings, uses=(*TRAINING, *MIXING), mixes="parameters", title=title))
