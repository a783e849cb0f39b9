"""FedRep and FedPer: devices share the body of their models, and each keeps a head of its own."""

import operator
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.errors import InputError, check_number
from ddjax.extensions.algorithms.personal import (
    build_personalized,
    drop_marked,
    keep_local_layers,
    register_personalized,
)
from ddjax.learning import Phase, Population, single_group
from ddjax.learning.layers import mark_last_layer
from ddjax.learning.wrappers import with_trainable_mask
from ddjax.mixing import Compressor
from ddjax.stacked import fill_missing
from ddjax.types import Algorithm, Device, Mixer, Problem, PyTree


def fedrep(
    population: Population,
    mixer: Mixer | None = None,
    *,
    fraction: float = 1.0,
    head_steps: int = 10,
    compressor: Compressor | None = None,
    head: Collection[str] = (),
) -> Algorithm:
    """FedRep (Collins, Hassani, Mokhtari, Shakkottai, ICML 2021, algorithm 1), or DePRL if a mixer is given.

    The head is the last layer of a model (see `mark_last_layer`), and the body is the rest.
    In a round, a device receives the body.
    The device first trains only its head, and then only the body. The body trains for the population's `local_steps` or
    `local_epochs`, and the head trains `head_steps` times as long. Both phases begin with a fresh optimizer. Only the
    body is sent, and the server averages the bodies with the weights of `fedavg`. A device predicts with the average
    body and its own head.

    With a mixer, there is no server: neighbours mix their bodies. This is DePRL (Xiong, Yan, Wang, Li, AAAI 2024), in
    which devices take one step on the body (`--algorithm=deprl`).

    In the authors' code of FedRep, as here, the head of the CNN is its last layer. In that code, head and body share an
    optimizer with momentum 0.5 and weight decay, and the very last round trains only heads, on all devices. The paper
    weights devices equally. The code does the same on CIFAR and MNIST, but on other datasets it weights devices by
    their numbers of examples.

    Args:
      population: devices of one architecture with at least two layers.
      mixer: operation that mixes the bodies; `None` for a server.
      fraction: `C` in (0, 1], the fraction of the devices that the server draws in a round. It must be 1 if a mixer is
        given.
      head_steps: number of steps (or epochs) on the head per step (or epoch) on the body, at least 1.
      compressor: compression of messages to and from the server, as in `ServerLink`; a mixer has its own compressor.
      head: names of further layers that belong to the head, as in `mark_last_layer`.

    Raises:
      InputError: the devices have several architectures, or a numeric argument is outside the range given above.
        `Algorithm.check` raises this error if the model has only one layer.

    Examples:
      >>> mlp = ddjax.supervised_learner(ddjax.build_model("mlp", (8, 8), 10), optax.sgd(0.1))
      >>> algorithm = ddjax.fedrep(ddjax.Population([ddjax.Group(mlp, 8)], batch_size=32))
      >>> algorithm.message_bytes(problem).up  # 8,320 of 9,610 parameters, of 4 bytes
      {'parameters': 33280}
    """
    group = single_group(population, "fedrep")
    check_number("head_steps", head_steps, 1)

    mark_head = partial(mark_last_layer, group.learner, head=head)

    def body(params: PyTree, problem: Problem) -> PyTree:
        return drop_marked(mark_head(problem), params)

    def train(
        key: jax.Array, round: jax.Array, devices: Device, received: PyTree, problem: Problem, ids: Any
    ) -> tuple[Device, PyTree, Phase]:
        head = mark_head(problem)
        restart = jax.vmap(group.learner.restart)
        head_key = jax.random.fold_in(key, population.size)

        def train_layers(key: jax.Array, devices: Device, trains: PyTree) -> tuple[Device, Phase]:
            partial_group = group._replace(learner=with_trainable_mask(group.learner, trains))
            return population.train_group(partial_group, key, round, devices, problem, ids)

        trained, head_phases = jax.lax.scan(
            lambda devices, number: train_layers(jax.random.fold_in(head_key, number), devices, head),
            restart(fill_missing(received, devices.params)),
            jnp.arange(head_steps),
        )
        trained, phase = train_layers(key, restart(trained.params), jax.tree.map(operator.not_, head))
        total = jax.tree.map(lambda passes, last: passes.sum(0) + last, head_phases, phase)
        return devices._replace(params=trained.params), body(trained.params, problem), total

    algorithm = build_personalized(population, mixer, fraction, train, body, fill_missing, compressor, 1 + head_steps)
    return _needing_a_body(algorithm, mark_head, "fedrep")


def fedper(
    population: Population, *, fraction: float = 1.0, compressor: Compressor | None = None, head: Collection[str] = ()
) -> Algorithm:
    """FedPer (Arivazhagan et al. 2019, algorithms 1 and 2): `fedavg`, but each device keeps its last layer.

    Unlike in `fedrep`, the last layer and the shared layers are trained at the same time. The paper also tries keeping
    more than one layer on the device.

    Args:
      population: devices of one architecture with at least two layers.
      fraction: `C` in (0, 1], the fraction of the devices that take part in a round.
      compressor: compression of messages, as in `ServerLink`.
      head: names of further layers that stay on the device, as in `mark_last_layer`.

    Raises:
      InputError: as in `fedrep`.

    Examples:
      >>> mlp = ddjax.supervised_learner(ddjax.build_model("mlp", (8, 8), 10), optax.sgd(0.1))
      >>> ddjax.fedper(ddjax.Population([ddjax.Group(mlp, 8)], batch_size=32)).message_bytes(problem).up
      {'parameters': 33280}
    """
    mark_head = partial(mark_last_layer, single_group(population, "fedper").learner, head=head)
    return _needing_a_body(keep_local_layers(population, mark_head, fraction, compressor), mark_head, "fedper")


def _needing_a_body(algorithm: Algorithm, mark_head: Callable[[Problem], PyTree], name: str) -> Algorithm:
    def check(problem: Problem) -> None:
        if all(jax.tree.leaves(mark_head(problem))):
            raise InputError(
                f"{name} shares all layers except the head, but this model has only one layer that is not frozen, or "
                "--head names all; use a deeper model, such as mlp"
            )
        algorithm.check(problem)

    return algorithm._replace(check=check)


_register = partial(
    register_personalized,
    offers="",
    traits={"personal", "head"},
    contents=dict.fromkeys(("parameters", "value"), "parameters of all layers except the head"),
)
_register("fedrep", fedrep, {"head_steps": "head_steps", "head": "head"}, ("deprl", "DePRL"), title="FedRep")
_register("fedper", fedper, {"head": "head"}, title="FedPer", recommended={"local_epochs": 4})
