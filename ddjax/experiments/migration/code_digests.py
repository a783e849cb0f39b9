"""The four hashes by which commit bc3b1599 and earlier releases identified a Python object.

They are computed only to recognize the objects of the runs that those releases stored, and so must not change.
"""

import contextlib
import copyreg
import dataclasses
import dis
import enum
import functools
import hashlib
import inspect
import io
import os
import types
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import numpy as np
from flax import linen, nnx

from ddjax.experiments.options.identity import is_option, read_fields, read_user_module
from ddjax.experiments.options.libraries import is_library, is_library_file, walk_code
from ddjax.experiments.options.objects import read_arrays
from ddjax.mixing.declared import strip_declaration
from ddjax.models.flax.conventions import FLAGS
from ddjax.models.recognition import find_library, is_pair, is_torch
from ddjax.registry import Entry, Registry

_PLAIN = (str, bytes, int, float, complex, type(None), np.generic)
# Code that has one of these names may read all fields of an object without naming them.
_READ_ALL = {"asdict", "astuple", "fields", "vars", "__dict__", "__slots__", "model_dump", "to_dict"}
_SPECIAL_METHODS = ("__post_init__", "__attrs_post_init__", "__new__", "__getattr__", "__getitem__", "__iter__")
_CONFIGURATIONS = ("Namespace", "FlagValues", "FlagHolder", "Config", "ConfigDict")  # endings of the names of types
_UNDERSTOOD = (types.ModuleType, types.MethodType, property, functools.cached_property, Entry, Registry, jax.Device)
OPAQUE = "an object of the type "
# Packages whose objects, such as locks, loggers and type annotations, do not determine what code computes.
_INERT = {"_abc", "_thread", "threading", "logging", "tqdm", "typing", "ipykernel"}
_LATER_TRAITS = {"copies", "compares"}  # which built-in mixers have gained since runs stored their digests
# The numbers of fields that ddjax's named tuples had in commit bc3b1599.
_FIELD_COUNTS = {"Compressor": 2, "DeviceLoss": 6, "Method": 7, "Metric": 2, "Mixer": 10, "Schedule": 4}
_UNCALLED = ("__annotate__", "__annotate_func__", "__repr__", "__str__")


def digest_code(value: Any) -> str:
    """Hash a class, a function or a module; the digest changes if the code, the arguments or the weights change.

    The digest also covers the classes, functions and constants that the code uses from its own Python module.
    """
    return _Walk().digest(value)


def fingerprint_code(value: Any) -> str:
    """Compute a digest as `digest_code` does, but also cover the user's other modules and configuration objects.

    For a configuration object such as `args`, only the attributes that appear in the code are hashed. If the code never
    mentions `rounds`, for example, changing `args.rounds` does not change the digest.
    """
    return _digest_until_complete(_WideWalk(), value)


def fingerprint_configuration(value: Any) -> str:
    """Compute a digest as `fingerprint_code` does, but also cover the values that code reads in less direct ways.

    These are slots, properties, the attributes of PyTorch modules, and all fields of a configuration object if the
    code calls a function such as `asdict` or `vars`.
    """
    return _digest_until_complete(_ConfigurationWalk(), value)


def fingerprint_contents(value: Any) -> str:
    """Compute a digest as `fingerprint_configuration` does, but also look into the objects of libraries.

    Examples are jitted functions, slices and sparse matrices. If an object does not reveal its contents, the result is
    `OPAQUE` followed by the name of the object's type.
    """
    try:
        return _digest_until_complete(_ContentWalk(), value)
    except _OpaqueError as error:
        return f"{OPAQUE}{error}"
    except RecursionError:
        return f"{OPAQUE}{type(value).__name__}"


def _digest_until_complete(walk: "_WideWalk", value: Any) -> str:
    while True:  # an attribute can lead to further code, which names further attributes
        names = len(walk.names)
        walk.seen = set()
        digest = walk.digest(value)
        if len(walk.names) == names:
            return digest


