"""The identity of a Python object in a setting, by which stored runs recognize the object.

The code of a library counts by its qualified name and its arguments, which are the values that a function has captured
and the fields of an object. A component of ddjax counts by the `Call` that has built it. A user's own code counts by
its bytecode, because a class from a notebook has no source file, and by all that it reads. Of a configuration such as
`args`, only the attributes that the code names count.

Stored runs are compared with these hashes, so a change to the traversal needs a migration.
"""

import annotationlib
import collections
import contextlib
import copyreg
import dataclasses
import dis
import enum
import functools
import hashlib
import importlib.util
import io
import os
import types
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, get_args

import jax
import numpy as np

from ddjax.backend.hashing import libraries
from ddjax.backend.hashing.libraries import is_library, is_library_file
from ddjax.backend.torch_state import is_torch
from ddjax.calls import Call
from ddjax.registry import Entry, Registry
from ddjax.types import DERIVED

OWN = "own "  # the beginning of the names of the parts that belong to a user's code
BYTECODE = f"{OWN}bytecode"
_PLAIN = (str, bytes, int, float, complex, type(None))
# Code that has one of these names may read all fields of an object without naming them.
_READ_ALL = {"asdict", "astuple", "fields", "vars", "__dict__", "__slots__", "model_dump", "to_dict"}
_CONFIGURATIONS = ("Namespace", "FlagValues", "FlagHolder", "Config", "ConfigDict")  # endings of the names of types
# Packages whose objects, such as locks, loggers and type annotations, do not determine what code computes.
_INERT = {"_abc", "_thread", "threading", "logging", "tqdm", "typing", "ipykernel"}
_UNCALLED = ("__annotate__", "__annotate_func__", "__replace__", "__repr__", "__str__")


@dataclasses.dataclass(frozen=True)
class Identity:
    """What determines the behaviour of a Python object.

    Attributes:
      digest: hash of the whole object.
      parts: name → hash, for each argument, such as `optax.scale.step_size`. If an upgrade has changed the digest,
        they show whether the arguments are the same.
      definitions: `MODULE:QUALNAME` of the libraries' functions and classes, whose modules the parts leave out.
      versions: package → version, for Python and for the libraries whose code the object uses.
      opaque: type of a value that does not reveal its contents, so that the hashes miss it; empty if there is none.
    """

    digest: str
    parts: Mapping[str, str] = dataclasses.field(compare=False, repr=False)
    definitions: Sequence[str] = dataclasses.field(compare=False, repr=False)
    versions: Mapping[str, str] = dataclasses.field(compare=False, repr=False)
    opaque: str = ""

    @classmethod
    def from_digest(cls, digest: str) -> Identity:
        """Make the identity of a file or of arrays, which have no parts."""
        return cls(digest, {}, (), {})

    def to_json(self) -> dict[str, Any]:
        """Return what a folder records."""
        return {"digest": self.digest, "parts": self.parts, "definitions": self.definitions, "versions": self.versions}


class Instance(NamedTuple):
    """Stand-in for an object that counts by its class and by exactly these fields."""

    kind: type
    fields: Mapping[str, Any]


def identify(value: Any) -> Identity:
    """Compute the identity of any object."""
    names: set[str] = set()
    texts: set[str] = set()
    while True:  # an attribute can lead to further code, which names further attributes
        count = len(names) + len(texts)
        walk = _Walk(names, texts)
        try:
            walk.visit(value, "object")
        except RecursionError:
            kind = type(value).__name__
            return dataclasses.replace(identify(kind), opaque=kind)
        if len(names) + len(texts) == count or not walk.has_selected:
            parts = {name: part.hexdigest()[:12] for name, part in walk.parts.items()}
            versions = {package: libraries.find_version(package) for package in sorted(walk.packages)}
            return Identity(walk.whole.hexdigest()[:12], parts, sorted(walk.definitions), versions, walk.opaque)


