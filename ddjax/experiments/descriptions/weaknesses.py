"""Warnings about settings that handicap the chosen algorithm, so that users do not unknowingly run a weak baseline."""

from collections.abc import Iterator

from ddjax.experiments.construction.choco_steps import find_largest_model, probe_compressor
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.options.resolution import learns_from_reference
from ddjax.mixing import MIXERS
from ddjax.mixing.compression import shrinks_messages
from ddjax.mixing.encoded import encoded
from ddjax.mixing.layers import find_layer

_LARGE_ERROR = 0.05  # relative squared error of a compressed message


def describe_weaknesses(experiment: Experiment) -> Iterator[str]:
    """Yield each warning about the algorithm that applies to the run."""
    texts = (warn(experiment) for warn in (*experiment.resolved.entry.warnings, _warn_of_missing_error_feedback))
    yield from (f"weak setting: {text}" for text in texts if text)
    if learns_from_reference(experiment.resolved.entry):
        yield from experiment.facts["reference"].get("mismatches", ())


def _warn_of_missing_error_feedback(experiment: Experiment) -> str:
    """Warn if parameters are compressed with a large error, but without error feedback."""
    mixer = experiment.algorithm.extras.get("_mixers", {}).get("parameters")
    layer = find_layer(mixer, "compression") if mixer else None
    if not layer or layer.wrap is not encoded:
        return ""
    (compressor,) = layer.arguments
    if 1 - probe_compressor(compressor, find_largest_model(experiment.population)).contraction <= _LARGE_ERROR:
        return ""
    mixers = ", ".join(entry.name for entry in MIXERS.entries() if "compressor" in entry.settings.values())
    condition = "" if shrinks_messages(compressor) else ", if the compressor is contractive"
    return (
        f"{layer.inner.name} has no error feedback, so the compression of the parameters costs accuracy; these mixers "
        f"compensate for it{condition}: {mixers}"
    )
