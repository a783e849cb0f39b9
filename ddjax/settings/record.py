"""The record of a run's settings: the value, the origin and the reason of each."""

import dataclasses
import enum
import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Self

from ddjax.algorithms import AlgorithmEntry
from ddjax.errors import InputError
from ddjax.settings.fields import FLAG_NAMES, builtin_fields
from ddjax.settings.parameters import ADDED_SETTINGS, select_parameters, setting_fields
from ddjax.settings.settings import Settings, select_fields
from ddjax.settings.usage import find_usage
from ddjax.text import join_with_and

_FIELDS = builtin_fields(Settings)
DEFAULTS = {name: field.default for name, field in _FIELDS.items()}
_ALTERNATIVES = {excluded: name for name, excluded in select_fields(lambda field: field.excludes).items()}


class Origin(enum.StrEnum):
    """Where the value of a setting comes from."""

    GIVEN = "given"
    FLAG_FILE = "flag file"
    STORED = "stored"  # by a release that recorded no origins
    FORMULA = "formula"
    RECOMMENDED = "recommended"
    PREFERRED = "preferred"  # by the algorithm, instead of the default
    FIXED = "fixed"  # by the definition of the algorithm
    DERIVED = "derived"  # from other settings, the data, the graph or the models
    DEFAULT = "default"


REQUESTED = Origin.GIVEN, Origin.FLAG_FILE, Origin.STORED
_ASKED_FOR = *REQUESTED, Origin.FORMULA
# These values follow from the others. They are not part of a run's name, which must be known before the run is built.
IMPLIED = Origin.FIXED, Origin.DERIVED


class Decision(NamedTuple):
    """The `value` of a setting and its `origin`; if ddjax chose it, the `reason` continues the word "because"."""

    value: Any
    origin: Origin
    reason: str = ""


Decisions = Iterator[tuple[str, Decision]]


def mark_given(values: Mapping[str, Any], from_file: Collection[str] = ()) -> dict[str, Decision]:
    """Return the decisions for values that the user gave, of which those named `from_file` come from a flag file."""
    return {name: Decision(x, Origin.FLAG_FILE if name in from_file else Origin.GIVEN) for name, x in values.items()}


def is_automatic(name: str, value: Any) -> bool:
    """Return whether the value of a setting or a parameter only asks ddjax to choose one."""
    return name in _FIELDS and _FIELDS[name].is_automatic(value)


class UsedSettings(Mapping[str, Any]):
    """Name → value of each setting that a run uses; the values are also attributes.

    Attributes:
      decisions: name → `Decision`, which has the `value`, the `origin` and the `reason`.
    """

    def __init__(self, decisions: Mapping[str, Decision], keywords: Mapping[str, Any] | None = None):
        self.decisions = dict(decisions)
        self._keywords = keywords

    def list_keywords(self) -> dict[str, Any]:
        """Return the keywords of the request from which these values were decided."""
        if self._keywords is not None:  # with the user's objects, of which a stored run has only the names
            return dict(self._keywords)
        return {name: x.value for name, x in self.decisions.items() if x.origin in _ASKED_FOR}

    def __getitem__(self, name: str) -> Any:
        return self.decisions[name].value

    def __iter__(self) -> Iterator[str]:
        return iter(self.decisions)

    def __len__(self) -> int:
        return len(self.decisions)

    def __getattr__(self, name: str) -> Any:
        if name not in vars(self).get("decisions", ()):
            raise AttributeError(f"the run uses no setting {name!r}", name=name, obj=self)
        return self[name]

    def __dir__(self) -> list[str]:
        return [*super().__dir__(), *self.decisions]  # for completion, and for Python's suggestions after a typo

    def __repr__(self) -> str:
        return repr(dict(self))


def describe_decisions(runs: Sequence[Mapping[str, Decision]]) -> list[str]:
    """Format the values that ddjax chose for some runs as one block, with a line for each setting and reason."""
    groups: dict[tuple[str, str], list[tuple[str, str]]] = {}
    for decisions in runs:
        for name, (value, _, reason) in decisions.items():
            text = f"{value:g}" if isinstance(value, float) else str(value)
            if reason:
                groups.setdefault((name, reason), []).append((text, decisions["algorithm"].value))
    algorithms = {decisions["algorithm"].value for decisions in runs}
    lines: list[str] = []
    for (name, reason), pairs in groups.items():
        values = " or ".join(dict.fromkeys(text for text, _ in pairs))
        users = [*dict.fromkeys(algorithm for _, algorithm in pairs)]
        scope = f" for {join_with_and(users)}" if len(users) < len(algorithms) else ""
        lines.append(
            f"  {'' if lines else 'decided':11}--{FLAG_NAMES.get(name, name)}={values}{scope}, because {reason}"
        )
    return lines


