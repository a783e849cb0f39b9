"""Common code of model-heterogeneous algorithms, in which devices keep their own models and talk to a server."""

from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms.fedavg import aggregate_at_server
from ddjax.algorithms.registry import SENDING, AlgorithmEntry
from ddjax.algorithms.server_link import Residuals, server_link
from ddjax.algorithms.stages import Work
from ddjax.extensions.protocols.operations import ProtocolOperations
from ddjax.learning import LossTerm, Population, class_means
from ddjax.learning.class_means import ClassMeans
from ddjax.mixing.messages import Message
from ddjax.stacked import replicate_tree
from ddjax.types import Device, PyTree

Devices = tuple[Device, ...]
SHARED = "devices", "server"  # even a device that misses a round predicts with what the server has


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


def train_participants(
    net: ProtocolOperations, population: Population, term: LossTerm | None = None, arrays: PyTree = None
) -> PyTree:
    """Train the devices that the server reaches, with fresh optimizers; return what a loss term has collected."""
    pairs = zip(population.groups, net.devices, strict=True)
    net.devices = tuple(jax.vmap(group.learner.restart)(stacked.params) for group, stacked in pairs)
    return net._train(population, active=net._reached, term=term, arrays=arrays)


def compute_prototypes(net: ProtocolOperations, width: int) -> ClassMeans:
    """Compute the participants' mean features `[N, K, width]` of each class, in a pass over all their examples."""
    net._note_work(Work("phase", net._setup.population, passes_over_private=1))
    return class_means.compute_prototypes(net._setup.population, net.devices, net.problem, net.participants, width)


def upload_class_means(net: ProtocolOperations, name: str, local: ClassMeans) -> ClassMeans:
    """Send the devices' class means `[N, K, d]`, and return them as the server receives them."""
    (means,), _ = net.gather(local.means, mask=local.present, name=name)
    return local._replace(means=means)


def download_class_means(net: ProtocolOperations, name: str, common: ClassMeans) -> ClassMeans:
    """Send the server's class means `[K, d]`, and return the devices' copies."""
    means = net.answer(common.means[None], mask=common.present[None], name=name)
    return ClassMeans(means, replicate_tree(common.present, len(means)))


def average_changes(
    net: ProtocolOperations, name: str, start: PyTree, x: PyTree, residuals: Residuals, equal_weights: bool = False
) -> tuple[PyTree, Residuals]:
    """Average the parameters `x` `[N, …]` as `fedavg` does, which compresses their changes from `start`."""
    link = server_link(net._setup.compressor, net.problem, net.population.size)
    turn = net._keys, net._round, net.problem, net._reached
    mean, residuals = aggregate_at_server(net.population, link, *turn, start, x, residuals, equal_weights=equal_weights)
    sizes = link.message_bytes(name, x)
    compressor = None if link.compressor else ""
    net._count("up", Message(sizes.up[name], name, compressor=compressor), net.participants.astype(jnp.int32))
    download = Message(sizes.down[name], name, compressor="" if link.partial else compressor)
    net._count("down", download, jnp.ones(net.population.size, jnp.int32))
    return link.down(net._keys.mix, start, mean, residuals)


# Entries of these algorithms.
HETEROGENEOUS = partial(
    AlgorithmEntry, uses=SENDING, offers="", traits={"personal", "staged"}, family="different architectures"
)
