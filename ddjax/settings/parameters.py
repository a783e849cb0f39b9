"""Parameters that belong to an algorithm or a mixer.

Flags, keywords and stored runs have one namespace, in which `list_parameter_fields` merges all definitions of a name.
Only the entries that a run selects decide what the name means in that run. If a parameter has the name of a built-in
setting, such as `delta`, a `Record` holds it under the *key* `delta_`, and the built-in setting keeps its default.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Collection, Iterator, Mapping
from contextvars import ContextVar
from typing import Any

from ddjax import manifest
from ddjax.algorithms import ALGORITHMS, CONSENSUS
from ddjax.calls import read_signature
from ddjax.errors import InputError
from ddjax.mixing import MIXERS
from ddjax.registry import ConfiguredEntry, Registry, bound_objects, find_registry
from ddjax.settings.fields import ADDED_SECTION, Field, Role, Sweep, builtin_fields

# The settings of `add_setting`, which every entry of a user may take.
ADDED_SETTINGS: dict[str, Field] = {}

# The settings by which an extension's algorithm selects a component that has settings of its own.
OF_EXTENSIONS = {name: find_registry(x["registry"]) for name, x in manifest.SETTINGS.items() if x.get("selects")}
_SELECTING: dict[str, Registry] = {
    "algorithm": ALGORITHMS,
    "mixing": MIXERS,
    "parameter_mixing": MIXERS,
    "consensus": CONSENSUS,
    **OF_EXTENSIONS,
}
_offered: ContextVar[tuple[ConfiguredEntry, ...]] = ContextVar("offered", default=())


@functools.lru_cache(maxsize=1024, typed=True)
def make_field(
    name: str,
    section: str,
    help: str,
    minimum: float,
    maximum: float | None,
    positive: bool,
    static: bool,
    default: Any,
) -> Field:
    """Return the setting for a parameter; the arguments after `section` are the attributes of its `Parameter`."""
    kind = next((kind for kind in (bool, int, str) if isinstance(default, kind)), float)
    role = Role.HYPERPARAMETER if kind is float and not static else Role.PROGRAM
    lowest = None
    if kind in (int, float):
        lowest = max(minimum, 0) if positive else minimum
    default = None if default is None else kind(default)
    return Field(name, kind, default, help, section, role, minimum=lowest, maximum=maximum, positive=positive)


def list_entry_fields(entry: ConfiguredEntry, registry: Registry) -> dict[str, Field]:
    """Return name → `Field` for the parameters of an entry, and for the settings of `add_setting` that it takes."""
    if entry is registry.own.loaded.get(entry.name):
        return _list_builtin_parameters(entry)
    added = {name: ADDED_SETTINGS[name] for name in entry.settings.values() if name in ADDED_SETTINGS}
    return added | {name: make_field(name, ADDED_SECTION, *item) for name, item in entry.declared.items()}


def _list_builtin_parameters(entry: ConfiguredEntry) -> dict[str, Field]:
    return {name: make_field(name, "Mixing and other algorithms", *item) for name, item in entry.declared.items()}


@functools.cache
def _list_shipped_parameters() -> list[tuple[Registry, str, Field]]:
    """List the registry, the name of the entry and the field, for each parameter of ddjax's own entries."""
    return [
        (registry, entry.name, field)
        for registry in dict.fromkeys(_SELECTING.values())
        for entry in registry.summarize(builtin=True)
        for field in _list_builtin_parameters(entry).values()
    ]


def make_key(name: str, settings: Any) -> str:
    """Return the attribute of the class or instance `settings` that holds the parameter `name`."""
    if name in settings.__dataclass_fields__:  # a setting already has this attribute
        return name + "_"
    return name


def list_selected_entries(values: Mapping[str, Any]) -> Iterator[tuple[ConfiguredEntry, Registry]]:
    """Yield the entries that settings select; the resolution of the settings reports unknown names."""
    of_algorithm: Collection[str] = ()
    for setting, registry in _SELECTING.items():
        if setting in OF_EXTENSIONS and "algorithm" in values and setting not in of_algorithm:
            continue
        if isinstance(spec := values.get(setting), str) and (name := spec.partition(":")[0]) in registry:
            with contextlib.suppress(InputError):  # unpickled settings, before their files are included
                entry = registry[name]
                if registry is ALGORITHMS:
                    values = {**values, **entry.fixed}
                    of_algorithm = entry.names
                yield entry, registry


def select_parameters(settings: Any, values: Mapping[str, Any] | None = None) -> dict[str, Field]:
    """Return key → `Field` for the parameters of a run; `values` take the place of those of `settings`."""
    return {
        make_key(name, settings): field
        for selected in list_selected_entries({**vars(settings), **values} if values else vars(settings))
        for name, field in list_entry_fields(*selected).items()
    }


