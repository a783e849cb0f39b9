"""FedDF: after federated averaging, the server distills the ensemble of the devices into its models."""

import dataclasses
import functools

import jax
import jax.numpy as jnp
import optax

from ddjax.algorithms.fedavg import replicate_tree
from ddjax.algorithms.parameter_exchange import group_by_architecture
from ddjax.algorithms.registry import ALGORITHMS
from ddjax.algorithms.weaknesses import warn_of_public_statistics
from ddjax.extensions.algorithms.heterogeneous import HETEROGENEOUS, Devices
from ddjax.extensions.algorithms.per_architecture import average_per_architecture
from ddjax.extensions.protocols.operations import ProtocolOperations
from ddjax.learning import Group, Population
from ddjax.learning.augmentation import augment_reference
from ddjax.learning.reference_phase import (
    check_logit_training,
    distill_on_reference,
    draw_reference,
    soft_cross_entropy,
)
from ddjax.learning.tasks import average_positions, map_positions
from ddjax.learning.wrappers import with_optimizer
from ddjax.mixing.compression import Compressor
from ddjax.mixing.server import server_mean
from ddjax.settings.fields import mixing_setting
from ddjax.types import Algorithm, Problem, PyTree


def feddf(
    population: Population,
    *,
    reference_batch_size: int,
    server_epochs: int = 1,
    server_learning_rate: float = 1e-3,
    compressor: Compressor | None = None,
) -> Algorithm:
    """FedDF (Lin, Kong, Stich, Jaggi, NeurIPS 2020, algorithms 1 and 3).

    The server keeps one model for each architecture. Devices train the model of their architecture as in `fedavg`, and
    send their parameters. The server averages the parameters of each architecture. It then distills the ensemble of the
    devices' models into each averaged model: the targets on `b` reference examples are the softmax of the mean logits
    of all participating devices. Distillation uses Adam with a cosine schedule, both of which restart in each round.
    Devices do not need the reference set. Every device predicts with the server's model of its architecture.

    The authors take up to 10,000 distillation steps per round, with early stopping based on the accuracy on labelled
    validation data. Here, the server has no labels, and distills for a fixed number of epochs. As in their code,
    teachers are in evaluation mode and the student is in training mode, and if private images are augmented, teachers
    and student see the same augmented reference images.

    Args:
      population: the devices; their architectures may differ. The server uses their `batch_size`.
      reference_batch_size: `b`, number of reference examples drawn without replacement in each round.
      server_epochs: number of epochs for which the server distills on these examples in each round.
      server_learning_rate: initial step size of Adam.
      compressor: compression of the changes of the parameters in both directions, with error feedback. The paper has
        none; `--algorithm=compressed_feddf` applies it.

    Raises:
      InputError: `Algorithm.check` raises this error if the task is regression.

    Examples:
      >>> ddjax.feddf(population, reference_batch_size=32).message_bytes(problem).up
      {'parameters': 2600}
    """
    task = population.groups[0].learner.task
    compare = functools.partial(average_positions, task, soft_cross_entropy)
    architectures = group_by_architecture(population)
    steps = server_epochs * -(-reference_batch_size // (population.batch_size or reference_batch_size))
    adam = _annealed_adam(server_learning_rate, steps)
    groups = [Group(with_optimizer(population.groups[numbers[0]].learner, adam), 1) for numbers, _ in architectures]
    students = dataclasses.replace(population, groups=groups)

    def fuse(net: ProtocolOperations, devices: Devices, models: list[PyTree]) -> list[PyTree]:
        keys = net._keys
        problem = net.problem
        reached = net._reached
        reference = draw_reference(keys.reference, problem, reference_batch_size)
        reference = augment_reference(population, keys.reference, reference)
        targets = map_positions(task, jax.nn.softmax, server_mean(population.outputs(devices, reference), reached))
        averages = tuple(
            jax.vmap(group.learner.restart)(replicate_tree(model, 1))
            for group, model in zip(groups, models, strict=True)
        )
        targets, active = replicate_tree((targets, net.participants.any()), len(groups))
        lesson = reference, targets, compare, server_epochs, active
        trained, _ = distill_on_reference(students, keys.mix, net._round, averages, problem, *lesson)
        return [jax.tree.map(lambda leaf: leaf[0], student.params) for student in trained]

    averaging = average_per_architecture(population, compressor, fuse)

    def check(problem: Problem) -> None:
        averaging.check(problem)
        check_logit_training(population, problem, "feddf", reference_batch_size)

    return averaging._replace(check=check)


def _annealed_adam(learning_rate: float, steps: int) -> optax.GradientTransformation:
    """Make Adam with a cosine schedule that counts its own steps, because `set_schedule_count` resets others."""
    schedule = optax.cosine_decay_schedule(learning_rate, steps)

    def anneal(updates: PyTree, count: jax.Array, params: PyTree = None) -> tuple[PyTree, jax.Array]:
        return jax.tree.map(lambda update: -schedule(count) * update, updates), count + 1

    return optax.chain(optax.scale_by_adam(), optax.GradientTransformation(lambda params: jnp.int32(0), anneal))


SETTINGS = {
    "server_epochs": mixing_setting(1, "Epochs for which the server trains in each round.", minimum=0, positive=True),
}
ALGORITHMS.add(
    HETEROGENEOUS(
        "feddf",
        feddf,
        settings={name: name for name in ("reference_batch_size", "server_epochs", "server_learning_rate")},
        traits={"reference_at_server"},
        defaults={"server_learning_rate": 1e-3},
        title="FedDF",
        recommended={"local_epochs": 20},
        warnings=(warn_of_public_statistics,),
    )
)
# A separate name, because stored sweeps that give a compressor to their other algorithms ran `feddf` without it.
ALGORITHMS.add(
    dataclasses.replace(
        ALGORITHMS["feddf"],
        name="compressed_feddf",
        settings={**ALGORITHMS["feddf"].settings, "compressor": "compressor"},
        title="Compressed FedDF",
    )
)
