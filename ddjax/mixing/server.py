"""Averaging at a server."""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.backend import sharding
from ddjax.calls import read_signature, record_call
from ddjax.mixing.base import compress_with_error_feedback, compressed_bytes
from ddjax.mixing.byzantine import Attack, apply_attack
from ddjax.mixing.compression import Compressor
from ddjax.mixing.inboxes import apply_rule
from ddjax.mixing.layers import declare_layer
from ddjax.mixing.registry import MIXERS, MixerEntry
from ddjax.networks import NetworkRound
from ddjax.stacked import add, expand_like, flatten_stacked, select_devices, subtract, unflatten_stacked
from ddjax.types import Mixer, MixerState, PyTree, Traffic


@record_call
def server(compressor: Compressor | None = None) -> Mixer:
    """Average at a server: all devices send `x`, and the server sends back the mean.

    The result equals mixing with a matrix whose entries are all `1 / N`. The graph is not used. A device that the
    server does not reach keeps its value.

    With a compressor, soft decisions are compressed directly, whereas parameters are compressed as their difference
    from the last mean that the device received. Both directions use error feedback, as in DoubleSqueeze (Tang et al.,
    ICML 2019): the compression error is added to the next message. All devices must start with the same parameters.
    If the compressor is unbiased, distillation sends its soft decisions without error feedback.

    Args:
      compressor: compression of one message; `None` for none.

    Examples:
      >>> mixer = ddjax.server()
      >>> mixed, state, sent = mixer.mix(key, x, mixer.init(x, 1), network)
      >>> print(mixed[:, 0].round(2))
      [0.75 0.75 0.75 0.75]
    """

    def init(x: PyTree, leading: int) -> MixerState:
        zeros = jax.tree.map(jnp.zeros_like, x)
        return MixerState((x if leading == 1 else None, zeros, zeros) if compressor else ())

    def mix(key: jax.Array, x: PyTree, state: MixerState, network: NetworkRound):
        def average(x: PyTree) -> PyTree:
            return jax.tree.map(lambda leaf: jnp.broadcast_to(server_mean(leaf, network.reached), leaf.shape), x)

        if compressor:
            last_mean, residual, server_residual = state.rows
            last = jax.tree.map(jnp.zeros_like, x) if last_mean is None else last_mean
            up_key, down_key = jax.random.split(key)
            sent, residual = compress_with_error_feedback(
                compressor, up_key, jax.tree.map(jnp.subtract, x, last), residual
            )
            answer = jax.tree.map(jnp.subtract, average(jax.tree.map(jnp.add, last, sent)), last)
            if last_mean is not None:
                # If the last means differ, `answer` already corrects that; a residual per device would do so again.
                first = jax.tree.map(lambda leaf: leaf[:1], server_residual)
                server_residual = add(first, average(subtract(server_residual, first)))  # exact if all are equal
            answer, server_residual = compress_with_error_feedback(compressor, down_key, answer, server_residual)
            mean = jax.tree.map(jnp.add, last, answer)
            rows = None if last_mean is None else mean, residual, server_residual
            if network.reached is not None:
                rows = select_devices(network.reached, rows, state.rows)
            state = state._replace(rows=rows)
        else:
            mean = average(x)
        if network.reached is not None:
            mean = select_devices(network.reached, mean, x)
        messages = jnp.ones(jax.tree.leaves(x)[0].shape[0], jnp.int32)
        return mean, state, Traffic(up={"value": messages}, down={"mean": messages})

    def message_bytes(x: PyTree, leading: int) -> Traffic:
        size = compressed_bytes(compressor, x)
        return Traffic(up={"value": size}, down={"mean": size})

    traits = {"central", "compressed"} if compressor else {"central"}
    mixer = Mixer(init, mix, message_bytes, name="server", weights="links", traits=traits)
    if not compressor:
        return mixer._replace(plain_mean=mix)
    return declare_layer(mixer, "compression", lambda _, codec: server(codec), server(), compressor)


