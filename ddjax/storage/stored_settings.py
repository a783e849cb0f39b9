"""The record of a run's settings in `config.json`.

`flags` has the value with which each setting ran, and null for the others. `origins` has the origin and the reason of
each value that is no plain default, and `ignored` has the given values that had no effect. After `fill_flags`, readers
find a value for every setting in `flags`, and the names of the settings that ran in `used`.
"""

import functools
from collections.abc import Mapping
from typing import Any

from ddjax.settings.record import IMPLIED, Decision, Origin, Record, UsedSettings

SECRET_NOISE = "secret_noise"  # key of `config.json`


def store_settings(settings: Record) -> dict[str, Any]:
    """Return the keys of `config.json` that hold a record."""
    values = settings.values()
    decisions = settings.list_used().decisions
    defaults = list_default_flags()
    flags = dict.fromkeys(values) | {name: values.get(name, x.value) for name, x in decisions.items()}
    implied = {key for key, decision in settings.decisions.items() if decision.origin in IMPLIED}
    ignored = {name: x for name, x in values.items() if name not in {*decisions, *implied} and x != defaults.get(name)}
    return {"flags": flags, "origins": list_origins(decisions), "ignored": ignored}


def list_origins(decisions: Mapping[str, Decision]) -> dict[str, dict[str, str]]:
    """Return the key `origins` of `config.json` for these decisions."""
    return {
        name: {"origin": str(origin), **({"reason": reason} if reason else {})}
        for name, (_, origin, reason) in decisions.items()
        if origin is not Origin.DEFAULT
    }


@functools.cache
def list_default_flags() -> dict[str, Any]:
    """Return name → default, as JSON has it, for the built-in settings."""
    return Record().values()


def fill_flags(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a `config.json` in which the settings that did not run have their defaults or their ignored values."""
    values = {name: value for name, value in config["flags"].items() if value is not None}
    return {"used": [*values], **config, "flags": list_default_flags() | config["ignored"] | values}


def list_stored_decisions(config: Mapping[str, Any]) -> dict[str, Decision]:
    """Return the decision for each of the `flags` of a filled `config.json`."""
    origins = {name: {"origin": Origin.STORED} for name in config["ignored"]} | config["origins"]
    decisions = {}
    for name, value in config["flags"].items():
        stored = origins.get(name, {})
        decisions[name] = Decision(value, Origin(stored.get("origin", Origin.DEFAULT)), stored.get("reason", ""))
    return decisions


def read_used_settings(config: Mapping[str, Any]) -> UsedSettings:
    """Return the settings with which the run of a filled `config.json` ran; with secret noise, it has no seed."""
    decisions = list_stored_decisions(config)
    names = [name for name in config["used"] if name != "seed" or SECRET_NOISE not in config]
    return UsedSettings({name: decisions[name] for name in names})


def list_derived(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return name → value for the settings of a stored run that follow from the others."""
    return {name: config["flags"][name] for name, stored in config["origins"].items() if stored["origin"] in IMPLIED}


def list_requested_flags(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `flags` of a filled `config.json`, with defaults instead of the values that follow from the others."""
    defaults = list_default_flags()
    return config["flags"] | {name: defaults[name] for name in list_derived(config) if name in defaults}