@dataclasses.dataclass(frozen=True, kw_only=True, init=False, repr=False, eq=False)
class Record(Settings):
    """The settings of a run, as ddjax has decided them.

    Each setting is an attribute, and one that the run does not use has its default. If a parameter has the name of a
    built-in setting, its attribute ends with an underscore. In a copy from `dataclasses.replace`, a changed value
    counts as given, and `build` decides the other values again.

    Attributes:
      decisions: attribute → `Decision`, for the settings that the user or a rule has set.
    """

    __slots__ = ("_usage",)  # outside of `vars`, which holds the values
    decisions: Mapping[str, Decision] = dataclasses.field(default_factory=dict)

    def __init__(self, *, decisions: Mapping[str, Decision] = {}, added: Iterable[tuple[str, Any]] = (), **values: Any):
        decisions = dict(decisions)
        for key, value in (dict(added) | values).items():
            former = decisions.get(key) or Decision(DEFAULTS.get(key), Origin.DEFAULT)
            if value is None:
                decisions.pop(key, None)
            elif value != former.value:
                decisions[key] = Decision(value, Origin.GIVEN)
            elif isinstance(value, str | tuple) and (key in decisions or type(value) is not type(former.value)):
                decisions[key] = former._replace(value=value)  # see `bind_components`
        values = {key: decision.value for key, decision in decisions.items()}
        parameters = {key: values.pop(key) for key in sorted(values.keys() - DEFAULTS.keys())}
        vars(self).update(DEFAULTS | values, added=tuple(parameters.items()), decisions=decisions)
        object.__setattr__(self, "_usage", [])

    if TYPE_CHECKING:
        _usage: ClassVar[list[tuple[AlgorithmEntry, frozenset[str]]]]
    else:  # a type checker would accept misspelled attributes

        def __getattr__(self, name: str) -> Any:
            if name in self.decisions:
                return self.decisions[name].value
            if field := select_parameters(self).get(name) or ADDED_SETTINGS.get(name):
                return field.default
            raise AttributeError(f"'Record' object has no attribute {name!r}", name=name, obj=self)

    def __repr__(self) -> str:
        return f"Record({', '.join(f'{key}={decision.value!r}' for key, decision in self.decisions.items())})"

    def __reduce__(self) -> tuple:
        return _unpickle_record, (type(self), self.decisions)

    def _find_usage(self) -> tuple[AlgorithmEntry, frozenset[str]]:
        if not self._usage:
            self._usage.append(find_usage(self))
        return self._usage[0]

    @property
    def entry(self) -> AlgorithmEntry:
        """Registry entry of the algorithm."""
        return self._find_usage()[0]

    @property
    def used(self) -> frozenset[str]:
        """Attributes of the settings that affect the run, except those that the algorithm fixes."""
        return self._find_usage()[1]

    @property
    def sampled_fraction(self) -> float:
        """The `participation` if the algorithm samples its clients itself, and otherwise 1."""
        return self.participation if self.entry.samples_clients else 1.0

    def update(self, decisions: Mapping[str, Decision]) -> Self:
        """Return a record with further decisions, which have the names of flags."""
        if not decisions:
            return self
        values = {name: decision.value for name, decision in decisions.items()}
        keys = {field.name: key for key, field in select_parameters(self, values).items()}
        return type(self)(decisions={**self.decisions, **{keys.get(name, name): x for name, x in decisions.items()}})

    def is_open(self, key: str) -> bool:
        """Return whether a setting is undecided; `local_steps` also decides its alternative, `local_epochs`."""
        return key not in self.decisions and _ALTERNATIVES.get(key) not in self.decisions

    def get_origin(self, key: str) -> Origin:
        """Return where the value of a setting comes from."""
        return self.decisions[key].origin if key in self.decisions else Origin.DEFAULT

    def without_implied(self) -> Self:
        """Return the record without the values that follow from the others."""
        return type(self)(decisions={key: x for key, x in self.decisions.items() if x.origin not in IMPLIED})

    def list_keywords(self) -> dict[str, Any]:
        """Return the keywords of the request from which this record was decided."""
        names = {key: field.name for key, field in select_parameters(self).items()}
        return {names.get(key, key): x.value for key, x in self.decisions.items() if x.origin in _ASKED_FOR}

    def list_used(self) -> UsedSettings:
        """Return the settings that affect the run, except those that the backend or a reader of data chooses."""
        decisions = {}
        for key, field in setting_fields(self).items():
            decision = self.decisions.get(key) or Decision(field.default, Origin.DEFAULT)
            if (key in self.used or key in self.entry.fixed) and not field.is_automatic(decision.value):
                decisions[field.name] = decision._replace(value=field.cast(decision.value))
        return UsedSettings(decisions, self.list_keywords())

    def values(self) -> dict[str, Any]:
        """Return name → JSON-compatible value, for every built-in setting and every parameter that is set."""
        fields = setting_fields(self)
        keys = [key for key, field in fields.items() if key in DEFAULTS or key in self.decisions or key != field.name]
        values = {fields[key].name: fields[key].cast(getattr(self, key)) for key in keys}
        return {name: list(value) if isinstance(value, tuple) else value for name, value in values.items()}

    def check(self) -> None:
        """Raise `InputError` if a value has the wrong type or is out of bounds, or if two contradict each other."""
        for name, field in setting_fields(self).items():
            field.check(getattr(self, name))
        if self.checkpoint_every % self.eval_every:
            raise InputError(
                f"checkpoint_every {self.checkpoint_every} is not a multiple of eval_every {self.eval_every}"
            )
        if self.local_steps != 1 and self.local_epochs:
            fixed = [name for name in ("local_steps", "local_epochs") if self.get_origin(name) is Origin.FIXED]
            cause = "".join(f"; {self.algorithm} fixes --{name}={getattr(self, name)}" for name in fixed)
            raise InputError(f"give --local_steps or --local_epochs, not both{cause}")
        self.target_accuracies()

    def target_accuracies(self) -> list[float]:
        """Return the comma-separated numbers in `target_accuracy`; raise `InputError` unless all are in (0, 1]."""
        try:
            targets = [float(target) for target in self.target_accuracy.split(",") if target]
        except ValueError:
            targets = [math.nan]
        if not all(0 < target <= 1 for target in targets):
            raise InputError(f"target_accuracy takes comma-separated numbers in (0, 1], got {self.target_accuracy!r}")
        return targets


def _unpickle_record(kind: type[Record], decisions: Mapping[str, Decision]) -> Record:
    return kind(decisions=decisions)


class ObjectiveSettings(Record):
    """Settings of a run in a convergence study, in which all algorithms must minimize the same objective.

    `weight_decay` is then a penalty in the loss, and the name of a model such as `least_squares` determines the task.
    """