class _Walk:
    """Traversal of what determines the behaviour of a value, without memory addresses and line numbers."""

    def __init__(self) -> None:
        self.seen: set[int] = set()

    def digest(self, value: Any) -> str:
        digest = hashlib.sha256()
        for part in self.describe(value):
            digest.update(part if isinstance(part, bytes) else part.encode())
        return digest.hexdigest()[:12]

    def describe(self, value: Any) -> Iterator[str | bytes]:
        if isinstance(value, _PLAIN):
            yield repr(value)
            return
        if id(value) in self.seen:
            return
        parts: list[Any] = []
        if isinstance(value, type | types.FunctionType):
            self.seen.add(id(value))
            yield value.__name__
        if isinstance(value, type):
            bases = [base for base in value.__mro__ if self.follows(base, value.__module__)]
            members = [member for base in bases for name, member in vars(base).items() if name[:2] != "__"]
            parts = [*map(inspect.unwrap, [*members, *(getattr(value, name) for name in ("__init__", "__call__"))])]
            parts = [part for part in parts if self.follows(part, value.__module__)]
        elif isinstance(value, types.FunctionType):
            names = sorted(_global_names(value.__code__) & value.__globals__.keys())
            used = [value.__globals__[name] for name in names]
            cells = [_read_cell(cell) for cell in value.__closure__ or () if cell != types.CellType()]
            parts = [value.__code__, value.__defaults__, value.__kwdefaults__, *cells]
            parts += [part for part in used if self.follows(part, value.__module__)]
        elif isinstance(value, types.CodeType):
            parts = [value.co_code, value.co_names, value.co_consts]
        elif isinstance(value, functools.partial):
            parts = [value.func, value.args, value.keywords]
        elif isinstance(value, Mapping | list | tuple):
            parts = [
                *(value.items() if isinstance(value, Mapping) else map(strip_declaration, _drop_later_fields(value)))
            ]
        elif is_torch(value):
            parts = [type(value), repr(value), value.state_dict()]
        elif isinstance(value, jax.Array) and jax.dtypes.issubdtype(value.dtype, jax.dtypes.prng_key):
            parts = [jax.random.key_data(value)]
        elif hasattr(value, "__array__"):
            yield self.array_bytes(value.detach().cpu().double() if hasattr(value, "detach") else value)
        else:
            yield type(value).__name__
            parts = self.attributes(value)
        for part in parts:
            yield from self.describe(part)

    def follows(self, value: Any, module: str) -> bool:
        """Return whether a value is plain data, or a class or function that is defined in `module`."""
        if isinstance(value, type | types.FunctionType):
            return value.__module__ == module
        return isinstance(value, (*_PLAIN, tuple, list, dict))

    def attributes(self, value: Any) -> list[Any]:
        return []

    def array_bytes(self, array: Any) -> bytes:
        return np.asarray(array).tobytes()


class _WideWalk(_Walk):
    """Traversal that follows all code of the user, and the attributes of objects that this code names."""

    def __init__(self) -> None:
        super().__init__()
        self.names: set[str] = set()
        self._visited: list[Any] = []  # kept, so that no other object gets the same id

    def describe(self, value: Any) -> Iterator[str | bytes]:
        if isinstance(value, type | types.FunctionType | types.ModuleType) and is_library(value):
            yield value.__name__  # its code changes with the library's version
            for cell in getattr(value, "__closure__", None) or ():  # such as the learning rate of an optimizer
                if cell != types.CellType() and id(cell) not in self.seen:
                    self.seen.add(id(cell))
                    yield from self.describe(_read_cell(cell))
            return
        if isinstance(value, types.CodeType):
            texts = [constant for constant in value.co_consts if isinstance(constant, str)]
            names = *value.co_names, *value.co_varnames[: value.co_argcount + value.co_kwonlyargcount], *texts
            self.names.update(name for name in names if not name.startswith("__"))
        if isinstance(value, dict | list) and id(value) not in self.seen:  # it may contain itself
            self.seen.add(id(value))
            self._visited.append(value)
            value = tuple(value.items() if isinstance(value, dict) else value)
        if isinstance(value, set | frozenset):
            value = tuple(sorted(repr(item) for item in value - _LATER_TRAITS if isinstance(item, _PLAIN)))
        yield from super().describe(value)

    def follows(self, value: Any, module: str) -> bool:
        return not (isinstance(value, type) and is_library(value))

    def attributes(self, value: Any) -> list[Any]:
        self.seen.add(id(value))
        self._visited.append(value)
        if isinstance(value, types.MethodType):
            return [value.__func__, value.__self__]
        if dataclasses.is_dataclass(value) and is_library(type(value)):  # such as a registry entry
            return [getattr(value, "__dict__", {}).get(name) for name in ("build", "fixed", "settings")]
        if isinstance(value, os.PathLike | enum.Enum):
            return [str(value)]
        if type(value).__name__.endswith(_CONFIGURATIONS):
            parts = []
            for name in sorted(self.names):
                with contextlib.suppress(Exception):  # of any type, for a name that the object lacks
                    parts.append((name, getattr(value, name)))
            return parts
        if is_library(type(value)) and not isinstance(value, types.ModuleType):
            return []
        attributes = getattr(value, "__dict__", {})
        return [type(value), *((name, attributes[name]) for name in sorted(self.names & attributes.keys()))]

    def array_bytes(self, array: Any) -> bytes:
        array = np.asarray(array)
        return (array.astype(str) if array.dtype.hasobject else array).tobytes()


