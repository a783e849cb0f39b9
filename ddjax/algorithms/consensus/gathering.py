"""The operations `net.gather` and `net.answer`: the single messages that reach each receiver, and their traffic.

Traffic is counted as rows, masks and further bytes, because single bytes could overflow a round's 32-bit count.
"""

import dataclasses
from typing import Literal

import jax
import jax.numpy as jnp

from ddjax.errors import InputError
from ddjax.mixing.compression import Compressor, waive_contraction
from ddjax.mixing.layers import find_compressor, is_plain_mean
from ddjax.mixing.messages import MASK, ROW, WHOLE, Message, Price, encode_message, price_message
from ddjax.mixing.predictions import ANSWER_BITS, choose_answer_compressor
from ddjax.networks import NetworkRound
from ddjax.networks.network import merge_inboxes
from ddjax.stacked import select_devices
from ddjax.types import Mixer, Traffic, working_dtype

ANSWER = "answer"  # the form of a reply that is counted although the rule does not call `net.answer`


@dataclasses.dataclass(frozen=True)
class SentArray:
    """An array that a rule sends.

    Attributes:
      width: number of values per device and example.
      dtype: name of its type.
      is_gathered: whether it goes through `net.gather` or `net.answer`, and not through `net.mix`.
      rows: whether `all` its rows are sent, a `shared` choice of them, or each device's `own` choice.
      is_answer: whether the server sends it.
    """

    width: int
    dtype: str
    is_gathered: bool = False
    rows: Literal["all", "shared", "own"] = "all"
    is_answer: bool = False

    @property
    def is_exact(self) -> bool:
        """Whether it holds integers or Booleans, which are never compressed."""
        return not jnp.issubdtype(jnp.dtype(self.dtype), jnp.inexact)


def check_gathering(mixer: Mixer, operation: str = "net.gather") -> None:
    """Raise `InputError` if an operation that returns single messages would bypass a part of the mixer."""
    if not is_plain_mean(mixer):
        raise InputError(f"{operation} would bypass the mixer {mixer.name}; use --mixing=average")


def encode_rows(mixer: Mixer, array: SentArray, key: jax.Array, x: jax.Array, send: jax.Array | None) -> jax.Array:
    """Return what receivers decode from the messages `x` `[N, b, w]`, if only the rows `send` `[N, b, 1]` are sent."""
    rows = None if send is None else send[..., 0]
    # With one key, equal answers stay equal.
    return encode_message(_choose_compressor(mixer, array), key, x, rows, shares_key=array.is_answer)[0]


def deliver(
    network: NetworkRound,
    is_central: bool,
    exact: jax.Array,
    decoded: jax.Array,
    send: jax.Array | None,
    inboxes: tuple[jax.Array, jax.Array] | None = None,
) -> tuple[jax.Array, jax.Array]:
    """Return the results of `net.gather`, given the `exact` values and the `decoded` messages `[N, b, w]`.

    `inboxes` are the senders and the weights `[N, d]`; by default, those of the round's matrix.
    """
    is_exact = decoded is exact
    if send is not None:
        exact, decoded = (jnp.where(send, x, jnp.zeros_like(x)) for x in (exact, decoded))
    if is_central:
        reached = _mark_reached(network, len(exact))
        shares = reached[None] / jnp.maximum(reached.sum(), 1)
        values = select_devices(reached, decoded, jnp.zeros_like(decoded))[None]
        has_arrived = None if send is None else send[None]
    else:
        senders, shares = inboxes or merge_inboxes(network.received.inboxes())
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


def describe_messages(mixer: Mixer, array: SentArray, count: int, content: str) -> Traffic:
    """Return the `Message` of each form for a gathered array of `count` rows."""
    is_more_precise = array.is_answer and _choose_compressor(mixer, array) != _find_compressor(mixer)
    sent = _price_rows(mixer, array, count).describe(content, f"bits:{ANSWER_BITS}" if is_more_precise else None)
    if array.is_answer:
        return Traffic(down=sent)
    if "central" not in mixer.traits:
        return Traffic(sent)
    floats = dataclasses.replace(array, dtype=working_dtype().name)
    reply = _price_rows(None, floats, count).describe(content)
    if WHOLE in reply:
        reply = {ANSWER: Message(reply[WHOLE].size, content, ANSWER)}
    return Traffic(up=sent, down=reply)


def count_messages(mixer: Mixer, array: SentArray, network: NetworkRound, send: jax.Array) -> Traffic:
    """Return the numbers of messages that carry the rows `send` `[N, b, 1]` of a gathered array."""
    devices, count, _ = send.shape
    once = jnp.ones(devices, jnp.int32)
    by_sender = _price_rows(mixer, array, count).count_forms(once if array.rows == "all" else send[..., 0])
    if array.is_answer:
        return Traffic(down=by_sender)
    if "central" not in mixer.traits:
        return Traffic({form: network.sent.broadcasts(counts) for form, counts in by_sender.items()})
    if array.rows == "all":
        return Traffic(up=by_sender, down={ANSWER: once})
    arrived = send & _mark_reached(network, devices)[:, None, None]
    reply = {ROW: once * arrived.any(0).sum(dtype=jnp.int32)}
    return Traffic(up=by_sender, down=reply | ({MASK: once} if array.rows == "own" else {}))


def _price_rows(mixer: Mixer | None, array: SentArray, count: int) -> Price:
    compressor = _choose_compressor(mixer, array) if mixer else None
    shape = jax.ShapeDtypeStruct((1, count, array.width), jnp.dtype(array.dtype))
    return price_message(compressor, shape, has_rows=array.rows != "all", sends_mask=array.rows == "own")


def _find_compressor(mixer: Mixer) -> Compressor | None:
    compressor = find_compressor(mixer)
    return waive_contraction(compressor) if compressor else None


def _choose_compressor(mixer: Mixer, array: SentArray) -> Compressor | None:
    compressor = _find_compressor(mixer)
    if compressor and array.is_answer and compressor.variance:
        return choose_answer_compressor(compressor, array.width)
    return compressor


def _mark_reached(network: NetworkRound, devices: int) -> jax.Array:
    return jnp.ones(devices, bool) if network.reached is None else network.reached
