# ddjax train --include=hellinger.py --divergence=hellinger --consensus=tracking
import jax.numpy as jnp

from ddjax.learning import DIVERGENCES
from ddjax.registry import Entry


def hellinger(log_s, z):
    """The squared Hellinger distance, `½ Σ (√s − √z)²`."""
    return jnp.sum((jnp.exp(log_s / 2) - jnp.sqrt(z)) ** 2, axis=-1) / 2


DIVERGENCES.add(Entry("hellinger", lambda: hellinger))
