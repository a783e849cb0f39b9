"""Registries of named components, such as algorithms, mixers and topologies.

Each component is registered once, with the arguments that it takes, their allowed ranges, and the experiment settings
that it uses. Users choose a component by a *specification*: its name followed by colon-separated arguments, such as
`watts_strogatz:4:0.1`. To add your own component, add an `Entry` to the registry of its kind (`ddjax.mixing.MIXERS`,
`ddjax.networks.TOPOLOGIES`, …) in a file that `--include=FILE.py` imports. ddjax's own extensions do the same, and are
imported when one of their entries is first looked up (see `ddjax.manifest`).
"""

import contextlib
import dataclasses
import functools
import importlib
import inspect
import math
import pickle
import re
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple, Self, cast

import cloudpickle

from ddjax import manifest
from ddjax.backend.pickles import load_code
from ddjax.calls import read_signature
from ddjax.errors import InputError, check_number, unknown_name_error

Parser = Callable[[str], Any]
_NO_DEFAULT = inspect.Parameter.empty
# Flags and keywords that are no settings of a run, and columns of the tables in which a setting gets a column, too.
_RESERVED = re.compile(
    "help|helpfull|helpshort|h|flagfile|callbacks|verbose|parameter_mixer"
    "|seeds|zip|exclude|shard|scheduler|select|select_per|select_megabytes|trials|trial_seeds"
    "|points|window|endpoints|megabytes_per_day|days|steps"
    "|cell|status|reason|round|curve|x|time|place|lost|done|failed|diverged|validation|megabytes|worst_device"
    "|disagreement|evaluated_devices|loss|distillation_loss|device_steps|rounds_per_second|automatic_settings|fixed_settings"
    r"|(ensemble_)?(accuracy|mse)|(accuracy|mse)_(\w+_)?(mean|min|max|std|model|sampling_error)\w*|(bytes|seconds|joules)_\w+"
    r"|(f1_macro|roc_auc|r2|perplexity|balanced_accuracy)_\w+"
)
# Later options of sweeps and studies, which `add_setting` may still replace.
_LATER = re.compile(
    "grid|label|runs_at_once|all_accelerators|target_error|error|cost|step_sizes|weigh_by_examples|measure_at"
    "|dry_run|gpus|gpu_gigabytes"
)


def integer_in_range(minimum: int = 0, maximum: int = 2**31 - 1) -> Parser:
    """Make a function that parses an integer between `minimum` and `maximum`, inclusive.

    For any other text, the function raises a `ValueError` that states the accepted range.
    """
    accepted = f"a whole number of at least {minimum}" if maximum == 2**31 - 1 else f"from {minimum} to {maximum}"

    def parse(text: str) -> int:
        if not text.removeprefix("-").isdecimal() or not minimum <= int(text) <= maximum:
            raise ValueError(f"must be {accepted}")
        return int(text)

    return parse


def number_in_range(minimum: float = -math.inf, maximum: float = math.inf, *, positive: bool = False) -> Parser:
    """Make a function that parses a finite number between `minimum` and `maximum`, inclusive.

    If `positive` is true, the number must also be above 0.
    """
    if positive:
        accepted = "a positive number" if maximum == math.inf else f"a positive number up to {maximum:g}"
    elif maximum < math.inf:
        accepted = f"a number from {minimum:g} to {maximum:g}"
    else:
        accepted = f"a number of at least {minimum:g}" if minimum > -math.inf else "a number"

    def parse(text: str) -> float:
        try:
            value = float(text)
        except ValueError:
            value = math.nan
        if not (math.isfinite(value) and minimum <= value <= maximum) or (positive and value <= 0):
            raise ValueError(f"must be {accepted}")
        return value

    return parse


class Argument(NamedTuple):
    """Argument that follows a component's name, such as the `4` in the specification `random_regular:4`.

    Attributes:
      name: placeholder for the argument in help texts, such as `K`.
      parse: `(text) → value`; raises a `ValueError` that says what is accepted, such as `must be a positive number`.
      optional: whether the argument may be left out, together with all arguments that follow.
    """

    name: str
    parse: Parser = str
    optional: bool = False


def partition_spec(spec: str) -> tuple[str, str, str]:
    """Split `NAME:ARGUMENTS` as `str.partition` does; the drive letter of a path belongs to the name."""
    if not re.match(r"[A-Za-z]:[\\/]", spec):
        return spec.partition(":")
    name, colon, arguments = spec[2:].partition(":")
    return spec[:2] + name, colon, arguments


