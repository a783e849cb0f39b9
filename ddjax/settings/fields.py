"""Descriptions of settings, from which command-line flags, validation and sweep options are derived."""

import contextlib
import dataclasses
import enum
import functools
import math
import numbers
import re
import sys
from typing import Any

from ddjax import manifest
from ddjax.errors import InputError, check_number
from ddjax.registry import Registry, as_spec, find_registry
from ddjax.settings.formulas import mentions_devices

# The names that other tools give to settings, for the hint of an error.
USUAL_ELSEWHERE = {"lr": "learning_rate", "epochs": "local_epochs", "clients": "devices", "num_clients": "devices"}
USUAL_ELSEWHERE |= {"server_lr": "server_learning_rate", "step_size": "learning_rate"}


class Role(enum.Enum):
    """Aspect of a run that a setting affects, such as its data, its compiled program or its output files."""

    HYPERPARAMETER = "a number that is an input of the compiled program, so a new value needs no new compilation"
    PROGRAM = "the compiled program: its shapes or its operations"
    DATA = "the arrays that are inputs of a program"
    SEED = "the random draws"
    EVALUATION = "when devices are evaluated, and on which examples"
    EXECUTION = "where and how a program runs, but not what it computes"
    OUTPUT = "the files that are written"


class Sweep(enum.Enum):
    """Whether a sweep accepts a list of values for a setting, a single value, or no value."""

    LIST = "as a comma-separated list"
    WHOLE = "once, for the whole sweep"
    NEVER = "not at all"


# The kinds of change that a setting can make to a run. Each measurement lists those that it supports.
ALTERED = {
    "data": "Inputs have a feature shift, or some examples belong to new devices.",
    "messages": "Byzantine devices send other values than their own.",
    "loss": "Devices train with a user's loss.",
    "models": "Each device has a second model.",
    "steps": "Devices train with DP-SGD.",
}

# Name of a setting → its flag, where they differ. In tables, the column `loss` has the training loss.
FLAG_NAMES = {"loss_function": "loss"}


def stored_name(name: str) -> str:
    """Return the name that a flag has in `Settings`, in records and in tables."""
    return next((stored for stored, flag in FLAG_NAMES.items() if flag == name), name)


class Deferred(str):
    """Text in the place of a float that is computed before a run is built, such as a formula.

    Attributes:
      identity: the `Identity` of the function that computes the float; `None` if the text says it all.
    """

    identity: Any = None


