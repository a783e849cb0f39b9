"""Interfaces of a communication topology, which may be time-varying, and of the mixing matrix of one round.

`W[n, m]` is the weight that device `n` gives to what it receives from `m`. A matrix is stored as an array
(`matrices.py`) or by the links of the graph (`links.py`). A *per-link* array (an array *by link*) has one entry per
directed link: `[N, N]`, like `W`, for a dense matrix, and `[E]` for a sparse one.
"""

import abc
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import scipy.sparse

from ddjax.backend import sharding
from ddjax.backend.exchange import put_rows
from ddjax.stacked import expand_like
from ddjax.types import PyTree

MOST_PAIRED_DEVICES = 512  # up to which a table of all pairs costs little beside a round
ALL_RECEIVERS = "all"  # stands for the receivers in a list of traffic that has one entry per sender


class NetworkRound(NamedTuple):
    """Communication graph of one round.

    Attributes:
      sent: mixing matrix of the links on which messages are sent. These messages count as traffic even if they are
        lost.
      received: mixing matrix of the links on which messages arrive; the same object as `sent` if none can be lost.
    """

    sent: MixingMatrix
    received: MixingMatrix

    @property
    def reached(self) -> jax.Array | None:
        """Boolean mask `[N]` of the devices that can exchange messages with the server; `None` if all devices can."""
        return None

    def delivered(self, pushed: jax.Array) -> jax.Array:
        """Return the per-link message counts `pushed`, with 0 for the links whose messages are lost."""
        return pushed if self.sent is self.received else pushed * self.received.links()

    def arriving(self, targets: jax.Array) -> jax.Array:
        """Return `targets` `[N]`, the device to which each device sends, with lost messages marked.

        Where a message is lost, its target is replaced by `N`, which means "no target".
        """
        if self.sent is self.received:
            return targets
        return jax.numpy.where(self.received.reaches(targets), targets, self.received.devices)


class Inboxes(NamedTuple):
    """For each of `n` devices, the senders and the weights of the values that the device averages.

    Each device has at most `d` values, and the first one is its own.

    Attributes:
      devices: `[n]` indices of these devices.
      senders: `[n, d]` senders of the values; column 0 is `devices`.
      weights: `[n, d]` weights of the values. Outside column 0, a weight of 0 means that no value was received in this
        position.
    """

    devices: jax.Array
    senders: jax.Array
    weights: jax.Array


