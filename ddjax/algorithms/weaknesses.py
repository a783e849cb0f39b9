"""Warnings that several algorithms share, for `AlgorithmEntry.warnings`; each takes the `Experiment` of a run."""

import functools
from collections.abc import Callable
from typing import Any

import jax

from ddjax.algorithms.consensus.rule import find_rule
from ddjax.learning.projection import is_linear_in_parameters
from ddjax.mixing.average import weighted_average
from ddjax.mixing.compression import COMPRESSORS, Compressor, round_to_bits, waive_contraction
from ddjax.mixing.layers import find_compressor
from ddjax.mixing.predictions import erases_soft_decisions, is_coarser
from ddjax.types import Mixer


def get_mixer(run: Any) -> Mixer:
    """Return the mixer that the run has given to its algorithm; without one, the devices simply average."""
    return run.algorithm.mixers.get(run.record.entry.mixes) or weighted_average()


def _find_compressor(run: Any) -> Compressor | None:
    """Return the compressor of the run's predictions, which may be a part of a mixer that the user has passed."""
    spec = run.record.compressor
    if compressor := find_compressor(get_mixer(run)):
        return waive_contraction(compressor)  # the algorithm has refused it already if it needs error feedback
    return COMPRESSORS.parse(spec).build() if spec else None


def count_local_steps(run: Any) -> tuple[int, int]:
    """Return the fewest and the most steps that a device takes in a round."""
    steps = run.population.steps_per_round
    counts = run.facts["examples"]
    return steps(counts["private_least"]), steps(counts["private_most"])


def warn_of_one_step(twin: str) -> Callable[[Any], str]:
    """Make the warning for an algorithm that equals the algorithm `twin` if devices take one step per round."""
    return lambda run: (
        f"with one local step, {run.record.entry.name} equals {twin}; raise --local_steps"
        if count_local_steps(run)[1] == 1
        else ""
    )


def warn_of_common_test_set(run: Any) -> str:
    """Warn if models that are meant for each device's own classes are tested only on all classes."""
    if run.problem.private_test is not None:
        return ""
    name = run.record.entry.name
    return f"{name} is meant for each device's own classes; add --private_test=0.25 to test it on these"


def warn_of_oscillation(run: Any) -> str:
    """Warn if the consensus rule may be unstable on the graph."""
    settings = run.record
    if "mixing_weights" not in settings.used or not find_rule(settings.consensus).can_oscillate(run.topology):
        return ""
    return (
        f"--consensus={settings.consensus} can oscillate on {settings.topology}, which is directed and mixes slowly, "
        "and then falls below local training; use --consensus=gradient"
    )


def warn_of_invalid_targets(run: Any) -> str:
    """Warn if a user's consensus rule turns soft decisions into targets that are no probabilities."""
    settings = run.record
    analysis = run.algorithm.rule
    if not analysis or not find_rule(settings.consensus).needs_checks or settings.debug:  # the rule may print
        return ""
    fault = analysis.describe_invalid_targets(run.problem, settings.rounds)
    return fault and f"--consensus={settings.consensus} {fault}"


def warn_of_few_bits(run: Any, bits: int, alternative: str = "") -> str:
    """Warn if the compressor loses more of the predictions than `bits:B` with the `bits` that the algorithm needs."""
    settings = run.record
    compressor = _find_compressor(run)
    if not compressor or "copies" in get_mixer(run).traits:
        return ""
    shape = settings.reference_batch_size or len(run.problem.reference), run.population.outputs_count(run.problem)
    if compressor.is_entrywise:  # so that the usual compressors need no compilation
        is_weak = compressor.message_bytes(shape) < round_to_bits(bits).message_bytes(shape)
    elif "soft_decisions" in (settings.entry.mixes, settings.entry.sends) and not compressor.variance:
        is_weak = run.population.groups[0].learner.task.has_logits and erases_soft_decisions(compressor, shape)
    else:
        is_weak = is_coarser(compressor, bits, shape)
    if not is_weak:
        return ""
    cause = f"--compressor={settings.compressor}" if settings.compressor else "the compressor of its mixer"
    return (
        f"{settings.algorithm} can lose many points of accuracy with {cause}; use --compressor=bits:{bits}{alternative}"
    )


warn_of_fewer_than_four_bits = functools.partial(warn_of_few_bits, bits=4)
warn_of_fewer_than_two_bits = functools.partial(warn_of_few_bits, bits=2)


def warn_of_fixed_compression(run: Any) -> str:
    """Warn if the mixer compresses predictions in a way that `adapt_compression` cannot change."""
    mixer = get_mixer(run)
    if "compressed" not in mixer.traits or find_compressor(mixer):
        return ""
    return (
        f"{run.record.algorithm} cannot adapt the compression within the mixer {mixer.name} to predictions, "
        "so few bits can cost much accuracy; give a mixer without compression, and set --compressor"
    )


def warn_of_few_bits_for_rule(run: Any) -> str:
    """Warn if the compressor is too coarse for the consensus rule and its mixer; see docs/communication.md."""
    settings = run.record
    rule = find_rule(settings.consensus)
    traits = get_mixer(run).traits
    if not (compressor := _find_compressor(run)):
        return ""
    if not rule.sends_probabilities:  # then only an unbiased compressor can be judged
        sent = run.algorithm.rule.outline(run.problem).arrays
        is_compensated = rule.state and not all(array.is_gathered for array in sent)
        if not (is_compensated and compressor.variance):
            return ""
        return warn_of_few_bits(run, 4, f", or declare sends_probabilities=True if that holds for {rule.name}")
    if "relayed" in traits:
        return warn_of_few_bits(run, 4, ", or bits:2 with --mixing=server")
    if rule.tracks_mean:
        return warn_of_few_bits(run, 1)
    inputs = jax.ShapeDtypeStruct((2, *run.problem.reference.shape[1:]), run.problem.reference.dtype)
    bits = 1 if all(is_linear_in_parameters(group.learner, inputs) for group in run.population.groups) else 2
    if not rule.state or "central" in traits:
        return warn_of_few_bits(run, bits)
    # On a graph, the estimates accumulate the errors.
    return warn_of_few_bits(run, bits + 1, ", or --consensus=fresh_tracking")


def warn_of_public_statistics(run: Any) -> str:
    """Warn if a reference set from another source sets the running statistics of the models."""
    source = run.facts["reference"]["source"]
    if source == "the training data" or not any(group.learner.shares_pass for group in run.population.groups):
        return ""
    return (
        f"{run.record.algorithm} takes BatchNorm's running statistics from the reference set, so it can "
        f"lose over 10 points of accuracy if {source} differs from the private data; use GroupNorm or LayerNorm"
    )


def warn_of_rule_statistics(run: Any) -> str:
    """Apply `warn_of_public_statistics` to a consensus rule that distils in a phase of its own."""
    warning = warn_of_public_statistics(run)
    analysis = run.algorithm.rule
    return warning if warning and analysis and analysis.outline(run.problem).epochs else ""


def warn_of_short_local_training(run: Any) -> str:
    """Warn if a round trains on fewer private than reference examples, and for less than an epoch."""
    settings = run.record
    size = len(run.problem.reference)
    drawn = min(settings.reference_batch_size or size, size)
    trained = settings.local_steps * settings.batch_size
    if settings.local_epochs or not 0 < trained < min(drawn, run.facts["examples"]["private_least"]):
        return ""
    return (
        f"{settings.algorithm} trains on fewer private than reference examples in a round, and can then fall below "
        "local training; set --local_epochs instead of --local_steps"
    )
