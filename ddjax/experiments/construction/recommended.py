"""The settings with which the authors of each algorithm run it, for `--recommended`."""

import dataclasses
from collections.abc import Collection, Sequence
from typing import Any

from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.consensus.rule import find_rule
from ddjax.backend.memo import compute_ahead
from ddjax.errors import InputError
from ddjax.experiments.construction.factory import build_run_topology
from ddjax.experiments.construction.inputs import load_device_dataset
from ddjax.mixing.average import weighted_average
from ddjax.settings.parameters import replace_settings
from ddjax.settings.presets import resolve_preset
from ddjax.settings.resolution import resolve_settings
from ddjax.settings.settings import Settings, list_given_names, select_fields


def list_recommended(settings: Settings, present: Collection[str]) -> dict[str, Any]:
    """Return the values that `--recommended` sets; settings that the user gave (`present`) are not overridden."""
    if not settings.recommended:
        return {}
    values = _resolve_recommended(settings)
    if values.get("divergence") == "kl" and _is_regression(settings):  # these values are only for classification
        return {}
    displaced = select_fields(lambda field: field.displaces)
    fixed = {*present, *(name for cause in present for name in displaced.get(cause, ()))}
    chosen = {}
    for name, value in values.items():
        if name in fixed:
            continue
        if isinstance(value, dict) and "first_suitable" in value:
            candidates = value["with_augment" if settings.augment else "first_suitable"]
            if rule := _choose_rule(settings, candidates):
                chosen[name] = rule
        elif not (isinstance(value, dict) and "min_classes" in value):
            chosen[name] = value
        elif _count_classes(settings) >= value["min_classes"]:
            chosen[name] = value["value"]
    return chosen


def _choose_rule(settings: Settings, names: Sequence[str]) -> str:
    """Return the first of these consensus rules that suits the graph and the reference set; empty if none does."""
    resolved = resolve_settings(dataclasses.replace(settings, seed=0))  # so that all seeds get the same rule
    try:
        topology = build_run_topology(resolved, weighted_average())
    except InputError:  # reported when the run is built, unless a sweep excludes it
        return ""
    for rule in map(find_rule, names):
        if (rule.handles_unknown or settings.reference_known == 1) and not rule.can_oscillate(topology):
            return rule.name
    return ""


def _resolve_recommended(settings: Settings) -> dict[str, Any]:
    entry = ALGORITHMS.parse(settings.algorithm).entry
    values = {name: value(settings) if callable(value) else value for name, value in entry.recommended.items()}
    if entry is not ALGORITHMS.own.get(entry.name):
        return values
    # `None` stands for a function. Those of built-in algorithms read only the number of devices.
    preset = f"--recommended for {entry.name}"
    constants = resolve_preset(
        preset, {n: None if callable(value) else value for n, value in entry.recommended.items()}
    )
    return (
        resolve_preset(f"{preset} with {settings.devices} devices", values) if None in constants.values() else constants
    )


def _is_regression(settings: Settings) -> bool:
    if settings.loss_function and settings.task:
        return settings.task == "regression"
    return not _count_classes(settings)


def _count_classes(settings: Settings) -> int:
    """Return the number of classes of the dataset; 0 if its targets are no class labels."""

    def count() -> int:
        dataset = load_device_dataset(settings)
        return dataset.outputs if dataset.has_labels else 0

    key = _count_classes, settings.dataset, settings.task, settings.target_column, bool(settings.loss_function)
    return compute_ahead(key, count)


def apply_recommended(settings: Settings, present: Collection[str] | None = None) -> Settings:
    """Expand `--recommended` into explicit values, so that a stored run is unaffected if the recommendations change.

    By default, `present` has the names that the constructor of `settings` got.
    """
    if not settings.recommended:
        return settings
    present = list_given_names(settings)[0] if present is None else present
    return replace_settings(dataclasses.replace(settings, recommended=False), list_recommended(settings, present))
