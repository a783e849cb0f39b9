"""Federated averaging within each architecture, which is also the first stage of a round of FedDF."""

from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp
import optax

from ddjax.algorithms.fedavg import average_clients, replicate_tree
from ddjax.algorithms.parameter_exchange import concatenate_params, group_by_architecture
from ddjax.algorithms.registry import ALGORITHMS
from ddjax.errors import InputError
from ddjax.extensions.algorithms.heterogeneous import HETEROGENEOUS, SHARED, Devices, State, train_participants
from ddjax.extensions.protocols.algorithm import build_protocol
from ddjax.extensions.protocols.dry_run import DryRun
from ddjax.extensions.protocols.operations import ProtocolOperations
from ddjax.extensions.protocols.setup import Setup
from ddjax.learning import Population
from ddjax.mixing.compression import Compressor, require_contraction
from ddjax.networks import Faulty
from ddjax.types import Algorithm, Problem, PyTree

Fuse = Callable[[ProtocolOperations, Devices, list[PyTree]], list[PyTree]]


def fedavg_per_architecture(population: Population, *, compressor: Compressor | None = None) -> Algorithm:
    """FedAvg with one model for each architecture; devices of different architectures learn nothing from each other.

    Args:
      population: the devices; their architectures may differ.
      compressor: compression of the changes of the parameters in both directions, with error feedback. All messages of
        a round share one key, so with `random_k`, all devices and the server send the same entries.

    Raises:
      InputError: `Algorithm.check` raises this error for a compressor on a network with faults.

    Examples:
      >>> ddjax.fedavg_per_architecture(population).message_bytes(problem).up
      {'parameters': 2600}
    """
    return average_per_architecture(population, compressor)


def average_per_architecture(
    population: Population, compressor: Compressor | None = None, fuse: Fuse | None = None
) -> Algorithm:
    """Make `fedavg_per_architecture`; `fuse(net, received devices, averaged models)` may change the averages."""
    architectures = group_by_architecture(population)
    if len(architectures) == 1:
        kinds = ["parameters"]
    else:
        kinds = [f"parameters of model {n + 1}" for n in range(len(architectures))]
    places = {number: place for place, (numbers, _) in enumerate(architectures) for number in numbers}

    def install(devices: Devices, models: list[PyTree]) -> Devices:
        return tuple(
            stacked._replace(params=replicate_tree(models[places[number]], population.groups[number].size))
            for number, stacked in enumerate(devices)
        )

    def upload(net: ProtocolOperations, params: list[PyTree]) -> list[PyTree]:
        gather = partial(net.gather, mask=net._reached)  # a device that has missed its model does not answer
        values = [gather(x, group=number, name=kinds[places[number]])[0] for number, x in enumerate(params)]
        return jax.tree.map(lambda leaf: leaf[0], values)

    def broadcast(net: ProtocolOperations, models: list[PyTree]) -> list[PyTree]:
        received = {
            place: net.answer(models[place], group=number, name=kinds[place]) for number, place in places.items()
        }
        return jax.tree.map(lambda leaf: leaf[:1], [*received.values()])

    def send_changes(send: Callable, values: list, previous: list, residuals: list) -> tuple[list, list]:
        """Return what receivers decode of the stacked `values`, given the `previous` ones, and the new residuals."""
        changes = optax.tree.add(optax.tree.sub(values, previous), residuals)
        received = send(changes)
        return optax.tree.add(previous, received), optax.tree.sub(changes, received)

    def start(net: ProtocolOperations) -> State:
        devices = net.devices
        models = [jax.tree.map(lambda leaf: leaf[0], devices[numbers[0]].params) for numbers, _ in architectures]
        residuals = optax.tree.zeros_like(([stacked.params for stacked in devices], replicate_tree(models, 1)))
        return State(jnp.int32(0), install(devices, models), (models, *residuals) if compressor else models)

    def step(state: State, net: ProtocolOperations) -> dict[str, PyTree]:
        former, up, down = state.server if compressor else (state.server, [], [])
        train_participants(net, population)
        params = [stacked.params for stacked in net.devices]
        if compressor:
            params, up = send_changes(partial(upload, net), params, [old.params for old in state.devices], up)
        else:
            params = upload(net, params)
        trained = tuple(
            stacked._replace(params=received) for stacked, received in zip(net.devices, params, strict=True)
        )
        models = [
            average_clients(concatenate_params(trained, numbers), model, ids, net.problem, net._reached)
            for (numbers, ids), model in zip(architectures, former, strict=True)
        ]
        models = fuse(net, trained, models) if fuse and not isinstance(net, DryRun) else models
        if compressor:
            received, down = send_changes(partial(broadcast, net), replicate_tree(models, 1), former, down)
            models = jax.tree.map(lambda leaf: leaf[0], received)
        else:  # even a device that misses this message predicts with the server's model
            broadcast(net, replicate_tree(models, 1))
        net.devices = install(trained, models)
        return {"server": (models, up, down) if compressor else models}

    def check(problem: Problem) -> None:
        if compressor and isinstance(problem.network, Faulty):
            raise InputError(
                "every device needs each compressed change of its model; leave out the faults, or the compressor"
            )

    setup = Setup(population, require_contraction(compressor), shares_key=True)
    return build_protocol(setup, step, start, SHARED, check)


ALGORITHMS.add(
    HETEROGENEOUS(
        "fedavg_per_architecture",
        fedavg_per_architecture,
        settings={"compressor": "compressor"},
        traits={"server_first"},
        title="FedAvg per architecture",
    )
)