class Parameter(NamedTuple):
    """Setting that belongs to one algorithm or mixer; it becomes a flag, a keyword and a column of sweeps.

    Attributes:
      help: text that `--help` shows.
      minimum: smallest allowed number.
      maximum: largest allowed number.
      positive: whether the number must be above 0, and above `minimum`.
      static: whether a float is passed as a Python number, so that it can be used in an `if` or a shape. Each value
        then needs its own compilation. Otherwise, it is a traced scalar. Values of other types are always static.
      default: a float, an int, a bool or a str, which also gives the type; `None` for a float that must be given. It is
        usually left out, and then taken from the signature of the entry's function.
    """

    help: str
    minimum: float = -math.inf
    maximum: float | None = None
    positive: bool = False
    static: bool = False
    default: Any = _NO_DEFAULT

    def check(self, name: str) -> None:
        """Raise `InputError` if the name is not available, or the default has another type or is out of bounds."""
        if not (isinstance(name, str) and name.isidentifier() and name[0] != "_"):
            raise InputError(f"the name of a setting must begin with a letter, and be valid in Python: {name!r}")
        if _RESERVED.fullmatch(name):
            raise InputError(f"ddjax uses the name {name!r} for an option or a column; rename your parameter")
        if not (isinstance(self.default, bool | int | float | str | None) and isinstance(self.help, str)):
            raise InputError(
                f"setting {name!r} needs a default that is a float, an int, a bool or a str, and a help text; got "
                f"{self.default!r} and {self.help!r}"
            )
        lowest = max(self.minimum, 0) if self.positive else self.minimum
        highest = self.maximum
        if not isinstance(self.default, bool | str):
            check_number(name, self.default, lowest, math.inf if highest is None else highest, positive=self.positive)
        elif lowest > -math.inf or highest is not None:
            raise InputError(f"setting {name!r} has bounds, but its default {self.default!r} is not a number")


# `inspect` would take `_NO_DEFAULT` for a missing default, and then refuse the order of the arguments.
Parameter.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
    [
        inspect.Parameter(name, inspect.Parameter.POSITIONAL_OR_KEYWORD, default=default)
        for name, default in ({"help": inspect.Parameter.empty} | Parameter._field_defaults | {"default": ...}).items()
    ]
)


class _Checked(dict):
    """Parameters that an entry has checked, and that its copies inherit."""


@dataclasses.dataclass(frozen=True)
class Entry:
    """Named component, such as an algorithm or a topology.

    Users choose it by a *specification*: its name followed by colon-separated arguments, such as `random_regular:4`.

    Attributes:
      name: name with which a specification begins.
      build: function that makes the component; it takes the arguments of the specification, and further parameters that
        depend on the kind of component.
      arguments: the arguments in a specification, in order. If the last argument has `parse=str`, it receives the rest
        of the specification, colons included.
      uses: names of the experiment settings that matter if this component is chosen. If any entry lists a setting here,
        the setting affects only runs that select an entry that lists it.
    """

    name: str
    build: Callable[..., Any]
    arguments: tuple[Argument, ...] = ()
    uses: tuple[str, ...] = ()

    @property
    def names(self) -> tuple[str, ...]:
        """Names of all settings that this component depends on: those passed to `build`, and those in `uses`."""
        return (*self.taken, *self.uses)

    @property
    def taken(self) -> tuple[str, ...]:
        """Names of the experiment settings whose values are passed to `build`."""
        return ()

    @property
    def usage(self) -> str:
        """The syntax of the component's name and arguments for help texts, such as `inverse_power:A[:TAU]`."""
        text = self.name
        for argument in self.arguments:
            text += f"[:{argument.name}" if argument.optional else f":{argument.name}"
        return text + "]" * sum(argument.optional for argument in self.arguments)


@dataclasses.dataclass(frozen=True)
class TitledEntry(Entry):
    """Component with a `title` for legends, in which `{}` stands for each argument, as in `random {}-regular`.

    A part in square brackets appears only if all optional arguments are given.
    """

    title: str = dataclasses.field(default="", kw_only=True)


