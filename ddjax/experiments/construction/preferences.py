"""The defaults that suit an algorithm, its models and its data, for the settings that the user has left alone."""

import dataclasses
from collections.abc import Callable, Collection, Iterator

from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.registry import DataSize, Preference
from ddjax.backend.memo import compute_ahead
from ddjax.data import PARTITIONS
from ddjax.data.references import choose_reference_size
from ddjax.errors import InputError
from ddjax.experiments.construction.factory import build_run_topology
from ddjax.experiments.construction.inputs import load_device_dataset
from ddjax.mixing import COMPRESSORS
from ddjax.mixing.average import weighted_average
from ddjax.mixing.compression import round_to_bits
from ddjax.models import MODELS
from ddjax.registry import partition_spec
from ddjax.settings.parameters import replace_settings
from ddjax.settings.presets import resolve_preset
from ddjax.settings.resolution import ResolvedSettings, may_read_reference, resolve_settings
from ddjax.settings.settings import Settings, select_fields

PRESET = "the settings for which algorithms have their own defaults"
_TYPICAL_MESSAGE = (100, 100)
Choices = Iterator[tuple[str, Preference]]


def prefer_for_components(settings: Settings, present: Collection[str], say: Callable[[str], None]) -> Settings:
    """Apply the preferences that follow from the settings alone; the names in `present` keep their values."""
    return _apply(settings, present, say, _list_for_components)


def prefer_for_data(settings: Settings, present: Collection[str], say: Callable[[str], None]) -> Settings:
    """Apply the preferences that depend on the dataset, which is loaded if there are any."""
    return _apply(settings, present, say, _list_for_data)


def _apply(
    settings: Settings,
    present: Collection[str],
    say: Callable[[str], None],
    list_choices: Callable[[ResolvedSettings, Callable[[str], bool]], Choices],
) -> Settings:
    displaced = select_fields(lambda field: field.displaces)
    closed = {*present, *(name for cause in present for name in displaced.get(cause, ()))}
    try:
        if not _may_prefer(settings):
            return settings
        resolved = resolve_settings(settings)
        choices = dict(list_choices(resolved, lambda name: name in resolved.used and name not in closed))
    except InputError:  # reported when the run is built, unless a sweep excludes it
        return settings
    choices = {name: choice for name, choice in choices.items() if choice.value not in (None, getattr(settings, name))}
    if not (choices and resolve_preset(PRESET, True)):
        return settings
    for name, (value, reason) in choices.items():
        say(f"note: {settings.algorithm} gets --{name}={value}, because {reason}")
    return replace_settings(settings, {name: choice.value for name, choice in choices.items()})


def _may_prefer(settings: Settings) -> bool:
    """Return whether a preference can apply. This spares most runs `resolve_settings`, which traces a user's code."""
    prefers = ALGORITHMS.parse(settings.algorithm).entry.prefers
    compresses = settings.compressor or settings.parameter_compressor
    return bool(prefers or compresses or _find_adam_rate(settings) or _is_natural(settings))


def _is_natural(settings: Settings) -> bool:
    return bool(settings.partition) and PARTITIONS.parse(settings.partition).entry.by_owner


def _list_for_components(resolved: ResolvedSettings, is_open: Callable[[str], bool]) -> Choices:
    entry, settings, _ = resolved
    for name, preference in entry.prefers.items():
        if name == "local_epochs" and settings.epsilon:  # DP-SGD draws its minibatches
            name = "local_steps"
            preference = preference._replace(value=5)
        if is_open(name) and not callable(preference.value):
            yield name, preference
    feedback = Preference("choco", "such coarse compression of parameters needs error feedback")
    if entry.mixes == "parameters" and "protocol" not in entry.traits:
        if is_open("mixing") and _suits_choco(resolved, settings.compressor):
            yield "mixing", feedback
    elif settings.parameters_every and is_open("parameter_mixing") and is_open("mixing"):
        compressor = settings.parameter_compressor or settings.compressor
        if _suits_choco(resolved, compressor):
            yield "parameter_mixing", feedback
    needs_sgd = "optimizer" in entry.settings.values() or "penalizes" in entry.traits or settings.polyak_limit
    rate = _find_adam_rate(settings)
    if rate and is_open("optimizer") and is_open("learning_rate") and not needs_sgd:
        yield "optimizer", Preference("adam", "embeddings learn slowly with SGD")
        yield "learning_rate", Preference(rate, f"this rate suits Adam on {settings.models}")


def _find_adam_rate(settings: Settings) -> float:
    """Return the learning rate with which all models prefer Adam, or 0 if one of them does not."""
    names = (partition_spec(model)[0] for model in settings.models.split("+"))
    return min(MODELS.own[name].adam_rate if name in MODELS.own and MODELS.is_builtin(name) else 0.0 for name in names)


def _suits_choco(resolved: ResolvedSettings, spec: str) -> bool:
    """Return whether a compressor needs error feedback, and whether CHOCO can give it in this run."""
    settings = resolved.settings
    if not spec or settings.byzantine or settings.message_delay:
        return False
    compressor = COMPRESSORS.parse(spec).build()
    size = _TYPICAL_MESSAGE[0] * _TYPICAL_MESSAGE[1]
    if compressor.is_for_classes or (compressor.variance and not compressor.contracts(size)):
        return False
    four_bits = round_to_bits(4).message_bytes(_TYPICAL_MESSAGE)
    if not compressor.shrinks and compressor.message_bytes(_TYPICAL_MESSAGE) >= four_bits:
        return False
    seedless = resolved._replace(settings=dataclasses.replace(settings, seed=0))  # so that all seeds get one mixer
    return not build_run_topology(seedless, weighted_average()).network.changes


def _list_for_data(resolved: ResolvedSettings, is_open: Callable[[str], bool]) -> Choices:
    entry, settings, _ = resolved
    for name, (choose, reason) in entry.prefers.items():
        if is_open(name) and callable(choose):
            size, _ = _summarize_data(resolved)
            yield name, Preference(choose(settings, size), reason)
    if _is_natural(settings) and is_open("reference_dataset") and not may_read_reference(entry, settings):
        _, has_clients = _summarize_data(resolved)
        if has_clients:
            yield "reference_dataset", Preference("none", "it needs no reference set, so owners keep their examples")


def _summarize_data(resolved: ResolvedSettings) -> tuple[DataSize, bool]:
    """Return the size of the data, and whether they name their owners."""
    settings = resolved.settings

    def summarize() -> tuple[DataSize, bool]:
        dataset = load_device_dataset(settings, resolved)
        reference = settings.reference_size or choose_reference_size(len(dataset.x_train))
        size = DataSize(dataset.outputs if dataset.has_labels and not dataset.next_token else 0, reference)
        return size, bool(dataset.owners)

    names = "dataset", "task", "target_column", "loss_function", "partition", "reference_size", "examples_per_device"
    return compute_ahead((_summarize_data, settings.devices, *(getattr(settings, name) for name in names)), summarize)