class _Walk:
    """One traversal of an object, which leaves out memory addresses and line numbers.

    Args:
      names: the attributes that the user's code may read; the traversal adds to them.
      texts: the texts that `getattr` may get as a name or as a part of one; the traversal adds to them.
    """

    def __init__(self, names: set[str], texts: set[str]):
        self._names = names
        self._texts = texts
        self._seen: dict[int, tuple[str, Any]] = {}  # the objects are kept, so that no others get their ids
        self._counts = collections.Counter[str]()
        self.whole = hashlib.sha256()
        self.parts: dict[str, Any] = collections.defaultdict(hashlib.sha256)
        self.packages = {"python"}
        self.definitions: set[str] = set()
        self.opaque = ""
        self.has_selected = False  # whether the hashes depend on `names` and `texts`

    def visit(self, value: Any, part: str) -> None:
        """Hash a value that belongs to the part with this name."""
        try:
            self._visit_value(value, part)
        except RecursionError, MemoryError:
            raise
        except Exception:  # of any type, from any library
            self.opaque = self.opaque or type(value).__name__

    def _add(self, content: str | bytes, part: str) -> None:
        data = content.encode(errors="backslashreplace") if isinstance(content, str) else content
        digest = hashlib.sha256(data).digest()
        self.whole.update(digest)
        self.parts[part].update(digest)

    def _add_library_name(self, name: str, part: str) -> None:
        short = libraries.shorten_name(name)
        self.packages.add(libraries.find_package(short))
        self._add(short, part)
        self.whole.update(name.encode())
        if name != short:
            self.definitions.add(name)

    def _visit_value(self, value: Any, part: str) -> None:
        if isinstance(value, enum.Enum):
            self._visit_items([type(value).__name__, value.name, value.value], part)
        elif isinstance(value, np.generic):
            self._visit_array(value, part)
        elif isinstance(value, _PLAIN):
            if isinstance(value, str) and value.isidentifier():
                self._texts.add(value)
            self._add(repr(value), part)
        elif isinstance(value, os.PathLike):
            self._add(str(value), part)
        elif isinstance(value, Instance):
            self._visit_instance(value.kind, value.fields, part)
        elif isinstance(value, tuple | functools.partial) and isinstance(getattr(value, "call", None), Call):
            self._visit_component(value, part)
        elif isinstance(value, tuple) and hasattr(value, "_fields"):
            self._visit_instance(type(value), _read_tuple_fields(value), part)
        elif isinstance(value, tuple):
            self._visit_items(value, part)
        elif isinstance(value, set | frozenset):
            self._visit_items(sorted(value, key=_make_sort_key), part)
        elif isinstance(value, types.CodeType):
            self._visit_bytecode(value)
        elif isinstance(value, types.ModuleType) and is_library(value):
            self._add_library_name(value.__name__, part)
        elif isinstance(value, type) and is_library(value):
            self._add_library_name(f"{value.__module__}:{value.__qualname__}", part)
        elif callable(value) and (name := libraries.name_import(value)):
            self._add_library_name(name, part)
        elif not isinstance(value, type) and hasattr(type(value), "__array__"):
            self._visit_array(value, part)
        elif id(value) in self._seen:
            self._add(self._seen[id(value)][0], part)
        else:
            label = f"{part} {type(value).__name__}"
            self._counts[label] += 1
            self._seen[id(value)] = f"{label} {self._counts[label]}", value
            self._visit_object(value, part)

    def _visit_object(self, value: Any, part: str) -> None:
        """Visit an object that may refer to itself."""
        if isinstance(value, type):
            self._visit_own_class(value, part)
        elif isinstance(value, types.FunctionType):
            self._visit_function(value, part)
        elif isinstance(value, list):
            self._visit_items(value, part)
        elif isinstance(value, Mapping):
            self._visit_items(value.items(), part)
        elif isinstance(value, functools.partial):
            self._visit_items([value.func, value.args, value.keywords], part)
        elif isinstance(value, types.MethodType):
            self._visit_items([value.__func__, value.__self__], part)
        elif isinstance(value, property):
            self.visit(value.fget, part)
        elif isinstance(value, functools.cached_property):
            self.visit(value.func, part)
        elif isinstance(value, types.ModuleType):
            self._visit_fields(f"{OWN}module", self._select_read(vars(value)))
        elif isinstance(value, Entry):
            self._visit_entry(value)
        elif is_torch(value):
            self._visit_torch_module(value, part)
        elif type(value).__name__.endswith(_CONFIGURATIONS):  # without its class, whose `__init__` names every field
            self.visit(type(value) if is_library(type(value)) else type(value).__name__, part)
            self._visit_fields(_name_class(type(value)), self._select_attributes(value))
        elif is_library(type(value)):
            self._visit_library_object(value, part)
        else:
            self._visit_instance(type(value), self._select_attributes(value), part)

    def _visit_items(self, items: Iterable[Any], part: str) -> None:
        self._add("(", part)
        for item in items:
            self.visit(item, part)
        self._add(")", part)

    def _visit_fields(self, owner: str, fields: Mapping[str, Any], defaults: Collection[str] = ()) -> None:
        """Give each field a part of its own; those that have their `defaults` leave the digest as it is."""
        for name in sorted(fields, key=str):
            part = f"{owner}.{name}"
            if name in defaults:
                self.parts[part].update(b"default")
            else:
                self.whole.update(f"{name}=".encode())
                self.visit(fields[name], part)
        self.whole.update(b";")

    def _visit_instance(self, kind: type, fields: Mapping[str, Any], part: str) -> None:
        self.visit(kind, part)
        defaults = _list_defaults(kind) if is_library(kind) else {}
        unchanged = [name for name in fields.keys() & defaults.keys() if _is_same(fields[name], defaults[name])]
        self._visit_fields(_name_class(kind), fields, unchanged)

    def _visit_component(self, component: Any, part: str) -> None:
        """Visit the call that has built a component, and the fields that a copy has replaced."""
        call = component.call
        name = f"ddjax.{call.name}"
        self._add_library_name(name, part)
        self._visit_fields(name, call.arguments)
        if isinstance(component, tuple):
            fields = _read_tuple_fields(component).items()
            changes = {field: x for field, x in fields if x is not getattr(call.built, field)}
            self._visit_fields(f"{name} with", changes)

    def _visit_array(self, value: Any, part: str) -> None:
        if isinstance(value, jax.Array) and jax.dtypes.issubdtype(value.dtype, jax.dtypes.prng_key):
            value = jax.random.key_data(value)
        elif hasattr(value, "detach"):
            value = value.detach().cpu().to_dense()
            value = value if value.is_complex() else value.double()  # NumPy lacks some of PyTorch's dtypes
        array = np.asarray(value)
        if array.dtype.hasobject:
            array = array.astype(str)
        self._add(f"{array.dtype}{array.shape}", part)
        self._add(array.tobytes(), part)

    def _visit_function(self, function: types.FunctionType, part: str) -> None:
        code = function.__code__
        arguments = list_arguments(function)
        if is_library_file(code.co_filename) or code.co_filename.startswith("<frozen "):
            name = libraries.name_function(function)
            self._add_library_name(name, part)
            # An argument belongs to the enclosing function, whichever of its inner functions has captured it.
            owner = name.rpartition(".")[0] if "<locals>" in code.co_qualname else name
            self._visit_fields(libraries.shorten_name(owner), arguments)
            return
        self._add(function.__name__, part)
        self._visit_bytecode(code)
        steps = [step for inner in libraries.walk_code(code) for step in dis.get_instructions(inner)]
        names = {step.argval for step in steps if step.opname in ("LOAD_GLOBAL", "LOAD_NAME")}
        names = {name for name in names if not name.startswith("__")}
        used = {f"global {name}": function.__globals__[name] for name in names & function.__globals__.keys()}
        self._visit_fields(f"{OWN}{function.__name__}", arguments | used)

    def _visit_bytecode(self, code: types.CodeType) -> None:
        parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        texts = [constant for constant in code.co_consts if isinstance(constant, str)]
        names = {*code.co_names, *parameters, *texts}
        self._names.update(name for name in names if name in _READ_ALL or not name.startswith("__"))
        sources = read_imported_sources(code)
        self._visit_items([code.co_code, code.co_names, code.co_freevars, code.co_consts, *sources], BYTECODE)

    def _visit_own_class(self, kind: type, part: str) -> None:
        self._add(kind.__name__, part)
        members = {name: member for name, member in vars(kind).items() if _is_own_member(kind, name, member)}
        for name, field in getattr(kind, "__pydantic_fields__", {}).items():
            members[name] = field.default
        self._visit_fields(_name_class(kind), members | {"__bases__": kind.__bases__})

    def _visit_entry(self, entry: Entry) -> None:
        self.packages.add("ddjax")
        self._visit_fields("ddjax.Entry", {"build": entry.build, "fixed": getattr(entry, "fixed", None)})
        self._visit_fields("ddjax.Entry.settings", getattr(entry, "settings", {}))

    def _visit_torch_module(self, module: Any, part: str) -> None:
        """Visit the layers and the weights of a module, but not the tensors that a forward pass has left."""
        self._visit_items([repr(module), module.state_dict(), *module.buffers()], part)
        for layer in module.modules():
            attributes = {} if is_library(type(layer)) else self._select_read(vars(layer))
            attributes.pop("training", None)
            options = {name: item for name, item in attributes.items() if name[0] != "_" and is_option(item)}
            self._visit_instance(type(layer), options, part)

    def _visit_library_object(self, value: Any, part: str) -> None:
        kind = type(value)
        is_output = isinstance(value, io.IOBase) and (value.closed or value.writable())
        if is_output or isinstance(value, Registry | jax.Device) or kind.__module__.partition(".")[0] in _INERT:
            self._add("inert", part)
        elif isinstance(value, jax.custom_jvp | jax.custom_vjp):
            self._visit_instance(kind, read_fields(value), part)
        elif hasattr(value, "__wrapped__"):
            self.visit(value.__wrapped__, part)
        else:
            self._visit_pickled_state(value, part)

    def _visit_pickled_state(self, value: Any, part: str) -> None:
        reduce = copyreg.dispatch_table.get(type(value))
        recipe: Any = reduce(value) if reduce else value.__reduce_ex__(4)
        if isinstance(recipe, str):
            self._add(recipe, part)
            return
        state = recipe[2] if len(recipe) > 2 else None
        self._visit_instance(type(value), state if isinstance(state, dict) else {"state": state}, part)
        items = [item for iterator in recipe[3:5] for item in iterator or ()]
        self._visit_items([recipe[1], *items], part)

    def _select_attributes(self, value: Any) -> dict[str, Any]:
        """Return the attributes of a configuration, or of an object of a user's class, that code may read."""
        kind = type(value)
        fields = read_fields(value)
        selected = self._select_read(fields)
        # A library's configuration, such as `BertConfig`, is read by the library's code, which is not traversed.
        is_read_elsewhere = is_library(kind) and kind.__name__.endswith("Config") and value is not jax.config
        if is_read_elsewhere or self._names & _READ_ALL:
            selected |= {name: item for name, item in fields.items() if name[0] != "_"}
        if kind.__name__.endswith(_CONFIGURATIONS):  # it may compute its attributes
            for name in self._names - {"__dict__", "__slots__"}:
                with contextlib.suppress(Exception):  # of any type, for a name that the object lacks
                    selected[name] = getattr(value, name)
        return selected

    def _select_read(self, attributes: Mapping[str, Any]) -> dict[str, Any]:
        self.has_selected = True
        texts = self._texts if "getattr" in self._names else set()
        affixes = tuple(text for text in texts if len(text) > 2)
        return {
            name: item
            for name, item in attributes.items()
            if name in self._names or name in texts or name.startswith(affixes) or name.endswith(affixes)
        }


