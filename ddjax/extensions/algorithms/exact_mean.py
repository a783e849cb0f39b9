"""The mean of the messages of a round, which every device must receive even if it has not contributed to it."""

from typing import Any

import jax
import jax.numpy as jnp

from ddjax.backend.exchange import take_rows
from ddjax.errors import InputError
from ddjax.learning.draws import RoundKeys, count_from_fraction
from ddjax.mixing.checks import check_mixing
from ddjax.networks import Faulty, Network
from ddjax.networks.faults import FaultyRound, check_no_training_rates
from ddjax.types import MISSED, Mixer, Traffic

SAME_MEAN = "all devices must receive the same exact mean of every round"


def count_sampled(network: Faulty) -> int:
    """Return how many devices are sampled in a round; with churn or lost messages, fewer take part."""
    return count_from_fraction(network.participation, network.devices)


def average_messages(
    mixer: Mixer, keys: RoundKeys, round: jax.Array, messages: jax.Array, network: Network, missed: Any
) -> tuple[jax.Array, Traffic, Any]:
    """Average the `messages` `[N, b, K]` of the devices that take part; those of the others must be 0.

    Over a tree, the devices that are not sampled stay online, relay sums, and receive the mean. A server keeps the
    means, and sends a device those that it has `missed` `[N]` when the device is next sampled and online. If the link
    fails, these means are lost, and the device neither trains nor answers. A round without answers has no mean.

    Returns:
      The mean `[b, K]`, the numbers of messages, and the new `missed`, which is `None` on a network without faults.
    """

    def mix(messages: jax.Array, links: Any) -> tuple[jax.Array, Traffic]:
        means, _, sent = mixer.mix(keys.mix, messages, mixer.init(messages, 2), links)
        return means[0], sent

    if not isinstance(network, Faulty):
        return *mix(messages, network.at_round(keys.graph, round)), None
    links = network.inner.at_round(keys.graph, round)
    reached = network.at_round(keys.graph, round).reached
    assert reached is not None
    if "relayed" in mixer.traits:
        return *mix(messages * (network.devices / count_sampled(network)), FaultyRound(*links, reached)), missed
    senders = jnp.argsort(~reached)[: count_sampled(network)]
    mean, sent = mix(take_rows(messages, senders), FaultyRound(*links, reached[senders]))
    # `with_faults` drops the messages to non-participating devices, and marks those on failed links as lost.
    answers = reached.astype(jnp.int32)
    down = dict.fromkeys(sent.down, answers) | {MISSED + kind: missed for kind in sent.down}
    return mean, Traffic(up=dict.fromkeys(sent.up, answers), down=down), jnp.where(reached, 0, missed + reached.any())


def size_messages(mixer: Mixer, messages: jax.ShapeDtypeStruct, network: Network) -> Traffic:
    """Return the bytes of each kind of message that `average_messages` counts."""
    sizes = mixer.message_bytes(messages, 2)
    earlier = {MISSED + kind: size for kind, size in sizes.down.items() if isinstance(network, Faulty)}
    return sizes._replace(down={**sizes.down, **earlier})


def check_exact_mean(mixer: Mixer, network: Network, algorithm: str) -> None:
    """Raise `InputError` if some devices could not receive the mean on this network."""
    if isinstance(network, Faulty):
        check_no_training_rates(network)
        if "relayed" in mixer.traits:
            if network.churn or network.message_loss or network.link_rates is not None:
                raise InputError(
                    f"in {algorithm}, {SAME_MEAN}, but a tree breaks if a device is offline or a link fails; use "
                    "--mixing=server"
                )
            network = network.inner
    check_mixing(mixer, network)
