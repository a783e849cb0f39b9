"""The mixing of compressed predictions.

`encoded` and error feedback keep the mean of the devices' values by adding the whole compression error to the sender's
own value. Predictions are distillation targets at once, so that error would be learned.
"""

import math
from functools import partial

import jax
import jax.numpy as jnp

from ddjax.mixing.base import compress_messages, compressed_bytes
from ddjax.mixing.compression import Compressor, round_to_bits, waive_contraction
from ddjax.mixing.encoded import encoded
from ddjax.mixing.layers import Layer, find_compressor, replace_layer
from ddjax.networks import NetworkRound
from ddjax.stacked import expand_like, select_devices
from ddjax.types import Mixer, MixerState, Traffic

UNBOUNDED = -math.inf, math.inf
# Relative compression error that a mixing step may pass on. The step size is then 0.3 with two bits, and 1 with four.
_LARGEST_NOISE = 0.07
_LARGEST_BIAS = 0.6  # error relative to the deviation from uniform; `sign` has 1, and `top_classes:1` about 0.35
ANSWER_BITS = 8


def adapt_compression(mixer: Mixer, *, keeps_mean: bool, bounds: tuple[float, float] = UNBOUNDED) -> Mixer:
    """Return the mixer in the form that suits predictions `[N, b, K]`; `choco` stays as it is.

    Args:
      mixer: any mixer, with or without a compressor.
      keeps_mean: whether the algorithm relies on mixing to preserve the mean over devices.
      bounds: the range to which a message is clipped before it is compressed.
    """

    def adapt(layer: Layer) -> Mixer:
        (compressor,) = layer.arguments
        variance = compressor.variance
        if variance and not variance(2):  # it is lossless
            return layer.mixer
        if not variance and compressor.is_entrywise:  # `uint8` and `float16` are too fine to need a change
            return layer.mixer
        if "relayed" in layer.inner.traits:  # its messages are sums, which have other bounds
            if keeps_mean or not variance:
                return layer.mixer
            return _drop_error_feedback(layer.wrap(layer.inner, waive_contraction(compressor)), bounds)
        if not variance or (keeps_mean and layer.inner.weights == "column"):  # push-sum would lose mass if damped
            return layer.wrap(layer.inner, _clip_first(compressor, bounds))
        if keeps_mean:
            return _mix_with_damping(layer.inner, waive_contraction(compressor), bounds)
        if "central" in layer.inner.traits:
            return _average_at_server(layer.inner, waive_contraction(compressor), bounds)
        return _average_with_neighbors(layer.inner, compressor, bounds)

    return replace_layer(mixer, "compression", adapt)


def find_unbiased_compressor(mixer: Mixer) -> Compressor | None:
    """Return the compressor that `adapt_compression` would treat as unbiased, if the mixer has one."""
    compressor = find_compressor(mixer)
    return compressor if compressor and compressor.variance else None


def measure_relative_error(compressor: Compressor, shape: tuple[int, ...]) -> jax.Array:
    """Return `‖Q(u) − u‖ / ‖u‖` for a fixed message `u` of this shape, whose entries are uniform in [0, 1]."""
    message_key, key = jax.random.split(jax.random.key(0))
    message = jax.random.uniform(message_key, shape)
    error = compressor.compress(key, message) - message
    return jnp.sqrt(jnp.square(error).sum() / jnp.square(message).sum())


def is_coarser(compressor: Compressor, bits: int, shape: tuple[int, ...]) -> bool:
    """Return whether a compressor has a larger error than `bits:B`, for messages of this shape."""

    def compare() -> jax.Array:
        return measure_relative_error(compressor, shape) > 1.01 * measure_relative_error(round_to_bits(bits), shape)

    return bool(jax.jit(compare)())


def erases_soft_decisions(compressor: Compressor, shape: tuple[int, ...]) -> bool:
    """Return whether a compressor loses much of what tells typical soft decisions `[b, K]` from uniform ones."""

    def measure_loss() -> jax.Array:
        message_key, key = jax.random.split(jax.random.key(0))
        message = jax.nn.softmax(3 * jax.random.normal(message_key, shape))
        return jnp.linalg.norm(compressor.compress(key, message) - message) / jnp.linalg.norm(message - message.mean())

    return bool(jax.jit(measure_loss)() > _LARGEST_BIAS)


