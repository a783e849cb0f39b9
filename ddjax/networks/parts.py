"""Induced subgraphs: a subset of the devices, with the links between them."""

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.networks.faults import FaultyRound
from ddjax.networks.matrices import Dense
from ddjax.networks.network import MixingMatrix, NetworkRound
from ddjax.types import Traffic


def induced_subgraph(network: NetworkRound, members: np.ndarray, stochastic: str = "doubly") -> NetworkRound:
    """Keep only some devices and the links between them.

    A device adds the weights of its removed links to its own weight, so a symmetric matrix stays doubly stochastic, and
    a device without a link keeps its value.

    Args:
      network: graph of one round.
      members: `[n]` indices of the devices to keep.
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

    def keep(matrix: MixingMatrix) -> Dense:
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


def traffic_in_full_graph(messages: Traffic, members: np.ndarray, matrix: MixingMatrix) -> Traffic:
    """Convert message counts on the subgraph of the devices `members` into message counts on the full graph.

    `matrix` is the mixing matrix of the full graph. Devices and links outside the subgraph get the count 0.
    """

    def extend(counts: jax.Array) -> jax.Array:
        full_counts = jnp.zeros([matrix.devices] * counts.ndim, counts.dtype)
        return full_counts.at[np.ix_(*[members] * counts.ndim)].set(counts)

    def by_link(counts: jax.Array) -> jax.Array:
        links = matrix.links()
        return counts if links.ndim == 2 else counts[matrix.endpoints(len(links))]

    full_counts = jax.tree.map(extend, messages)
    return full_counts._replace(peer=jax.tree.map(by_link, full_counts.peer))
