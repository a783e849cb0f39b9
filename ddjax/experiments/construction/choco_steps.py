"""The default of `choco_step_size`, which follows from how much of a message the compressor keeps.

The step sizes of the convergence proofs are far too small in practice. The constants here are fitted to stay just below
the step size at which CHOCO-Gossip diverges, both alone and in the training of small models.
"""

import functools
import math
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import jax
import numpy as np

from ddjax.algorithms import ALGORITHMS
from ddjax.experiments.construction.factory import Hyperparameters, for_parameters
from ddjax.experiments.options.resolution import ResolvedSettings
from ddjax.experiments.options.settings import Settings
from ddjax.learning import Population
from ddjax.mixing import COMPRESSORS, MIXERS
from ddjax.mixing.base import payload_shape
from ddjax.networks import Topology
from ddjax.networks.faults import all_symmetric
from ddjax.types import Problem, working_dtype

_PROBED_NUMBERS = 2**18


class _Probe(NamedTuple):
    """What a compressor `Q` does to random messages `x`."""

    contraction: float  # δ = 1 − ‖Q(x) − x‖² / ‖x‖²
    energy: float  # ‖Q(x)‖² / ‖x‖², which exceeds 1 if `Q` adds noise
    density: float  # fraction of the entries that are kept


def choose_choco_steps(
    resolved: ResolvedSettings,
    problem: Problem,
    topology: Topology,
    values: Hyperparameters,
    build_population: Callable[[], Population],
) -> dict[str, Any]:
    """Return the changes to the hyperparameters `values` that adapt the step sizes of built-in components."""
    entry, settings, _ = resolved
    population = functools.cache(build_population)

    def probe(quantity: str, compressor: str) -> _Probe:
        if quantity == "parameters":
            shape = max((payload_shape(device.params) for device in population().shapes), key=math.prod)
        else:
            examples = problem.reference.shape[0]
            shape = min(settings.reference_batch_size or examples, examples), population().outputs_count(problem)
        return _probe_compressor(compressor or MIXERS["choco"].usual[quantity]["compressor"], shape)

    changes: dict[str, Any] = {}
    if entry.parameter_mixer in values and _lacks_step("parameters", second := for_parameters(settings)):
        step = _estimate_stable_step(probe("parameters", second.compressor), topology)
        changes[entry.parameter_mixer] = _as_setting(step)
    # Dual distillation is designed around signs with the step size 1.
    sends_signs_of_logits = entry.mixes == "logits" and settings.compressor in ("", "sign")
    if _lacks_step(entry.mixes, settings) and not sends_signs_of_logits:
        measured = probe(entry.mixes, settings.compressor)
        step = _estimate_stable_step(measured, topology, entry.traits)
        # The pull toward a device's own soft decisions damps the effect of stale copies, but not that of noise.
        if settings.consensus_step_size_schedule == "constant" and measured.energy < 1:
            step += values["consensus_step_size"] / 2
        changes |= _as_setting(step)
    elif entry.build is ALGORITHMS.own["beer"].build:
        step = _estimate_stable_step(probe("parameters", settings.compressor), topology, {"corrects_drift"})
        changes |= _as_setting(min(step, 0.5))  # larger steps oscillate even without compression
    elif entry.build is ALGORITHMS.own["lead"].build:
        error = 1 - probe("parameters", settings.compressor).contraction
        changes |= _as_setting(0.1 / max(error, 0.1))
    return changes


def _lacks_step(quantity: str, settings: Settings) -> bool:
    choco = MIXERS.own["choco"]
    return quantity in choco.usual and MIXERS.parse(settings.mixing).entry is choco and not settings.choco_step_size


def _as_setting(step: float) -> dict[str, float]:
    """Round to two digits, so that the printed value repeats the run."""
    return {"choco_step_size": min(1.0, float(f"{step:.2g}"))}


def _probe_compressor(spec: str, shape: tuple[int, ...]) -> _Probe:
    compressor = COMPRESSORS.parse(spec).build()
    compressor.message_bytes(shape)  # refuses an unsuitable shape
    count = math.ceil(_PROBED_NUMBERS / math.prod(shape))
    # Error feedback removes the largest entries first, so the differences are closer to uniform than to Gaussian.
    x = np.random.default_rng(0).uniform(-1, 1, (count, *shape))
    compress = jax.jit(lambda x: jax.vmap(compressor.compress)(jax.random.split(jax.random.key(0), count), x))
    decoded = np.asarray(compress(x.astype(working_dtype())), float)
    total = np.square(x).sum()
    error = np.square(decoded - x).sum() / total
    return _Probe(1 - error, np.square(decoded).sum() / total, np.count_nonzero(decoded) / x.size)


def _estimate_stable_step(probe: _Probe, topology: Topology, traits: Collection[str] = ()) -> float:
    contraction, energy, density = probe
    if contraction <= 0:  # no step size is known to be stable
        return 0.01
    factor = min(2 / 3 + 2 * topology.matrices[0].diagonal().min(), 4 / 3)
    if 2 * density < contraction < 0.05:  # the few largest entries of real differences exceed those of uniform ones
        factor *= 1.25
    step = contraction * factor
    step *= 0.35 if energy > 1 else math.sqrt(contraction / energy)  # the root is 1 for sparsification and signs
    if not all_symmetric(topology.matrices):
        step = min(step, 0.75 * contraction, 0.1)
    if "corrects_drift" in traits:
        step *= 0.7
    if "new_inputs" in traits:  # public copies are then only predictions, which sparse messages correct too slowly
        step *= np.clip(3 * contraction, 1 / 3, 1)
    if "global_momentum" in traits:
        step = min(step / 3, 0.04)
    # Without compression, the step size 1 is plain gossip, which is stable on every graph.
    return float(np.clip(step, contraction**12, 1))
