"""Python objects as values of settings: each is registered under a name, so that settings remain plain text."""

import functools
import hashlib
import inspect
import os
import re
import types
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import optax
from flax import nnx

from ddjax.data import DATASETS
from ddjax.data.readers.memory import wrap_dataset
from ddjax.errors import InputError
from ddjax.experiments.options.extensions import NamedObject
from ddjax.experiments.options.resolution import CompleteOptimizer
from ddjax.learning import OPTIMIZERS
from ddjax.models import MODELS
from ddjax.models.modules import is_torch, module_entry
from ddjax.networks import TOPOLOGIES, TopologyEntry
from ddjax.phrases import format_count
from ddjax.registry import Entry, Registry


class ObjectNames:
    """Assigns names to the Python objects, such as models or datasets, that one library call passes as settings.

    Attributes:
      objects: the objects that have been named, for `extensions.registered_objects`.
      implied: settings that follow from the objects, such as the number of `devices` of a graph.
    """

    def __init__(self) -> None:
        self.objects: list[NamedObject] = []
        self.implied: dict[str, Any] = {}
        self._names: dict[int, str] = {}

    def name(self, setting: str, value: Any) -> Any:
        """Return the name that stands for a Python object in a setting; return a plain value unchanged.

        Raises:
          InputError: the setting does not take such an object.
        """
        if isinstance(value, str | os.PathLike):
            return os.fspath(value)
        namers: dict[str, Callable[[Any], str]] = {
            "dataset": self._name_dataset,
            "reference_dataset": functools.partial(self._name_dataset, private=False),
            "extra_test": functools.partial(self._name_dataset, private=False),
            "models": self._name_model,
            "proxy": self._name_model,
            "optimizer": self._name_optimizer,
            "server_optimizer": functools.partial(self._name_optimizer, prefix="server_"),
            "topology": self._name_graph,
        }
        if setting not in namers:
            return value
        if id(value) not in self._names:
            self._names[id(value)] = namers[setting](value)
        return self._names[id(value)]

    def name_models(self, models: Any, devices: int) -> str:
        """Return the setting `models` for a model, a mapping model → count, or a list that splits `devices` evenly."""
        if isinstance(models, Mapping):
            return "+".join(f"{self.name('models', model)}:{count}" for model, count in models.items())
        if not isinstance(models, list | tuple):
            return self.name("models", models)
        if not 0 < len(models) <= devices:
            raise InputError(
                f"models lists {len(models)} models for {format_count(devices, 'device')}; each model needs a device"
            )
        groups: list[list[Any]] = []
        for place, model in enumerate(models):
            name, count = self.name("models", model), devices // len(models) + (place < devices % len(models))
            if groups and groups[-1][0] == name:
                groups[-1][1] += count
            else:
                groups.append([name, count])
        return groups[0][0] if len(groups) == 1 else "+".join(f"{name}:{count}" for name, count in groups)

    def _free_name(self, name: str) -> str:
        stem = re.sub(r"\W", "", name)
        names = {named.entry.name for named in self.objects}
        return next(name for name in (stem, *(f"{stem}_{n}" for n in range(2, len(names) + 2))) if name not in names)

    def _add(self, registry: Registry, entry: Entry, digest: str) -> str:
        self.objects.append(NamedObject(registry, entry, digest))
        return entry.name

    def _imply(self, setting: str, value: Any) -> None:
        if self.implied.setdefault(setting, value) != value:
            raise InputError(f"the data and graphs imply both {setting}={self.implied[setting]} and {setting}={value}")

    def _name_dataset(self, data: Any, private: bool = True) -> str:
        wrapped = wrap_dataset(data, self._free_name)
        if private and wrapped.devices:
            self._imply("devices", wrapped.devices)
            self._imply("partition", "natural")
        return self._add(DATASETS, wrapped.entry, wrapped.digest)

    def _name_model(self, model: Any) -> str:
        if isinstance(model, nnx.Module):
            raise InputError("models takes a Flax class, or a function of `rngs`, but not a constructed Flax module")
        if not callable(model):
            raise InputError(f"models takes names, PyTorch or Flax classes, or functions; got a {type(model).__name__}")
        named = model.func if isinstance(model, functools.partial) else model
        name = self._free_name(getattr(named, "__name__", type(model).__name__))
        return self._add(MODELS, module_entry(model, name), digest_code(model))

    def _name_optimizer(self, optimizer: Any, prefix: str = "") -> str:
        if isinstance(optimizer, optax.GradientTransformation):
            entry = CompleteOptimizer(self._free_name(f"{prefix}optax"), lambda learning_rate: optimizer)
            return self._add(OPTIMIZERS, entry, digest_code(optimizer))
        if not callable(optimizer) or getattr(optimizer, "__module__", "").startswith("torch"):
            raise InputError(
                f"{prefix}optimizer takes a name, an Optax optimizer such as optax.adam(0.01), or a function of the "
                f"learning rate such as optax.adam; got {optimizer!r}"
            )
        registered = (entry.name for entry in OPTIMIZERS.entries() if entry.build is optimizer)
        return next(registered, "") or self._add(
            OPTIMIZERS, Entry(self._free_name(f"{prefix}optax"), optimizer), digest_code(optimizer)
        )

    def _name_graph(self, graph: Any) -> str:
        import networkx as nx  # slow to import

        if not isinstance(graph, nx.Graph):
            raise InputError(f"topology takes a name or a NetworkX graph, got a {type(graph).__name__}")
        try:
            numbered = nx.convert_node_labels_to_integers(graph, ordering="sorted")
        except TypeError:
            raise InputError("devices are the graph's nodes in sorted order, but they cannot be sorted") from None
        links = nx.DiGraph() if graph.is_directed() else nx.Graph()
        links.add_nodes_from(range(len(graph)))
        links.add_edges_from(numbered.edges())
        if any("weight" in attributes for *_, attributes in graph.edges(data=True)):
            links.graph["note"] = "the weights of the edges are not used; --mixing_weights determines the matrix"

        def build(devices: int, seed: int) -> nx.Graph:
            if devices != len(links):
                raise InputError(f"the graph has {len(links)} nodes, but there are {devices} devices")
            return links

        self._imply("devices", len(links))
        digest = digest_code((len(links), links.is_directed(), sorted(links.edges())))
        return self._add(TOPOLOGIES, TopologyEntry(self._free_name("networkx"), build), digest)


