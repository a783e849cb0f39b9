"""Compression of another mixer's messages."""

import jax
import numpy as np

from ddjax.calls import record_call
from ddjax.mixing.base import compress_messages, compressed_bytes
from ddjax.mixing.compression import Compressor
from ddjax.mixing.layers import declare_layer
from ddjax.networks import NetworkRound
from ddjax.stacked import stacked_bytes
from ddjax.types import Mixer, MixerState, PyTree, Traffic


@record_call
def encoded(inner: Mixer, compressor: Compressor) -> Mixer:
    """Compress the messages of another mixer: `x ← inner(q) + x − q`, where `q` is the compressed `x`.

    With a weighted average, the rule becomes `x_n ← x_n + Σ_m W[n, m] (q_m − q_n)`, the compensating rule of Carli,
    Fagnani, Frasca, Zampieri (Automatica 2010). This rule preserves the mean under any compression, because the
    compression error stays with the sender. (By contrast, `choco` sends the error in later messages.) If `inner` uses a
    server, the server's messages to the devices are not compressed. The algorithms that mix predictions adapt this rule
    to their messages, as the manual's page on communication describes.

    Args:
      inner: mixer whose messages are compressed.
      compressor: the compression of one device's message.

    Examples:
      >>> mixer = ddjax.encoded(ddjax.weighted_average(), compressor)
      >>> mixer.message_bytes(jnp.zeros((4, 1000)), 1).peer  # 10 of 1000 numbers, with their indices
      {'value': 60}
    """

    def mix(key: jax.Array, x: PyTree, state: MixerState, network: NetworkRound):
        compress_key, mix_key = jax.random.split(key)
        q = compress_messages(compressor, compress_key, x)
        mixed, state, sent = inner.mix(mix_key, q, state, network)
        return jax.tree.map(lambda mixed, x, q: mixed + (x - q), mixed, x, q), state, sent

    def message_bytes(x: PyTree, leading: int) -> Traffic:
        savings = stacked_bytes(x) - compressed_bytes(compressor, x)
        sizes = inner.message_bytes(x, leading)
        return sizes._replace(
            peer={kind: size - savings for kind, size in sizes.peer.items()},
            up={kind: size - savings for kind, size in sizes.up.items()},
        )

    def among(members: np.ndarray) -> Mixer:
        return encoded(inner.among(members) if inner.among else inner, compressor)

    mixer = inner._replace(mix=mix, message_bytes=message_bytes, among=among, traits={*inner.traits, "compressed"})
    return declare_layer(mixer, "compression", encoded, inner, compressor)
