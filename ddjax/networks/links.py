"""Sparse mixing matrices, stored as lists of weighted links."""

import dataclasses
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import scipy.sparse

from ddjax.backend import sharding
from ddjax.backend.plan import current_plan
from ddjax.errors import InputError
from ddjax.networks.hops import circulant_product as hop_product
from ddjax.networks.hops import find_hops
from ddjax.networks.matrices import Dense
from ddjax.networks.network import Inboxes, MixingMatrix, sum_inboxes, uses_halo
from ddjax.stacked import expand_like

# A loop over at most this many slots per device is unrolled, so that XLA fuses its steps into one loop without
# temporaries. A longer loop becomes a scan over blocks of this many slots.
_UNROLLED = 32
_BUSIEST = 1 / 8  # fraction of the devices to which `pad_links` gives a group of its own
_WIDTH_STEP = 4  # to which it rounds the widths of groups
_MOST_GROWTH = 1.5  # of the number of slots, to which the time of a product is proportional


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Links(MixingMatrix):
    """Sparse mixing matrix: a list of `E` directed links, sorted by receiver, then sender; see `from_matrices`.

    A multiplication adds up the first incoming link of every device, then the second, and so on, so its cost grows with
    the number of links. Devices with similar in-degrees form a group, and their lists of links are padded to the same
    length. Thus one hub, as in a star, does not force long lists on all devices. A regular graph has one group.

    Attributes:
      own: `[N]` weights that devices give themselves; `[T, N]` for a topology that cycles through `T` graphs.
      weights: `[E]` weights of the links. For a cycle of `T` graphs, the shape is `[T, E]`, where `E` counts the links
        that occur in any of the graphs. A link has weight 0 in the graphs that lack it.
      senders: `[E]` int32, the sender of each link.
      receivers: `[E]` int32, the receiver of each link.
      by_sender: `[E]` int32, the permutation that sorts the links by sender, then receiver.
      slots: one int32 array `[n, d]` for each group of `n` devices. Each row lists the indices of one device's incoming
        links, padded to length `d` with the value `E`.
      place: `[N]` int32, position of each device in the concatenated groups; `None` if there is only one group.
      by_hop: `[N, H]` int32; for each device `n` and each offset `h` in `hops`, the index of the link from device
        `n + h` to device `n`; `None` if the graph is not circulant.
      hops: for a circulant graph, the `H` offsets `h` such that every device `n` receives from device `n + h` (mod
        `N`), where `|h| ≤ N/2`; otherwise empty.
      form: how to multiply by the matrix: `dense`, `gather` or `shift`. If empty, the execution plan
        chooses the fastest way.
      reach: as in `MixingMatrix`.
    """

    own: Any
    weights: Any
    senders: Any
    receivers: Any
    by_sender: Any
    slots: tuple
    place: Any
    by_hop: Any = None
    hops: tuple[int, ...] = dataclasses.field(default=(), metadata={"static": True})
    form: str = dataclasses.field(default="", metadata={"static": True})
    reach: int = dataclasses.field(default=0, metadata={"static": True})

    @property
    def devices(self) -> int:
        """Number of devices `N`."""
        return self.own.shape[-1]

    @property
    def own_weights(self) -> jax.Array:
        """Weights `[N]` that devices give themselves."""
        return self.own

    def product_with(self, leaf: jax.Array) -> jax.Array:
        """Compute `W · leaf` for an array `[N, …]`, using the execution strategy that the method `picked` returns."""
        if (form := self.picked(leaf)) == "dense":
            return Dense(self.dense()).product_with(leaf)
        if form == "shift":
            return self.shift(leaf)
        if uses_halo(self):
            return self._map_inboxes(sum_inboxes, leaf.reshape(len(leaf), -1)).reshape(leaf.shape)
        return super().product_with(leaf)

    def shift(self, x: jax.Array) -> jax.Array:
        """Compute `W x` as a weighted sum of shifted copies of `x` `[N, …]`; the graph must be circulant."""
        return hop_product(self.hops, self.own, self.weights[self.by_hop], x)

    def picked(self, leaf: Any) -> str:
        """Return how to compute `W · leaf` on the current JAX mesh: `dense`, `gather` or `shift`.

        Of `leaf` `[N, …]`, only the dtype matters.
        """
        if uses_halo(self):  # a link between accelerators is far slower than their memory
            return self.form or ("shift" if self.hops else "gather")
        return self.form or current_plan().choose_mixing_strategy(
            self.devices,
            sum(math.prod(slots.shape) for slots in self.slots) / self.devices,
            sharding.shard_count(),
            bool(self.hops),
            leaf.dtype.itemsize,
        )

    def multiply(self, x: jax.Array) -> jax.Array:
        """Compute `W x` within one shard: `x` `[N, …]` has the rows of all devices, but only this shard's columns."""

        def sum_neighbours(slots: jax.Array) -> jax.Array:
            """Return the weighted sums `[n, …]` of what a group of devices with the links `slots` `[n, d]` receives."""
            senders = jnp.take(self.senders, slots, mode="clip")  # padding reads any sender, with weight 0
            weights = jnp.take(self.weights, slots, mode="fill", fill_value=0)

            # Each step adds one link of every device, so no array with a row per link is ever stored.
            def add(total, columns):
                for sender, weight in zip(*columns, strict=True):
                    total = total + expand_like(weight, x) * x[sender]
                return total, None

            zeros = jnp.zeros((slots.shape[0], *x.shape[1:]), jnp.result_type(weights, x))
            if slots.shape[1] <= _UNROLLED:
                return add(zeros, (senders.T, weights.T))[0]
            # `_group_link_slots` has padded such long lists to a multiple of the block size.
            blocks = jax.tree.map(lambda a: a.T.reshape(-1, _UNROLLED, slots.shape[0]), (senders, weights))
            return jax.lax.scan(add, zeros, blocks)[0]

        groups = [sum_neighbours(slots) for slots in self.slots]
        sums = groups[0] if self.place is None else jnp.concatenate(groups)[self.place]
        return expand_like(self.own, x) * x + sums

    def links(self) -> jax.Array:
        """Return an int32 mask `[E]` of the links whose weight is not 0."""
        return (self.weights != 0).astype(jnp.int32)

    def endpoints(self, count: int) -> tuple[jax.Array, jax.Array]:
        """Return the receivers and senders `[E]` of all links."""
        return self.receivers, self.senders

    def pushes(self, targets: jax.Array) -> jax.Array:
        """Return an int32 mask `[E]` of the links that lead from a device `n` to the device `targets[n]`."""
        return (self.receivers == targets[self.senders]).astype(jnp.int32)

    def push_targets(self, key: jax.Array) -> jax.Array:
        """Draw one out-neighbour of each device, `[N]` int32; `N` for a device without out-neighbours."""
        links = self.links()
        degree = jax.ops.segment_sum(links, self.senders, self.devices)
        number = jax.random.randint(key, (self.devices,), 0, jnp.maximum(degree, 1))
        # Links with weight 0 must be skipped, so the drawn link is looked up in a running count of the others.
        first = jnp.cumsum(degree) - degree
        position = jnp.searchsorted(jnp.cumsum(links[self.by_sender]), first + number, side="right")
        target = jnp.append(self.receivers[self.by_sender], self.devices)[position]
        return jnp.where(degree > 0, target, self.devices)

    def reaches(self, targets: jax.Array) -> jax.Array:
        """Return a Boolean mask `[N]` of the devices `n` that have a link to the device `targets[n]`."""
        return jax.ops.segment_sum(self.links() * self.pushes(targets), self.senders, self.devices) > 0

    def _sums(self, weights: jax.Array) -> jax.Array:
        return jax.ops.segment_sum(weights, self.receivers, self.devices, indices_are_sorted=True)

    def weighted(self, diagonal: jax.Array, weights: jax.Array) -> Links:
        """Return a matrix with the given `diagonal` and link `weights`, with each row divided by its sum."""
        total = diagonal + self._sums(weights)
        return dataclasses.replace(self, own=diagonal / total, weights=weights / total[self.receivers])

    def thinned(self, mask: jax.Array, by_sender: bool = False) -> Links:
        """Remove the links where `mask` is 0, and add their weights to the diagonal; see `MixingMatrix.thinned`."""
        lost_weights = jnp.where(mask.astype(bool), 0, self.weights)
        sums = jax.ops.segment_sum(lost_weights, self.senders, self.devices) if by_sender else self._sums(lost_weights)
        return dataclasses.replace(self, own=self.own + sums, weights=self.weights - lost_weights)

    def pairs(self) -> tuple[jax.Array, jax.Array]:
        """Return the receivers and the senders of all links, `[E]` each."""
        return self.receivers, self.senders

    def dense(self) -> jax.Array:
        """Return `W` as an array `[N, N]`."""
        return jnp.diag(self.own).at[self.receivers, self.senders].add(self.weights)

    def inboxes(self) -> list[Inboxes]:
        """Return each device's senders and their weights, grouping devices with similar in-degrees."""
        number = jnp.arange(self.devices)
        groups = []
        order = number if self.place is None else jnp.argsort(self.place)
        start = 0
        for slots in self.slots:
            devices = order[start : start + len(slots), None]
            senders = jnp.take(self.senders, slots, mode="clip")
            weights = jnp.take(self.weights, slots, mode="fill", fill_value=0)  # padding has weight 0
            inbox = jnp.append(devices, senders, 1), jnp.append(self.own[devices], weights, 1)
            groups.append(Inboxes(devices[:, 0], *inbox))
            start += len(slots)
        return groups

    def merge_slots(self) -> jax.Array:
        """Return the `slots` of all devices as one array `[N, d]`, in the order of the devices."""
        width = max(slots.shape[1] for slots in self.slots)
        padding = self.weights.shape[-1]
        padded = [jnp.pad(x, [(0, 0), (0, width - x.shape[1])], constant_values=padding) for x in self.slots]
        return padded[0] if self.place is None else jnp.concatenate(padded)[self.place]

    def count_by_link(self, senders: jax.Array, counts: jax.Array) -> jax.Array:
        """Make an array `[E]` of the `counts` `[N, d]` in the places of the merged `inboxes`."""
        return jnp.zeros(self.senders.shape, counts.dtype).at[self.merge_slots()].add(counts[:, 1:], mode="drop")

    def take(self, turn: jax.Array) -> Links:
        """Return the matrix with the index `turn`, if this object stacks the matrices of a time-varying topology."""
        diagonal = jnp.asarray(self.own)
        weights = jnp.asarray(self.weights)
        return dataclasses.replace(self, own=diagonal[turn], weights=weights[turn])

    def sample_matrices(self) -> list[scipy.sparse.csr_array]:
        """Return the mixing matrix, or all stacked matrices of a time-varying topology, as a list of SciPy arrays."""
        diagonal, weights = np.atleast_2d(np.asarray(self.own, np.float64), np.asarray(self.weights, np.float64))
        indices = np.arange(self.devices)
        places = np.append(self.receivers, indices), np.append(self.senders, indices)
        shape = (self.devices, self.devices)
        return [
            scipy.sparse.csr_array((np.append(*values), places), shape=shape)
            for values in zip(weights, diagonal, strict=True)
        ]

    def sent_by_device(self, counts: np.ndarray) -> np.ndarray:
        """Sum per-link message counts by sender, `[N]`."""
        return self._count(self.senders, counts)

    def received_by_device(self, counts: np.ndarray) -> np.ndarray:
        """Sum per-link message counts by receiver, `[N]`."""
        return self._count(self.receivers, counts)

    def _count(self, devices: Any, counts: np.ndarray) -> np.ndarray:
        sums = np.zeros(self.devices, np.int64)  # `np.bincount` would count in floating point
        np.add.at(sums, np.asarray(devices), counts)
        return sums

    def ends(self, counts: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the receivers and senders of the links that carried messages."""
        (used,) = np.nonzero(counts)
        return np.asarray(self.receivers)[used], np.asarray(self.senders)[used]


def from_matrices(*matrices: Any, form: str = "") -> Links:
    """Convert a mixing matrix, or a periodic sequence of mixing matrices, to the sparse format `Links`.

    Args:
      *matrices: arrays or sparse arrays `[N, N]`; the topology cycles through them, one per round.
      form: how to multiply by the matrix: `dense`, `gather` or `shift`; empty to choose the fastest way.

    Returns:
      `Links` that hold NumPy arrays, with weights in float64.

    Raises:
      InputError: if `form` is `shift` and the graph is not circulant.

    Examples:
      >>> from ddjax.networks import from_matrices
      >>> links = from_matrices([[0.6, 0.4, 0], [0.4, 0.2, 0.4], [0, 0.4, 0.6]])
      >>> list(zip(links.senders.tolist(), links.receivers.tolist()))
      [(1, 0), (0, 1), (2, 1), (1, 2)]
      >>> links.own.tolist()
      [0.6, 0.2, 0.6]
    """
    rounds = [scipy.sparse.coo_array(matrix) for matrix in matrices]
    devices = rounds[0].shape[0]

    def number_links(matrix: scipy.sparse.coo_array) -> tuple[np.ndarray, np.ndarray]:
        """Return the links as numbers `receiver · N + sender`, which sort as `Links` requires, and their weights."""
        linked = matrix.row != matrix.col
        return matrix.row[linked].astype(np.int64) * devices + matrix.col[linked], matrix.data[linked]

    entries = [number_links(matrix) for matrix in rounds]
    # All rounds share one list of links, so that their arrays have one shape and need one compiled program.
    union = np.unique(np.concatenate([numbers for numbers, _ in entries]))
    weights = np.zeros((len(rounds), len(union)))
    diagonal = np.array([matrix.diagonal() for matrix in rounds])
    for row, (numbers, values) in zip(weights, entries, strict=True):
        row[np.searchsorted(union, numbers)] = values
    receivers, senders = np.divmod(union, devices)
    slots, place = _group_link_slots(receivers, devices)
    hops, by_hop = find_hops(receivers, senders, devices)
    if form == "shift" and not hops:
        raise InputError(
            "mixing product 'shift' needs a circulant graph, such as a ring, in which every device n receives from "
            "n + h for the same offsets h"
        )
    cycle = len(rounds) > 1
    return Links(
        own=diagonal if cycle else diagonal[0],
        weights=weights if cycle else weights[0],
        senders=senders.astype(np.int32),
        receivers=receivers.astype(np.int32),
        by_sender=np.lexsort((receivers, senders)).astype(np.int32),
        slots=slots,
        place=place,
        by_hop=by_hop,
        hops=hops,
        form=form,
        reach=_measure_reach(receivers, senders, devices),
    )


def pad_links(links: Links) -> Links:
    """Round up the sizes of a fixed matrix, so that graphs from one random model mostly have the same shapes.

    The added links lead from the last device to itself, with the weight 0, so they carry no messages and change no sum.
    A regular graph is returned as it is, and so is one whose hubs would make a product much slower.
    """
    degree = np.bincount(links.receivers, minlength=links.devices)
    if not np.ptp(degree):
        return links
    count = len(links.senders)
    total = 2 ** math.ceil(math.log2(count))
    order = np.argsort(degree, kind="stable")
    groups = np.split(order, [-math.ceil(links.devices * _BUSIEST)])
    widths = [_WIDTH_STEP * math.ceil(degree[rows].max() / _WIDTH_STEP) for rows in groups]
    widths[-1] = 2 ** math.ceil(math.log2(widths[-1]))  # the largest degree varies most
    slots = tuple(_list_slots(degree, rows, width, total) for rows, width in zip(groups, widths, strict=True))
    if sum(map(np.size, slots)) > _MOST_GROWTH * sum(map(np.size, links.slots)):
        return links

    def extend(array: Any, value: Any) -> np.ndarray:
        return np.pad(array, (0, total - count), constant_values=value)

    return dataclasses.replace(
        links,
        weights=extend(links.weights, 0),
        senders=extend(links.senders, links.devices - 1),
        receivers=extend(links.receivers, links.devices - 1),
        by_sender=np.append(links.by_sender, np.arange(count, total)).astype(np.int32),
        slots=slots,
        place=np.argsort(order).astype(np.int32),
    )


def _measure_reach(receivers: np.ndarray, senders: np.ndarray, devices: int) -> int:
    """Return `MixingMatrix.reach`; it is 0 if no halo would help, so that random graphs share their programs."""
    offsets = (senders - receivers) % devices
    reach = int(np.minimum(offsets, devices - offsets).max(initial=0))
    degree = np.bincount(receivers).max(initial=0)
    return reach if reach <= devices / 4 and degree <= _UNROLLED else 0


def _group_link_slots(receivers: np.ndarray, devices: int) -> tuple[tuple[np.ndarray, ...], np.ndarray | None]:
    """Group the devices by in-degree, and list the indices of each device's incoming links.

    Return the values for the attributes `slots` and `place` of `Links`.
    """
    degree = np.bincount(receivers, minlength=devices)
    size = np.ceil(np.log2(np.maximum(degree, 1)) / 2)  # by powers of four: few groups compile and run faster
    slots = []
    for group in np.unique(size):
        rows = np.flatnonzero(size == group)
        slots.append(_list_slots(degree, rows, int(degree[rows].max()), len(receivers)))
    place = np.argsort(np.argsort(size, kind="stable")).astype(np.int32) if len(slots) > 1 else None
    return tuple(slots), place


def _list_slots(degree: np.ndarray, rows: np.ndarray, width: int, padding: int) -> np.ndarray:
    """List the indices of the incoming links of the devices `rows`, given the in-degrees of all devices."""
    first = np.cumsum(degree) - degree
    column = np.arange(round_up_width(width))
    is_link = column < degree[rows, None]
    return np.where(is_link, first[rows, None] + column, padding).astype(np.int32)


def round_up_width(width: int) -> int:
    """Return the number of slots for so many links of a device; `Links.multiply` scans over whole blocks."""
    return width if width <= _UNROLLED else math.ceil(width / _UNROLLED) * _UNROLLED
