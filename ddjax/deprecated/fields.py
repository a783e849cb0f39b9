"""Backward compatibility for class fields that have been replaced since earlier releases."""

import functools
import inspect
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping, Set
from typing import Any, NamedTuple

Values = dict[str, Any]


class Former(NamedTuple):
    """Description of the fields that a class had in commit de43cb1, and of how they map to its current fields.

    Attributes:
      where: names of the replacement fields, as the deprecation warning prints them.
      order: names of all fields that the class had in that commit, in positional order.
      defaults: default value of each removed field, by name.
      fold: function `(former, present) → values` that translates removed fields to current fields. `former` holds the
        values passed for removed fields, `present` holds the values of the current fields, and the result holds the
        current fields to overwrite.
      read: function `(name, instance) → value` that computes the value of a removed field from an instance.
      first: positional order of the fields in ddjax 0.1, if it differs from `order`. A call is taken to use this order
        if its fourth positional argument is `doubly`, `column`, `row` or `links`.
    """

    where: str
    order: tuple[str, ...]
    defaults: Values
    fold: Callable[[Values, Values], Values]
    read: Callable[[str, Any], Any]
    first: tuple[str, ...] = ()

    def getters(self) -> Iterator[tuple[str, Callable[[Any], Any]]]:
        """Yield the name of each removed field, with a function that computes its value from an instance."""
        return ((name, functools.partial(self.read, name)) for name in self.defaults)

    def accepted(self, function: Callable) -> Callable:
        """Wrap `__new__`, `__init__` or `_replace` so that it also accepts the removed fields as arguments."""
        parameters = inspect.signature(function).parameters
        constructs = function.__name__ != "_replace"
        defaults = {name: parameter.default for name, parameter in parameters.items()}

        @functools.wraps(function)
        def make(owner: Any, *args: Any, **kwargs: Any) -> Any:
            common = next(place for place, name in enumerate(self.order) if name in self.defaults)
            order = self.first if self.first and len(args) > 3 and args[3] in _SUMS else self.order
            if order is self.first or (len(args) > common and not isinstance(args[common], Mapping | Set)):
                kwargs = dict(zip(order, args, strict=False)) | kwargs
                args = ()
            if former := {name: kwargs.pop(name) for name in self.defaults.keys() & kwargs.keys()}:
                message = f"{function.__qualname__} takes {self.where} in place of {', '.join(sorted(former))}"
                warnings.warn(message, DeprecationWarning, stacklevel=2)
                kwargs |= self.fold(former, {**(defaults if constructs else owner._asdict()), **kwargs})
            return function(owner, *args, **kwargs)

        if constructs:
            kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
            gone = {name: inspect.Parameter(name, kind, default=value) for name, value in self.defaults.items()}
            released = [{**parameters, **gone}[name] for name in (next(iter(parameters)), *self.order)]
            later = [parameter for name, parameter in parameters.items() if name not in (*self.order, released[0].name)]
            keywords = [parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY) for parameter in later]
            make.__signature__ = inspect.Signature([*released, *keywords])  # type: ignore[attr-defined]
        return make


_SUMS = ("doubly", "column", "row", "links")
# Field of a `Mixer` → the set and the name that say the same today, and the value with which the name is in the set.
_TRUTHS = {
    "keeps_mean": ("traits", "biased", False),
    "fixed_graph": ("needs", "fixed_graph", True),
    "lossless": ("needs", "lossless", True),
    "running": ("needs", "running", True),
    "linear": ("traits", "linear", True),
    "uses_graph": ("traits", "central", False),
    "compressed": ("traits", "compressed", True),
    "late": ("traits", "late", True),
    "by_link": ("traits", "by_link", True),
}


def _into_sets(former: Values, present: Values) -> Values:
    """Translate the removed Boolean fields of a mixer to members of its current sets `needs` and `traits`."""
    values = {name: present[name] for name in ("needs", "traits")}
    for name, value in former.items():
        field, member, when = _TRUTHS[name]
        values[field] = {*values[field], member} if value == when else {*values[field]} - {member}
    return values