@dataclasses.dataclass(frozen=True)
class ConfiguredEntry(Entry):
    """Named component whose `build` function receives the values of experiment settings.

    Attributes:
      settings: map from arguments of `build` to the names of the shared settings that supply their values.
      parameters: map from further arguments of `build` to their descriptions. Other entries may use these names for
        something else.
    """

    settings: Mapping[str, str] = dataclasses.field(default_factory=dict)
    parameters: Mapping[str, Parameter] = dataclasses.field(default_factory=dict, kw_only=True)

    def __post_init__(self) -> None:
        for name, parameter in self.declared.items():
            parameter.check(name)
            if _LATER.fullmatch(name):
                raise InputError(f"ddjax uses the name {name!r} for an option; rename your parameter")
        for name in () if isinstance(self.parameters, _Checked) else self.parameters.keys() - self.declared.keys():
            raise InputError(f"{self.name} declares a parameter {name!r}, but its function has no such argument")
        object.__setattr__(self, "parameters", _Checked(self.parameters))

    @functools.cached_property
    def declared(self) -> dict[str, Parameter]:
        """The `parameters` with their defaults. A copy of an entry keeps those that its function takes."""
        arguments = read_signature(self.build, follow_wrapped=False).parameters if self.parameters else {}
        defaults = {name: None if item.default is item.empty else item.default for name, item in arguments.items()}
        defaults |= {name: item.default for name, item in self.parameters.items() if item.default is not _NO_DEFAULT}
        return {
            name: parameter._replace(default=defaults[name])
            for name, parameter in self.parameters.items()
            if name in defaults and self.settings.get(name, name) == name
        }

    @property
    def taken(self) -> tuple[str, ...]:
        """Names of the experiment settings whose values are passed to `build`."""
        return *self.settings.values(), *(name for name in self.declared if name not in self.settings)

    def __reduce__(self) -> tuple:
        # `pickle` finds a function by its name, but a decorator has given that name to the entry.
        fields = {field.name: getattr(self, field.name) for field in dataclasses.fields(self) if field.init}
        return _unpickle_entry, (type(self), cloudpickle.dumps(fields))

    def __copy__(self, memo: Any = None) -> Self:
        return dataclasses.replace(self)

    __deepcopy__ = __copy__


def _unpickle_entry(kind: type[Entry], fields: bytes) -> Entry:
    return kind(**load_code(fields))


def note_definition(entry: Entry, function: Callable) -> None:
    """Let `follow_reload` find the successors of an entry that a decorator has made of a module's function."""
    namespace = getattr(inspect.unwrap(function), "__globals__", {})
    spec = namespace.get("__spec__")  # each reload gives a module a new one
    namesake: Any = namespace.get(function.__qualname__)
    if hasattr(namesake, "_definition") and namesake._definition[-1] is spec:  # the name is used again, as in a loop
        del vars(namesake)["_definition"]
    vars(entry)["_definition"] = namespace, function.__qualname__, spec


def follow_reload[E: Entry](entry: E) -> E:
    """Return the entry that a reloaded module has defined in place of `entry`; usually, that is `entry` itself.

    IPython's `%autoreload` updates the functions that a notebook has imported, but no other objects.
    """
    if not (definition := getattr(entry, "_definition", None)):
        return entry
    namespace, name, spec = definition
    is_reloaded = namespace.get("__spec__") is not spec
    return namespace[name] if is_reloaded and isinstance(namespace.get(name), type(entry)) else entry


class Choice[E: Entry](NamedTuple):
    """Component that a user chose, parsed from a specification such as `random_regular:4`.

    Attributes:
      spec: the specification as the user wrote it.
      entry: the registry entry that the specification names.
      arguments: values of the arguments, without the optional arguments at the end that were left out.
    """

    spec: str
    entry: E
    arguments: tuple[Any, ...]

    def build(self, *args: Any, **kwargs: Any) -> Any:
        """Build the chosen component by calling `entry.build(*args, *self.arguments, **kwargs)`."""
        return self.entry.build(*args, *self.arguments, **kwargs)


class NamedObject(NamedTuple):
    """Component that is not built into ddjax, such as a user's model class, DataFrame or registered algorithm.

    Attributes:
      registry: registry of this kind of component, such as that of models or of datasets.
      entry: registry entry that holds the component's name and builds the component.
      digest: hash of the content or code of an object that was passed as a setting. The hash distinguishes runs that
        use different objects with the same name. Empty for a registered component.
      identity: the `Identity` of the component's code; `None` for data, and if the hash of an `--include` file covers
        the code.
    """

    registry: Registry
    entry: Entry
    digest: str = ""
    identity: Any = None


