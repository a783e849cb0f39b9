"""Delayed (stale) messages."""

import jax
import jax.numpy as jnp

from ddjax.calls import record_call
from ddjax.errors import InputError, check_number
from ddjax.mixing.layers import declare_layer
from ddjax.networks import NetworkRound
from ddjax.stacked import expand_like
from ddjax.types import Mixer, MixerState, PyTree


@record_call
def delayed(inner: Mixer, delay: int) -> Mixer:
    """Let the messages of another mixer arrive late: `x_n ← W[n, n] x_n + Σ_{m≠n} W[n, m] x_m^{t − d_m}`.

    In each round `t`, a delay `d_m` is drawn uniformly from `0 … delay` for each device `m`. The neighbours of `m`
    receive the value that `m` had `d_m` rounds ago, or its initial value if `t < d_m`. In distillation, a device's
    value for a reference example changes only in rounds whose minibatch contains that example, so a delayed message is
    often still up to date. Mixing does not preserve the mean over devices. The mixer's state stores the last `delay`
    values of `x`.

    Args:
      inner: mixer that multiplies by a matrix whose rows sum to 1, such as `weighted_average()`.
      delay: longest delay, in rounds.

    Raises:
      InputError: the delay is below 1, or `inner` is not a weighted average.

    Examples:
      >>> mixer = ddjax.mixing.delayed.delayed(ddjax.weighted_average(), delay=1)
      >>> mixed, state, sent = mixer.mix(key, x, mixer.init(x, 1), network)
      >>> mixed, state, sent = mixer.mix(jax.random.key(1), 2 * x, state, network)
      >>> print(mixed[:, 0].round(2))  # device 1 has a 6, but its neighbours receive the 3 of the first round
      [1. 2. 1. 0.]
    """
    check_number("message_delay", delay, 1)
    if "linear" not in inner.traits or inner.weights == "column":
        raise InputError(f"message_delay needs a weighted average, but the mixer is {inner.name}")

    def init(x: PyTree, leading: int) -> MixerState:
        rows, rest = inner.init(x, leading)
        shape = jax.tree.leaves(x)[0].shape[:leading]
        values = jax.tree.map(lambda leaf: jnp.zeros((*shape, delay, *leaf.shape[leading:]), leaf.dtype), x)
        return MixerState((rows, values, jnp.full((*shape, delay), -1, jnp.int32)), (rest, jnp.int32(0)))

    def mix(key: jax.Array, x: PyTree, state: MixerState, network: NetworkRound):
        # `values` are the last values that were mixed, newest first, and `rounds` the rounds in which they were mixed.
        (rows, values, rounds), (rest, round) = state
        delay_key, mix_key = jax.random.split(key)
        delays = jax.random.randint(delay_key, rounds.shape[:1], 0, delay + 1, jnp.int32)
        age = (rounds >= expand_like(jnp.maximum(round - delays, 0), rounds)).sum(-1, keepdims=True)
        axis = rounds.ndim - 1

        def prepend(x: jax.Array, values: jax.Array) -> jax.Array:
            return jnp.concatenate([jnp.expand_dims(x, axis), values], axis)

        values = jax.tree.map(prepend, x, values)
        stale = jax.tree.map(lambda leaf: jnp.take_along_axis(leaf, expand_like(age, leaf), axis).squeeze(axis), values)
        mixed, (rows, rest), sent = inner.mix(mix_key, stale, MixerState(rows, rest), network)
        own_weights = network.received.own_weights
        mixed = jax.tree.map(lambda mixed, x, stale: mixed + expand_like(own_weights, x) * (x - stale), mixed, x, stale)
        newest = jax.tree.map(lambda leaf: jax.lax.slice_in_dim(leaf, 0, delay, axis=axis), values)
        rounds = jnp.concatenate([jnp.full((*rounds.shape[:-1], 1), round), rounds[..., :-1]], -1)
        return mixed, MixerState((rows, newest, rounds), (rest, round + 1)), sent

    name = f"{inner.name} with message_delay"
    needs = {*inner.needs, "running"}
    traits = {*inner.traits, "biased", "late"}
    mixer = inner._replace(init=init, mix=mix, name=name, needs=needs, traits=traits)
    return declare_layer(mixer, "delay", delayed, inner, delay)
