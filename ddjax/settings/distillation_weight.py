"""Sentences on the distillation loss that the runs of a sweep have applied."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from ddjax.algorithms import ALGORITHMS, AlgorithmEntry
from ddjax.settings.record import DEFAULTS


def has_builtin_round(entry: AlgorithmEntry) -> bool:
    """Return whether an entry is a built-in algorithm, or a user's copy of one."""
    return any(entry.build is builtin.build for builtin in ALGORITHMS.own.loaded.values())


def is_own_distillation(algorithm: str) -> bool:
    """Return whether a specification names a user's algorithm that distills."""
    entry = ALGORITHMS.parse(algorithm).entry
    return not has_builtin_round(entry) and (entry.offers == "soft_decisions" or "distillation_weight" in entry.names)


def describe_weight_rule(weights: Sequence[str], is_limited: bool) -> str:
    """Name the rule by which runs with these values of the distillation weight have applied it."""
    values = f"weight{'s' if len(weights) > 1 else ''} {', '.join(weights)}"
    if is_limited:
        return f"an adaptive distillation weight of at most {' or '.join(weights)} (the Polyak limit)"
    return f"the constant distillation {values}, without the Polyak limit"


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
            default = DEFAULTS[name]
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
