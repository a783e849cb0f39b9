"""Messages between devices and a server: their sizes, and their compression with error feedback."""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from ddjax.backend.exchange import put_rows, take_rows
from ddjax.mixing import Compressor
from ddjax.mixing.base import check_compressible
from ddjax.mixing.compression import require_contraction
from ddjax.mixing.messages import WHOLE, encode_with_feedback, price_message
from ddjax.networks import Faulty
from ddjax.stacked import select_devices, stacked_bytes
from ddjax.types import Problem, PyTree, Traffic

Residuals = tuple[PyTree, ...]


class ServerLink(NamedTuple):
    """Link between each device and a server.

    With a compressor, each device sends the difference between its new value and the value that it received. The server
    sends the difference between its new value and its previous broadcast. With partial participation or a faulty
    network, a device may have missed that broadcast, so the server instead sends its whole value, uncompressed. Both
    directions use error feedback, as in DoubleSqueeze (Tang et al., ICML 2019): the compression error, or residual, is
    added to the next message.

    Attributes:
      compressor: compression of one message; `None` for none.
      partial: whether a device may miss a round.
    """

    compressor: Compressor | None
    partial: bool

    def up(
        self,
        key: jax.Array,
        last: PyTree,
        x: PyTree,
        lost: Residuals,
        ids: jax.Array | slice,
        reached: jax.Array | None,
    ) -> tuple[PyTree, Residuals]:
        """Send `x` `[m, …]` from the devices `ids` to the server; a compressor is applied to the difference `x − last`.

        Return `x` as the server reconstructs it, and the updated error-feedback residuals `lost`.
        """
        if not self.compressor:
            return x, lost
        devices, server = lost
        before = take_rows(devices, ids)
        sent, after, _ = encode_with_feedback(self.compressor, key, jax.tree.map(jnp.subtract, x, last), before)
        if reached is not None:
            after = select_devices(reached[ids], after, before)
        devices = put_rows(devices, ids, after)
        return jax.tree.map(jnp.add, last, sent), (devices, server)

    def down(self, key: jax.Array, last: PyTree, x: PyTree, lost: Residuals) -> tuple[PyTree, Residuals]:
        """Send `x`, which has no device axis, from the server to the devices.

        With a compressor and full participation, the message is the compressed difference `x − last`. Return `x` as the
        devices reconstruct it, and the updated error-feedback residuals `lost`.
        """
        if not self.compressor or self.partial:
            return x, lost
        devices, server = lost
        change = jax.tree.map(lambda x, last: (x - last)[None], x, last)
        sent, server, _ = encode_with_feedback(self.compressor, jax.random.fold_in(key, 1), change, server)
        return jax.tree.map(lambda last, sent: last + sent[0], last, sent), (devices, server)

    def message_bytes(self, kind: str, x: PyTree) -> Traffic:
        """Return the size in bytes of one upload and of one download, under the message name `kind`.

        A message contains one device's slice of `x` `[N, …]`.
        """
        if self.compressor:
            check_compressible(x)
        size = price_message(self.compressor, x).sizes[WHOLE]
        return Traffic(up={kind: size}, down={kind: stacked_bytes(x) if self.partial else size})


def server_link(compressor: Compressor | None, problem: Problem, taking: int) -> ServerLink:
    """Make the `ServerLink` for a problem; `taking` is the number of devices that the server draws in a round."""
    compressor = require_contraction(compressor)
    return ServerLink(compressor, taking < len(problem.private_indices) or isinstance(problem.network, Faulty))


def init_residuals(compressor: Compressor | None, x: PyTree, size: int) -> Residuals:
    """Return the initial error-feedback residuals, all zero, of `size` devices and of the server.

    `x` has the shape of one message, without a device axis. Without a compressor, the result is empty.
    """
    return tuple(
        jax.tree.map(lambda leaf, count=count: jnp.zeros((count, *leaf.shape), leaf.dtype), x)
        for count in (size, 1)
        if compressor
    )
