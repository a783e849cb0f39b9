"""Functions that several mixers use."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.backend import sharding
from ddjax.backend.precision import with_full_precision
from ddjax.calls import record_call
from ddjax.errors import InputError
from ddjax.mixing.compression import Compressor
from ddjax.mixing.layers import declare_layer
from ddjax.mixing.per_layer import list_layer_shapes
from ddjax.networks import NetworkRound
from ddjax.stacked import fill_missing, flatten_stacked, stacked_bytes, unflatten_stacked, without_statistics
from ddjax.types import Mixer, MixerState, PyTree, Traffic


@record_call
def uncompressed_mixer(mix: Callable, init: Callable = lambda x, leading: MixerState(), **truths: Any) -> Mixer:
    """Make a mixer whose messages are the devices' values `x`, without compression.

    Args:
      mix: function that mixes the values in one round; see `Mixer.mix`.
      init: function that creates the mixer's state; see `Mixer.init`. By default the mixer has no state.
      truths: other attributes of the `Mixer`.
    """
    return Mixer(init, mix, lambda x, leading: Traffic({"value": stacked_bytes(x)}), **truths)


def mix_in_full_precision(mixer: Mixer) -> Mixer:
    """Return a mixer whose matrix multiplications ignore a lower precision of training."""
    precise = mixer._replace(mix=with_full_precision(jax.named_scope("mixing")(mixer.mix)))
    if restrict := mixer.among:
        precise = precise._replace(among=lambda members: mix_in_full_precision(restrict(members)))
    return declare_layer(precise, "precision", mix_in_full_precision, mixer)


def one_message_per_link(network: NetworkRound) -> Traffic:
    """Return the traffic of a round in which each link of the graph carries one message with the sender's value."""
    return Traffic({"value": network.sent.broadcasts()})


def payload_shape(x: PyTree) -> tuple[int, ...]:
    """Return the shape of one device's message as a compressor sees it, given the values `x` of all devices.

    Running statistics, as in BatchNorm, are left out, because they are not compressed.
    """
    leaves = jax.tree.leaves(without_statistics(x))
    return leaves[0].shape[1:] if len(leaves) == 1 else (sum(math.prod(leaf.shape[1:]) for leaf in leaves),)


def compressed_bytes(compressor: Compressor | None, x: PyTree) -> int:
    """Return the size in bytes of one device's compressed message, given the values `x` `[N, …]` of all devices.

    If `compressor` is `None`, return the uncompressed size.
    """
    if not compressor:
        return stacked_bytes(x)
    statistics = stacked_bytes(x) - stacked_bytes(without_statistics(x))
    return sum(map(compressor.message_bytes, list_compressed_shapes(compressor, x))) + statistics


def compute_variance(compressor: Compressor, x: PyTree) -> float | None:
    """Return `ω` of an unbiased compressor for the values `x` `[N, …]`; `None` for any other compressor."""
    if not (variance := compressor.variance):
        return None
    return max(variance(math.prod(shape)) for shape in list_compressed_shapes(compressor, x))


def list_compressed_shapes(compressor: Compressor, x: PyTree) -> list[tuple[int, ...]]:
    """Return the shapes of the arrays that a compressor gets from one device, given the values `x` of all devices."""
    view = compressor.view
    return list_layer_shapes(view, without_statistics(x)) if view else [payload_shape(x)]


def check_compressible(x: PyTree) -> None:
    """Raise `InputError` if a compressor would have no effect on the messages `x`."""
    if not jax.tree.leaves(without_statistics(x)):
        raise InputError("the messages hold only running statistics, which are never compressed; remove the compressor")


def compress_messages(compressor: Compressor, key: jax.Array, x: PyTree, *, shares_key: bool = False) -> PyTree:
    """Compress the message of each device, with a separate random key unless it `shares_key`.

    If a message has several arrays, they are concatenated and compressed as one vector, except with `per_layer`.
    Running statistics, as in BatchNorm, are sent exactly, because a compression error can make a variance negative.

    Raises:
      InputError: the message holds only running statistics.
    """
    check_compressible(x)
    lossy = without_statistics(x)
    leaves = jax.tree.leaves(lossy)
    devices = leaves[0].shape[0]
    if shares_key:
        keys = jnp.broadcast_to(key, (devices, *key.shape))
    else:
        keys = jax.vmap(partial(jax.random.fold_in, key))(jnp.arange(devices))
    compress_all = jax.vmap(with_full_precision(compressor.compress))

    def compress(_: tuple, keys: jax.Array, lossy: PyTree) -> PyTree:
        if compressor.view:
            return _compress_layers(compress_all, list_compressed_shapes(compressor, lossy), keys, lossy)
        if len(leaves) == 1:
            return jax.tree.map(partial(compress_all, keys), lossy)
        return unflatten_stacked(compress_all(keys, flatten_stacked(lossy)), lossy)

    if devices == 1:  # a server's message, which every shard needs
        return fill_missing(compress((), keys, lossy), x)
    decoded = sharding.map_device_shards(compress, (), keys, lossy)
    # Without the barrier, XLA decodes a message again for each of its receivers.
    return fill_missing(jax.lax.optimization_barrier(decoded), x)


def _compress_layers(compress_all: Callable, shapes: list[tuple[int, ...]], keys: jax.Array, x: PyTree) -> PyTree:
    """Apply `compress_all(keys, array)` to each array of `x` `[N, …]`, which it gets in its entry of `shapes`."""
    leaves, structure = jax.tree.flatten(x)
    decoded = []
    for number, (leaf, shape) in enumerate(zip(leaves, shapes, strict=True)):
        # The first array keeps the key, so `per_layer` leaves the result for a single array as it is.
        layer_keys = jax.vmap(partial(jax.random.fold_in, data=number))(keys) if number else keys
        decoded.append(compress_all(layer_keys, leaf.reshape(len(leaf), *shape)).reshape(leaf.shape))
    return jax.tree.unflatten(structure, decoded)


def compress_with_error_feedback(
    compressor: Compressor, key: jax.Array, x: PyTree, lost: PyTree, *, shares_key: bool = False
) -> tuple[PyTree, PyTree]:
    """Compress `x` plus the residual `lost`, both `[N, …]`; return the decoded message and the new residual."""
    total = jax.tree.map(jnp.add, x, lost)
    sent = compress_messages(compressor, key, total, shares_key=shares_key)
    return sent, jax.tree.map(jnp.subtract, total, sent)


def renew_rows(mixer: Mixer, x: jax.Array, rest: PyTree) -> MixerState:
    """Return a mixer's state for values `[N, b, K]` on new inputs; `rest` is its state that belongs to no input."""
    return MixerState(x if "compares" in mixer.traits else mixer.init(x, 2).rows, rest)
