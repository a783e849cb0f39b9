"""Words for the conditions under which the runs of a report ran, such as privacy, attacks and lost messages."""

import re
from collections.abc import Mapping

import pandas as pd

from ddjax.reports.decided import show_decided
from ddjax.reports.read import find_rule_title, find_title
from ddjax.reports.variables import MODEL
from ddjax.settings.conditions import ABSENT, PRIVACY, is_in_force
from ddjax.settings.fields import FLAG_NAMES, builtin_fields
from ddjax.settings.grids import LABEL
from ddjax.settings.record import DEFAULTS
from ddjax.settings.settings import Settings
from ddjax.settings.titles import legend_title, value_title


def privacy_in_force(runs: pd.DataFrame) -> list[str]:
    """List the settings of `PRIVACY` that at least one of the runs applied."""
    return [name for name in PRIVACY if any(is_in_force(name, value) for value in runs.get(name, ()))]


def describe_absence(runs: pd.DataFrame, name: str) -> str:
    """Return the words for those of the `runs` that lack the condition `name`, such as `no attack`."""
    if name in PRIVACY and {*privacy_in_force(runs)} - {name}:
        return f"no {PRIVACY[name]} privacy"
    return ABSENT[name]


def setting_title(runs: pd.DataFrame, name: str, value: str) -> str:
    """Format a value for tables and figures, so that it cannot be mistaken for another one among the `runs`."""
    if (name in PRIVACY and not is_in_force(name, value)) or (name in ("byzantine", "compressor") and not value):
        return describe_absence(runs, name)
    if name == "algorithm":
        return find_title(runs, value)
    if name == "consensus" and value:
        return find_rule_title(runs, value)
    if name in (MODEL, LABEL) and value:
        return value
    has_legend_title = value and name.isidentifier()
    title = legend_title(f"{name}={value}") if has_legend_title else value_title(name, value, name_setting(name))
    return f"{PRIVACY[name]} {title}" if name in PRIVACY and len(privacy_in_force(runs)) > 1 else title


def short_title(runs: pd.DataFrame, name: str, value: str) -> str:
    """Format a value as `setting_title` does, but without the name of its setting."""
    return re.sub(r"^[^(=]* = ", "", setting_title(runs, name, value))


def name_setting(name: str) -> str:
    """Return the words for a setting on an axis or in a heading, such as `learning rate`."""
    return FLAG_NAMES.get(name, name).replace("_", " ")


def describe_tick(runs: pd.DataFrame, x: str, tick: float) -> str:
    """Say in a caption which value of the x axis a figure shows, as in `at devices = 8`."""
    return f"with {describe_absence(runs, x)}" if x in PRIVACY and not tick else f"at {name_setting(x)} = {tick:,g}"


def values_as_run(runs: pd.DataFrame, name: str) -> pd.Series:
    """Return each run's value of a setting; a blank condition gets the value that is fixed, or else the default."""
    if name not in ABSENT or builtin_fields(Settings)[name].section == "Privacy" or name == "clipping_norm":
        return runs[name]
    return runs[name].mask(runs[name] == "", show_decided(runs, [name])[name].replace("", str(DEFAULTS[name])))


def describe_labels(details: Mapping[str, str]) -> list[str]:
    """Return a sentence with the settings that a user's labels stand for, given label → these settings in words."""
    clauses = [f"{label} ran with {text}" for label, text in details.items()]
    return ["; ".join(clauses) + "."] if clauses else []
