"""The settings with which the authors of each algorithm run it, for `--recommended`."""

import dataclasses
from collections.abc import Collection
from typing import Any

from ddjax.algorithms import ALGORITHMS
from ddjax.experiments.options.settings import Settings

# From the main experiment of each algorithm's paper. What depends on the task is left out: the batch size, and the
# learning rate of plain SGD. Algorithms whose papers use the defaults of ddjax have no entry.
_RECOMMENDED: dict[str, dict[str, Any]] = {
    **{
        name: {"local_epochs": 1}
        for name in (
            *("fedavgm", "fedadam", "fedyogi", "fedsam", "fedbn", "ditto", "ditto_neighbors", "fedrep", "deprl"),
            *("lg_fedavg", "fedproto", "fedgh", "fed_distill", "dfedavgm", "qffl", "fedbuff"),
        )
    },
    **{name: {"local_steps": 10} for name in ("apfl", "ifca", "ffa_lora", "fedsa_lora")},
    **{name: {"local_epochs": 5} for name in ("fedavg", "scaffold", "dfedsam")},
    **{name: {"local_epochs": 20} for name in ("fedprox", "feddf", "kt_pfl")},
    "cmfd": {"local_epochs": 1, "reference_batch_size": 0},
    "ds_fl": {"local_epochs": 5, "distillation_epochs": 5, "reference_batch_size": 1000},
    "fedasync": {"local_epochs": 1, "proximal_weight": 0.005},
    "feddyn": {"local_epochs": 5, "proximal_weight": 0.01, "weight_decay": 0.001},
    "fedmd": {"local_epochs": 4, "optimizer": "adam", "learning_rate": 0.001, "reference_batch_size": 5000},
    "fednova": {"local_epochs": 2},
    "fedper": {"local_epochs": 4},
    "fedtgp": {"local_epochs": 1, "extra_loss_weight": 0.1},
    "fml": {"local_epochs": 5, "optimizer": "momentum", "learning_rate": 0.01, "weight_decay": 0.0005},
    "moon": {"local_epochs": 10, "optimizer": "momentum", "learning_rate": 0.01, "weight_decay": 0.00001},
    "pfedme": {"local_steps": 20},
}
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
    entry = ALGORITHMS.parse(settings.algorithm).entry
    values = entry.recommended or (_RECOMMENDED.get(entry.name, {}) if entry is ALGORITHMS.own.get(entry.name) else {})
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
