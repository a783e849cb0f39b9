"""Python objects as values of settings: each object is replaced by a `BoundSpec`, a name with the object attached."""

import dataclasses
import functools
import hashlib
import operator
import os
import re
import types
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from flax import linen, nnx

from ddjax.algorithms import ALGORITHMS, CONSENSUS, AlgorithmEntry
from ddjax.algorithms.consensus.rule import find_rule
from ddjax.backend.hashing.identity import Identity, Instance, identify
from ddjax.backend.torch_state import is_torch, torch_state
from ddjax.data import DATASETS
from ddjax.data.readers.memory import wrap_dataset
from ddjax.errors import InputError
from ddjax.learning import OPTIMIZERS
from ddjax.learning.optimizers import CompleteOptimizer
from ddjax.learning.own_loss import Metric
from ddjax.mixing import COMPRESSORS, MIXERS, Compressor, MixerEntry
from ddjax.mixing.registry import ON_GRAPH
from ddjax.models import MODELS, by_name
from ddjax.models.flax.conventions import FLAGS
from ddjax.models.frozen import as_predicate
from ddjax.models.modules import NetworkEntry, module_entry
from ddjax.models.recognition import find_library, is_pair, name_model
from ddjax.networks import TOPOLOGIES, Topology
from ddjax.networks.registry import GivenEntry
from ddjax.registry import BoundSpec, Entry, NamedObject, Registry, bound_objects, follow_reload
from ddjax.schedules import SCHEDULES, CompleteSchedule, Schedule
from ddjax.settings.extensions import INCLUDING, is_included, pin_files
from ddjax.settings.fields import builtin_fields
from ddjax.settings.functions import FUNCTIONS, check_metric_name
from ddjax.text import format_count
from ddjax.types import Mixer

WEIGHTS: Registry[Entry] = Registry("weights")  # for arrays that a call passes; nothing is registered


def bind_components(settings: Any) -> Any:
    """Import the files in `settings.include`, and return the settings with the selected user components attached.

    Later changes of the registries or of the files do not affect a run with the returned settings.

    Raises:
      InputError: a file cannot be included.
    """
    with INCLUDING:
        changes: dict[str, Any] = {"include": pin_files(settings.include)}
        for name, field in builtin_fields(settings).items():
            registry = DATASETS if name in ("reference_dataset", "extra_test") else field.registry
            if registry and isinstance(spec := getattr(settings, name), str):
                changes[name] = bind_registered(spec, registry)
    changes = {name: value for name, value in changes.items() if value is not getattr(settings, name)}
    return dataclasses.replace(settings, **changes) if changes else settings


def bind_registered(spec: str, registry: Registry) -> str:
    """Attach to `spec` each user-registered component whose name appears in it; other names stay as they are.

    Raises:
      InputError: `spec` was unpickled, and this process has not registered the components that it had.
    """
    objects = {named.entry.name: named for named in bound_objects(spec)}
    for name, named in objects.items():
        if (entry := named.registry[BoundSpec(name, [named])]) is not named.entry:  # a pickle holds only its name
            objects[name] = _bind_entry(named.registry, entry)
            if named.identity and objects[name].identity not in (None, named.identity):
                raise InputError(f"the {registry.kind} {name!r} has changed since the settings were pickled")
    for entry in registry.additions():
        if entry.name not in objects and entry.name in re.split("[:+]", spec):
            objects[entry.name] = _bind_entry(registry, entry)
    return BoundSpec(spec, objects.values()) if objects else spec


def _bind_entry(registry: Registry, entry: Entry) -> NamedObject:
    return NamedObject(registry, entry, identity=None if is_included(entry) else identify(entry))


def object_digests(values: Mapping[str, Any]) -> str:
    """Return the names and digests of the Python objects that settings carry, as in `Net:3f2a…,arrays:91bc…`."""
    return ",".join(
        sorted({f"{named.entry.name}:{named.digest}" for named in bound_objects(*values.values()) if named.digest})
    )


class Code(NamedTuple):
    """Object with code in the settings of a run.

    Attributes:
      kind: what the object is, such as `model`.
      name: its name in the settings.
      identity: its identity.
      is_passed: whether it was passed as a setting, and not registered; the names of a sweep's runs then depend on it.
    """

    kind: str
    name: str
    identity: Identity
    is_passed: bool = True

    @property
    def label(self) -> str:
        """Name under which a folder records the object, such as `model Net`."""
        return f"{self.kind} {self.name}"


