"""ClippedGossip: robust aggregation that limits the influence of each neighbour."""

import jax
import jax.numpy as jnp

from ddjax.calls import record_call
from ddjax.mixing.inboxes import mixer_from_rule
from ddjax.mixing.registry import MIXERS, MixerEntry
from ddjax.registry import Argument, integer_in_range
from ddjax.stacked import weighted_sum
from ddjax.types import Mixer


@record_call
def clipped_gossip(clipped: int = 1) -> Mixer:
    """Average with clipped differences (He, Karimireddy, Jaggi 2022): `x_n ← x_n + Σ_m W[n, m] clip(x_m − x_n)`.

    A difference that is longer than the radius `τ_n` is scaled down to the length `τ_n`. The radius is the largest
    distance to a neighbour after the `clipped` farthest neighbours are excluded. In the paper, the radius is a constant
    or depends on unknown variances; the authors' code chooses it as this mixer does, with `clipped = 1`.

    Args:
      clipped: number of neighbours whose differences are clipped; it should be at least the number of Byzantine
        neighbours.

    Examples:
      >>> mixer = ddjax.mixing.clipped_gossip.clipped_gossip()
      >>> mixed, state, sent = mixer.mix(key, x, mixer.init(x, 1), network)
      >>> print(mixed[:, 0])  # device 1 differs from both neighbours; they do not follow it
      [0. 1. 0. 0.]
    """

    def rule(values: jax.Array, weights: jax.Array) -> jax.Array:
        differences = values[1:] - values[0]
        weights = weights[1:]
        distances = jnp.linalg.norm(differences, axis=1)
        received = weights != 0
        sorted_distances = jnp.sort(jnp.where(received, distances, jnp.inf))
        radius = sorted_distances[jnp.maximum(received.sum() - 1 - clipped, 0)]
        scale = jnp.where(distances > radius, radius / jnp.maximum(distances, radius), 1)
        return values[0] + weighted_sum(weights * scale, differences)

    return mixer_from_rule(rule, name="clipped_gossip", weights="row")


MIXERS.add(MixerEntry("clipped_gossip", clipped_gossip, (Argument("K", integer_in_range(), optional=True),)))
