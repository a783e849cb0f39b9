"""Shortest paths along which messages are relayed between a root device and the others."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.networks.network import MixingMatrix


class Relays(NamedTuple):
    """Relay paths between a subset of the devices (the *members*) and the first member (the *root*).

    A member's message travels along a shortest path toward the root until it reaches another member, which is called
    the sender's *parent*. In the opposite direction, a device receives one copy of the root's message and may forward
    it to several other devices.

    Attributes:
      parents: `[n]` the parent of each member, as an index into the list of members; 0 for the root.
      distances: `[n]` number of links between each member and the root.
      up: number of messages toward the root on each link, int32.
      down: number of messages from the root on each link, int32.
    """

    parents: jax.Array
    distances: jax.Array
    up: jax.Array
    down: jax.Array


def find_relay_paths(matrix: MixingMatrix, members: np.ndarray) -> Relays:
    """Find shortest paths in a connected graph between each of the `members` `[n]` and the root, `members[0]`.

    If several neighbours of a device are equally near to the root, the path goes through the one with the smallest
    index.

    Examples:
      >>> import numpy as np
      >>> from ddjax.networks import build_topology
      >>> from ddjax.networks.relays import find_relay_paths
      >>> star = build_topology("star", 4).network.at_round(None, 0).sent
      >>> paths = find_relay_paths(star, np.array([1, 2, 3]))
      >>> print(paths.parents, paths.up[0], paths.down[:, 0])  # device 0 passes two messages on to device 1
      [0 0 0] [0 0 1 1] [0 0 1 1]
    """
    receivers, senders = matrix.pairs()
    linked = matrix.links().astype(bool)
    devices = matrix.devices
    root = members[0]
    member = np.zeros(devices, bool)
    member[members] = True

    def paths(near: jax.Array, far: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Return each device's distance to the root `[N]` and its next hop toward the root `[N]`.

        `near` and `far` hold the two ends of each link. A path to the root crosses a link from `far` to `near`.
        """

        def best(values: jax.Array) -> jax.Array:
            return jax.ops.segment_min(jnp.where(linked, values, devices).ravel(), far.ravel(), devices)

        def relax(state: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
            distance, _ = state
            new = jnp.minimum(distance, best(distance[near] + 1))
            return new, (new != distance).any()

        start = jnp.full(devices, devices, jnp.int32).at[root].set(0)
        distance, _ = jax.lax.while_loop(lambda state: state[1], relax, (start, jnp.array(True)))
        towards = best(jnp.where(distance[near] + 1 == distance[far], near, devices))
        return distance, jnp.where(distance > 0, towards, root)

    def count_relayed(towards: jax.Array) -> jax.Array:
        """Count the messages `[N]` that each device sends toward the root, given each device's next hop `towards`.

        A member sends one message. Any other device forwards all messages that it receives.
        """

        def add(state: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
            counts, _ = state
            passed = jax.ops.segment_sum(counts.at[root].set(0), towards, devices)
            new = jnp.where(member, 1, passed)
            return new, (new != counts).any()

        return jax.lax.while_loop(lambda state: state[1], add, (jnp.asarray(member, jnp.int32), jnp.array(True)))[0]

    distance, upward = paths(receivers, senders)
    _, downward = paths(senders, receivers)
    up = linked & (upward[senders] == receivers) & (senders != root)
    down = linked & (downward[receivers] == senders) & (receivers != root)
    parent = jax.lax.while_loop(
        lambda parent: ~jnp.asarray(member)[parent].all(),
        lambda parent: jnp.where(jnp.asarray(member)[parent], parent, upward[parent]),
        upward,
    )
    places = np.zeros(devices, np.int32)
    places[members] = np.arange(len(members))
    return Relays(
        parents=jnp.asarray(places)[parent][members],
        distances=distance[members],
        up=up * count_relayed(upward)[senders],
        down=down * jnp.minimum(count_relayed(downward), 1)[receivers],
    )
