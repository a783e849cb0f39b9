"""Tree all-reduce: partial sums travel along a spanning tree to its root, and the exact mean travels back."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import sharding
from ddjax.calls import record_call
from ddjax.mixing.base import compress_messages, compressed_bytes
from ddjax.mixing.compression import Compressor
from ddjax.mixing.layers import declare_layer
from ddjax.mixing.registry import MIXERS, OVER_LINKS, MixerEntry
from ddjax.mixing.tree_sums import sum_toward_root
from ddjax.networks import NetworkRound
from ddjax.networks.relays import Relays, find_relay_paths
from ddjax.types import RELAYED, Mixer, MixerState, PyTree, Traffic

_SUM = RELAYED + "sum"
_MEAN = RELAYED + "mean"


@record_call
def tree(compressor: Compressor | None = None, members: np.ndarray | None = None) -> Mixer:
    """Tree all-reduce: average exactly, with `2 (N − 1)` messages along a shortest-path tree of the graph.

    The first of the `members` is the root. Each device adds the sums of its subtrees to its own `x`, and sends the
    result toward the root. The mean travels back on the same links. If only some devices mix, the others relay
    messages.

    With a compressor, soft decisions are compressed directly, whereas parameters are compressed as their difference
    from the last mean, which all devices know. The compression error is added to the device's next message (error
    feedback: Seide et al., Interspeech 2014; in both directions as in Tang et al., ICML 2019). All devices must start
    with the same parameters. If the compressor is unbiased, most rules of distillation do without error feedback.

    Args:
      compressor: compression of one message; `None` for none.
      members: `[n]` indices of the devices that mix; `None` for all.

    Examples:
      >>> mixer = ddjax.tree()
      >>> mixed, state, sent = mixer.mix(key, x, mixer.init(x, 1), network)
      >>> print(mixed[:, 0], sum(counts.sum() for counts in sent.peer.values()))  # 2 · 3 messages between 4 devices
      [0.75 0.75 0.75 0.75] 6
    """

    def init(x: PyTree, leading: int) -> MixerState:
        return MixerState((x if leading == 1 else None, jax.tree.map(jnp.zeros_like, x)) if compressor else ())

    def mix(key: jax.Array, x: PyTree, state: MixerState, network: NetworkRound):
        paths = find_relay_paths(network.sent, np.arange(network.sent.devices) if members is None else members)
        if compressor:
            last, residual = state.rows
            start = jax.tree.map(jnp.zeros_like, x) if last is None else last
            mean, residual = _compressed_all_reduce(compressor, key, x, (start, residual), paths)
            state = state._replace(rows=(None if last is None else mean, residual))
        else:
            mean = jax.tree.map(lambda leaf: jnp.broadcast_to(leaf.mean(0), leaf.shape), x)
        up = paths.up
        if network.reached is not None and members is None:
            up *= _mark_ancestors(network.reached, paths.parents)[network.sent.pairs()[1]]
        return mean, state, Traffic({_SUM: up, _MEAN: paths.down})

    def message_bytes(x: PyTree, leading: int) -> Traffic:
        size = compressed_bytes(compressor, x)
        return Traffic({_SUM: size, _MEAN: size})

    mixer = Mixer(
        init,
        mix,
        message_bytes,
        name="tree",
        weights="links",
        needs={"fixed_graph", "lossless"},
        traits={"relayed", "compressed"} if compressor else {"relayed"},
        among=lambda members: tree(compressor, members),
    )
    if not compressor:
        return mixer
    return declare_layer(mixer, "compression", lambda _, codec: tree(codec, members), tree(None, members), compressor)


def _mark_ancestors(marked: jax.Array, parents: jax.Array) -> jax.Array:
    """Mark `[N]` the devices whose subtree has a `marked` device; the others need not send their sum, which is 0."""

    def spread(state: tuple[jax.Array, Any]) -> tuple[jax.Array, jax.Array]:
        new = state[0].at[parents].max(state[0])
        return new, (new != state[0]).any()

    return jax.lax.while_loop(lambda state: state[1], spread, (marked, jnp.array(True)))[0]


def _compressed_all_reduce(
    compressor: Compressor, key: jax.Array, x: PyTree, memory: tuple[PyTree, PyTree], paths: Relays
) -> tuple[PyTree, PyTree]:
    """Average `x` over a tree with compressed messages and error feedback.

    Return the approximate mean that the devices decode, and each device's new error-feedback residual, both `[n, …]`.

    Args:
      compressor: compression of one message.
      key: key of the round.
      x: values `[n, …]` of the devices.
      memory: pair of the previous round's mean and each device's error-feedback residual.
      paths: the tree.
    """
    count = len(paths.parents)
    keys = jax.random.split(key, count)
    last, residual = memory
    changes = jax.tree.map(lambda x, last, residual: x - last + residual, x, last, residual)
    sums = sum_toward_root(compressor, keys, changes, paths)
    total = sharding.replicate_stacked(jax.tree.map(lambda leaf: leaf[:1], sums))
    step = compress_messages(compressor, keys[0], jax.tree.map(lambda leaf: leaf / count, total))
    error = jax.tree.map(lambda total, step: total - count * step, total, step)
    residual = jax.tree.map(lambda leaf, error: leaf.at[0].set(error[0]), sums, error)
    return jax.tree.map(jnp.add, last, step), residual


MIXERS.add(
    MixerEntry(
        "tree",
        tree,
        uses=OVER_LINKS,
        contents={_SUM: "sum of {value} of several devices", _MEAN: "mean of {value}"},
        settings={"compressor": "compressor"},
    )
)
