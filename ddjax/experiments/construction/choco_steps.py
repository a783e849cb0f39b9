"""The default of `choco_step_size`, which follows from how much of a message the compressor keeps.

The step sizes of the convergence proofs are far too small in practice. The constants here are fitted to stay just below
the step size at which CHOCO-Gossip diverges, both alone and in the training of small models.

CHOCO's default step comes from compressing uniform random messages. This also covers users' compressors. Gaussian
messages overstate what top-k keeps under error feedback.
"""

import functools
import math
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import jax
import numpy as np

from ddjax.algorithms import ALGORITHMS
from ddjax.experiments.construction.factory import Hyperparameters, for_parameters
from ddjax.learning import Population
from ddjax.mixing import COMPRESSORS, MIXERS, Compressor
from ddjax.mixing.base import compressed_bytes, list_compressed_shapes, payload_shape
from ddjax.networks import Topology
from ddjax.networks.faults import all_symmetric
from ddjax.settings.resolution import ResolvedSettings, resolve_settings
from ddjax.settings.settings import Settings
from ddjax.types import Problem, PyTree, working_dtype

_PROBED_NUMBERS = 2**18
_TOLERATED_EXCESS, _FEWEST_EXCHANGES = 5, 20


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
        built = _build_compressor(quantity, compressor)
        if quantity == "parameters":
            return probe_compressor(built, find_largest_model(population()))
        examples = problem.reference.shape[0]
        shape = 1, min(settings.reference_batch_size or examples, examples), population().outputs_count(problem)
        return probe_compressor(built, jax.ShapeDtypeStruct(shape, working_dtype()))

    changes: dict[str, Any] = {}
    if entry.parameter_mixer in values and _lacks_step("parameters", second := for_parameters(settings)):
        step = _estimate_stable_step(probe("parameters", second.compressor), topology)
        step += estimate_slack(second, settings.rounds / settings.parameters_every)
        changes[entry.parameter_mixer] = _as_setting(step)
    # Dual distillation is designed around signs with the step size 1.
    sends_signs_of_logits = entry.mixes == "logits" and settings.compressor in ("", "sign")
    if _lacks_step(entry.mixes, settings) and not sends_signs_of_logits:
        measured = probe(entry.mixes, settings.compressor)
        step = _estimate_stable_step(measured, topology, entry.traits)
        if entry.mixes == "parameters" and not entry.traits & {"corrects_drift", "global_momentum"}:
            step += estimate_slack(settings, settings.rounds)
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


def _build_compressor(quantity: str, spec: str) -> Compressor:
    return COMPRESSORS.parse(spec or MIXERS["choco"].usual[quantity]["compressor"]).build()


def estimate_slack(settings: Settings, exchanges: float) -> float:
    """Return by how much a compressor of low rank may exceed the stable step size, in a run with so many exchanges.

    Trained layers change in a few directions, which such a compressor sends at once. An unstable step must first
    excite all the others, and that takes a number of exchanges in inverse proportion to the excess.
    """
    compressor = _build_compressor("parameters", settings.compressor)
    if not compressor.is_low_rank:
        return 0.0
    return _TOLERATED_EXCESS / max(exchanges, _FEWEST_EXCHANGES)


def depends_on_rounds(settings: Settings, rounds: int) -> bool:
    """Return whether a run would have another default step size with this number of rounds."""
    entry, effective, used = resolve_settings(settings)
    if settings.choco_step_size or "choco_step_size" not in used:
        return False
    periods = [(effective, 1)] if _lacks_step("parameters", effective) and entry.mixes == "parameters" else []
    if effective.parameters_every and _lacks_step("parameters", second := for_parameters(effective)):
        periods.append((second, effective.parameters_every))
    return any(estimate_slack(x, rounds / period) != estimate_slack(x, x.rounds / period) for x, period in periods)


def _lacks_step(quantity: str, settings: Settings) -> bool:
    choco = MIXERS.own["choco"]
    return quantity in choco.usual and MIXERS.parse(settings.mixing).entry is choco and not settings.choco_step_size


def _as_setting(step: float) -> dict[str, float]:
    """Round to two digits, so that the printed value repeats the run."""
    return {"choco_step_size": min(1.0, float(f"{step:.2g}"))}


def find_largest_model(population: Population) -> PyTree:
    """Return the shapes `[N, …]` of the parameters of the architecture that has the most."""
    return max((device.params for device in population.shapes), key=lambda params: math.prod(payload_shape(params)))


def probe_compressor(compressor: Compressor, values: PyTree) -> _Probe:
    """Compress random messages with the shapes of `values` `[N, …]`; of several layers, the worst one counts."""
    compressed_bytes(compressor, values)  # refuses an unsuitable shape
    return min(_probe_shape(compressor, shape) for shape in {*list_compressed_shapes(compressor, values)})


def _probe_shape(compressor: Compressor, shape: tuple[int, ...]) -> _Probe:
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