def server_mean(x: jax.Array, reached: jax.Array | None) -> jax.Array:
    """Average the rows of `x` `[N, …]` of the devices that a server reaches; 0 if it reaches none.

    Args:
      x: a value of each device.
      reached: `[N]` bool, the devices that the server reaches; `None` for all.
    """
    if reached is None:
        return x.mean(0)
    return jnp.where(expand_like(reached, x), x, 0).sum(0) / jnp.maximum(reached.sum(), 1)


def make_server_receiver(
    lie: Attack | None, byzantine: jax.Array | None, rule: Callable | None
) -> Callable[..., PyTree]:
    """Make the function that applies an attack and a robust aggregation rule to the messages that a server receives.

    The function is stored as `Population.heard`, and has the signature
    `(key, round, x, reached, senders=slice(None), starts=None) → x`. Its argument `x` contains the messages `[m, …]`
    that the devices `senders` would send if all were honest, and `reached` `[N]` marks the devices that the server
    reaches (`None` for all). `starts` is as in `byzantine.apply_attack`. The server then averages the returned
    messages.

    Args:
      lie: the attack, as in `byzantine.AttackEntry`.
      byzantine: `[N]` bool, the Byzantine devices. If `byzantine` or `lie` is `None`, all devices are honest.
      rule: robust aggregation rule, with the signature that `inboxes.mixer_from_rule` describes. Every message is
        replaced by the rule's result, so that the server's average equals this result. `None` for no rule.
    """
    return _Receiver(lie, byzantine, rule)


@dataclasses.dataclass(frozen=True, eq=False)
class _Receiver:
    attack: Attack | None
    byzantine: jax.Array | None
    rule: Callable | None

    def __call__(
        self,
        key: jax.Array,
        round: jax.Array,
        x: PyTree,
        reached: jax.Array | None,
        senders: Any = slice(None),
        starts: PyTree = None,
    ) -> PyTree:
        if self.attack and (byzantine := self.byzantine) is not None:
            x = apply_attack(self.attack, byzantine[senders], jax.random.fold_in(key, len(byzantine)), x, round, starts)
        if self.rule is None:
            return x
        # XLA then divides any rule by coordinate, and exchanges only sums over coordinates, such as norms.
        values = sharding.shard_by_column(sharding.shard_by_device(flatten_stacked(x)))
        arrived = jnp.ones(len(values), bool)
        if reached is not None:
            arrived = sharding.replicate_stacked(reached[senders])
            order = jnp.argsort(~arrived)  # a rule assumes that the first value has arrived
            values = values[order]
            arrived = arrived[order]
        aggregate = sharding.replicate_stacked(apply_rule(self.rule, values, arrived))
        return sharding.shard_by_device(unflatten_stacked(jnp.broadcast_to(aggregate, values.shape), x))


def split_receiver(heard: Callable[..., PyTree]) -> tuple[Callable[..., PyTree], Callable[..., PyTree] | None]:
    """Split `Population.heard` into two such functions: the attack, and the robust rule (`None` without a rule)."""
    if not (isinstance(heard, _Receiver) and heard.rule):
        return heard, None
    return dataclasses.replace(heard, rule=None), dataclasses.replace(heard, attack=None)


def hear_updates(heard: Callable[..., PyTree], *arguments: Any, starts: PyTree) -> PyTree:
    """Call the function `heard` (see `Population.heard`) on the devices' locally trained parameters.

    `starts` holds the parameters from which the devices started their training. It is passed to `heard` only if that
    function has a parameter named `starts`.
    """
    return heard(*arguments, **{"starts": starts} if "starts" in read_signature(heard).parameters else {})


MIXERS.add(
    MixerEntry(
        "server",
        server,
        uses=(),
        contents={"value": "{value}", "mean": "the mean of {value}"},
        settings={"compressor": "compressor"},
    )
)
