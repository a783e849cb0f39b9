"""Geometric median, a robust aggregation rule."""

import jax
import jax.numpy as jnp

from ddjax.calls import record_call
from ddjax.mixing.inboxes import mixer_from_rule
from ddjax.mixing.registry import MIXERS, MixerEntry
from ddjax.mixing.trimmed_mean import coordinate_trimmed_mean
from ddjax.stacked import weighted_sum
from ddjax.types import Mixer

_STEPS, _SMOOTHING = 8, 1e-6


@record_call
def geometric_median() -> Mixer:
    """Take the geometric median, a robust aggregation rule (RFA; Pillutla, Kakade, Harchaoui, IEEE TSP 2022).

    The result minimizes the sum of the distances to a device's own value and to the values that it receives, each
    treated as a single vector. The geometric median tolerates any minority of Byzantine devices. It is approximated by
    8 steps of the smoothed Weiszfeld algorithm, as in the code of He, Karimireddy, Jaggi (2022). The iteration starts
    at the coordinate-wise median. The cited implementations start at the mean or at 0, which needs many more steps if
    Byzantine devices send large values.
    """
    return mixer_from_rule(_smoothed_weiszfeld, name="geometric_median", weights="links")


def _smoothed_weiszfeld(values: jax.Array, weights: jax.Array) -> jax.Array:
    received = (weights != 0).at[0].set(True)

    def step(number: int, center: jax.Array) -> jax.Array:
        inverse_distances = received / jnp.maximum(jnp.linalg.norm(values - center, axis=1), _SMOOTHING)
        return weighted_sum(inverse_distances, values) / inverse_distances.sum()

    return jax.lax.fori_loop(0, _STEPS, step, coordinate_trimmed_mean(values, weights))


MIXERS.add(MixerEntry("geometric_median", geometric_median, rule=lambda: _smoothed_weiszfeld))