class _Detached(Entry):
    """Stand-in for a user's registered component in an unpickled `BoundSpec`; each process registers its own."""


class BoundSpec(str):
    """Specification string, such as `Net:4+mlp:4`, that also stores the components that it names.

    When a registry looks up a name, it searches the stored components first. A run therefore keeps its components even
    if other runs or threads register different ones. The substrings that `split` and `partition` return also store the
    components.

    Attributes:
      objects: the components, by name.
    """

    objects: Mapping[str, NamedObject]

    def __new__(cls, text: str, objects: Collection[NamedObject] = ()) -> BoundSpec:
        """Bind the names in `text` to `objects`."""
        spec = super().__new__(cls, text)
        spec.objects = {named.entry.name: named for named in objects if named.entry.name in text}
        return spec

    def split(self, sep: str | None = None, maxsplit: Any = -1) -> list[str]:
        """Split the specification as `str.split` does; the parts keep their components."""
        return [BoundSpec(part, self.objects.values()) for part in super().split(sep, maxsplit)]

    def partition(self, sep: str, /) -> tuple[str, str, str]:
        """Partition the specification as `str.partition` does; the parts keep their components."""
        name, separator, rest = super().partition(sep)
        return BoundSpec(name, self.objects.values()), separator, BoundSpec(rest, self.objects.values())

    def __eq__(self, text: object) -> bool:
        return super().__eq__(text) is True and (not isinstance(text, BoundSpec) or self._digests() == text._digests())

    def __ne__(self, text: object) -> bool:
        return not self == text

    __hash__ = str.__hash__

    def __copy__(self) -> BoundSpec:
        return self

    def __deepcopy__(self, memo: Any) -> BoundSpec:
        return self

    def __reduce__(self) -> tuple:
        """Pickle the objects that were passed as settings, and the names and hashes of registered components."""
        objects = [(named.registry.kind, _pack_entry(named), *named[2:]) for named in self.objects.values()]
        return _unpickle_spec, (str(self), objects)

    def _digests(self) -> dict[str, tuple]:
        return {name: named[2:] for name, named in self.objects.items()}


class _Discard:
    """File that discards what is written to it."""

    def write(self, content: Any) -> None:
        pass


def _pack_entry(named: NamedObject) -> Entry | bytes:
    """Return what a pickle stores for a component; raise `InputError` if the component cannot be pickled."""
    if not named.digest:
        return _Detached(named.entry.name, NotImplementedError)
    with contextlib.suppress(Exception):  # of any type, from the user's objects
        pickle.Pickler(_Discard(), pickle.HIGHEST_PROTOCOL).dump(named.entry)
        return named.entry
    try:
        return cloudpickle.dumps(named.entry)  # which also pickles local functions, such as those of an Optax optimizer
    except Exception as error:
        reason = " ".join(str(error).split())
        raise InputError(
            f"the {named.registry.kind} {named.entry.name!r} cannot be pickled ({reason}); pass this object in the "
            "process that needs it"
        ) from None


def _unpickle_spec(text: str, objects: Collection[tuple]) -> BoundSpec:
    components = []
    for kind, packed, digest, identity in objects:
        entry = load_code(packed) if isinstance(packed, bytes) else packed
        components.append(NamedObject(find_registry(kind), entry, digest, identity))
    return BoundSpec(text, components)


def as_spec(value: Any) -> str:
    """Convert a value to text, as `str` does, but keep the components of a `BoundSpec`."""
    return value if isinstance(value, BoundSpec) else str(value)


def bound_objects(*specs: Any) -> list[NamedObject]:
    """List the components that are stored in `specs`; values that are not a `BoundSpec` are skipped."""
    return [named for spec in specs if isinstance(spec, BoundSpec) for named in spec.objects.values()]


_registries: list[Registry] = []
_replaceable: list[Entry] = []


@contextlib.contextmanager
def record_registrations(replaceable: Collection[Entry]) -> Iterator[list[NamedObject]]:
    """Record the components that are registered inside a `with` block.

    The yielded list is filled with these components when the block ends. They may replace the entries in `replaceable`.
    If the block raises an exception, its registrations are undone.
    """
    before = [dict(registry._added) for registry in _registries]
    added = list[NamedObject]()
    outer = len(_replaceable)
    _replaceable.extend(replaceable)
    try:
        with atomic_registration():
            yield added
    finally:
        del _replaceable[outer:]
    for registry, entries in zip(_registries, before, strict=False):
        added += [
            NamedObject(registry, entry) for entry in registry.additions() if entries.get(entry.name) is not entry
        ]


