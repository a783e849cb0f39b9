"""Rules for the defaults that suit an algorithm, its models and its data better than the general defaults do."""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.registry import DataSize, Preference
from ddjax.backend.memo import compute_ahead
from ddjax.data import PARTITIONS
from ddjax.errors import InputError
from ddjax.experiments.construction.factory import build_run_topology
from ddjax.experiments.construction.inputs import load_device_dataset
from ddjax.mixing import COMPRESSORS
from ddjax.mixing.average import weighted_average
from ddjax.mixing.compression import round_to_bits
from ddjax.models import MODELS
from ddjax.networks import Topology
from ddjax.registry import partition_spec
from ddjax.settings.distillation_weight import has_builtin_round
from ddjax.settings.record import Decision, Decisions, Origin, Record
from ddjax.settings.usage import may_read_reference

# On validation data, the accuracy of small CNNs hardly changes between the weights 3 and 10.
_WEIGHT_WITH_AUGMENTATION = 6.0
_TYPICAL_MESSAGE = (100, 100)
Preferences = Iterator[tuple[str, Preference]]


def _as_rule(list_preferences: Callable[[Record], Preferences]) -> Callable[[Record, Any], Decisions]:
    """Make a rule that applies preferences to the undecided settings that the run uses."""

    @functools.wraps(list_preferences)
    def rule(settings: Record, sources: Any) -> Decisions:
        with contextlib.suppress(InputError):  # it is reported when the run is built, unless a sweep excludes the run
            for name, (value, reason) in list_preferences(settings):
                if _may_change(settings, name) and value not in (None, getattr(settings, name)):
                    yield name, Decision(value, Origin.PREFERRED, reason)

    return rule


def _may_change(settings: Record, name: str) -> bool:
    return settings.is_open(name) and name in settings.used


@_as_rule
def prefer_for_algorithm(settings: Record) -> Preferences:
    """Yield the constant preferences of the algorithm's entry."""
    for name, preference in settings.entry.prefers.items():
        if name == "local_epochs" and settings.epsilon:  # DP-SGD draws its minibatches
            yield "local_steps", preference._replace(value=5)
        elif not callable(preference.value):
            yield name, preference


@_as_rule
def prefer_error_feedback(settings: Record) -> Preferences:
    """Yield the mixer CHOCO for coarsely compressed parameters."""
    if settings.entry.mixes == "parameters" and "protocol" not in settings.entry.traits:
        name = "mixing"
        compressor = settings.compressor
    else:
        name = "parameter_mixing"
        compressor = settings.parameter_compressor or settings.compressor
    if _may_change(settings, name) and settings.mixing == "average" and _suits_choco(settings, compressor):
        yield name, Preference("choco", "such coarse compression of parameters needs error feedback")


@_as_rule
def prefer_early_gossip(settings: Record) -> Preferences:
    """Yield the initial step size of CHOCO-SGD with low-rank messages."""
    is_dsgd = settings.entry.build is ALGORITHMS.own["dsgd"].build
    if is_dsgd and settings.compressor and COMPRESSORS.parse(settings.compressor).entry is COMPRESSORS.own["low_rank"]:
        yield (
            "choco_initial_step_size",
            Preference(
                0.4, "low_rank mixes too slowly at first; until it has decayed, this replaces a smaller step size"
            ),
        )


@_as_rule
def prefer_adam(settings: Record) -> Preferences:
    """Yield Adam and its learning rate for models with embeddings."""
    entry = settings.entry
    if not (rate := _find_adam_rate(settings)):
        return
    needs_sgd = "optimizer" in entry.settings.values() or "penalizes" in entry.traits or settings.polyak_limit
    if _may_change(settings, "optimizer") and not needs_sgd:
        yield "optimizer", Preference("adam", "embeddings learn slowly with SGD")
    elif settings.optimizer != "adam":
        return
    yield "learning_rate", Preference(rate, f"this rate suits Adam on {settings.models}")


