"""Federated averaging within each architecture, which is also the first stage of a round of FedDF."""

from collections.abc import Callable

import jax
import numpy as np
import optax

from ddjax.algorithms.fedavg import average_clients, replicate_tree
from ddjax.algorithms.heterogeneous import HETEROGENEOUS, Devices, Turn, build_heterogeneous
from ddjax.algorithms.parameter_exchange import concatenate_params, group_by_architecture
from ddjax.algorithms.registry import ALGORITHMS
from ddjax.errors import InputError
from ddjax.learning import Phase, Population
from ddjax.mixing.base import compress_with_error_feedback, compressed_bytes
from ddjax.mixing.compression import Compressor, require_contraction
from ddjax.networks import Faulty
from ddjax.types import Algorithm, Problem, PyTree, Traffic

Fuse = Callable[[Turn, Devices, list[PyTree]], list[PyTree]]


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
    """Make `fedavg_per_architecture`; `fuse(turn, received devices, averaged models)` may change the averages."""
    architectures = group_by_architecture(population)
    if len(architectures) == 1:
        kinds = ["parameters"]
    else:
        kinds = [f"parameters of model {n + 1}" for n in range(len(architectures))]

    def install(devices: Devices, models: list[PyTree]) -> Devices:
        params = {
            number: model for (numbers, _), model in zip(architectures, models, strict=True) for number in numbers
        }
        return tuple(
            stacked._replace(params=replicate_tree(params[number], population.groups[number].size))
            for number, stacked in enumerate(devices)
        )

    def transmit(
        turn: Turn, values: list[PyTree], previous: list[PyTree], residuals: list[PyTree]
    ) -> tuple[list, list]:
        """Return what receivers decode of the stacked `values`, given the `previous` ones, and the new residuals."""
        assert compressor
        changes = zip(optax.tree.sub(values, previous), residuals, strict=True)
        pairs = [
            compress_with_error_feedback(compressor, turn.keys.mix, *change, shares_key=True) for change in changes
        ]
        return optax.tree.add(previous, [sent for sent, _ in pairs]), [residual for _, residual in pairs]

    def init(key: jax.Array, devices: Devices, problem: Problem) -> tuple[Devices, PyTree]:
        models = [jax.tree.map(lambda leaf: leaf[0], devices[numbers[0]].params) for numbers, _ in architectures]
        residuals = optax.tree.zeros_like(([stacked.params for stacked in devices], replicate_tree(models, 1)))
        return install(devices, models), (models, *residuals) if compressor else models

    def step(turn: Turn, devices: Devices, server: PyTree) -> tuple[Devices, PyTree, Phase, Traffic]:
        former, up, down = server if compressor else (server, [], [])
        trained, phase = turn.train(population, devices)
        if compressor:
            received, up = transmit(turn, [new.params for new in trained], [old.params for old in devices], up)
            trained = tuple(stacked._replace(params=params) for stacked, params in zip(trained, received, strict=True))
        models = [
            average_clients(concatenate_params(trained, numbers), model, ids, turn.problem, turn.reached)
            for (numbers, ids), model in zip(architectures, former, strict=True)
        ]
        models = fuse(turn, trained, models) if fuse else models
        if compressor:
            received, down = transmit(turn, replicate_tree(models, 1), former, down)
            models = jax.tree.map(lambda leaf: leaf[0], received)
        counts = {
            kind: turn.answers * np.isin(np.arange(population.size), ids)
            for kind, (_, ids) in zip(kinds, architectures, strict=True)
        }
        server = (models, up, down) if compressor else models
        return install(trained, models), server, phase, Traffic(up=counts, down=counts)

    def message_bytes(problem: Problem) -> Traffic:
        shapes = (population.shapes[numbers[0]].params for numbers, _ in architectures)
        checked = require_contraction(compressor)
        sizes = {kind: compressed_bytes(checked, params) for kind, params in zip(kinds, shapes, strict=True)}
        return Traffic(up=sizes, down=sizes)

    def check(problem: Problem) -> None:
        population.check(problem)
        if compressor and isinstance(problem.network, Faulty):
            raise InputError(
                "every device needs each compressed change of its model; leave out the faults, or the compressor"
            )

    return build_heterogeneous(population, init, step, message_bytes)._replace(check=check)


ALGORITHMS.add(
    HETEROGENEOUS(
        "fedavg_per_architecture",
        fedavg_per_architecture,
        settings={"compressor": "compressor"},
        traits={"server_first"},
        refuses={},
        title="FedAvg per architecture",
    )
)
