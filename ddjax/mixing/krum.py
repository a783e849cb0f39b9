"""Krum and Multi-Krum, robust aggregation rules that select entire messages instead of single coordinates."""

from functools import partial

import jax
import jax.numpy as jnp

from ddjax.backend import sharding
from ddjax.calls import record_call
from ddjax.mixing.inboxes import mixer_from_rule
from ddjax.mixing.registry import MIXERS, MixerEntry
from ddjax.registry import Argument, integer_in_range
from ddjax.types import Mixer


@record_call
def krum(byzantine: int = 1, count: int = 1) -> Mixer:
    """Keep the values that lie closest to the others (Blanchard et al., NeurIPS 2017).

    A device has `n` values: its own and those that it receives. The score of a value is the sum of its squared
    distances to the `n − f − 2` nearest other values. The result is the mean of the `m` values with the lowest scores:
    Krum for `m = 1`, and otherwise Multi-Krum. The paper's guarantee needs `n > 2 f + 2`, so algorithms reject a graph
    in which a device has too few neighbours for this condition. If so many messages are lost that `n − f − 2 < 1`, the
    score is the squared distance to the nearest other value.

    Args:
      byzantine: `f`, the number of Byzantine senders to tolerate.
      count: `m`, the number of values to average.

    Examples:
      >>> mixer = ddjax.mixing.krum.krum(1)
      >>> mixed, state, sent = mixer.mix(key, x, mixer.init(x, 1), network)
      >>> print(mixed[:, 0])  # no device keeps the 3 of device 1
      [0. 0. 0. 0.]
    """
    rule = partial(select_by_krum, byzantine, count)
    fewest = max(2 * byzantine + 3, count)
    return mixer_from_rule(rule, name="krum", weights="links", fewest=fewest)


def select_by_krum(byzantine: int, count: int, values: jax.Array, weights: jax.Array) -> jax.Array:
    """Average the `count` rows of `values` `[d, P]` that have the lowest Krum scores.

    `byzantine` is the number of Byzantine senders to tolerate. Row 0 is the device's own value. Any other row is
    ignored if its entry in `weights` `[d]` is 0.
    """
    received = (weights != 0).at[0].set(True)
    rank = jnp.arange(len(values))
    distances = sharding.reduce_column_shards(_measure_distances, (), values).sum(0)
    distances = jnp.where(received & (rank != rank[:, None]) & ~jnp.isnan(distances), distances, jnp.inf)
    nearest = rank < jnp.maximum(received.sum() - byzantine - 2, 1)
    scores = sharding.map_device_shards(_sum_nearest, nearest, distances)
    order = jnp.lexsort((scores, ~received))[:count]
    return values[order].mean(0, where=received[order, None])


def _measure_distances(_: tuple, values: jax.Array) -> jax.Array:
    """Return the squared distances `[1, d, d]` between the rows of `values`."""
    # Differences, because in a Gram matrix one huge value would round away the distances between the others.
    return jax.lax.map(lambda value: jnp.square(values - value).sum(1), values)[None]


def _sum_nearest(nearest: jax.Array, distances: jax.Array) -> jax.Array:
    return jnp.where(nearest, jnp.sort(distances, 1), 0).sum(1)


MIXERS.add(
    MixerEntry(
        "krum",
        krum,
        (Argument("F", integer_in_range(), optional=True), Argument("M", integer_in_range(1), optional=True)),
        rule=lambda byzantine=1, count=1: partial(select_by_krum, byzantine, count),
        fewest=lambda *arguments: krum(*arguments).fewest,
    )
)