class _WalkWithoutArrays(_Walk):
    def _visit_array(self, value: Any, part: str) -> None:
        """Skip an array, which leads to no code."""


class Reach(NamedTuple):
    """The `objects` that a value leads to, and the `names` of the attributes that the user's code in them may read."""

    objects: list[Any]
    names: set[str]


def find_reachable(value: Any) -> Reach:
    """Traverse a value as `identify` does, and return what the traversal has met."""
    names: set[str] = set()
    texts: set[str] = set()
    count = -1
    while count < len(names) + len(texts):
        count = len(names) + len(texts)
        walk = _WalkWithoutArrays(names, texts)
        with contextlib.suppress(RecursionError):
            walk.visit(value, "object")
    return Reach([item for _, item in walk._seen.values()], names | texts)


def digest_read_attributes(value: Any, names: set[str]) -> str:
    """Hash a value; of a configuration, only the attributes with these names count."""
    walk = _Walk({*names}, set())
    walk.visit(value, "object")
    return walk.whole.hexdigest()[:12]


def _name_class(kind: type) -> str:
    return (
        libraries.shorten_name(f"{kind.__module__}:{kind.__qualname__}")
        if is_library(kind)
        else f"{OWN}{kind.__name__}"
    )


def _make_sort_key(item: Any) -> str:
    return repr(item) if isinstance(item, _PLAIN) else identify(item).digest