class _ConfigurationWalk(_WideWalk):
    """Traversal that also follows the values that code reads without an attribute of that name in a `__dict__`."""

    def __init__(self) -> None:
        super().__init__()
        self._texts: set[str] = set()

    def describe(self, value: Any) -> Iterator[str | bytes]:
        is_new = id(value) not in self.seen
        parts = list[Any]()
        if isinstance(value, str) and value.isidentifier():  # `getattr` may get it as a name, or as a part of one
            self._texts.add(value)
            self.names.add(f"'{value}")  # so that the traversal is repeated
        elif isinstance(value, types.CodeType):
            self.names.update(_READ_ALL.intersection(value.co_names))
        elif isinstance(value, type):
            if is_new and not is_library(value):
                parts = [getattr(value, name, None) for name in _SPECIAL_METHODS]
                parts += [field.default for field in getattr(value, "__pydantic_fields__", {}).values()]
        elif is_torch(value) and is_new:
            parts = [part for layer in value.modules() for part in self._describe_layer(layer)]
        yield from super().describe(value)
        if parts:
            self.seen.add(id(value))
        for part in parts:
            yield from self.describe(part)

    def attributes(self, value: Any) -> list[Any]:
        parts = super().attributes(value)
        kind = type(value)
        if isinstance(value, property | functools.cached_property):
            return [value.fget if isinstance(value, property) else value.func]
        if isinstance(value, functools._lru_cache_wrapper):
            return [value.__wrapped__]
        if isinstance(value, types.ModuleType | types.MethodType | enum.Enum | Entry):
            return parts
        is_record = dataclasses.is_dataclass(value) or hasattr(kind, "__attrs_attrs__")
        if is_library(kind) and not (is_record or kind.__name__.endswith(("Namespace", "Config", "ConfigDict"))):
            return parts
        fields = read_fields(value)
        # A library's configuration, such as `BertConfig`, is read by the library's code, which is not traversed.
        if self.names & _READ_ALL or (kind.__name__.endswith("Config") and is_library(kind) and not is_record):
            return [*parts, *(item for item in fields.items() if self._is_read(item[0]) or item[0][0] != "_")]
        return [*parts, *(item for item in fields.items() if self._is_read(item[0]))]

    def _is_read(self, name: str) -> bool:
        if name in self.names:
            return True
        texts = self._texts if "getattr" in self.names else ()
        return any(name == text or (len(text) > 2 and (name.startswith(text) or name.endswith(text))) for text in texts)

    def _describe_layer(self, layer: Any) -> list[Any]:
        """List the class and the options of a user's PyTorch module, but not the tensors that a forward pass leaves."""
        if is_library(type(layer)):
            return []
        options = {name: item for name, item in vars(layer).items() if name != "training" and self._is_read(name)}
        return [type(layer), *(item for item in options.items() if item[0][0] != "_" and is_option(item[1]))]


class _OpaqueError(Exception):
    """An object does not reveal its contents; the message is the name of its type."""