@contextlib.contextmanager
def atomic_registration() -> Iterator[None]:
    """Undo all registrations made inside the `with` block if the block raises an exception."""
    snapshots = [dict(registry._added) for registry in _registries]
    try:
        yield
    except BaseException:
        for registry, entries in zip(_registries, snapshots, strict=False):
            registry._added = entries
        raise


def describe_overridden() -> str:
    """List the built-in components that the user has overridden, as text such as `mixing 'median'`."""
    return ", ".join(
        f"{registry.kind} {name!r}"
        for registry in _registries
        for name in registry.own
        if not registry.is_builtin(name)
    )


def _is_interactive(entry: Entry) -> bool:
    """Return whether `entry.build` was defined in a notebook or an interactive session, rather than in a file."""
    module = getattr(getattr(entry.build, "func", entry.build), "__module__", "")
    return module == "__main__" and not hasattr(sys.modules[module], "__file__")


def _executing_module() -> tuple[str, Any]:
    """Return the name of the module whose top level is being executed, and the code object of this execution."""
    frame: Any = sys._getframe()
    while frame.f_back and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    return frame.f_globals.get("__name__", ""), frame.f_code


class _Builtins[E: Entry](Mapping[str, E]):
    """ddjax's own entries of one kind. Those of the core come first; an extension is imported to get one of its own."""

    def __init__(self, kind: str):
        self.loaded: dict[str, E] = {}
        self.modules: dict[str, str] = {}  # those that have registered the loaded entries
        self.listed = manifest.list_entries(kind)

    def __getitem__(self, name: str) -> E:
        if name not in self.loaded:
            importlib.import_module(self.listed[name].module)
        return self.loaded[name]

    def __contains__(self, name: object) -> bool:
        return name in self.loaded or name in self.listed

    def __iter__(self) -> Iterator[str]:
        of_core = [name for name in [*self.loaded] if name not in self.listed]
        return iter([*of_core, *self.listed])

    def __reversed__(self) -> Iterator[str]:
        return reversed([*self])

    def __len__(self) -> int:
        return len(self.loaded.keys() | self.listed.keys())