def list_arguments(function: types.FunctionType) -> dict[str, Any]:
    """Return name → value for the defaults of a function, and for the variables that it has captured."""
    code = function.__code__
    positional = code.co_varnames[: code.co_argcount]
    arguments = dict(zip(reversed(positional), reversed(function.__defaults__ or ()), strict=False))
    arguments |= function.__kwdefaults__ or {}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # the variable has no value yet
            arguments[name] = cell.cell_contents
    return arguments


def _read_tuple_fields(value: Any) -> dict[str, Any]:
    """Return the fields of a named tuple, except for those that are marked as `DERIVED`."""
    fields = dict(zip(value._fields, value, strict=True)) | getattr(value, "__dict__", {})
    annotations = annotationlib.get_annotations(type(value), format=annotationlib.Format.FORWARDREF)
    return {name: item for name, item in fields.items() if DERIVED not in get_args(annotations.get(name))}


def _list_defaults(kind: type) -> Mapping[str, Any]:
    if dataclasses.is_dataclass(kind):
        return {field.name: field.default for field in dataclasses.fields(kind)}
    return getattr(kind, "_field_defaults", {})


def _is_same(value: Any, default: Any) -> bool:
    if type(value) is type(default) and isinstance(value, (*_PLAIN, frozenset)):
        return value == default
    return value is default


