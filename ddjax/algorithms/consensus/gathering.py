"""The operations `net.gather` and `net.answer`: the single messages that reach each receiver, and their traffic."""

import dataclasses
import math
from functools import partial
from typing import Literal

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.errors import InputError
from ddjax.mixing.base import compress_messages
from ddjax.mixing.compression import Compressor, get_variance, identity, is_entrywise, is_for_classes, waive_contraction
from ddjax.mixing.layers import find_compressor, is_plain_mean
from ddjax.mixing.predictions import choose_answer_compressor
from ddjax.networks import NetworkRound
from ddjax.networks.network import merge_inboxes
from ddjax.stacked import select_devices
from ddjax.types import Mixer, Traffic, working_dtype

# Kinds of messages if only some rows are sent. The last has a single byte, and counts what else a compressor sends.
ROW, MASK, EXTRA = "row", "mask of rows", "further byte"
ANSWER = "answer"


@dataclasses.dataclass(frozen=True)
class SentArray:
    """An array that a rule sends.

    Attributes:
      width: number of values per device and example.
      is_gathered: whether it goes through `net.gather` or `net.answer`, and not through `net.mix`.
      rows: whether `all` its rows are sent, a `shared` choice of them, or each device's `own` choice.
      is_answer: whether the server sends it.
      exact_type: name of its type if it holds integers or Booleans, which are never compressed.
    """

    width: int
    is_gathered: bool = False
    rows: Literal["all", "shared", "own"] = "all"
    is_answer: bool = False
    exact_type: str = ""


def check_gathering(mixer: Mixer, array: SentArray) -> None:
    """Raise `InputError` if gathering would bypass a part of the mixer."""
    if not is_plain_mean(mixer):
        raise InputError(f"net.gather would bypass the mixer {mixer.name}; use --mixing=average or --mixing=server")
    compressor = _choose_compressor(mixer, array)
    if array.rows != "all" and not (array.exact_type or is_entrywise(compressor) or is_for_classes(compressor)):
        raise InputError(
            "net.gather cannot leave out rows with this compressor, because it treats a message as a whole; use "
            "bits:B, uint8, float16 or top_classes:K"
        )


def compress_rows(mixer: Mixer, array: SentArray, key: jax.Array, x: jax.Array, send: jax.Array | None) -> jax.Array:
    """Return what receivers decode from the messages `x` `[N, b, w]`, if only the rows `send` `[N, b, 1]` are sent."""
    if array.exact_type or not find_compressor(mixer):
        return x
    if send is not None:  # copies of a row that is sent leave the range of the message as it is
        first_sent = jnp.take_along_axis(x, send.argmax(1, keepdims=True), 1)
        x = jnp.where(send, x, first_sent)
    compressor = _choose_compressor(mixer, array)
    if array.is_answer:  # with one key, equal answers stay equal
        return jax.vmap(partial(compressor.compress, key))(x)
    return compress_messages(compressor, key, x)


def deliver(
    network: NetworkRound, is_central: bool, exact: jax.Array, decoded: jax.Array, send: jax.Array | None
) -> tuple[jax.Array, jax.Array]:
    """Return the results of `net.gather`, given the `exact` values and the `decoded` messages `[N, b, w]`."""
    is_exact = decoded is exact
    if send is not None:
        exact, decoded = (jnp.where(send, x, jnp.zeros_like(x)) for x in (exact, decoded))
    if is_central:
        reached = _mark_reached(network, len(exact))
        shares = reached[None] / jnp.maximum(reached.sum(), 1)
        values = select_devices(reached, decoded, jnp.zeros_like(decoded))[None]
        has_arrived = None if send is None else send[None]
    else:
        senders, shares = merge_inboxes(network.received.inboxes())
        is_own = jnp.arange(senders.shape[1]) == 0
        is_filled = is_own | (shares != 0)
        values = network.received._map_senders(_fill_inboxes, decoded, senders, is_filled)
        if not is_exact:
            values = jnp.where(is_own[:, None, None], exact[:, None], values)
        has_arrived = None if send is None else network.received._map_senders(_fill_inboxes, send, senders, is_filled)
    weights = jnp.broadcast_to(shares[..., None, None].astype(working_dtype()), (*values.shape[:3], 1))
    if has_arrived is None:
        return values, weights
    # Without the barrier, XLA would look up the mask again for each number of a row.
    return values, weights * jax.lax.optimization_barrier(has_arrived)