def list_code(values: Mapping[str, Any]) -> list[Code]:
    """List the objects with code that settings carry, except for the components of included files."""
    objects = [named for named in bound_objects(*values.values()) if named.identity]
    return [Code(named.registry.kind, named.entry.name, named.identity, bool(named.digest)) for named in objects]


def list_included_files(paths: Collection[str]) -> list[Code]:
    """List included files as objects, whose digests are part of the names of a sweep's runs."""
    return [
        Code("included file", os.path.basename(file), Identity.from_digest(file.digest)) for file in pin_files(paths)
    ]


def record_identities(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return `Code.label` → identity as JSON, for the objects with code that settings carry."""
    return {code.label: code.identity.to_json() for code in list_code(values)}


def identify_model(entry: Entry) -> Identity:
    """Compute the present identity of a user's model; a module's weights are in the part `object`."""
    with torch_state():
        return identify(_describe_model(entry.source.source) if isinstance(entry, NetworkEntry) else entry)


def _describe_model(model: Any) -> Any:
    """Replace Flax modules and their configurations by all their options and weights, without modes and random keys."""
    if isinstance(model, functools.partial) and find_library(model.func) == "linen":
        return model.func, _describe_option(model.args), _describe_option(model.keywords)
    return _describe_option(model) if is_pair(model) or isinstance(model, linen.Module | nnx.Module) else model


def _describe_option(value: Any) -> Any:
    if isinstance(value, nnx.Module):
        return [_describe_layer(layer) for _, layer in nnx.iter_modules(value)], read_arrays(value)
    if isinstance(value, linen.Module) and value.scope is not None and value.scope.parent is None:  # a bound module
        module, variables = value.unbind()
        return _describe_option(module), read_arrays(variables)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        names = [field.name for field in dataclasses.fields(value) if field.name != "parent"]
        return Instance(type(value), {name: _describe_option(getattr(value, name, None)) for name in names})
    if isinstance(value, types.MethodType):
        return value.__func__, _describe_option(value.__self__)
    if isinstance(value, list | tuple):
        return tuple(map(_describe_option, value))
    if hasattr(value, "items") and not isinstance(value, type):
        return {name: _describe_option(item) for name, item in value.items()}
    return value


def _describe_layer(layer: nnx.Module) -> Instance:
    """Describe an NNX layer by its attributes other than layers, arrays, and the mode."""
    public = {name: value for name, value in vars(layer).items() if name not in FLAGS and name[0] != "_"}
    options = {name: _describe_option(value) for name, value in public.items() if not nnx.is_data(value)}
    return Instance(type(layer), options)


def _digest_arrays(arrays: Mapping[str, np.ndarray]) -> str:
    digest = hashlib.sha256()
    for name, array in arrays.items():
        digest.update(repr(name).encode())
        digest.update(array.tobytes())
    return digest.hexdigest()[:12]


def read_arrays(weights: Any) -> dict[str, np.ndarray]:
    """Return name → array for a pytree of arrays, or for the variables of an NNX module or state."""
    fields = weights if isinstance(weights, Mapping) else getattr(weights, "__dict__", {})
    if {"params", "opt_state"} <= fields.keys():  # a `TrainState`, which Orbax restores as a dictionary
        raise InputError(
            "weights takes the variables of a model, not a TrainState; pass {'params': state.params}, and add "
            "'batch_stats' if the model has them"
        )
    if isinstance(weights, nnx.Module | nnx.State):
        state = weights if isinstance(weights, nnx.State) else nnx.state(weights)
        weights = nnx.to_pure_dict(nnx.filter_state(state, nnx.Not(nnx.RngState)))
    leaves = {name: leaf for name, leaf in by_name(linen.meta.unbox(weights)).items() if not _is_key(leaf)}
    if not leaves or not all(isinstance(leaf, jax.Array | np.ndarray | np.generic | float) for leaf in leaves.values()):
        raise InputError("weights takes a .safetensors file, or a pytree of arrays such as run.variables() returns")
    return {name or "params": np.array(leaf) for name, leaf in leaves.items()}


def _is_key(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array) and jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def _name_function(value: Any) -> str:
    """Return the name under which a function or the function of a `Metric` was defined; empty if it has none."""
    function = value.function if isinstance(value, Metric) else value
    name = getattr(getattr(function, "func", function), "__name__", "")
    return name if name.isidentifier() else ""


def _make_function_entry(name: str, value: Any) -> Entry:
    return Entry(name, functools.partial(operator.getitem, [value], 0))  # unlike a lambda, this can be pickled


class ObjectNames:
    """Assigns names to the Python objects, such as models or datasets, that one library call passes as settings.

    Attributes:
      objects: the objects that have been named.
      unclear_batch_size: why the DataLoaders of the dataset imply no batch size; empty unless they conflict.
      implied: settings that follow from the objects, such as the number of `devices` of a list of clients.
    """

    def __init__(self) -> None:
        self.unclear_batch_size = ""
        self.objects: list[NamedObject] = []
        self.implied: dict[str, Any] = {}
        self._specs: dict[tuple[str, int], str] = {}
        self._implications: dict[tuple[str, int], dict[str, Any]] = {}
        self._reserved: set[str] = set()

    def name(self, setting: str, value: Any) -> Any:
        """Return the specification that stands for a Python object in a setting; return a plain value unchanged.

        Raises:
          InputError: the setting does not take such an object.
        """
        if isinstance(value, str | os.PathLike):
            return os.fspath(value)
        kind = _find_kind(setting)
        namers = self._list_namers()
        if kind not in namers or (
            kind in ("algorithm", "consensus") and not (callable(value) or isinstance(value, Entry))
        ):
            return value
        # One object has one name, even if it is both the dataset and the reference dataset.
        key = "" if kind in ("dataset", "reference_dataset", "extra_test") else kind, id(value)
        if key not in self._specs:
            earlier = self.implied
            self.implied = self._implications.setdefault(key, {})
            self._specs[key] = BoundSpec(namers[kind](value), self.objects)
            self.implied = earlier
        for implication in self._implications[key].items():  # again for each grid, which begins without any
            self._imply(*implication)
        return self._specs[key]

    def takes_objects(self, setting: str) -> bool:
        """Return whether a Python object can be the value of a setting."""
        return _find_kind(setting) in (*self._list_namers(), "metrics", "weights")

    def _list_namers(self) -> dict[str, Callable[[Any], str]]:
        return {
            "algorithm": self._name_algorithm,
            "consensus": self._name_consensus,
            "dataset": self._name_dataset,
            "reference_dataset": functools.partial(self._name_dataset, private=False, reference=True),
            "extra_test": functools.partial(self._name_dataset, private=False),
            "models": self._name_model,
            "optimizer": self._name_optimizer,
            "server_optimizer": functools.partial(self._name_optimizer, prefix="server_"),
            "topology": self._name_topology,
            "mixing": self._name_mixer,
            "compressor": self._name_compressor,
            "schedule": self._name_schedule,
            "loss_function": self._name_loss,
            "frozen": self._name_frozen,
        }

    def name_models(self, models: Any, devices: int) -> str:
        """Convert a model, a mapping model → device count, or a list of models to a value of the setting `models`.

        With a list, the `devices` are divided evenly among the models.
        """
        if is_pair(models):
            return self.name("models", models)
        if isinstance(models, Mapping | list | tuple):  # a class `mlp` must not stand for the name "mlp" beside it
            self._reserved = {model for model in models if type(model) is str}
        if isinstance(models, Mapping):
            return BoundSpec("+".join(f"{self.name('models', m)}:{count}" for m, count in models.items()), self.objects)
        if not isinstance(models, list | tuple):
            return self.name("models", models)
        if not 0 < len(models) <= devices:
            raise InputError(
                f"models lists {len(models)} models for {format_count(devices, 'device')}; each model needs a device"
            )
        groups: list[list[Any]] = []
        modules: dict[str, Any] = {}
        share, remainder = divmod(devices, len(models))
        for place, model in enumerate(models):
            if is_torch(model) and not isinstance(model, type):  # copies of one module are one architecture
                with torch_state():
                    identity = identify(model)
                model = model if identity.opaque else modules.setdefault(identity.digest, model)
            name = self.name("models", model)
            count = share + 1 if place < remainder else share
            if groups and groups[-1][0] == name:
                groups[-1][1] += count
            else:
                groups.append([name, count])
        return groups[0][0] if len(groups) == 1 else BoundSpec("+".join(f"{n}:{c}" for n, c in groups), self.objects)

    def name_weights(self, weights: Any, models: Collection[str]) -> str:
        """Convert a path, a pytree of arrays, or a mapping from models to either, to a value of the setting `weights`.

        `models` are the names of the run's models.
        """
        if isinstance(weights, str | os.PathLike):
            return os.fspath(weights)
        keys = [*weights] if isinstance(weights, Mapping) else []
        if keys and all(callable(key) or is_pair(key) or (len(models) > 1 and key in models) for key in keys):
            parts = [f"{self.name('models', key)}:{self.name_weights(weights[key], ())}" for key in keys]
            return BoundSpec("+".join(parts), self.objects)
        if (key := ("weights", id(weights))) not in self._specs:
            arrays = read_arrays(weights)
            entry = Entry(self._free_name("variables"), functools.partial(dict, arrays))
            digest = _digest_arrays(arrays)
            self.objects.append(NamedObject(WEIGHTS, entry, digest, Identity.from_digest(digest)))
            self._specs[key] = BoundSpec(entry.name, self.objects)
        return self._specs[key]

    def name_metrics(self, metrics: Any) -> str:
        """Convert a name, a function, a mapping of named functions, or a list of these, to a value of `metrics`."""
        names, objects = [], []
        is_list = isinstance(metrics, list | tuple) and not isinstance(metrics, Metric)
        for item in metrics if is_list else [metrics]:
            if isinstance(item, str):
                names.append(item)
                objects += bound_objects(item)
                continue
            for name, metric in (item if isinstance(item, Mapping) else {_name_function(item): item}).items():
                if not callable(metric.function if isinstance(metric, Metric) else metric):
                    raise InputError(f"metrics takes names, or a dictionary of functions (outputs, y); got {metric!r}")
                check_metric_name(name)
                names.append(name)
                identity = identify(metric)
                objects.append(NamedObject(FUNCTIONS, _make_function_entry(name, metric), identity.digest, identity))
        if len({*names}) < len(names) and objects:
            raise InputError(f"two metrics have the same name: {', '.join(names)}")
        return BoundSpec("+".join(names), objects) if objects else "+".join(names)

    def _name_loss(self, loss: Any) -> str:
        if not callable(loss) or is_torch(loss):
            raise InputError(
                f"loss takes a JAX function (outputs, y), got a {type(loss).__name__}; a DeviceLoss is for "
                "ddjax.convergence"
            )
        return self._add(FUNCTIONS, _make_function_entry(self._free_name(_name_function(loss) or "loss"), loss), loss)

    def _name_frozen(self, selection: Any) -> str:
        if isinstance(selection, list | tuple) and all(isinstance(part, str) for part in selection):
            return "+".join(selection)
        as_predicate(selection)  # refuses other objects
        entry = _make_function_entry(self._free_name(_name_function(selection) or "filter"), selection)
        return self._add(FUNCTIONS, entry, selection)

    def _free_name(self, name: str) -> str:
        stem = re.sub(r"\W", "", name)
        names = {named.entry.name for named in self.objects} | self._reserved
        return next(name for name in (stem, *(f"{stem}_{n}" for n in range(2, len(names) + 2))) if name not in names)

    def _add(self, registry: Registry, entry: Entry, code: Any) -> str:
        """Name an object that counts as `code`."""
        with torch_state():  # the conversion in another thread may have replaced a module's parameters
            identity = identify(code)
        self.objects.append(NamedObject(registry, entry, identity.digest, identity))
        return entry.name

    def _imply(self, setting: str, value: Any) -> None:
        if self.implied.setdefault(setting, value) != value:
            raise InputError(f"the data imply both {setting}={self.implied[setting]} and {setting}={value}")

    def _name_algorithm(self, entry: Any) -> str:
        builtin = ALGORITHMS.own.get(getattr(entry, "__name__", ""))
        if builtin and builtin.build.__module__ == entry.__module__:
            return builtin.name
        if not isinstance(entry, AlgorithmEntry):
            raise InputError(
                f"algorithm takes a name, a function such as ddjax.fedavg, a @ddjax.method or a @ddjax.protocol; got "
                f"{entry!r}"
            )
        entry = follow_reload(entry)
        return self._add(ALGORITHMS, dataclasses.replace(entry, name=self._free_name(entry.name)), entry)

    def _name_consensus(self, consensus: Any) -> str:
        rule = find_rule(consensus)
        return self._add(CONSENSUS, dataclasses.replace(rule, name=self._free_name(rule.name)), rule)

    def _name_dataset(self, data: Any, private: bool = True, reference: bool = False) -> str:
        with torch_state():
            wrapped = wrap_dataset(data, self._free_name, reference=reference)
        if private:
            self.unclear_batch_size = self.unclear_batch_size or wrapped.unclear_batch_size
        for setting, value in wrapped.implied.items() if private else ():
            self._imply(setting, value)
        self.objects.append(NamedObject(DATASETS, wrapped.entry, wrapped.digest))
        return wrapped.entry.name

    def _name_model(self, model: Any) -> str:
        if not (callable(model) or is_pair(model)):
            raise InputError(
                "models takes names, classes or modules of Flax or PyTorch, functions that construct them, or a pair "
                f"(init, apply); got a {type(model).__name__}"
            )
        return self._add(MODELS, module_entry(model, self._free_name(name_model(model))), _describe_model(model))

    def _name_optimizer(self, optimizer: Any, prefix: str = "") -> str:
        name = self._free_name(f"{prefix}optax")
        if isinstance(optimizer, optax.MultiSteps):
            complete = CompleteOptimizer(name, lambda learning_rate: optimizer.gradient_transformation())
            return self._add(OPTIMIZERS, complete, Instance(type(optimizer), vars(optimizer)))
        if isinstance(optimizer, optax.GradientTransformation):
            return self._add(OPTIMIZERS, CompleteOptimizer(name, lambda learning_rate: optimizer), optimizer)
        if not callable(optimizer) or getattr(optimizer, "__module__", "").startswith("torch"):
            raise InputError(
                f"{prefix}optimizer takes a name, an Optax optimizer such as optax.adam(0.01), or a function of the "
                f"learning rate such as optax.adam; got {optimizer!r}"
            )
        registered = (entry.name for entry in OPTIMIZERS.entries() if entry.build is optimizer)
        return next(registered, "") or self._add(OPTIMIZERS, Entry(name, optimizer), optimizer)

    def _name_schedule(self, schedule: Any) -> str:
        if isinstance(schedule, Schedule):
            return self._add(SCHEDULES, Entry(self._free_name("schedule"), lambda: schedule), schedule)
        if not callable(schedule) or getattr(schedule, "__module__", "").startswith("torch"):
            raise InputError(f"a schedule must be a name such as cosine, or an Optax schedule; got {schedule!r}")
        complete = Schedule(lambda initial, rounds: schedule, stretches=False, power=None)
        return self._add(SCHEDULES, CompleteSchedule(self._free_name("optax_schedule"), lambda: complete), schedule)

    def _name_mixer(self, mixer: Any) -> str:
        if not isinstance(mixer, Mixer):
            raise InputError(f"mixing takes a name or a Mixer, such as ddjax.weighted_average(); got {mixer!r}")
        name = self._free_name(f"given_{mixer.name.split()[-1]}")
        uses = () if "central" in mixer.traits else ON_GRAPH
        rule: Any = (lambda: mixer.rule) if mixer.rule else None
        entry = MixerEntry(name, lambda: mixer, uses=uses, rule=rule, fewest=lambda: mixer.fewest)
        return self._add(MIXERS, entry, mixer)

    def _name_compressor(self, compressor: Any) -> str:
        if not isinstance(compressor, Compressor):
            raise InputError(f"compressor takes a name or a Compressor; got {compressor!r}")
        return self._add(COMPRESSORS, Entry(self._free_name("compressor"), lambda: compressor), compressor)

    def _name_topology(self, topology: Any) -> str:
        if not isinstance(topology, Topology):
            return self._name_graph(topology)

        def build(request: Any) -> Topology:
            if request.devices != topology.network.devices:
                raise InputError(
                    f"the graph has {topology.network.devices} nodes, but there are {request.devices} devices"
                )
            if request.weights or request.product:
                raise InputError("it has its own mixing matrix; leave out --mixing_weights and --mixing_product")
            return topology

        matrices = [(matrix.indptr, matrix.indices, matrix.data) for matrix in topology.matrices]
        entry = GivenEntry(self._free_name("topology"), build, whole=True, nodes=topology.network.devices)
        return self._add(TOPOLOGIES, entry, matrices)

    def _name_graph(self, graph: Any) -> str:
        import networkx as nx  # slow to import

        from ddjax.networks.numbering import copy_links

        if not isinstance(graph, nx.Graph):
            raise InputError(f"topology takes a name, a NetworkX graph or a Topology, got a {type(graph).__name__}")
        try:
            numbered = nx.convert_node_labels_to_integers(graph, ordering="sorted")
        except TypeError:
            raise InputError("devices are the graph's nodes in sorted order, but they cannot be sorted") from None
        links = copy_links(graph)

        def build(devices: int, seed: int) -> nx.Graph:
            return links

        # The names of stored runs depend on this hash, so it keeps its own order of the nodes.
        structure = nx.empty_graph(len(links), create_using=type(links))
        structure.add_edges_from(numbered.edges())
        content = len(links), links.is_directed(), sorted(structure.edges())
        return self._add(TOPOLOGIES, GivenEntry(self._free_name("networkx"), build, nodes=len(links)), content)


def _find_kind(setting: str) -> str:
    """Return the setting whose kind of objects another takes, such as `models` for `proxy`."""
    if setting in ("proxy", "server_model", "second_model"):
        return "models"
    return "schedule" if setting.endswith("_schedule") else setting.removeprefix("parameter_")
