"""The default of `choco_step_size`, which follows from how much of a message the compressor keeps.

The step sizes of the convergence proofs are far too small in practice. The constants here are fitted to stay just below
the step size at which CHOCO-Gossip diverges, both alone and in the training of small models.

CHOCO's default step comes from compressing uniform random messages. This also covers users' compressors. Gaussian
messages overstate what top-k keeps under error feedback.
"""

import functools
import math
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

import jax
import numpy as np

from ddjax.learning import Population
from ddjax.mixing import COMPRESSORS, MIXERS, Compressor
from ddjax.mixing.base import compressed_bytes, list_compressed_shapes, payload_shape
from ddjax.networks import Topology
from ddjax.networks.faults import all_symmetric
from ddjax.networks.spectrum import gershgorin_step_size
from ddjax.settings.record import Record
from ddjax.types import Problem, PyTree, working_dtype

_PROBED_NUMBERS = 2**18


class _Probe(NamedTuple):
    """What a compressor `Q` does to random messages `x`."""

    contraction: float  # δ = 1 − ‖Q(x) − x‖² / ‖x‖²
    energy: float  # ‖Q(x)‖² / ‖x‖², which exceeds 1 if `Q` adds noise
    density: float  # fraction of the entries that are kept


def choose_choco_steps(
    settings: Record, problem: Problem, topology: Topology, build_population: Callable[[], Population]
) -> Iterator[tuple[str, float]]:
    """Yield the name and the value of each step size that a built-in component lacks."""
    entry = settings.entry

    def probe(quantity: str, spec: str) -> _Probe:
        compressor = COMPRESSORS.parse(spec).build()
        if quantity == "parameters":
            return probe_compressor(compressor, find_largest_model(build_population()))
        examples = problem.reference.shape[0]
        shape = 1, min(settings.reference_batch_size or examples, examples), build_population().outputs_count(problem)
        return probe_compressor(compressor, jax.ShapeDtypeStruct(shape, working_dtype()))

    if _has_second_choco(settings) and not settings.parameter_choco_step_size:
        step = _estimate_stable_step(probe("parameters", settings.parameter_compressor), topology)
        yield "parameter_choco_step_size", step
    if settings.choco_step_size:
        return
    if _is_choco(entry.mixes, settings.mixing) and (entry.mixes, settings.compressor) == ("logits", "sign"):
        yield "choco_step_size", 1.0  # dual distillation is designed around this step size
    elif _is_choco(entry.mixes, settings.mixing):
        measured = probe(entry.mixes, settings.compressor)
        step = _estimate_stable_step(measured, topology, entry.traits)
        # The pull toward a device's own soft decisions damps the effect of stale copies, but not that of noise.
        has_pull = "consensus_step_size" in settings.used and settings.consensus_step_size_schedule == "constant"
        if has_pull and measured.energy < 1:
            step += settings.consensus_step_size / 2
        yield "choco_step_size", step
    elif entry.choco_step_size:
        measured = probe("parameters", settings.compressor)
        estimate = functools.partial(_estimate_stable_step, measured, topology)
        yield "choco_step_size", entry.choco_step_size(measured.contraction, estimate)


def _is_choco(quantity: str, mixing: str) -> bool:
    choco = MIXERS.own["choco"]
    return quantity in choco.usual and MIXERS.parse(mixing).entry is choco


def _has_second_choco(settings: Record) -> bool:
    return "parameter_choco_step_size" in settings.used and _is_choco("parameters", settings.parameter_mixing)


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
    factor = min(2 / 3 + gershgorin_step_size(topology.matrices), 4 / 3)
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
