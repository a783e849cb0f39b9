"""Experimental conditions, such as privacy, attacks and lost messages, which not every algorithm can apply."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from ddjax.errors import InputError
from ddjax.mixing import ATTACKS, MIXERS
from ddjax.settings.fields import builtin_fields
from ddjax.settings.settings import Settings, select_fields

PRIVACY = select_fields(lambda field: field.privacy_level)
BINDING = select_fields(lambda field: field.is_binding).keys()
ABSENT = select_fields(lambda field: field.absence)
TRAINING = select_fields(lambda field: field.section == "Local training" and not field.absence).keys()
_FIELDS = builtin_fields(Settings)


def is_in_force(name: str, value: Any) -> bool:
    """Return whether a value of a setting in `ABSENT` imposes its condition, as `flip:0.2` does, but not `flip:0`.

    The value may be a text from a table. `None` and an empty text stand for a setting that a run does not use.
    """
    text = "" if value is None else str(value)
    neutral = _FIELDS[name].neutral
    try:
        number = float(text.split(":")[1] if name == "byzantine" else text)
    except ValueError, IndexError:
        return text not in ("", "none", neutral)
    return number != (neutral or 0)


def is_immune(algorithm: str, name: str, value: Any) -> bool:
    """Return whether a condition cannot touch an algorithm, whose result then holds under this condition, too.

    This is the case only for `local`, which sends nothing, under conditions and attacks that concern messages alone.
    """
    if algorithm != "local":
        return False
    if name != "byzantine":
        return _FIELDS[name].concerns_messages
    try:
        attack = ATTACKS.parse(value).entry
    except InputError:  # a user's attack, which a report never imports
        return False
    return not (attack.relabel or attack.trigger)


def escapes_condition(algorithm: str, name: str, value: Any) -> bool:
    """Return whether a run that ignores the setting `name` differs from a run under the setting's `value`."""
    if name == "mixing" and not _may_be_robust(str(value)):
        return False
    return name in ABSENT and is_in_force(name, value) and not is_immune(algorithm, name, value)


def find_withheld(runs: Sequence[Mapping[str, Any]], names: Collection[str]) -> dict[str, list[str]]:
    """Return setting → the algorithms that lack it although other runs have it, where that changes a comparison.

    This holds for conditions, and for the settings of `TRAINING`. `None` or an empty text marks an unused setting.
    """
    withheld = {}
    for name in filter({*ABSENT, *TRAINING}.__contains__, names):
        having = [run for run in runs if run.get(name) not in (None, "")]
        values = {str(run[name]) for run in having} - {str(_FIELDS[name].default)}
        alternative = _FIELDS[name].excludes
        users = having + [run for run in runs if run.get(alternative) not in (None, "", 0, "0")]
        lacking = dict.fromkeys(run["algorithm"] for run in runs)
        for run in users:
            lacking.pop(run["algorithm"], None)
        withheld[name] = [
            algorithm
            for algorithm in lacking
            if any(name in TRAINING or escapes_condition(algorithm, name, value) for value in values)
        ]
    return {name: algorithms for name, algorithms in withheld.items() if algorithms}


def _may_be_robust(mixing: str) -> bool:
    """Return whether a mixer is a robust aggregation rule, or a user's mixer, which a report never imports."""
    entry = MIXERS.own.get(mixing.partition(":")[0])
    return not entry or (not entry.settings and "biased" in MIXERS.parse(mixing).build().traits)
