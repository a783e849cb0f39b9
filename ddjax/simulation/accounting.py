"""Communication cost, from exact message counts. Bytes are Python integers, so they cannot overflow."""

import itertools
import operator
from collections.abc import Callable, Iterator
from functools import reduce
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.errors import InputError
from ddjax.learning import round_keys
from ddjax.networks import Network
from ddjax.types import Traffic

# Prefix of the message kinds that count messages which were sent but did not arrive.
LOST = "lost "


class Bytes(NamedTuple):
    """Bytes that were communicated.

    Attributes:
      sent: bytes that each device sent, to other devices or to the server; `N` integers.
      received: bytes that each device received, without lost messages; `N` integers.
      server: bytes that the server sent.
      busiest_link: bytes on the directed link with the most traffic. Each device's uplink to the server and its
        downlink also count as links. `None` on a redrawn graph of more than 512 devices.
    """

    sent: tuple[int, ...]
    received: tuple[int, ...]
    server: int
    busiest_link: int | None

    @property
    def total(self) -> int:
        """Bytes sent by all devices and the server."""
        return sum(self.sent) + self.server


def check_message_kinds(messages: Traffic, message_bytes: Traffic) -> None:
    """Raise `InputError` if `messages` counts a type of message whose size is missing from `message_bytes`."""
    for direction, counts in messages._asdict().items():
        sizes = getattr(message_bytes, direction)
        if unknown := sorted(counts.keys() - sizes.keys()):
            raise InputError(
                f"a round counts messages of the kind {unknown[0]!r}, but message_bytes has no size for them; it has "
                f"sizes for: {', '.join(sizes) or 'none'}"
            )


def tally_messages(messages: Traffic, network: Network, key: jax.Array, round: jax.Array) -> Traffic:
    """Return the counts of the round with this `key` in the form that is added over rounds; see `Network.tally`."""
    if not messages.peer:
        return messages
    return messages._replace(peer=network.tally(messages.peer, round_keys(key).graph, round))


def add_counts(totals: Traffic, carried: Traffic, messages: Traffic) -> tuple[Traffic, Traffic]:
    """Add a round's `messages` to counts of two words, because 32 bits can overflow between two evaluations."""

    def add_carries(carry: jax.Array, total: jax.Array, count: jax.Array) -> jax.Array:
        high, low = _split_words(jnp.asarray(count, total.dtype))
        overflow, _ = _split_words(total + low)
        return carry + (high + overflow).astype(carry.dtype)

    def add_rest(total: jax.Array, count: jax.Array) -> jax.Array:
        _, low = _split_words(jnp.asarray(count, total.dtype))
        return _split_words(total + low)[1]

    return jax.tree.map(add_rest, totals, messages), jax.tree.map(add_carries, carried, totals, messages)


def _split_words(counts: jax.Array) -> tuple[jax.Array, jax.Array]:
    limit = find_count_limit(counts)
    if counts.dtype.kind == "f":
        return jnp.divmod(counts, limit)
    # Division would cost several times as much, for each link in each round.
    return counts >> (limit.bit_length() - 1), counts & (limit - 1)


def find_count_limit(counts: Any) -> int:
    """Return the unit of the second word of counts; the sum of two smaller counts is exact in their dtype."""
    return 2**23 if counts.dtype.kind == "f" else 2**30


def as_counts(messages: Traffic, carried: Traffic | None = None) -> Traffic:
    """Copy message counts to the host as int64; raise `InputError` unless they are whole and not negative."""

    def to_integers(counts: Any, carry: Any) -> np.ndarray:
        counts = np.asarray(counts)
        if counts.dtype.kind == "f" and (fractions := counts[counts % 1 != 0]).size:
            raise InputError(
                f"messages must be counted in whole numbers, but a mixer or algorithm says {fractions[0]:g}"
            )
        counts = counts.astype(np.int64) + find_count_limit(counts) * np.asarray(carry, np.int64)
        if (counts < 0).any():
            raise InputError("a count of messages is negative; a round can count at most 2³¹ − 1 on each link")
        return counts

    return jax.tree.map(to_integers, messages, carried or jax.tree.map(lambda counts: 0, messages))


def count_bytes(messages: Traffic, message_bytes: Traffic, network: Network) -> Bytes:
    """Convert message counts into the numbers of bytes sent and received.

    Args:
      messages: counts as integer NumPy arrays.
      message_bytes: bytes of one message of each kind, in the same structure.
      network: topology over whose links the messages between devices are counted.
    """
    zeros = np.zeros(network.devices, object)

    def total(
        direction: str, by_device: Callable[[np.ndarray], np.ndarray] = np.asarray, prefix: str = ""
    ) -> np.ndarray:
        counts = getattr(messages, direction)
        sizes = getattr(message_bytes, direction)
        kinds = [kind for kind in counts if kind.startswith(prefix)]
        # Python integers neither overflow nor round.
        return sum((by_device(counts[kind]).astype(object) * sizes[kind] for kind in kinds), zeros)

    def busiest(direction: str) -> int:
        counts = getattr(messages, direction)
        sizes = getattr(message_bytes, direction)
        if not counts:
            return 0
        used = sum(counts.values()) > 0
        links = reduce(operator.add, [counts[kind][used].astype(object) * sizes[kind] for kind in counts])
        return max(links, default=0)

    knows_links = network.counts_links or not messages.peer
    up = total("up")
    down = total("down")
    missed = total("down", prefix=LOST) + total("peer", network.received_by_device, LOST)
    return Bytes(
        sent=tuple(map(int, up + total("peer", network.sent_by_device))),
        received=tuple(map(int, down + total("peer", network.received_by_device) - missed)),
        server=int(down.sum()),
        busiest_link=max(map(busiest, ("peer", "up", "down"))) if knows_links else None,
    )


def traffic_by_link(messages: Traffic, message_bytes: Traffic, network: Network) -> Iterator[dict[str, str | int]]:
    """Yield one table row for each directed link and each type of message that was sent over it.

    A row holds the sender, the receiver, the type, the number of messages and their bytes. The server appears as
    `"server"`. On a complete or redrawn graph of more than 512 devices, a row may have the receiver `"all"`, and count
    all messages of its sender. The arguments are those of `count_bytes`.
    """
    for direction, kinds in messages._asdict().items():
        for kind, counts in kinds.items():
            ends: Any
            if direction == "peer":
                *ends, numbers = network.list_traffic(counts)
            else:
                (devices,) = np.nonzero(counts)
                numbers = counts[devices]
                server = itertools.repeat("server")
                ends = {"up": (server, devices), "down": (devices, server)}[direction]
            size = getattr(message_bytes, direction)[kind]
            for receiver, sender, number in zip(*ends, numbers.tolist(), strict=False):
                yield {
                    "sender": str(sender),
                    "receiver": str(receiver),
                    "kind": kind,
                    "messages": number,
                    "bytes": number * size,
                }