def _fill_inboxes(x: jax.Array, senders: jax.Array, is_filled: jax.Array) -> jax.Array:
    """Return the rows of `x` that `senders` `[n, d]` names, with zeros in the places that are not filled."""
    with_zeros = jnp.concatenate([x, jnp.zeros_like(x[:1])])
    return with_zeros[jnp.where(is_filled, senders, len(x))]


def size_messages(mixer: Mixer, array: SentArray, count: int) -> Traffic:
    """Return the bytes of each kind of message for a gathered array of `count` rows."""
    compressor = _choose_compressor(mixer, array)
    if array.rows == "all":
        sent = {"value": compressor.message_bytes((count, array.width))}
        answer = {ANSWER: identity().message_bytes((count, array.width))}
    else:
        mask = {MASK: math.ceil(count / 8)} if array.rows == "own" else {}
        row_bytes, extra_bytes = _split_bytes(compressor, array.width, count)
        sent = {ROW: row_bytes} | mask | ({EXTRA: 1} if extra_bytes.any() else {})
        answer = {ROW: identity().message_bytes((1, array.width))} | mask
    if array.is_answer:
        return Traffic(down=sent)
    return Traffic(up=sent, down=answer) if "central" in mixer.traits else Traffic(sent)


def count_messages(mixer: Mixer, array: SentArray, network: NetworkRound, send: jax.Array) -> Traffic:
    """Return the numbers of messages that carry the rows `send` `[N, b, 1]` of a gathered array."""
    devices, count, _ = send.shape
    sizes = size_messages(mixer, array, count)
    rows = send.sum((1, 2), dtype=jnp.int32)
    once = jnp.ones_like(rows)
    by_sender = {ROW: rows}
    if any(EXTRA in kinds for kinds in sizes):
        _, extra_bytes = _split_bytes(_choose_compressor(mixer, array), array.width, count)
        by_sender[EXTRA] = jnp.asarray(extra_bytes, jnp.int32)[rows]
    if array.is_answer:
        return Traffic(down={kind: by_sender.get(kind, once) for kind in sizes.down})
    if "central" not in mixer.traits:
        _, senders = network.sent.pairs()
        return Traffic({kind: network.sent.links() * by_sender.get(kind, once)[senders] for kind in sizes.peer})
    arrived = send & _mark_reached(network, devices)[:, None, None]
    answered = once * arrived.any(0).sum(dtype=jnp.int32)
    up = {kind: by_sender.get(kind, once) for kind in sizes.up}
    return Traffic(up=up, down={kind: answered if kind == ROW else once for kind in sizes.down})


def _choose_compressor(mixer: Mixer, array: SentArray) -> Compressor:
    if array.exact_type:
        return identity()._replace(message_bytes=lambda shape: math.prod(shape) * np.dtype(array.exact_type).itemsize)
    compressor = waive_contraction(find_compressor(mixer) or identity())
    if array.is_answer and get_variance(compressor):
        return choose_answer_compressor(compressor, array.width)
    return compressor


def _mark_reached(network: NetworkRound, devices: int) -> jax.Array:
    return jnp.ones(devices, bool) if network.reached is None else network.reached


def _split_bytes(compressor: Compressor, width: int, count: int) -> tuple[int, np.ndarray]:
    """Return the bytes per row, and the further bytes `[count + 1]` of a message with each number of rows.

    Counting all bytes one by one would overflow the 32 bits of a count.
    """
    rows = np.arange(count + 1)
    sizes = np.array([0, *(compressor.message_bytes((int(number), width)) for number in rows[1:])])
    row_bytes = int((sizes[1:] // rows[1:]).min())
    return row_bytes, sizes - rows * row_bytes