@dataclasses.dataclass(frozen=True)
class Field:
    """Description of one setting.

    Attributes:
      name: name of the setting in `Settings`, in stored runs and in tables.
      kind: `str`, `int`, `float`, `bool`, `tuple` for a flag that may be repeated, or `object` if the type depends on
        the algorithm.
      default: value if the setting is not given.
      help: text that `--helpfull` shows; its first sentence must suffice for `--help`.
      section: title under which `--helpfull` shows the setting.
      role: aspect of a run that the setting affects, such as its data or its compiled program.
      unit: unit of the value, such as `rounds`.
      minimum: smallest allowed value, unless `positive` excludes it.
      maximum: largest allowed value.
      positive: whether 0 is refused.
      registry: registry that holds the allowed values.
      shared: if true, giving the setting to a run that does not use it prints a notice instead of raising an error. One
        flag file can then serve several algorithms.
      sweep: whether a sweep accepts a list of values for the setting, a single value, or no value.
      alters: what the setting changes, as a key of `ALTERED`, such as `messages` for Byzantine attacks. Such a change
        can invalidate post-training measurements. Empty for most settings.
      excludes: name of an alternative setting. A grid that gives this setting drops the shared value of the other.
      is_main: whether most runs need the setting, so that the short `--help` shows it.
      separator: character that joins the parts of a value, if Python may give them as a list.
      names_files: whether a value can name files, which the workers of a cluster must then have.
      needs_any: names of settings of which one must be set for this setting to have an effect.
      needs_classes: whether the setting applies only to classification.
      displaces: names of the settings whose `--recommended` values apply only if this setting has its default or
        its recommended value.
      takes_sparse: whether the setting works with sparse inputs; otherwise, a run that uses it gets dense inputs.
      is_omitted_at_zero: whether the program leaves out the operations of this hyperparameter if it is 0.
      is_strategy: whether the setting is an execution strategy, which `--autotune` may choose.
      destabilizes: whether too large a value makes runs diverge, so that their error message names the setting.
      absence: if the setting imposes an experimental condition, the words for a run without it, such as `no attack`. A
        report says which algorithms ran without the condition.
      blank_is_value: whether a table gives the runs that ignore this setting their own column, instead of repeating
        them under each value of the setting. A setting with an `absence` is always treated in this way.
      neutral: the value that has no effect, if that is neither 0 nor an empty text.
      is_binding: whether an algorithm that cannot apply the condition is refused. Otherwise, readers would believe that
        its results are private or robust.
      concerns_messages: whether the condition affects only messages, and therefore has no effect on local training.
      privacy_level: what the guarantee of a privacy setting protects, such as `client-level`.
      default_text: description of the default in the help, if `default` alone would mislead.
      zero_means: the word for the value 0 or the empty text, such as `all`. With `auto`, a rule chooses the value.
      symbol: the symbol that labels show instead of the name, such as `α`.
      is_self_explanatory: whether labels show a value without the name of the setting, as with `ring`.
      idle_warning: why a `shared` setting has no effect on some runs. They then warn, and a grid accepts it, too.
      if_too_late: for a number of rounds, what would happen if it exceeded `rounds`; `{}` stands for the algorithm.
      selects: whether it selects an entry of its `registry` whose own settings the algorithm gets, too.
      is_built: whether an algorithm gets the component that the value names, instead of the value.
    """

    name: str
    kind: type
    default: Any
    help: str
    section: str
    role: Role = Role.OUTPUT
    unit: str = ""
    minimum: float | None = None
    maximum: float | None = None
    positive: bool = False
    registry: Registry | None = None
    shared: bool = False
    sweep: Sweep = Sweep.LIST
    alters: str = ""
    excludes: str = ""
    is_main: bool = False
    separator: str = ""
    names_files: bool = False
    needs_any: tuple[str, ...] = ()
    needs_classes: bool = False
    displaces: tuple[str, ...] = ()
    takes_sparse: bool = False
    is_omitted_at_zero: bool = False
    is_strategy: bool = False
    destabilizes: bool = False
    absence: str = ""
    blank_is_value: bool = False
    neutral: Any = None
    is_binding: bool = False
    concerns_messages: bool = False
    privacy_level: str = ""
    default_text: str = ""
    zero_means: str = ""
    symbol: str = ""
    is_self_explanatory: bool = False
    idle_warning: str = ""
    if_too_late: str = ""
    selects: bool = False
    is_built: bool = False

    @property
    def flag(self) -> str:
        """Name of the setting's flag and keyword."""
        return FLAG_NAMES.get(self.name, self.name)

    @property
    def choices(self) -> str:
        """Sentence for `--help` that lists the allowed values, with a leading space; empty without a `registry`."""
        return f" One of {self.registry.usage()}." if self.registry else ""

    @property
    def takes_formula(self) -> bool:
        """Whether a formula in `N` may stand for the number; a rule computes its value."""
        is_of_run = self.sweep is Sweep.LIST and self.role not in (Role.SEED, Role.OUTPUT)
        return self.kind in (int, float) and is_of_run and self.name != "devices"

    def is_automatic(self, value: Any) -> bool:
        """Return whether a value only asks ddjax to choose one, as a learning rate of 0 does."""
        return self.zero_means == "auto" and not isinstance(value, bool) and value == self.default

    def _is_deferred(self, value: Any) -> bool:
        return (self.kind is float and isinstance(value, Deferred)) or (mentions_devices(value) and self.takes_formula)

    def parse(self, text: str) -> Any:
        """Parse a value; raise `InputError` if the text is not a value of the field's type."""
        if self.kind is object:
            for kind in (int, float):
                with contextlib.suppress(ValueError):
                    return kind(text)
            return {"true": True, "false": False}.get(text.lower(), text)
        try:
            if self.kind is bool:
                return {"true": True, "1": True, "false": False, "0": False}[text.lower()]
            return self.cast(text)
        except ValueError, KeyError:
            names = {int: "a whole number", float: "a number", bool: "true or false"}
            if self.takes_formula and re.search("[*/(]", text):
                names[self.kind] += ", or a formula in N, the number of devices"
            raise InputError(f"--{self.name} takes {names.get(self.kind, 'a text')}, got {text!r}") from None

    def cast(self, value: Any) -> Any:
        """Convert a value to the field's type; a `BoundSpec` string keeps the components that are attached to it."""
        if value is None or self.kind is object or self._is_deferred(value):
            return value
        return as_spec(value) if self.kind is str else self.kind(value)

    def check(self, value: Any) -> None:
        """Raise `InputError` if the value has the wrong type or is out of bounds."""
        if value is None is self.default or self._is_deferred(value):
            return
        kinds = {int: numbers.Integral, float: numbers.Real, tuple: (tuple, list)}
        accepted: Any = kinds.get(self.kind, self.kind)
        if not isinstance(value, accepted) or (isinstance(value, bool) and self.kind is not bool):
            expectation = (
                "several texts, as in ('a.py',)" if self.kind is tuple else f"a value of type {self.kind.__name__}"
            )
            message = f"{self.name} takes {expectation}, got {value!r}"
            if isinstance(value, str) and self.takes_formula:
                message += "; a formula names the number of devices N"
            elif self.section == ADDED_SECTION and self.kind is int:
                message += "; a parameter has the type of its default, so write 1.0 for 1"
            raise InputError(message)
        if self.minimum is not None:
            self._check_bounds(self.kind(value), self.minimum)

    def _check_bounds(self, value: Any, minimum: float) -> None:
        largest = 2**31 - 1 if self.kind is int else sys.float_info.max
        if self.maximum is None and value > largest:
            raise InputError(f"{self.name} must be at most {largest:.10g}, got {value}")
        bound = math.inf if self.maximum is None else self.maximum
        check_number(self.name, value, minimum, bound, positive=self.positive)