class Registry[E: Entry]:
    """Registry that maps names to components of one kind, such as topologies.

    Args:
      kind: name of the kind in error messages, such as `topology`.

    Attributes:
      own: the built-in entries, by name, including those that a user's entries have replaced.
      find: fallback for a name that is not registered: a function that returns an entry for the name, or `None`.
    """

    def __init__(self, kind: str):
        self.kind = kind
        self.own = _Builtins[E](kind)
        self._added: dict[str, E] = {}
        self._origins: dict[str, tuple[str, Any]] = {}
        self._closed = False
        self.find: Callable[[str], E | None] = lambda name: None
        _registries.append(self)

    def add(self, entry: E) -> None:
        """Register an entry; a user's entry replaces a built-in entry with the same name.

        A user's code thus keeps working if a later version of ddjax adds a component with the same name. A module
        that is reloaded, or a notebook cell that is run again, replaces the entries that it registered before.

        Raises:
          InputError: if the name is already taken, if it has characters other than letters, digits and underscores, or
            if `close` has been called.
        """
        if not entry.name.replace("_", "a").isalnum():
            raise InputError(
                f"the name of a {self.kind} must consist of letters, digits and underscores, got {entry.name!r}"
            )
        if self._closed:
            raise InputError(f"{self.kind} {entry.name!r}: this registry accepts no further entries")
        module, code = _executing_module()
        if module.startswith("ddjax."):
            self.own.loaded[entry.name] = entry
            self.own.modules[entry.name] = module
            return
        former = self._added.get(entry.name)
        former_module, former_code = self._origins.get(entry.name, ("", None))
        reloaded = module == former_module and code is not former_code
        if former and self.is_taken(entry.name) and not (reloaded or all(map(_is_interactive, (former, entry)))):
            raise InputError(f"{self.kind} {entry.name!r} is already registered; choose another name")
        self._added[entry.name] = entry
        self._origins[entry.name] = (module, code)

    def is_taken(self, name: str) -> bool:
        """Return whether `name` is already registered and must not be overridden from another module."""
        return all(self._added.get(name) is not entry for entry in (None, self.own.loaded.get(name), *_replaceable))

    def is_builtin(self, name: str) -> bool:
        """Return whether `name` refers to a built-in component rather than to a user's component."""
        return not (self._is_bound(name) or name in self._added) or self[name] is self.own.get(name)

    @contextlib.contextmanager
    def lend(self, entry: E) -> Iterator[None]:
        """Register an entry for the duration of a `with` block, temporarily replacing any entry of the same name."""
        former = self._added.get(entry.name)
        self._added[entry.name] = entry
        try:
            yield
        finally:
            if former is None:
                del self._added[entry.name]
            else:
                self._added[entry.name] = former

    def vary(self, spec: str, **changes: Any) -> BoundSpec:
        """Return a specification that stands for a copy of its entry with other attributes."""
        entry = self.parse(spec).entry
        named = next((named for named in bound_objects(spec) if named.entry is entry), NamedObject(self, entry))
        return BoundSpec(spec, [named._replace(entry=dataclasses.replace(entry, **changes))])

    def close(self) -> None:
        """Close the registry, so that later calls of `add` raise `InputError`."""
        self._closed = True

    def __getitem__(self, name: str) -> E:
        """Return the entry with this name, or raise an `InputError` that suggests the most similar known name."""
        named = name.objects.get(name) if isinstance(name, BoundSpec) else None
        if named and named.registry is self:
            entry: Entry | None = named.entry
        else:
            entry = self._added.get(name) or self.own.get(name) or self.find(name)
        if entry is None:
            raise unknown_name_error(self.kind, name, [*self])
        if isinstance(entry, _Detached):
            if self.is_builtin(entry.name):
                raise InputError(
                    f"the pickled settings name a user's {self.kind} {entry.name!r}, which this process has not "
                    "registered; include or import the file that registers it"
                )
            return self._added[entry.name]
        return cast(E, entry)

    def __contains__(self, name: object) -> bool:
        return name in self._added or name in self.own or self._is_bound(name)

    def _is_bound(self, name: object) -> bool:
        return any(named.registry is self and named.entry.name == name for named in bound_objects(name))

    def __iter__(self) -> Iterator[str]:
        return iter(dict.fromkeys([*self.own, *self._added]))

    def __len__(self) -> int:
        return len({*self.own, *self._added})

    def additions(self) -> list[E]:
        """Return the entries that users have registered."""
        return [entry for name, entry in self._added.items() if entry is not self.own.loaded.get(name)]

    def entries(self) -> tuple[E, ...]:
        """Return all entries: ddjax's own, and then the user's in the order in which they were registered."""
        return tuple(self[name] for name in self)

    def summarize(self, builtin: bool = False) -> list[Any]:
        """Return all entries, or the `builtin` ones, with the manifest's summary in the place of an extension's."""
        entries = self.own.loaded | self.own.listed | ({} if builtin else self._added)
        return [entries[name] for name in (self.own if builtin else self)]

    def usage(self) -> str:
        """List the name and argument syntax of every registered component, for a help text."""
        return ", ".join(entry.usage for entry in self.summarize())

    def parse(self, spec: str) -> Choice[E]:
        """Parse a component's name and its colon-separated arguments, such as `random_regular:4`.

        Raises:
          InputError: the name is unknown, the number of arguments is wrong, or an argument is out of bounds.
        """
        name, colon, text = spec.partition(":")
        entry = self[name]
        kinds = entry.arguments
        fields = text.split(":", len(kinds) - 1 if kinds and kinds[-1].parse is str else -1) if colon else []
        needed = sum(not argument.optional for argument in kinds)
        if not needed <= len(fields) <= len(kinds) or not all(fields):
            raise InputError(f"{self.kind} {spec!r}: expected {entry.usage!r}")
        values = []
        for argument, field in zip(kinds, fields, strict=False):
            try:
                values.append(field if argument.parse is str else argument.parse(field))  # it may be a `BoundSpec`
            except ValueError as error:
                raise InputError(
                    f"{self.kind} {spec!r}: {argument.name} {error}, got {field!r}; expected {entry.usage!r}"
                ) from None
        return Choice(spec, entry, tuple(values))


def find_registry(kind: str) -> Registry:
    """Return the registry of a kind of component; one that only an extension defines is made on first use."""
    registry = next((registry for registry in _registries if registry.kind == kind), None)
    return Registry(kind) if registry is None else registry
