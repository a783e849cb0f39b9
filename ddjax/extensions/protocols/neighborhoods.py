"""The places in which each device of a protocol keeps the messages from and to its neighbours."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.errors import InputError
from ddjax.networks import Network, NetworkRound
from ddjax.networks.faults import all_symmetric
from ddjax.networks.network import merge_inboxes
from ddjax.stacked import expand_like


class Neighborhoods(NamedTuple):
    """The `d` places of each of `N` devices in a round; place 0 is its own.

    Attributes:
      neighbors: `[N, d]` the device at each place; an empty place has the number of its owner.
      weights: `[N, d]` the entries of the mixing matrix, which are 0 where a message is lost.
    """

    neighbors: jax.Array
    weights: jax.Array

    @property
    def is_link(self) -> jax.Array:
        """Booleans `[N, d]`, the places that have a neighbour."""
        return self.neighbors != self.neighbors[:, :1]

    def exchange(self, own_values: jax.Array, messages: jax.Array) -> jax.Array:
        """Return what the devices have `[N, d, …]` after their messages have crossed the links of an undirected graph.

        Args:
          own_values: `[N, 1, …]`, what the devices have at place 0.
          messages: `[N · (d − 1), …]`, as `list_outgoing` returns them.
        """
        receivers = list_outgoing(self.neighbors)
        senders = self.list_senders()
        # Both orders list the same pairs, because each link has an opposite.
        by_sender = jnp.lexsort((receivers, senders))
        by_receiver = jnp.lexsort((senders, receivers))
        opposite = jnp.zeros_like(by_sender).at[by_receiver].set(by_sender)
        return jnp.concatenate([own_values, messages[opposite.reshape(self.neighbors[:, 1:].shape)]], 1)

    def weigh_arrivals(self, marks: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Return which messages or rows arrive if the senders have these `marks`, and their weights."""
        is_open = (self.weights != 0).at[:, 0].set(True)
        arrived = self.exchange(marks[:, :1], list_outgoing(marks)) & expand_like(is_open, marks)
        if marks.ndim > 2:
            return arrived, arrived * expand_like(self.weights, marks)
        arrived = arrived.at[:, 0].set(True)
        unused = (~arrived * self.weights).sum(1)
        return arrived, (arrived * self.weights).at[:, 0].add(unused)

    def list_senders(self) -> jax.Array:
        """Return the owner of each entry of `list_outgoing`."""
        return jnp.repeat(self.neighbors[:, 0], self.neighbors.shape[1] - 1)

    def read_mask(self, mask: Any) -> jax.Array:
        """Return the mask of an answer as Booleans `[N, d]`, or as `[N, d, M]` if it marks rows."""
        mask = jnp.asarray(True if mask is None else mask)
        places = self.neighbors.shape
        marks = mask.reshape(*mask.shape, *[1] * (2 - mask.ndim))
        marks = marks[..., 0] if marks.shape[2:] == (1,) else marks
        fits = all(length in (1, size) for length, size in zip(marks.shape, places, strict=False))
        if mask.dtype != bool or marks.ndim > 3 or not fits:
            shapes = f"[{places[0]}], {[*places]} or [{places[0]}, {places[1]}, rows]"
            got = f"{mask.dtype} {[*mask.shape]}"
            raise InputError(f"the mask of answers to neighbours must be Booleans {shapes}, got {got}")
        return jnp.broadcast_to(marks, (*places, *marks.shape[2:]))


def list_outgoing(x: jax.Array) -> jax.Array:
    """Give an array `[N, d, …]` a row for each place but the devices' own, `[N · (d − 1), …]`."""
    return jax.lax.collapse(x[:, 1:], 0, 2)


def find_neighborhoods(network: NetworkRound) -> Neighborhoods:
    """Arrange the links of a round, in the same places whichever messages are lost."""
    senders, sent_weights = merge_inboxes(network.sent.inboxes())
    _, weights = merge_inboxes(network.received.inboxes())
    is_used = (sent_weights != 0).at[:, 0].set(True)
    neighbors = jnp.where(is_used, senders, senders[:, :1])
    if not (most := network.sent.most_neighbors):
        return Neighborhoods(neighbors, weights)
    places = jnp.argsort(~is_used, axis=1)[:, : 1 + most]
    return Neighborhoods(jnp.take_along_axis(neighbors, places, 1), jnp.take_along_axis(weights, places, 1))


def is_undirected(network: Network) -> bool:
    """Return whether each link of each round has an opposite, whatever their weights are."""
    matrices = network.sample_matrices()
    return all_symmetric(matrices) or all_symmetric([(matrix != 0).astype(float) for matrix in matrices])