ADDED_SECTION = "Added settings"


def setting(default: Any, help: str, **about: Any) -> Any:
    """Make a field of a settings class.

    Args:
      default: value if the setting is not given.
      help: text that `--help` shows.
      **about: the other attributes of the setting's `Field`.
    """
    return dataclasses.field(default=default, metadata={"help": help, **about})


# The sections of the help in which extensions have settings, too.
mixing_setting = functools.partial(setting, section="Mixing and other algorithms", role=Role.PROGRAM)
weight_setting = functools.partial(mixing_setting, role=Role.HYPERPARAMETER, minimum=0)
distillation_setting = functools.partial(setting, section="Distillation", role=Role.PROGRAM)
strength_setting = functools.partial(distillation_setting, role=Role.HYPERPARAMETER, minimum=0)
timing_setting = functools.partial(setting, section="Asynchrony and deadlines", role=Role.PROGRAM)


def add_extension_settings[T](settings: type[T]) -> type[T]:
    """Give a class, before it becomes a dataclass, the settings of the manifest; each joins the end of its section.

    An extension declares them in a dictionary `SETTINGS`, from names to results of `setting`.
    """
    annotations = {**settings.__annotations__}
    for name, about in manifest.SETTINGS.items():
        arguments: dict[str, Any] = about | {"role": Role[about["role"]]}
        if "registry" in about:
            arguments["registry"] = find_registry(about["registry"])
        setattr(settings, name, setting(**arguments))
        annotations[name] = type(about["default"])
    sections = {name: getattr(settings, name).metadata.get("section") for name in annotations}
    order = [*dict.fromkeys(sections.values())]
    settings.__annotations__ = dict(sorted(annotations.items(), key=lambda item: order.index(sections[item[0]])))
    return settings


def builtin_fields(settings: Any) -> dict[str, Field]:
    """Return name → `Field` for a settings class or instance, without the parameters of algorithms."""
    return dict(_collect_fields(settings if isinstance(settings, type) else type(settings)))


@functools.cache
def _collect_fields(settings: type) -> dict[str, Field]:
    return {
        field.name: Field(field.name, type(field.default), field.default, **field.metadata)
        for field in dataclasses.fields(settings)
        if field.metadata
    }
