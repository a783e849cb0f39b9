"""Weighted average over the neighbours."""

import jax

from ddjax.calls import record_call
from ddjax.mixing.base import one_message_per_link, uncompressed_mixer
from ddjax.mixing.registry import MIXERS, ON_GRAPH, MixerEntry
from ddjax.networks import NetworkRound
from ddjax.types import Mixer, MixerState, PyTree


@record_call
def weighted_average() -> Mixer:
    """Average over the neighbours: every device sends `x` to its out-neighbours and sets `x_n ← Σ_m W[n, m] x_m`.

    Examples:
      >>> mixer = ddjax.weighted_average()
      >>> mixed, state, sent = mixer.mix(key, x, mixer.init(x, 1), network)
      >>> print(mixed[:, 0].round(2))  # device 1 has a 3, which it shares with its two neighbours
      [1. 1. 1. 0.]
    """

    def mix(key: jax.Array, x: PyTree, state: MixerState, network: NetworkRound):
        w = network.received  # the mixing matrix, without the links that have failed in this round
        return w.product(x), state, one_message_per_link(network)

    return uncompressed_mixer(mix, name="average", traits={"linear"}, plain_mean=mix)


@record_call
def row_average() -> Mixer:
    """Average over the neighbours as `weighted_average` does, but require only the mixing matrix's rows to sum to 1.

    A device to which the others give more weight counts more in the consensus value. On an undirected graph with
    `row_uniform` weights, a device with `d` neighbours has a weight proportional to `d + 1` in the consensus value.

    Examples:
      >>> star = ddjax.build_topology("star", 4, weights="row_uniform", stochastic="row").network.at_round(key, 0)
      >>> mixer = ddjax.mixing.average.row_average()
      >>> for _ in range(50):
      ...     x, *_ = mixer.mix(key, x, mixer.init(x, 1), star)
      >>> print(*(f"{value:.2f}" for value in x[:, 0]))  # (4·0 + 2·3 + 2·0 + 2·0) / 10
      0.60 0.60 0.60 0.60
    """
    return weighted_average()._replace(name="row_average", weights="row", traits=frozenset({"linear", "biased"}))


MIXERS.add(MixerEntry("average", weighted_average, uses=(*ON_GRAPH, "message_delay")))
MIXERS.add(MixerEntry("row_average", row_average, uses=ON_GRAPH))