def digest_code(value: Any) -> str:
    """Compute a digest of a class, a function or a module that changes if its code, arguments or weights change.

    The digest also covers the classes, functions and constants that the code uses from its own Python module. It is
    computed from bytecode, because a class from a notebook has no source file.
    """
    digest = hashlib.sha256()
    for part in _describe_code(value, set()):
        digest.update(part if isinstance(part, bytes) else part.encode())
    return digest.hexdigest()[:12]


_PLAIN = (str, bytes, int, float, complex, type(None), np.generic)


def _describe_code(value: Any, seen: set[int]) -> Iterator[str | bytes]:
    """Yield what determines the behaviour of a value, without memory addresses and line numbers."""
    if isinstance(value, _PLAIN):
        yield repr(value)
        return
    if id(value) in seen:
        return
    parts: list[Any] = []
    if isinstance(value, type | types.FunctionType):
        seen.add(id(value))
        yield value.__name__
    if isinstance(value, type):
        bases = [base for base in value.__mro__ if base.__module__ == value.__module__]
        members = (inspect.unwrap(member) for base in bases for name, member in vars(base).items() if name[:2] != "__")
        parts = [*members, *(inspect.unwrap(getattr(value, name)) for name in ("__init__", "__call__"))]
        parts = [part for part in parts if _belongs_to(part, value.__module__)]
    elif isinstance(value, types.FunctionType):
        names = sorted(set(_global_names(value.__code__)) & value.__globals__.keys())
        used = [value.__globals__[name] for name in names if _belongs_to(value.__globals__[name], value.__module__)]
        cells = [cell.cell_contents for cell in value.__closure__ or () if cell != types.CellType()]
        parts = [value.__code__, value.__defaults__, value.__kwdefaults__, *cells, *used]
    elif isinstance(value, types.CodeType):
        parts = [value.co_code, value.co_names, value.co_consts]
    elif isinstance(value, functools.partial):
        parts = [value.func, value.args, value.keywords]
    elif isinstance(value, Mapping | list | tuple):
        parts = [*(value.items() if isinstance(value, Mapping) else value)]
    elif is_torch(value):
        parts = [type(value), repr(value), value.state_dict()]
    elif hasattr(value, "__array__"):
        yield np.asarray(value.detach().cpu().double() if hasattr(value, "detach") else value).tobytes()
    else:
        yield type(value).__name__
    for part in parts:
        yield from _describe_code(part, seen)


def _global_names(code: types.CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _global_names(constant)


def _belongs_to(value: Any, module: str) -> bool:
    """Return whether a value is plain data, or a class or function that is defined in `module` and not in a library."""
    if isinstance(value, type | types.FunctionType):
        return value.__module__ == module
    return isinstance(value, (*_PLAIN, tuple, list, dict))