def _is_own_member(kind: type, name: str, member: Any) -> bool:
    """Return whether a member of a user's class counts; the bookkeeping of Python and of base classes does not."""
    if callable(member):
        return name not in _UNCALLED
    # Such names, as `__module__` and NNX's `_pytree__nodes`, differ from the private attributes of the class itself.
    is_internal = name.startswith("_") and "__" in name
    return not is_internal or name.startswith(f"_{kind.__name__.lstrip('_')}__")


def read_imported_sources(code: types.CodeType) -> list[bytes]:
    """Return the source files of the user's modules that code imports itself; they may not be loaded yet."""
    imported = [step.argval for step in dis.get_instructions(code) if step.opname == "IMPORT_NAME"]
    return [source for name in imported for source in read_user_module(name)]


def read_user_module(name: str) -> list[bytes]:
    """Return the source files of the module or package that contains `name`; nothing for a library."""
    with contextlib.suppress(ImportError, ValueError, OSError):
        spec = importlib.util.find_spec(name.partition(".")[0])
        if spec and spec.has_location and spec.origin and not is_library_file(spec.origin):
            file = Path(spec.origin)
            files = sorted(file.parent.rglob("*.py")) if spec.submodule_search_locations else [file]
            return [file.read_bytes() for file in files]
    return []


def read_fields(value: Any) -> dict[str, Any]:
    """Return the attributes of an object that are in its `__dict__` or in its slots, sorted by name."""
    fields = dict(getattr(value, "__dict__", {}))
    for base in type(value).__mro__:
        for name, member in vars(base).items():
            if isinstance(member, types.MemberDescriptorType) and hasattr(value, name):
                fields[name] = getattr(value, name)
    cached = {name for name in fields if isinstance(getattr(type(value), name, None), functools.cached_property)}
    return {name: fields[name] for name in sorted(fields.keys() - cached) if not name.startswith("__")}


def is_option(value: Any) -> bool:
    """Return whether a value is neither a tensor nor a place for tensors, such as `None` or an empty list."""
    if isinstance(value, Mapping | list | tuple):
        return bool(value) and all(map(is_option, value.values() if isinstance(value, Mapping) else value))
    return value is not None and not hasattr(value, "detach")