class Network(abc.ABC):
    """Communication topology of the devices: the pytree in `Problem.network`.

    To add a time-varying topology, write a subclass of `Network` that is a JAX dataclass. Then write a function
    `(request, *arguments) → Topology` that builds the topology, and register it with
    `TopologyEntry(name, function, whole=True)`. A subclass with sparse matrices also overrides `sent_by_device`,
    `received_by_device` and `ends`.

    Attributes:
      changes: whether rounds may have different graphs.
      draws: whether the graph of a round is drawn at random.
      loses_messages: whether a message that was sent may be lost.
      counts_links: whether the totals of messages tell the links apart; see `tally`.
      keeps_mean: whether mixing preserves the mean over devices even if messages are lost.
      training: Boolean mask `[N]` of the devices that train in this round; `None` if all do.
      training_rates: probabilities with which devices train, as in `Faulty`; `None` if all train in every round.
    """

    changes: bool = False
    draws: bool = False
    loses_messages: bool = False
    counts_links: bool = True
    keeps_mean: bool = False
    training: Any = None
    training_rates: Any = None

    @property
    @abc.abstractmethod
    def devices(self) -> int:
        """Number of devices `N`."""

    @abc.abstractmethod
    def at_round(self, key: jax.Array, round: jax.Array) -> NetworkRound:
        """Return the graph of round `round` (a scalar, counted from 0); `key` is the random key of this round."""

    @abc.abstractmethod
    def sample_matrices(self) -> Sequence[scipy.sparse.csr_array]:
        """Return mixing matrices `[N, N]` that represent the topology, as SciPy sparse arrays in float64.

        A static topology returns its one matrix, a periodic topology all its matrices, and a random one a few samples.
        The matrices do not reflect message loss.
        """

    def tally(self, counts: dict[str, Any], key: jax.Array, round: jax.Array) -> dict[str, Any]:
        """Convert the per-link counts of `at_round(key, round)`, by kind of message, into *totals*.

        Totals can be added over rounds, and the methods below take them. By default, they are the counts themselves.
        """
        return counts

    def tally_pairs(self, counts: Any) -> Any:
        """Convert counts `[N, N]` into totals, if these have another shape."""
        return counts

    def count_messages(self, counts: Any) -> Any:
        """Add up totals, which may be traced."""
        return counts.sum()

    def list_traffic(self, counts: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """List the receivers, the senders and the numbers of the messages; a receiver may be `ALL_RECEIVERS`."""
        return *self.ends(counts), counts[counts != 0]

    def sent_by_device(self, counts: np.ndarray) -> np.ndarray:
        """Sum per-link message counts by sender, `[N]`, on the host."""
        return counts.sum(0)

    def received_by_device(self, counts: np.ndarray) -> np.ndarray:
        """Sum per-link message counts by receiver, `[N]`, on the host."""
        return counts.sum(1)

    def ends(self, counts: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the receivers and senders of the links with nonzero `counts`, ordered like `counts[counts != 0]`."""
        receivers, senders = np.nonzero(counts)
        return receivers, senders


class MixingMatrix(Network):
    """Mixing matrix `W` of one round, or of every round if it is used as a static topology.

    Attributes:
      reach: largest distance between two linked devices around the ring of device numbers, such as 1 for a ring or a
        path; 0 if it is large or unknown.
      most_neighbors: a bound on the devices' numbers of neighbours; 0 if only `inboxes` gives one.
    """

    reach: int = 0
    most_neighbors: int = 0

    @abc.abstractmethod
    def multiply(self, x: jax.Array) -> jax.Array:
        """Compute `W x` within one shard: `x` `[N, …]` has the rows of all devices, but only this shard's columns."""

    @property
    @abc.abstractmethod
    def own_weights(self) -> jax.Array:
        """Diagonal `[N]`: the weights that devices give themselves."""

    @abc.abstractmethod
    def links(self) -> jax.Array:
        """Return a per-link int32 mask of the links whose weight is not 0; no device has a link to itself."""

    def broadcasts(self, counts: Any = 1) -> jax.Array:
        """Count the messages on each link if device `n` sends `counts[n]`, or `counts`, to each out-neighbour."""
        if jax.numpy.ndim(counts):
            counts = counts[self.pairs()[1]]
        return self.links() * counts

    def uniform(self) -> MixingMatrix:
        """Return the matrix in which each device weights itself and its in-neighbours equally."""
        return self.weighted(jax.numpy.ones(self.devices), self.links().astype(float))

    @abc.abstractmethod
    def endpoints(self, count: int) -> tuple[jax.Array, jax.Array]:
        """Return the receivers and senders `[count]` int32 of all `count` links, sorted by receiver, then sender."""

    @abc.abstractmethod
    def pushes(self, targets: jax.Array) -> jax.Array:
        """Return a per-link int32 mask of the links on which devices send to their targets.

        Args:
          targets: `[N]` the out-neighbour to which each device sends; `N` for a device without a target.
        """

    @abc.abstractmethod
    def push_targets(self, key: jax.Array) -> jax.Array:
        """Draw one out-neighbour of each device uniformly, `[N]` int32; `N` for a device without out-neighbours."""

    @abc.abstractmethod
    def reaches(self, targets: jax.Array) -> jax.Array:
        """Return a Boolean mask `[N]` of the devices `n` that have a link to the device `targets[n]`."""

    @abc.abstractmethod
    def weighted(self, diagonal: jax.Array, weights: jax.Array) -> MixingMatrix:
        """Return a matrix with the given `diagonal` `[N]` and per-link `weights`, with each row divided by its sum."""

    @abc.abstractmethod
    def thinned(self, mask: jax.Array, by_sender: bool = False) -> MixingMatrix:
        """Return the matrix without the links for which the per-link `mask` is 0.

        The weight of each removed link is added to the receiver's own weight, so rows still sum to 1. With `by_sender`,
        it is added to the sender's own weight instead, so columns still sum to 1.
        """

    def pairs(self) -> tuple[jax.Array, jax.Array]:
        """Return receivers and senders as two per-link int32 arrays; a dense matrix lists all pairs, linked or not."""
        receivers, senders = jax.numpy.indices((self.devices, self.devices))
        return receivers, senders

    @abc.abstractmethod
    def dense(self) -> jax.Array:
        """Return `W` as an array `[N, N]`."""

    def inboxes(self) -> list[Inboxes]:
        """Return each device's senders and their weights, grouping devices with similar in-degrees."""
        number = jax.numpy.arange(self.devices)
        senders = (number[:, None] + number) % self.devices
        return [Inboxes(number, senders, jax.numpy.take_along_axis(self.dense(), senders, 1))]

    def count_by_link(self, senders: jax.Array, counts: jax.Array) -> jax.Array:
        """Make a per-link array of the `counts` `[N, d]` in the places of the merged `inboxes` with these `senders`."""
        receivers = jax.numpy.arange(self.devices)[:, None]
        return jax.numpy.zeros((self.devices, self.devices), counts.dtype).at[receivers, senders].add(counts)

    def _map_senders(self, function: Callable, x: jax.Array, senders: jax.Array, *arguments: PyTree) -> PyTree:
        """Compute `function(x, senders, *arguments)` by device; it reads `x` only at the neighbours `senders`."""
        if uses_halo(self):
            return sharding.map_neighborhoods(function, x, self.reach, senders, *arguments)
        return sharding.map_device_shards(function, x, senders, *arguments)

    def _map_inboxes(self, function: Callable[..., jax.Array], x: jax.Array) -> jax.Array:
        """Compute the new values `[N, …]` with `function(x, senders [n, d], weights [n, d]) → [n, …]`."""
        groups = self.inboxes()
        if len(groups) == 1 or uses_halo(self):
            return self._map_senders(function, x, *merge_inboxes(groups))
        mixed = x
        for devices, senders, weights in groups:
            mixed = put_rows(mixed, devices, sharding.map_device_shards(function, x, senders, weights))
        return mixed

    @abc.abstractmethod
    def take(self, turn: jax.Array) -> MixingMatrix:
        """Return the matrix with the index `turn`, if this object stacks the matrices of a time-varying topology."""

    @jax.named_scope("mixing")
    def product(self, x: PyTree) -> PyTree:
        """Multiply `W` by every leaf `[N, …]` of a pytree."""
        return jax.tree.map(self.product_with, x)

    def product_with(self, leaf: jax.Array) -> jax.Array:
        """Multiply `W` by an array `[N, …]`."""
        return sharding.map_column_shards(lambda matrix, part: matrix.multiply(part), self, leaf)

    def at_round(self, key: jax.Array, round: jax.Array) -> NetworkRound:
        """Return this matrix for every round."""
        return NetworkRound(self, self)


def merge_inboxes(groups: list[Inboxes]) -> tuple[jax.Array, jax.Array]:
    """Return the senders and the weights `[N, d]` of all devices, in the order of the devices."""
    shape = sum(len(group.devices) for group in groups), max(group.senders.shape[1] for group in groups)
    senders = jax.numpy.indices(shape, groups[0].senders.dtype)[0]
    weights = jax.numpy.zeros(shape, groups[0].weights.dtype)
    for group in groups:
        width = group.senders.shape[1]
        senders = senders.at[group.devices, :width].set(group.senders)
        weights = weights.at[group.devices, :width].set(group.weights)
    return sharding.replicate_stacked((senders, weights))


def sum_inboxes(x: jax.Array, senders: jax.Array, weights: jax.Array) -> jax.Array:
    """Add up the weighted rows of `x` that `senders` `[n, d]` names, in one loop; `d` must be small."""
    terms = [expand_like(weight, x) * x[sender] for sender, weight in zip(senders.T, weights.T, strict=True)]
    return jax.tree.reduce(jax.numpy.add, terms)


def uses_halo(matrix: MixingMatrix) -> bool:
    """Return whether the shards of the current mesh need only the rows near their borders from each other."""
    return sharding.prefers_halo(matrix.devices, sharding.shard_count(), matrix.reach, matrix.reach)
