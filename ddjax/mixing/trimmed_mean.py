"""Coordinate-wise trimmed mean, a robust aggregation rule."""

from functools import partial

import jax
import jax.numpy as jnp

from ddjax.mixing.inboxes import mixer_from_rule
from ddjax.mixing.registry import MIXERS, MixerEntry
from ddjax.registry import Argument, integer_in_range
from ddjax.types import Mixer

_MAX_SORTING_NETWORK = 64  # largest input of the sorting network, which takes a second to compile for 64 values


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
    rank = jnp.arange(len(values))
    middle = (rank >= cut) & (rank < count - cut)
    if len(values) > _MAX_SORTING_NETWORK:
        ranked = jnp.sort(jnp.where(received[:, None], values, jnp.inf), 0)  # missing values come last
        total = jnp.where(middle[:, None], ranked, 0).sum(0)
    else:  # row by row, so that XLA fuses everything into a single loop
        # `jnp.sort` puts NaN last, but `jnp.minimum` would spread it to all ranks.
        rows = _sort_rows([jnp.where(received[n] & ~jnp.isnan(row), row, jnp.inf) for n, row in enumerate(values)])
        total = jax.tree.reduce(jnp.add, [jnp.where(middle[row], value, 0) for row, value in enumerate(rows)])
    return total / (count - 2 * cut)


def _sort_rows(rows: list[jax.Array]) -> list[jax.Array]:
    """Sort coordinate-wise with Batcher's odd-even merge sort; on a CPU, `jnp.sort` takes 50 times as long."""
    size = 1
    while size < len(rows):
        step = size
        while step:
            for low in range(step % size, len(rows) - step):
                if (low - step % size) // step % 2 == 0 and low // (2 * size) == (low + step) // (2 * size):
                    a = rows[low]
                    b = rows[low + step]
                    rows[low] = jnp.minimum(a, b)
                    rows[low + step] = jnp.maximum(a, b)
            step //= 2
        size *= 2
    return rows


MIXERS.add(
    MixerEntry(
        "trimmed_mean",
        trimmed_mean,
        (Argument("K", integer_in_range()),),
        rule=lambda trimmed: partial(coordinate_trimmed_mean, trimmed=trimmed),
        fewest=lambda trimmed: trimmed_mean(trimmed).fewest,
    )
)
