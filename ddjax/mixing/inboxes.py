"""Mixers that apply an aggregation rule to each device's inbox, that is, to the messages that the device receives."""

from collections.abc import Callable
from typing import Any

import jax

from ddjax.backend import sharding
from ddjax.backend.precision import with_full_precision
from ddjax.mixing.base import one_message_per_link, uncompressed_mixer
from ddjax.networks import NetworkRound
from ddjax.stacked import flatten_stacked, unflatten_stacked
from ddjax.types import Mixer, MixerState, PyTree

_MAX_VECTORIZED_SIZE = (
    2**26
)  # largest total size of the inboxes to vectorize; beyond it, devices are processed in sequence


def mixer_from_rule(rule: Callable[[jax.Array, jax.Array], jax.Array], **truths: Any) -> Mixer:
    """Make a stateless mixer from an aggregation rule for one device.

    Args:
      rule: `(values [d, P], weights [d]) → [P]`, the new value of a device. It must not close over a traced array. Row
        0 of `values` is the device's own value, and the other rows are the values of its neighbours. `weights` contains
        the corresponding entries of the mixing matrix. A weight of 0 means that there is no such neighbour, or that its
        message is lost. Each message is flattened into one vector.
      truths: values for the attributes `name`, `weights`, `needs` and `fewest` of the resulting `Mixer`.

    Examples:
      >>> from ddjax.mixing.inboxes import mixer_from_rule
      >>> average = mixer_from_rule(lambda values, weights: weights @ values, name="average")
      >>> mixed, state, sent = average.mix(key, x, average.init(x, 1), network)
      >>> print(mixed[:, 0].round(2))
      [1. 1. 1. 0.]
    """

    def aggregate(flat: jax.Array, senders: jax.Array, weights: jax.Array) -> jax.Array:
        def aggregate_inbox(inbox: tuple[jax.Array, jax.Array]) -> jax.Array:
            return with_full_precision(rule)(flat[inbox[0]], inbox[1])

        if senders.size * flat.shape[1] <= _MAX_VECTORIZED_SIZE:
            return jax.vmap(aggregate_inbox)((senders, weights))
        return jax.lax.map(aggregate_inbox, (senders, weights))

    def mix(key: jax.Array, x: PyTree, state: MixerState, network: NetworkRound):
        flat = mixed = flatten_stacked(x)
        for devices, senders, weights in network.received.inboxes():
            mixed = mixed.at[devices].set(
                sharding.map_device_shards(aggregate, flat, senders, weights), unique_indices=True
            )
        return unflatten_stacked(mixed, x), state, one_message_per_link(network)

    return uncompressed_mixer(mix, traits={"biased", "by_link"}, rule=rule, **truths)