def _truth(name: str, mixer: Any) -> bool:
    field, member, when = _TRUTHS[name]
    return (member in getattr(mixer, field)) == when


def _into_extras(former: Values, present: Values) -> Values:
    """Translate the removed fields of an algorithm to items of its current dictionary `extras`.

    The removed field `faultless` instead extends the algorithm's function `check`, so that it rejects a communication
    graph with simulated faults.
    """
    reason = former.pop("faultless", "")
    check = present["check"]

    def check_all(problem: Any) -> None:
        sys.modules["ddjax.networks.faults"].check_faultless(problem.network, reason)
        check(problem)

    if (liars := former.pop("liars", None)) is not None:
        former["scored"] = ~liars
    return {"extras": {**present["extras"], **former}, "check": check_all if reason else check}


def _extra(name: str, algorithm: Any) -> Any:
    if name == "liars" and (scored := algorithm.extras.get("scored")) is not None:
        return ~scored
    return algorithm.extras.get(name, _EXTRAS[name])


_EXTRAS: Values = {
    "start": lambda state, problem: state,
    "average": lambda state: None,
    "shared": (),
    "faultless": "",
    "population": None,
    "liars": None,
}
_OF_ENTRIES = ("name", "build", "arguments", "uses", "settings", "mixes", "weights")
_LATER = ("labels", "untimed", "personal", "sends", "common")
_ABOUT_ENTRIES: Values = {"pooled": False, "labels": False, "untimed": "", "personal": False, "common": False}


def _into_traits(former: Values, present: Values) -> Values:
    """Translate the removed fields of an algorithm's registry entry to its fields `traits`, `refuses` and `offers`."""
    names = {name for name in ("pooled", "labels", "personal") if former.get(name, name in present["traits"])}
    refuses = dict(present["refuses"]) if isinstance(present["refuses"], Mapping) else {}
    if former.get("untimed"):
        refuses["clock"] = former["untimed"]
    values: dict[str, Any] = {"traits": names, "refuses": refuses}
    if former.get("personal"):
        values["offers"] = "parameters" if former.get("common") else ""
    return values


def _about_entry(name: str, entry: Any) -> Any:
    if name == "untimed":
        return entry.refuses.get("clock", "")
    return "personal" in entry.traits and bool(entry.offers) if name == "common" else name in entry.traits


_OF_EVALUATIONS = (
    *("round", "metric", "score", "ensemble_score", "disagreement", "loss"),
    *("distillation_loss", "steps", "bytes", "seconds_train"),
)
_MEASURED: Values = {"new_score": float("nan"), "personal_score": None, "audit": None}
_NAMES = {"new_score": "new_devices", "personal_score": "personal_steps", "audit": "audit"}
FORMER = {
    "Evaluation": Former(
        "measured",
        (*_OF_EVALUATIONS, "seconds", "joules", "private_score", "average_score", *_MEASURED),
        _MEASURED,
        lambda former, present: {
            "measured": {**present["measured"], **{_NAMES[name]: value for name, value in former.items()}}
        },
        lambda name, evaluation: evaluation.measured.get(_NAMES[name], _MEASURED[name]),
    ),
    "AlgorithmEntry": Former(
        "traits, refuses and offers",
        (*_OF_ENTRIES, "fixed", "pooled", "contents", "measure", "parameter_mixer", *_LATER),
        _ABOUT_ENTRIES,
        _into_traits,
        _about_entry,
    ),
    "Algorithm": Former(
        "extras",
        ("init", "round", "predict", "message_bytes", "check", *_EXTRAS),
        _EXTRAS,
        _into_extras,
        _extra,
    ),
    "Mixer": Former(
        "needs and traits",
        ("init", "mix", "message_bytes", "name", "weights", *_TRUTHS, "among"),
        {name: name in ("keeps_mean", "uses_graph") for name in _TRUTHS},
        _into_sets,
        _truth,
        ("init", "mix", "message_bytes", "weights", "keeps_mean", "fixed_graph", "running"),
    ),
}
