"""Registry entries for users' models: classes, modules, constructors and pairs of functions."""

import functools
import inspect
from collections.abc import Callable
from types import ModuleType
from typing import Any, cast

import jax
import jax.numpy as jnp
from flax import nnx

from ddjax.errors import InputError, unknown_name_error
from ddjax.models.converted import HUBS, LIBRARIES
from ddjax.models.flax.conventions import FLAGS
from ddjax.models.flax.functional import Functions, wrap_linen, wrap_pair
from ddjax.models.mlp import mlp_entry
from ddjax.models.origins import is_pretrained
from ddjax.models.recognition import (
    find_library,
    name_model,
    required_arguments,
    signature_parameters,
    without_arguments,
)
from ddjax.models.registry import MODELS, Activation, ModelEntry
from ddjax.models.source import Source
from ddjax.models.traits import find_traits


class NetworkEntry(ModelEntry):
    """Entry in the model registry for a model that a user wrote (see `module_entry`)."""

    # The methods of a dataclass would read `convolutional`, and so construct models that nobody has named.
    __hash__ = object.__hash__

    def __eq__(self, entry: object) -> bool:
        return self is entry

    def __repr__(self) -> str:
        return f"NetworkEntry({self.name!r})"

    @property
    def source(self) -> Source:
        """The `Source` that constructs the model."""
        return cast(functools.partial, self.build).args[0]

    @property
    def convolutional(self) -> bool:
        """Whether the model has convolutions, determined by constructing an instance."""
        return find_traits(self.source).convolutional

    @convolutional.setter
    def convolutional(self, value: bool) -> None:
        """Ignore the value that `ModelEntry.__init__` assigns."""


def module_entry(source: Any, name: str = "", causal: Callable | None = None) -> ModelEntry:
    """Make the model registry entry for a model that a user wrote.

    Args:
      source: a class or a module of Flax or PyTorch, a pair of functions `(init, apply)`, or a function that returns
        a module or a pair. If a module already has parameters, all devices start from them. ddjax fills in these
        constructor arguments if they exist: the number of classes (`num_classes`, `n_classes`), the number of input
        channels (`in_channels`, `in_chans`, `num_channels`, `n_channels`) and random keys (`rngs`). All other arguments
        need defaults. If `num_channels` or `n_channels` turns out to set the width of a hidden layer and not the number
        of input channels, it keeps its default.
      name: name of the model; by default that of the class or function.
      causal: constructor for next-token prediction (see `ModelEntry.causal`). By default, `source` is used, and its
        module must map token ids `[B, L]` to logits `[B, L, K]`.
    """
    return source_entry(Source(source, name or name_model(source)), causal)


def source_entry(source: Source, causal: Callable | None = None, pretrained: Any = None) -> ModelEntry:
    """Make the entry for the model of a source; the other arguments are attributes of `ModelEntry`."""
    build = functools.partial(build_module, source)
    causal = causal or functools.partial(build, tokens=True, causal=True)
    on_tokens = functools.partial(build, tokens=True)
    return NetworkEntry(source.name, build, on_tokens=on_tokens, causal=causal, activates=False, pretrained=pretrained)


def _find_unregistered_entry(name: str) -> ModelEntry:
    """Return a `ModelEntry` for a name that is not in the model registry.

    The name must denote a pretrained model or an MLP such as `mlp_32_16`; otherwise `InputError` is raised.
    """
    for hub in HUBS.entries() if is_pretrained(name) else ():
        return hub.build(name)
    if entry := mlp_entry(name):
        return entry
    raise InputError(
        f"{unknown_name_error('model', name, MODELS)}; pretrained models have a slash, as in facebook/dinov2-small "
        "or ./folder"
    )


MODELS.find = _find_unregistered_entry


def add_networks(module: ModuleType) -> None:
    """Register the models that the Python module `module` defines.

    Every public class of Flax or PyTorch counts as a model, and so does every Linen module and every pair
    `(init, apply)`. So does every public function whose arguments all have defaults or can be filled in by ddjax (see
    `required_arguments`). A class or a function may be wrapped in `functools.partial`.
    """
    for name, value in [*vars(module).items()]:
        function = without_arguments(value)
        is_local = getattr(function, "__module__", None) == module.__name__
        if name.startswith("_") or MODELS.is_taken(name):
            continue
        if inspect.isfunction(function) and is_local:
            counts = {*required_arguments(signature_parameters(value))} <= FLAGS.keys()
        elif isinstance(function, type):
            counts = is_local and bool(find_library(function))
        else:
            counts = find_library(value) in ("linen", "pair")
        if counts:
            MODELS.add(module_entry(value, name))


def build_module(
    source: Source,
    input_shape: tuple[int, ...],
    outputs: int,
    activation: Activation,
    rngs: nnx.Rngs,
    tokens: bool = False,
    adapters: str = "",
    causal: bool = False,
) -> nnx.Module | Functions:
    """Construct the model of a source, with the arguments of `ModelEntry.build`."""
    if source.library in LIBRARIES:
        return LIBRARIES[source.library].build(source, input_shape, outputs, tokens, adapters, causal, rngs)
    if adapters:
        raise InputError(f"adapters are for PyTorch models, but {source.name!r} is a Flax model")
    if source.library != "nnx":
        return _wrap_source(source, input_shape, outputs)
    module = source.construct(input_shape, outputs, rngs)
    if "rngs" in source.parameters:
        return module
    return nnx.merge(nnx.graphdef(module), jax.tree.map(jnp.asarray, nnx.state(module)))  # the user's stays untouched


@functools.lru_cache(maxsize=64)
def _wrap_source(source: Source, input_shape: tuple[int, ...], outputs: int) -> Functions:
    if source.library == "pair":
        return wrap_pair(*source.construct(input_shape, outputs))
    functions = wrap_linen(*(source.construct(input_shape, outputs, training=mode) for mode in (False, True)))
    return functions._replace(fields=(*functions.fields, *source.list_flags()))


def is_converted(entry: ModelEntry) -> bool:
    """Return whether an entry stands for a PyTorch model."""
    return isinstance(entry, NetworkEntry) and entry.source.library in LIBRARIES


def is_users_jax_model(entry: ModelEntry) -> bool:
    """Return whether an entry stands for a model that a user wrote in JAX."""
    definition = entry.source.source if isinstance(entry, NetworkEntry) else entry.build
    origin = getattr(without_arguments(definition), "__module__", "")
    return not (origin.startswith("ddjax.") or is_converted(entry))


def rename_weights(model: str, weights: dict[str, Any]) -> dict[str, Any]:
    """Give the variables of a Linen module ddjax's names, which leave out the collection; keep any other names."""
    entry = MODELS[model]
    has_collections = any(name.startswith("params.") for name in weights)
    if not (has_collections and isinstance(entry, NetworkEntry) and entry.source.library == "linen"):
        return weights
    return {name.partition(".")[2]: array for name, array in weights.items()}