def _find_adam_rate(settings: Record) -> float:
    """Return the learning rate with which all models prefer Adam, or 0 if one of them does not."""
    names = (partition_spec(model)[0] for model in settings.models.split("+"))
    return min(MODELS.own[name].adam_rate if name in MODELS.own and MODELS.is_builtin(name) else 0.0 for name in names)


def _suits_choco(settings: Record, spec: str) -> bool:
    """Return whether a compressor needs error feedback, and whether CHOCO can give it in this run."""
    if not spec or settings.byzantine or settings.message_delay:
        return False
    compressor = COMPRESSORS.parse(spec).build()
    size = _TYPICAL_MESSAGE[0] * _TYPICAL_MESSAGE[1]
    if compressor.is_for_classes or (compressor.variance and not compressor.contracts(size)):
        return False
    four_bits = round_to_bits(4).message_bytes(_TYPICAL_MESSAGE)
    if not compressor.shrinks and compressor.message_bytes(_TYPICAL_MESSAGE) >= four_bits:
        return False
    return not build_first_graph(settings).network.changes


def build_first_graph(settings: Record) -> Topology:
    """Build the graph of seed 0, so that all seeds of a configuration get the same decision."""
    return build_run_topology(dataclasses.replace(settings, seed=0), weighted_average())


def limit_distillation_weight(settings: Record, sources: Any) -> Decisions:
    """Yield the Polyak limit and the weight of a run that has no distillation weight."""
    entry = settings.entry
    if not has_builtin_round(entry) or "distillation_weight" not in entry.names:
        return
    if not settings.is_open("distillation_weight"):
        return
    if _may_change(settings, "polyak_limit") and has_real_targets(settings):
        yield "polyak_limit", Decision(0.5, Origin.PREFERRED, "unbounded targets can oscillate under a larger limit")
    elif _may_change(settings, "polyak_limit"):
        reason = "a constant distillation weight can overshoot (models with BatchNorm cannot have the limit)"
        yield "polyak_limit", Decision(1.0, Origin.PREFERRED, reason)
    if settings.augment and entry.build is ALGORITHMS.own["distillation"].build:
        yield "distillation_weight", Decision(_WEIGHT_WITH_AUGMENTATION, Origin.PREFERRED, "the images are augmented")


def has_real_targets(settings: Record) -> bool:
    """Return whether the devices predict real numbers; false if the data cannot be read, which the build reports."""
    with contextlib.suppress(InputError):
        return settings.task != "classification" and summarize_data(settings).has_floats
    return False


@_as_rule
def prefer_for_data(settings: Record) -> Preferences:
    """Yield the preferences that depend on the dataset, which is loaded only if there are any."""
    for name, (choose, reason) in settings.entry.prefers.items():
        if callable(choose) and _may_change(settings, name):
            value = choose(settings, summarize_data(settings).size)
            yield name, Preference(value, reason)
            if value is not None:  # a later preference may read it
                settings = settings.update({name: Decision(value, Origin.PREFERRED, reason)})
    is_natural = settings.partition and PARTITIONS.parse(settings.partition).entry.by_owner
    needs_none = is_natural and not may_read_reference(settings.entry, settings)
    if needs_none and _may_change(settings, "reference_dataset") and summarize_data(settings).has_owners:
        yield "reference_dataset", Preference("none", "the algorithm needs no reference set, so owners keep all data")


class DataSummary(NamedTuple):
    """The `size` of a dataset, its number of `labels`, and whether it names owners and has real-valued targets."""

    size: DataSize
    labels: int
    has_owners: bool
    has_floats: bool


def summarize_data(settings: Record) -> DataSummary:
    """Load the dataset, and keep it for the build."""

    def summarize() -> DataSummary:
        dataset = load_device_dataset(settings)
        labels = dataset.outputs if dataset.has_labels else 0
        size = DataSize(0 if dataset.next_token else labels)
        return DataSummary(size, labels, bool(dataset.owners), dataset.y_train.dtype.kind == "f")

    names = "dataset", "task", "target_column", "loss_function", "partition", "reference_size", "examples_per_device"
    return compute_ahead((summarize_data, settings.devices, *(getattr(settings, name) for name in names)), summarize)
