"""CHOCO-Gossip: each device sends the compressed difference between its value and a public copy of this value."""

from typing import Any

import jax
import jax.numpy as jnp

from ddjax.calls import record_call
from ddjax.errors import check_number
from ddjax.mixing.base import compress_messages, compressed_bytes
from ddjax.mixing.compression import Compressor
from ddjax.mixing.per_layer import sees_shapes
from ddjax.mixing.registry import MIXERS, MixerEntry
from ddjax.networks import NetworkRound
from ddjax.types import Mixer, MixerState, PyTree, Traffic

_HALVING_ROUNDS = 50


@record_call
def choco(compressor: Compressor, step_size: float, initial_step_size: float = 0.0) -> Mixer:
    """CHOCO-Gossip (Koloskova, Stich, Jaggi, ICML 2019, algorithm 1); used in `dsgd`, it gives CHOCO-SGD (algorithm 2).

    Every device has a public copy `x̂_n` of its value, which its neighbours also store. The device sends the compressed
    difference `Q(x_n − x̂_n)`, and the copy becomes `x̂_n ← x̂_n + Q(x_n − x̂_n)`. Then the device updates its value,
    `x_n ← x_n + γ Σ_m W[n, m] (x̂_m − x̂_n)`. The copies are initially zero. All copies of one device's value are
    equal, so the simulation stores only one per device. Convergence has been proved for symmetric `W`.

    A few small factors never build up a whole model. With `low_rank`, or another compressor that gets arrays with their
    shapes, the copies therefore start at the initial model, if all devices have the same one.

    Args:
      compressor: `Q`, the compression of a difference.
      step_size: `γ` in (0, 1]; stronger compression needs a smaller value.
      initial_step_size: `γ₀`; the step size of round `t` is `max(γ, γ₀ / (1 + t/50))`. The paper has `γ₀ = 0`. A step
        size that is unstable in the long run can still bring the models together in the first rounds.

    Raises:
      InputError: `γ` is outside (0, 1], or `γ₀` outside [0, 1].

    Examples:
      >>> mixer = ddjax.choco(compressor, step_size=0.04)
      >>> mixer.message_bytes(jnp.zeros((4, 1000)), 1).peer  # 10 of 1000 numbers, with their indices
      {'difference': 60}
    """
    check_number("choco_step_size", step_size, maximum=1, positive=True)
    check_number("choco_initial_step_size", initial_step_size, maximum=1)
    has_initial_step = isinstance(initial_step_size, jax.Array) or initial_step_size > 0  # a sweep may trace it

    def mix(key: jax.Array, x: PyTree, state: MixerState, network: NetworkRound):
        difference = jax.tree.map(jnp.subtract, x, state.rows)
        copies = jax.tree.map(jnp.add, state.rows, compress_messages(compressor, key, difference))
        step: Any = step_size
        rounds = state.rest
        if has_initial_step:
            step = jnp.maximum(step_size, initial_step_size / (1 + rounds / _HALVING_ROUNDS))
            rounds += 1
        mixed = network.received.product(copies)
        x = jax.tree.map(lambda x, mixed, copy: x + (step * (mixed - copy)).astype(x.dtype), x, mixed, copies)
        return x, MixerState(copies, rounds), Traffic({"difference": network.sent.broadcasts()})

    def init(x: PyTree, leading: int) -> MixerState:
        start = _copy_common_values if sees_shapes(compressor) else _make_zeros
        return MixerState(jax.tree.map(start, x), jnp.int32(0) if has_initial_step else ())

    return Mixer(
        init=init,
        mix=mix,
        message_bytes=lambda x, leading: Traffic({"difference": compressed_bytes(compressor, x)}),
        name="choco",
        needs={"fixed_graph", "lossless", "running"},
        traits=frozenset({"copies"}),
    )


def _make_zeros(leaf: jax.Array) -> jax.Array:
    return jnp.zeros(leaf.shape, leaf.dtype)


def _copy_common_values(leaf: jax.Array) -> jax.Array:
    """Start the public copy of an array at its value if all devices have the same, and so know it; otherwise at 0."""
    return jnp.where((leaf == leaf[:1]).all(), leaf, 0)


MIXERS.add(
    MixerEntry(
        "choco",
        choco,
        contents={"difference": "difference of {value}"},
        settings={
            "compressor": "compressor",
            "step_size": "choco_step_size",
            "initial_step_size": "choco_initial_step_size",
        },
        # One hundredth of the entries is enough for parameters, but too little for soft decisions. The step sizes
        # are for users' copies of this entry; `construction.choco_steps` estimates those of the entry itself.
        usual={
            "parameters": {"compressor": "top_k:0.01", "choco_step_size": 0.04},
            "soft_decisions": {"compressor": "top_k:0.1", "choco_step_size": 0.4},
            "logits": {"compressor": "sign", "choco_step_size": 1.0},
        },
    )
)
