"""Coordinate-wise trimmed mean, a robust aggregation rule."""

from functools import partial

import jax
import jax.numpy as jnp

from ddjax.backend import sharding
from ddjax.calls import record_call
from ddjax.mixing.inboxes import mixer_from_rule
from ddjax.mixing.order_statistics import sum_ranks
from ddjax.mixing.registry import MIXERS, MixerEntry
from ddjax.registry import Argument, integer_in_range
from ddjax.types import Mixer


@record_call
def trimmed_mean(trimmed: int) -> Mixer:
    """Take the coordinate-wise trimmed mean (Yin et al., ICML 2018), which tolerates `trimmed` Byzantine neighbours.

    In each coordinate, a device sorts its own value together with the values that it receives. It drops the `trimmed`
    largest and the `trimmed` smallest values, and averages the rest with equal weights. Algorithms refuse a graph on
    which no value would remain. If no value would remain because messages were lost, the device trims fewer values, as
    in the code of He, Karimireddy, Jaggi (2022); the result is then the median.

    Args:
      trimmed: number of values to leave out at each end.

    Examples:
      >>> mixer = ddjax.mixing.trimmed_mean.trimmed_mean(1)
      >>> mixed, state, sent = mixer.mix(key, x, mixer.init(x, 1), network)
      >>> print(mixed[:, 0])  # each device leaves out the 3 of device 1
      [0. 0. 0. 0.]
    """
    rule = partial(coordinate_trimmed_mean, trimmed=trimmed)
    return mixer_from_rule(rule, name="trimmed_mean", weights="links", fewest=2 * trimmed + 1)


def coordinate_trimmed_mean(values: jax.Array, weights: jax.Array, trimmed: int = 2**31 - 1) -> jax.Array:
    """Compute the coordinate-wise trimmed mean of the rows of `values` `[d, P]`.

    In each coordinate, the `trimmed` largest and the `trimmed` smallest values are dropped. The default drops as many
    as possible, which gives the median. Row 0 is the device's own value. Any other row is ignored if its entry in
    `weights` `[d]` is 0.
    """
    received = (weights != 0).at[0].set(True)
    count = received.sum()
    cut = jnp.minimum(trimmed, (count - 1) // 2)
    ranks = received, cut, count - cut
    total = sharding.reduce_column_shards(lambda ranks, part: sum_ranks(part, *ranks), ranks, values)
    return total[: values.shape[1]] / (count - 2 * cut)


MIXERS.add(
    MixerEntry(
        "trimmed_mean",
        trimmed_mean,
        (Argument("K", integer_in_range()),),
        rule=lambda trimmed: partial(coordinate_trimmed_mean, trimmed=trimmed),
        fewest=lambda trimmed: trimmed_mean(trimmed).fewest,
    )
)
