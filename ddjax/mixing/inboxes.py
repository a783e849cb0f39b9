"""Mixers that apply an aggregation rule to each device's inbox, that is, to the messages that the device receives."""

from collections.abc import Callable
from typing import Any

import jax

from ddjax.backend.plan import current_plan
from ddjax.backend.precision import with_full_precision
from ddjax.calls import record_call
from ddjax.mixing.base import one_message_per_link, uncompressed_mixer
from ddjax.networks import NetworkRound
from ddjax.stacked import flatten_stacked, unflatten_stacked
from ddjax.types import Mixer, MixerState, PyTree


def apply_rule(rule: Callable, values: jax.Array, weights: jax.Array) -> jax.Array:
    """Call an aggregation rule between barriers; XLA would otherwise compute a value again wherever it is used."""
    values, weights = jax.lax.optimization_barrier((values, weights))
    return jax.lax.optimization_barrier(with_full_precision(rule)(values, weights))


@record_call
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
            return apply_rule(rule, flat[inbox[0]], inbox[1])

        limit = current_plan().hardware.inbox_values
        fitting = min(len(senders), max(1, limit // (senders.shape[1] * flat.shape[1])))
        # A remainder would need its own compiled copy of the rule.
        size = max(size for size in range(1, fitting + 1) if len(senders) % size == 0)
        return jax.lax.map(aggregate_inbox, (senders, weights), batch_size=size if size > 1 else None)

    def mix(key: jax.Array, x: PyTree, state: MixerState, network: NetworkRound):
        mixed = network.received._map_inboxes(aggregate, flatten_stacked(x))
        return unflatten_stacked(mixed, x), state, one_message_per_link(network)

    return uncompressed_mixer(mix, traits={"biased", "by_link"}, rule=rule, **truths)
