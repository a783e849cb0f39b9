"""The default weight of the distillation loss, which is smaller if images are augmented."""

import dataclasses
from collections.abc import Collection

from ddjax.algorithms import ALGORITHMS
from ddjax.experiments.options.presets import resolve_preset
from ddjax.experiments.options.settings import Settings

PRESET = "the default --distillation_weight with --augment"
# Selected on validation data; see "Small CNNs" in docs/results.md.
_WEIGHT_WITH_AUGMENTATION = 6.0


def apply_default_weight(settings: Settings, present: Collection[str]) -> Settings:
    """Make the default weight explicit if it depends on `augment`; `present` names the settings that the user gave.

    A run with an explicit weight has another name in a sweep than a stored run with the earlier default.
    """
    if not settings.augment or "distillation_weight" in present:
        return settings
    entry = ALGORITHMS.parse(settings.algorithm).entry
    is_papers_algorithm = entry.build is ALGORITHMS.own["distillation"].build
    if not is_papers_algorithm or "distillation_weight" in {*entry.fixed, *entry.defaults}:
        return settings
    if settings.distillation_weight != Settings.distillation_weight:  # as by `--recommended`
        return settings
    return dataclasses.replace(settings, distillation_weight=resolve_preset(PRESET, _WEIGHT_WITH_AUGMENTATION))


def describe_default_weight(settings: Settings, present: Collection[str]) -> str:
    """Return a note if a run has the weight that `apply_default_weight` gives it, and otherwise an empty text."""
    is_default = "distillation_weight" not in present and settings.distillation_weight == _WEIGHT_WITH_AUGMENTATION
    if not (settings.augment and is_default):
        return ""
    return f"note: with --augment, the default --distillation_weight is {_WEIGHT_WITH_AUGMENTATION:g}"
