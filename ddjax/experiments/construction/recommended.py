"""The rule for `--recommended`, which gives each algorithm the settings of its authors."""

import contextlib
from collections.abc import Sequence
from typing import Any

from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.consensus.rule import find_rule
from ddjax.errors import InputError
from ddjax.experiments.construction.preferences import build_first_graph, summarize_data
from ddjax.networks.faults import all_symmetric
from ddjax.settings.parameters import select_parameters
from ddjax.settings.presets import resolve_preset
from ddjax.settings.record import DEFAULTS, Decision, Decisions, Origin, Record
from ddjax.settings.settings import select_fields

_DISPLACES = select_fields(lambda field: field.displaces)
_NEUTRAL = select_fields(lambda field: field.neutral)


def recommend(settings: Record, sources: Any) -> Decisions:
    """Yield the recommended values of the undecided settings, unless the value of another setting rules them out."""
    if not settings.recommended:
        return
    values = _resolve_recommended(settings)
    if values.get("divergence") == "kl" and _is_regression(settings):  # these values are only for classification
        return
    displaced: set[str] = set()
    for cause, names in _DISPLACES.items():
        harmless = values.get(cause, DEFAULTS[cause]), _NEUTRAL.get(cause)
        if not settings.is_open(cause) and getattr(settings, cause) not in harmless:
            displaced.update(names)
    keys = {field.name: key for key, field in select_parameters(settings).items()}
    for name, value in values.items():
        is_open = name not in displaced and settings.is_open(keys.get(name, name))
        if is_open and (value := _choose_value(settings, name, value)) is not None:
            yield name, Decision(value, Origin.RECOMMENDED, f"it is recommended for {settings.algorithm}")


def _choose_value(settings: Record, name: str, value: Any) -> Any:
    """Return the value that a recommendation gives this run, or `None`; see `AlgorithmEntry.recommended`."""
    with contextlib.suppress(InputError):  # it is reported when the run is built, unless a sweep excludes the run
        if isinstance(value, dict):
            return _choose_rule(settings, value["with_augment" if settings.augment else "first_suitable"])
        if (name, value) != ("mixing", "tree"):
            return value
        graph = build_first_graph(settings)
        return value if not graph.network.changes and all_symmetric(graph.matrices) else None
    return None


def _choose_rule(settings: Record, names: Sequence[str]) -> str | None:
    """Return the first of these consensus rules that suits the graph and the reference set."""
    topology = build_first_graph(settings)
    for rule in map(find_rule, names):
        if (rule.handles_unknown or settings.reference_known == 1) and not rule.can_oscillate(topology):
            return rule.name
    return None


def _resolve_recommended(settings: Record) -> dict[str, Any]:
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


def _is_regression(settings: Record) -> bool:
    if settings.loss_function and settings.task:
        return settings.task == "regression"
    return not summarize_data(settings).labels