def _clip_first(compressor: Compressor, bounds: tuple[float, float]) -> Compressor:
    return Compressor(lambda key, x: compressor.compress(key, jnp.clip(x, *bounds)), compressor.message_bytes)


def _mix_compressed(
    inner: Mixer, compressor: Compressor, key: jax.Array, x: jax.Array, state: MixerState, network: NetworkRound
) -> tuple[jax.Array, jax.Array, MixerState, Traffic]:
    """Return the decoded messages `q`, followed by the results of mixing them."""
    compress_key, mix_key = jax.random.split(key)
    q = compress_messages(compressor, compress_key, x)
    return q, *inner.mix(mix_key, q, state, network)


def _drop_error_feedback(mixer: Mixer, bounds: tuple[float, float]) -> Mixer:
    def mix(key: jax.Array, x: jax.Array, state: MixerState, network: NetworkRound) -> tuple:
        mixed, _, sent = mixer.mix(key, jnp.clip(x, *bounds), mixer.init(x, 2), network)
        return mixed, state, sent

    return mixer._replace(init=lambda x, leading: MixerState(), mix=mix)


def _average_with_neighbors(inner: Mixer, compressor: Compressor, bounds: tuple[float, float]) -> Mixer:
    """Mix as `x_n ← W[n, n] x_n + Σ_{m≠n} W[n, m] q_m`; any other aggregation rule gets only the messages `q`."""
    send = partial(_mix_compressed, inner, _clip_first(compressor, bounds))
    is_weighted_mean = "linear" in inner.traits and inner.weights != "column"

    def mix(key: jax.Array, x: jax.Array, state: MixerState, network: NetworkRound) -> tuple:
        q, mixed, state, sent = send(key, x, state, network)
        if is_weighted_mean:
            mixed += expand_like(network.received.own_weights, x) * (x - q)
        return mixed, state, sent

    return encoded(inner, compressor)._replace(mix=mix)


def _average_at_server(inner: Mixer, compressor: Compressor, bounds: tuple[float, float]) -> Mixer:
    """Answer with the mean of the messages, in at least eight bits, because no average reduces the answer's error."""
    send = partial(_mix_compressed, inner, _clip_first(compressor, bounds))
    uploads = encoded(inner, compressor)

    def mix(key: jax.Array, x: jax.Array, state: MixerState, network: NetworkRound) -> tuple:
        up_key, down_key = jax.random.split(key)
        _, means, state, sent = send(up_key, x, state, network)
        answers = jax.vmap(partial(choose_answer_compressor(compressor, x[0].size).compress, down_key))(means)
        return answers if network.reached is None else select_devices(network.reached, answers, x), state, sent

    def message_bytes(x: jax.Array, leading: int) -> Traffic:
        sizes = uploads.message_bytes(x, leading)
        size = compressed_bytes(choose_answer_compressor(compressor, math.prod(x.shape[1:])), x)
        return sizes._replace(down=dict.fromkeys(sizes.down, size))

    return uploads._replace(mix=mix, message_bytes=message_bytes)


def choose_answer_compressor(compressor: Compressor, size: int) -> Compressor:
    """Return the more precise of an unbiased compressor and `bits:8`, for a message of `size` numbers."""
    fine = round_to_bits(ANSWER_BITS)
    assert compressor.variance
    assert fine.variance
    return compressor if compressor.variance(size) <= fine.variance(size) else fine


def _mix_with_damping(inner: Mixer, compressor: Compressor, bounds: tuple[float, float]) -> Mixer:
    """Mix as `x ← x + γ (inner(q) − q)`, which keeps the mean; the coarser the compressor, the smaller is `γ`."""
    send = partial(_mix_compressed, inner, _clip_first(compressor, bounds))

    def mix(key: jax.Array, x: jax.Array, state: MixerState, network: NetworkRound) -> tuple:
        q, mixed, state, sent = send(key, x, state, network)
        error = measure_relative_error(compressor, x.shape[1:])
        step_size = _LARGEST_NOISE / jnp.maximum(error, _LARGEST_NOISE)
        return x + step_size * (mixed - q), state, sent

    return encoded(inner, compressor)._replace(mix=mix)