def bind_keys[E: ConfiguredEntry](entry: E, registry: Registry, settings: Any) -> E:
    """Return an entry that refers to its parameters by their keys; usually, these equal the names."""
    keys = {name: key for name in list_entry_fields(entry, registry) if (key := make_key(name, settings)) != name}
    if not keys:
        return entry
    changes: dict[str, Any] = {
        kind: {keys.get(name, name): value for name, value in getattr(entry, kind).items()}
        for kind in ("fixed", "defaults")
        if hasattr(entry, kind)
    }
    sources = {argument: keys.get(name, name) for argument, name in list_arguments(entry).items()}
    return dataclasses.replace(entry, settings=sources, parameters={}, **changes)


def list_arguments(entry: ConfiguredEntry) -> dict[str, str]:
    """Return argument of an entry's function → the setting that supplies its value."""
    return {name: name for name in entry.declared} | dict(entry.settings)


def replace_settings(settings: Any, values: Mapping[str, Any]) -> Any:
    """Return `settings` with other values, which have the names of flags and stored runs."""
    keys = {field.name: key for key, field in select_parameters(settings, values).items()}
    return dataclasses.replace(settings, **{keys.get(name, name): value for name, value in values.items()})


@contextlib.contextmanager
def offer_parameters(keywords: Mapping[str, Any]) -> Iterator[None]:
    """Within this `with` block, also accept the parameters of entries that the keywords pass as objects."""
    with _offered.set((*_offered.get(), *_find_entries(keywords))):
        yield


def _find_entries(value: Any) -> list[ConfiguredEntry]:
    if hasattr(value, "items"):
        value = [item for name, item in value.items() if name in (*_SELECTING, "grid")]
    if isinstance(value, list | tuple):
        return [entry for item in value for entry in _find_entries(item)]
    entries = [value, *(named.entry for named in bound_objects(value))]
    return [entry for entry in entries if isinstance(entry, ConfiguredEntry)]


def list_parameter_fields(settings: type) -> dict[str, Field]:
    """Return name → `Field` for the flags of all parameters, merged with the fields of `settings` of the same names."""
    entries = [(entry, registry) for registry in dict.fromkeys(_SELECTING.values()) for entry in registry.additions()]
    entries += [(entry, ALGORITHMS) for entry in _offered.get()]
    fields = [field for pair in entries if pair[0].parameters for field in list_entry_fields(*pair).values()]
    shipped = [field for registry, name, field in _list_shipped_parameters() if registry.is_builtin(name)]
    return _merge_fields(settings, (*shipped, *fields), tuple(ADDED_SETTINGS.values()))


@functools.lru_cache(maxsize=16)
def _merge_fields(settings: type, declared: tuple[Field, ...], added: tuple[Field, ...]) -> dict[str, Field]:
    """Give each name one field, which accepts what any of its definitions accepts; each run checks its own value."""
    builtin = builtin_fields(settings)
    merged = dict[str, Field]()
    # A parameter named after a setting of the whole process, such as `host_devices`, is refused in its own runs.
    for field in (*(field for field in declared if builtin.get(field.name, field).sweep is Sweep.LIST), *added):
        if (former := merged.get(name := field.name) or builtin.get(name, field)) == field:
            merged[name] = field
            continue
        shown = former if name in builtin else field
        remark = " Another algorithm may give this name its own meaning."
        merged[name] = dataclasses.replace(
            shown,
            kind=field.kind if field.kind is former.kind else object,
            help=shown.help.removesuffix(remark) + remark,
            role=Role.HYPERPARAMETER if Role.HYPERPARAMETER in (field.role, former.role) else shown.role,
            minimum=None,
            maximum=None,
            sweep=Sweep.LIST,
        )
    return merged


def setting_fields(settings: Any) -> dict[str, Field]:
    """Return the fields of a settings class by name, or those of an instance by key, including parameters."""
    builtin = builtin_fields(settings)
    if not hasattr(settings, "added"):
        return builtin
    if isinstance(settings, type):
        return builtin | list_parameter_fields(settings)
    selected = select_parameters(settings)
    foreign = [name for name, _ in settings.added if name not in selected]
    flags = list_parameter_fields(type(settings)) if foreign else {}
    unused = {name: flags[name] for name in foreign if name in flags} | ADDED_SETTINGS
    return builtin | {name: field for name, field in unused.items() if name not in builtin} | selected


def list_shipped_fields(settings: type) -> dict[str, Field]:
    """Return `builtin_fields`, followed by the parameters of ddjax's own entries if `settings` takes parameters."""
    parameters = _list_shipped_parameters() if hasattr(settings, "added") else ()
    return builtin_fields(settings) | {field.name: field for *_, field in parameters}


def describe_undeclared_argument(name: str, algorithm: Any = None) -> str:
    """Say how to make an argument of this `algorithm` or of a registered one a setting; empty if none has it."""
    for entry in [algorithm] if isinstance(algorithm, ConfiguredEntry) else ALGORITHMS.additions():
        if name in read_signature(entry.build, follow_wrapped=False).parameters and name not in entry.settings:
            return f'declare it in the entry of {entry.name}, as in parameters={{"{name}": Parameter("Its help.")}}'
    return ""
