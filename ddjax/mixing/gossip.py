"""Gossip: each device sends its value to one neighbour."""

import jax
import jax.numpy as jnp

from ddjax.calls import record_call
from ddjax.mixing.base import uncompressed_mixer
from ddjax.mixing.registry import MIXERS, MixerEntry
from ddjax.networks import NetworkRound
from ddjax.types import Mixer, MixerState, PyTree, Traffic


@record_call
def gossip() -> Mixer:
    """Push `x` to a uniformly drawn out-neighbour; every device averages its own value and the values that it receives.

    Gossip learning (Hegedűs, Danner, Jelasity, DAIS 2019) merges models in this way if they have the same age, that is,
    the same amount of training. Soft decisions always have the same age, because in each round all devices update them
    on the same reference examples. A device merges all the messages of a round together instead of one after another.
    The mixer uses the links of the graph, but not the weights of the mixing matrix. It preserves the mean over devices
    only in expectation, and only on regular graphs.
    """

    def mix(key: jax.Array, x: PyTree, state: MixerState, network: NetworkRound):
        messages = network.sent.pushes(network.sent.push_targets(key))
        uniform = network.received.weighted(jnp.ones(network.sent.devices), network.delivered(messages))
        return uniform.product(x), state, Traffic({"value": messages})

    return uncompressed_mixer(mix, name="gossip", weights="row", traits={"biased", "damped"})


MIXERS.add(MixerEntry("gossip", gossip))
