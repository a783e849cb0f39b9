"""Induced subgraphs: a subset of the devices, with the links between them."""

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.networks.faults import FaultyRound
from ddjax.networks.links import Links
from ddjax.networks.matrices import Dense
from ddjax.networks.network import MixingMatrix, NetworkRound
from ddjax.types import Traffic


def induced_subgraph(network: NetworkRound, members: np.ndarray, stochastic: str = "doubly") -> NetworkRound:
    """Keep only some devices and the links between them.

    A device adds the weights of its removed links to its own weight, so a symmetric matrix stays doubly stochastic, and
    a device without a link keeps its value.

    Args:
      network: graph of one round.
      members: `[n]` ascending indices of the devices to keep.
      stochastic: `column` if the matrices are column-stochastic; then the weight of a removed link goes to its sender.
        With any other value, the weight goes to the receiver.

    Returns:
      The subgraph of these `n` devices.

    Examples:
      >>> import numpy as np
      >>> from ddjax.networks import build_topology
      >>> from ddjax.networks.parts import induced_subgraph
      >>> ring = build_topology("ring", 6).network.at_round(None, 0)
      >>> print(induced_subgraph(ring, np.arange(3)).sent.dense().round(2))
      [[0.67 0.33 0.  ]
       [0.33 0.33 0.33]
       [0.   0.33 0.67]]
    """

    def keep(matrix: MixingMatrix) -> MixingMatrix:
        if isinstance(matrix, Links):
            return _keep_links(matrix, members, stochastic == "column")
        weights = matrix.dense()[np.ix_(members, members)]
        links = weights - jnp.diag(jnp.diag(weights))
        return Dense(links + jnp.diag(1 - links.sum(0 if stochastic == "column" else 1)))

    sent = keep(network.sent)
    received = sent if network.received is network.sent else keep(network.received)
    return (
        NetworkRound(sent, received)
        if network.reached is None
        else FaultyRound(sent, received, network.reached[members])
    )


def _keep_links(matrix: Links, members: np.ndarray, by_sender: bool) -> Links:
    """Renumber the `members` of a sparse graph; the other links keep their places, as loops with the weight 0."""
    is_member = jnp.asarray(np.isin(np.arange(matrix.devices), members))
    numbers = jnp.maximum(jnp.cumsum(is_member, dtype=jnp.int32) - 1, 0)
    is_kept = is_member[matrix.receivers] & is_member[matrix.senders]
    thinned = matrix.thinned(is_kept, by_sender)
    receivers = numbers[matrix.receivers]
    senders = jnp.where(is_kept, numbers[matrix.senders], receivers)
    order = jnp.argsort(senders).astype(jnp.int32)
    slots = matrix.merge_slots()[members]
    return Links(thinned.own[members], thinned.weights, senders, receivers, order, (slots,), None)


def traffic_in_full_graph(messages: Traffic, members: np.ndarray, matrix: MixingMatrix) -> Traffic:
    """Convert message counts on the subgraph of the devices `members` into message counts on the full graph.

    `matrix` is the mixing matrix of the full graph. Devices and links outside the subgraph get the count 0.
    """

    def extend(counts: jax.Array) -> jax.Array:
        full_counts = jnp.zeros([matrix.devices] * counts.ndim, counts.dtype)
        return full_counts.at[np.ix_(*[members] * counts.ndim)].set(counts)

    def extend_links(counts: jax.Array) -> jax.Array:
        if isinstance(matrix, Links):  # the subgraph has the same list of links
            return counts
        return extend(counts) if counts.ndim == matrix.links().ndim else extend(counts)[matrix.pairs()]

    up, down = jax.tree.map(extend, (messages.up, messages.down))
    return Traffic(jax.tree.map(extend_links, messages.peer), up, down)