class _ContentWalk(_ConfigurationWalk):
    """Traversal that leaves no object out: of a library's object, it follows what a pickle would store."""

    def describe(self, value: Any) -> Iterator[str | bytes]:
        self._visited.append(value)
        parts = [] if id(value) in self.seen else self._list_overlooked(value)
        yield "("  # so that (1, 23) differs from (12, 3)
        if isinstance(value, types.FunctionType) and is_library_file(value.__code__.co_filename):
            self.seen.add(id(value))  # a wrapper, such as that of `jax.vmap`, claims to be from the user's module
            yield value.__name__
        else:
            yield from super().describe(value)
        for part in parts:
            yield from self.describe(part)
        yield ")"

    def _list_overlooked(self, value: Any) -> list[Any]:
        if isinstance(value, types.FunctionType) and is_library_file(value.__code__.co_filename):
            return [_read_cell(cell) for cell in value.__closure__ or () if cell != types.CellType()]
        if isinstance(value, types.CodeType):  # a function may import a module that is not loaded yet
            names = [step.argval for step in dis.get_instructions(value) if step.opname == "IMPORT_NAME"]
            return [*map(read_user_module, names)]
        if isinstance(value, type):  # with their decorators, and with special methods
            members = [item for base in value.__mro__ if not is_library(base) for item in vars(base).items()]
            methods = [item for item in members if callable(item[1]) and item[0] not in _UNCALLED]
            return [*methods, *(base.__name__ for base in value.__bases__)]
        if isinstance(value, set | frozenset):
            return sorted(_ContentWalk().digest(item) for item in value)
        if is_torch(value):
            return [*value.buffers()]
        return [str(value.dtype), tuple(value.shape)] if isinstance(value, np.ndarray | jax.Array) else []

    def attributes(self, value: Any) -> list[Any]:
        parts = super().attributes(value)
        kind = type(value)
        if not is_library(kind) or kind.__name__.endswith(_CONFIGURATIONS) or isinstance(value, _UNDERSTOOD):
            return parts
        if kind.__module__.partition(".")[0] in _INERT or (isinstance(value, io.IOBase) and not _is_input(value)):
            return []
        if isinstance(value, jax.custom_jvp | jax.custom_vjp):
            return [vars(value)]
        if hasattr(value, "__wrapped__"):
            return [value.__wrapped__]
        try:
            reduce = copyreg.dispatch_table.get(kind)
            recipe = reduce(value) if reduce else value.__reduce_ex__(4)
        except Exception:  # of any type, from any library
            raise _OpaqueError(kind.__name__) from None
        return [recipe] if isinstance(recipe, str) else [*recipe[1:3], *(list(items or ()) for items in recipe[3:5])]


def _read_cell(cell: types.CellType) -> Any:
    """Return a variable that a function has captured, without the wrapper that ddjax has since put around it."""
    value = strip_declaration(cell.cell_contents)
    if isinstance(value, types.FunctionType) and value.__globals__.get("__name__") == "ddjax.backend.precision":
        return strip_declaration(inspect.getclosurevars(value).nonlocals.get("function", value))
    return value


def _drop_later_fields(items: Any) -> Any:
    """Remove the fields that one of ddjax's named tuples has gained since, unless a user has set them."""
    kind = type(items)
    if not kind.__module__.startswith("ddjax.") or kind.__name__ not in _FIELD_COUNTS:
        return items
    earlier = items[: _FIELD_COUNTS[kind.__name__]]
    later = kind._fields[len(earlier) :]
    return earlier if all(getattr(items, name) == kind._field_defaults[name] for name in later) else items


def _is_input(stream: io.IOBase) -> bool:
    return not (stream.closed or stream.writable())


def _global_names(code: types.CodeType) -> set[str]:
    return {name for inner in walk_code(code) for name in inner.co_names}


def expose_contents(model: Any) -> Any:
    """Return what determines a Flax module, into which `digest_code` does not look; return other models as they are."""
    if isinstance(model, functools.partial) and find_library(model.func) == "linen":
        return model.func, _list_fields(model.args), _list_fields(model.keywords)
    if is_pair(model):
        return _list_fields(model)
    return _list_fields(model) if isinstance(model, linen.Module | nnx.Module) else model


def _list_fields(value: Any) -> Any:
    if isinstance(value, nnx.Module):
        fields = [_list_fields(item) for _, layer in nnx.iter_modules(value) for item in _list_options(layer)]
        return fields, read_arrays(value)
    if isinstance(value, linen.Module) and value.scope is not None and value.scope.parent is None:  # a bound module
        module, variables = value.unbind()
        return _list_fields(module), read_arrays(variables)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        names = [field.name for field in dataclasses.fields(value) if field.name != "parent"]
        return type(value), {name: _list_fields(getattr(value, name, None)) for name in names}
    if isinstance(value, types.MethodType):
        return value.__func__, _list_fields(value.__self__)
    if isinstance(value, list | tuple):
        return [*map(_list_fields, value)]
    if hasattr(value, "items") and not isinstance(value, type):
        return {name: _list_fields(item) for name, item in value.items()}
    return getattr(value, "__name__", ""), value


def _list_options(layer: nnx.Module) -> list[Any]:
    """List the class of an NNX layer, and its attributes other than layers, arrays, and the mode."""
    options = {name: value for name, value in vars(layer).items() if name not in FLAGS and name[0] != "_"}
    return [type(layer), *(item for item in options.items() if not (nnx.is_data(item[1]) or item[1] is None))]
