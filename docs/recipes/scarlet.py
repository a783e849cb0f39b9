"""SCARLET (Azuma et al., IEEE TMC 2026), as in its authors' code.

    ddjax train --include=scarlet.py --consensus=scarlet_targets --mixing=server --local_epochs=5 --batch_size=50

The server asks only for the examples that its cache lacks, and sharpens their mean by a power. The authors' server also
trains a model, and sends an index and a signal per example; this rule omits that model and these bytes.
"""

from typing import Any

import jax
import jax.numpy as jnp

import ddjax


def start_empty(uniform: jax.Array) -> dict[str, jax.Array]:
    """Return a cache, in which the round 0 marks an empty row."""
    return {"label": uniform, "cached_in": jnp.zeros((*uniform.shape[:2], 1), int)}


@ddjax.consensus_rule(state=start_empty)
def scarlet_targets(
    s: Any, net: Any, era_exponent: float = 2.0, cache_duration: int = 50, kd_epochs: int = 5
) -> dict[str, jax.Array]:
    """Learn from cached or new soft labels; in round 0, the devices only train."""
    if s.seen.ndim == 3:
        raise ddjax.InputError("scarlet_targets needs all devices in every round, because their caches must agree")
    cached_in = s.cached_in[0]  # every device has the same table
    is_empty = cached_in == 0
    age = s.round - cached_in
    is_requested = (s.round > 0) & (is_empty | (age >= cache_duration))
    theirs, weights = net.gather(net.predict(), mask=is_requested)
    sharp = (weights * theirs).sum(1) ** era_exponent

    has_expired = ~is_empty & (age > cache_duration)  # such a row is used once, and is cached only at its next draw
    is_answered = is_requested & (is_empty | has_expired)
    fresh = net.answer(sharp / sharp.sum(-1, keepdims=True), mask=is_answered)
    net.distill(jnp.where(is_answered, fresh, s.label), epochs=kd_epochs, mask=s.round > 0)
    net.train()
    is_new = is_empty & is_requested
    return {
        "label": jnp.where(is_new, fresh, s.label),
        "cached_in": jnp.where(is_new, s.round, jnp.where(has_expired, 0, cached_in)),
    }
