"""The default weight of the distillation loss, which has Polyak's limit, and is smaller if images are augmented."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from ddjax.algorithms import ALGORITHMS, AlgorithmEntry
from ddjax.learning.optimizer_kinds import is_sgd
from ddjax.learning.optimizers import find_sgd_momentum
from ddjax.settings.parameters import replace_settings
from ddjax.settings.presets import resolve_preset
from ddjax.settings.settings import Settings

PRESET = "the default --distillation_weight with --augment"
LIMIT_PRESET = "the default --polyak_limit"
OPTAX_PRESET = "the default --polyak_limit for optax.sgd"
# On validation data, the accuracy of small CNNs hardly changes between the weights 3 and 10.
_WEIGHT_WITH_AUGMENTATION = 6.0


def apply_default_weight(settings: Settings, present: Collection[str]) -> Settings:
    """Make the default weight and its limit explicit; `present` names the settings that the user gave.

    A run with explicit values has another name in a sweep than a stored run with an earlier default.
    """
    if settings.algorithm.partition(":")[0] not in ALGORITHMS:  # reported when the settings are checked
        return settings
    entry = ALGORITHMS.parse(settings.algorithm).entry
    if not _is_builtin(entry) or "distillation_weight" not in entry.names:
        return settings
    # A sweep records this preset even if it has its own weight, because its absence marks an earlier release.
    limit = resolve_preset(LIMIT_PRESET, 1.0) if "polyak_limit" in entry.names else 0.0
    explicit_names = {*present, *entry.fixed, *entry.defaults}
    is_recommended = settings.distillation_weight != Settings.distillation_weight
    if "distillation_weight" in explicit_names or is_recommended:
        return settings
    if entry.specialize and "distillation_weight" not in entry.specialize(entry, settings).names:
        return settings
    changes: dict[str, Any] = {}
    optimizer = entry.fixed.get("optimizer", settings.optimizer)
    if limit and find_sgd_momentum(optimizer) is None:
        limit = resolve_preset(OPTAX_PRESET, limit) if is_sgd(optimizer) else 0.0
    if limit and "polyak_limit" not in explicit_names:
        changes["polyak_limit"] = limit
    if settings.augment and entry.build is ALGORITHMS.own["distillation"].build:
        changes["distillation_weight"] = resolve_preset(PRESET, _WEIGHT_WITH_AUGMENTATION)
    return replace_settings(settings, changes) if changes else settings


def _is_builtin(entry: AlgorithmEntry) -> bool:
    return any(entry.build is builtin.build for builtin in ALGORITHMS.own.values())


def is_own_distillation(algorithm: str) -> bool:
    """Return whether a specification names a user's algorithm that distills."""
    entry = ALGORITHMS.parse(algorithm).entry
    return not _is_builtin(entry) and (entry.offers == "soft_decisions" or "distillation_weight" in entry.names)


def describe_default_weight(settings: Settings, present: Collection[str]) -> str:
    """Return a note if a run has the weight that `apply_default_weight` gives it, and otherwise an empty text."""
    is_default = "distillation_weight" not in present and settings.distillation_weight == _WEIGHT_WITH_AUGMENTATION
    if not (settings.augment and is_default):
        return ""
    return f"note: with --augment, the default --distillation_weight is {_WEIGHT_WITH_AUGMENTATION:g}"


def describe_weight_rule(weights: Sequence[str], is_limited: bool) -> str:
    """Name the rule by which runs with these values of the distillation weight have applied it."""
    values = f"weight{'s' if len(weights) > 1 else ''} {', '.join(weights)}"
    if is_limited:
        return f"an adaptive distillation weight of at most {' or '.join(weights)} (the Polyak limit)"
    return f"the constant distillation {values}, without the Polyak limit"


def describe_applied_weights(runs: Iterable[Settings]) -> list[str]:
    """Return a note for each rule that some of these runs apply; all must have the setting `polyak_limit`."""
    weights: dict[bool, dict[str, None]] = {}
    for settings in runs:
        weights.setdefault(bool(settings.polyak_limit), {})[f"{settings.distillation_weight:g}"] = None
    advice = {True: "", False: "; with SGD, --polyak_limit=1 adds it"}
    return [f"note: runs use {describe_weight_rule([*values], rule)}{advice[rule]}" for rule, values in weights.items()]


def describe_missed_settings(
    runs: Sequence[Mapping[str, Any]], present: Collection[str], algorithms: Collection[str]
) -> list[str]:
    """Return a warning for each of the `algorithms` that distills with another loss than the rest of a sweep.

    Args:
      runs: the values of each run's settings, with `None` for those that it does not use.
      present: names of the settings that the user gave for the whole sweep.
      algorithms: specifications of the user's algorithms that distill.
    """
    warnings = []
    for algorithm in algorithms:
        unlisted = []
        flags = []
        for name in ("distillation_weight", "divergence", "polyak_limit"):
            default = getattr(Settings, name)
            own_values = {run[name] for run in runs if run["algorithm"] == algorithm}
            other_values = {run[name] for run in runs if run["algorithm"] not in algorithms} - {None, default}
            if own_values == {None} and (other_values or name in present):
                unlisted.append(repr(name))
            if own_values <= {None, default} and other_values and name not in present:
                flags.append(f"--{name}={min(other_values)}")
        remedies = [f"add {' and '.join(unlisted)} to `uses` in its entry"] if unlisted else []
        if flags:
            remedies.append(f"give {' and '.join(flags)}")
        if remedies:
            warnings.append(f"{algorithm} does not get the sweep's distillation loss; {', and '.join(remedies)}")
    return warnings
