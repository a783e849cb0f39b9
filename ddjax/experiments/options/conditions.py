"""Experimental conditions, such as privacy, attacks and lost messages, which not every algorithm can apply."""

from typing import Any

from ddjax.errors import InputError
from ddjax.mixing import ATTACKS

PRIVACY = ("epsilon", "client_epsilon")
# A result without these conditions would be mistaken for a guarantee, so an algorithm must not ignore them.
BINDING = (*PRIVACY, "liars")
# Setting → the words for a run without this condition. An algorithm may ignore those that are not `BINDING`, but a
# report must then say so.
ABSENT = {
    **dict.fromkeys((*PRIVACY, "delta", "clipping_norm"), "no privacy"),
    "liars": "no attack",
    "compressor": "no compression",
    "parameter_compressor": "no compression of parameters",
    "mixing": "no robust aggregation",
    "update_clipping_norm": "no clipping of updates",
    **dict.fromkeys(("participation", "client_fraction"), "no partial participation"),
    "client_selection": "no client selection",
    "churn": "no churn",
    "training_rates": "no stragglers",
    "link_rates": "no sporadic links",
    "message_loss": "no message loss",
    "message_delay": "no message delay",
    "l1_penalty": "no L1 penalty",
    "deadline": "no deadline",
    "over_selection": "no over-selection",
}
_OF_MESSAGES = ("compressor", "parameter_compressor", "mixing", "link_rates", "message_loss", "message_delay")


def is_in_force(name: str, value: Any) -> bool:
    """Return whether a value of a setting in `ABSENT` imposes its condition, as `flip:0.2` does, but not `flip:0`.

    The value may be a text from a table. `None` and an empty text stand for a setting that a run does not use.
    """
    text = "" if value is None else str(value)
    neutral = {"mixing": "average", "client_selection": "uniform"}.get(name, "")
    try:
        number = float(text.split(":")[1] if name == "liars" else text)
    except (ValueError, IndexError):
        return text not in ("", "none", neutral)
    return number != (1 if name in ("participation", "client_fraction") else 0)


def is_immune(algorithm: str, name: str, value: Any) -> bool:
    """Return whether a condition cannot touch an algorithm, whose result then holds under this condition, too.

    This is the case only for `local`, which sends nothing, under conditions and attacks that concern messages alone.
    """
    if algorithm != "local":
        return False
    if name != "liars":
        return name in _OF_MESSAGES
    try:
        attack = ATTACKS.parse(value).entry
    except InputError:  # a user's attack, which a report never imports
        return False
    return not (attack.relabel or attack.trigger)


def escapes_condition(algorithm: str, name: str, value: Any) -> bool:
    """Return whether a run that ignores the setting `name` differs from a run under the setting's `value`."""
    return name in ABSENT and is_in_force(name, value) and not is_immune(algorithm, name, value)
