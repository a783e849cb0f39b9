"""The paper's consensus rule with estimates that start uniform over the classes, for `--include`."""

from typing import Any

import jax

import ddjax


@ddjax.consensus_rule(state=lambda uniform: {"z": uniform})
def uniform_start(state: Any, net: Any, consensus_step_size: jax.Array) -> dict[str, jax.Array]:
    """Apply `z_n ← Σ_m W[n, m] z_m + ζ (s_n − z_n)` from the first draw of each example."""
    soft_decisions = net.train(state.z)
    return {"z": net.mix(state.z) + consensus_step_size * (soft_decisions - state.z)}
