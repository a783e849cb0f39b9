"""The built-in consensus rules; `distillation` documents them.

The rule `tracking` uses the adapt-then-combine order. This order learns better than the reverse, and the mean of the
estimates is the same in both.

With `gradient` and `tracking`, the soft decisions that devices mix come from the forward pass of the training step, so
they are one optimizer step old. A second forward pass would make each round more expensive, and the stationary points
are the same.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.algorithms.consensus.operations import ConsensusOperations, Tables
from ddjax.algorithms.consensus.rule import make_rule
from ddjax.algorithms.registry import CONSENSUS
from ddjax.errors import InputError
from ddjax.mixing.checks import largest_step_size
from ddjax.networks import Network
from ddjax.networks.spectrum import gershgorin_step_size
from ddjax.types import Mixer


def gradient(state: Any, net: ConsensusOperations, consensus_step_size: jax.Array) -> Tables:
    """Apply the paper's rule, `z_n ← Σ_m W[n, m] z_m + ζ (s_n − z_n)`."""
    z, s = _train_on_estimates(state, net)
    return {"z": net.mix(z) + consensus_step_size * (s - z)}


def _step_then_mix(state: Any, net: ConsensusOperations, consensus_step_size: jax.Array) -> Tables:
    """Apply `z ← mix(z + ζ (s − z))`, which stays within the range of the soft decisions if the mixer does."""
    z, s = _train_on_estimates(state, net)
    return {"z": net.mix(z + consensus_step_size * (s - z))}


def _train_on_estimates(state: Any, net: ConsensusOperations) -> tuple[jax.Array, jax.Array]:
    """Return the estimates, which start at a device's first soft decisions, and the new soft decisions."""
    s = net.train(state.z, mask=state.seen)
    s = jnp.where(net.known, s, state.z)  # a device only relays the estimates of examples that it lacks
    return jnp.where(state.seen, state.z, s), s


def tracking(state: Any, net: ConsensusOperations) -> Tables:
    """Apply `z_n ← Σ_m W[n, m] (z_m + s_m − s_m^prev)`."""
    s = net.train(state.z)
    holders = jnp.maximum(net.known.sum(0), 1)
    weight = net.known * (len(net.known) / holders)
    return {"z": net.mix(state.z + weight * (s - state.previous)), "previous": s}


def fresh_tracking(state: Any, net: ConsensusOperations) -> Tables:
    """Train on `z_n = Σ_m W[n, m] (s_m + c_m)`, and keep `c_n ← z_n − s_n`."""
    s = net.predict()
    targets = net.mix(s + state.c)
    net.train(targets)
    return {"c": targets - s}


def neighbors(state: Any, net: ConsensusOperations) -> None:
    """Train on `Σ_m W[n, m] s_m`."""
    net.train(net.mix(net.predict()))


def _check_step_size(zeta: float, mixer: Mixer, network: Network) -> None:
    """Raise `InputError` if the paper's rule is unstable with this consensus step size."""
    limit = 1.0
    if "linear" in mixer.traits:
        matrices = network.sample_matrices()
        if mixer.weights != "column" and zeta < gershgorin_step_size(matrices):
            return
        limit = largest_step_size(mixer, network, matrices)
    if zeta >= limit:
        remedy = ", or lazy mixing weights" if "linear" in mixer.traits and mixer.weights == "doubly" else ""
        raise InputError(
            f"consensus_step_size {zeta:g} is unstable here: it must be below {limit:.3g}; use a smaller value{remedy}"
        )


def _register(function: Callable, **attributes: Any) -> None:
    CONSENSUS.add(make_rule(function, sends_probabilities=True, needs_checks=False, **attributes))


_register(
    gradient,
    state=lambda uniform: {"z": uniform},
    handles_unknown=True,
    check_step_size=_check_step_size,
    for_any_mixer=_step_then_mix,
    follows_start=True,
)
_register(tracking, state=lambda uniform: {"z": uniform, "previous": uniform}, tracks_mean=True, handles_unknown=True)
_register(fresh_tracking, state="c", tracks_mean=True)
_register(neighbors)
