"""The settings with which the authors of each algorithm run it, for `--recommended`."""

import dataclasses
from collections.abc import Collection
from typing import Any

from ddjax.algorithms import ALGORITHMS
from ddjax.experiments.options.settings import Settings

# If the user gives the setting on the left, these recommendations no longer apply.
_DISPLACED = {
    "local_steps": ("local_epochs",),
    "local_epochs": ("local_steps",),
    "epsilon": ("local_epochs",),
    "optimizer": ("learning_rate", "weight_decay"),
    "learning_rate": ("optimizer",),
}


def list_recommended(settings: Settings, present: Collection[str]) -> dict[str, Any]:
    """Return the values that `--recommended` sets; settings that the user gave (`present`) are not overridden."""
    if not settings.builtin("recommended"):
        return {}
    values = ALGORITHMS.parse(settings.algorithm).entry.recommended
    fixed = {*present, *(name for cause in present for name in _DISPLACED.get(cause, ()))}
    return {name: value for name, value in values.items() if name not in fixed}


def apply_recommended(settings: Settings, present: Collection[str] | None = None) -> Settings:
    """Expand `--recommended` into explicit values, so that a stored run is unaffected if the recommendations change.

    By default, `present` names the settings that differ from their defaults.
    """
    if not settings.builtin("recommended"):
        return settings
    if present is None:
        defaults = Settings().values()
        present = [name for name, value in settings.values().items() if value != defaults.get(name)]
    return dataclasses.replace(settings, recommended=False, **list_recommended(settings, present))
