"""User-defined models: a class, a module, a function that constructs a model, or a pair of functions."""

import contextlib
import functools
import inspect
import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import ModuleType
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen, nnx

from ddjax.backend.waits import waiting_for
from ddjax.errors import InputError, unknown_name_error
from ddjax.models.flax.conventions import FLAGS
from ddjax.models.flax.examination import Behavior, Expectation, examine_model, make_example
from ddjax.models.flax.functional import FunctionalModule, Functions, wrap_linen, wrap_pair
from ddjax.models.flax.split import call_module, initialize_bridges, make_abstract_module
from ddjax.models.hub import Pretrained, is_pretrained, load_language_model, load_pretrained
from ddjax.models.mlp import mlp_entry
from ddjax.models.packing import Interface
from ddjax.models.pytorch import CausalTorchModule, Network, TorchModule
from ddjax.models.pytorch.state import torch_state
from ddjax.models.registry import ACTIVATIONS, ADAPTERS, MODELS, Activation, ModelEntry
from ddjax.phrases import install_hint
from ddjax.types import PyTree, working_dtype

# Names of the constructor arguments that ddjax fills in.
_CLASSES = ("num_classes", "n_classes")
_WIDTHS = ("num_channels", "n_channels")  # the channels of the inputs in some models, and a width in others
_CHANNELS = ("in_channels", "in_chans", *_WIDTHS)
_FILLED = (*_CLASSES, *_CHANNELS, "rngs")
_OTHER_LIBRARIES = "a model of Equinox, Haiku or Keras is passed as a pair (init, apply), as docs/flax.md shows"


def is_torch(source: Any) -> bool:
    """Return whether `source` is a PyTorch module or a class of such modules; PyTorch need not be installed."""
    torch = sys.modules.get("torch")
    kind = source if isinstance(source, type) else type(source)
    return torch is not None and issubclass(kind, torch.nn.Module)


def is_pair(model: Any) -> bool:
    """Return whether `model` is `(init, apply)`, as opposed to two models or two constructors."""
    if not (isinstance(model, tuple) and len(model) == 2 and all(map(callable, model))):
        return False
    if any(isinstance(part, type) or find_library(part) for part in model):
        return False
    with contextlib.suppress(ValueError):  # a built-in function has no signature
        parameters = inspect.signature(model[1]).parameters
        return len(parameters) > 1 and any(required_arguments(parameters))
    return False


def find_library(model: Any) -> str:
    """Return `torch`, `nnx` or `linen` for a module or its class, `pair` for `(init, apply)`, and else nothing."""
    kind = model if isinstance(model, type) else type(model)
    if is_torch(model):
        return "torch"
    if issubclass(kind, nnx.Module):
        return "nnx"
    if issubclass(kind, linen.Module):
        return "linen"
    return "pair" if is_pair(model) else ""


def is_model(value: Any) -> bool:
    """Return whether `value` is a module of Flax or PyTorch, or a pair of functions `(init, apply)`."""
    return not isinstance(value, type) and bool(find_library(value))


def _without_arguments(source: Any) -> Any:
    return source.func if isinstance(source, functools.partial) else source


def _without_methods(model: Any) -> Any:
    """Return the Linen module for a pair `(module.init, module.apply)`, and any other model as it is."""
    owner = getattr(model[1], "__self__", None) if is_pair(model) else None
    return owner if isinstance(owner, linen.Module) else model


def name_model(source: Any) -> str:
    """Return the name of the class or the function that defines a model."""
    source = _without_methods(source)
    source = _without_arguments(source[1] if is_pair(source) else source)
    return type(source).__name__ if is_model(source) else getattr(source, "__name__", type(source).__name__)


class NetworkEntry(ModelEntry):
    """Entry in the model registry for a model that a user wrote (see `module_entry`)."""

    # The methods of a dataclass would read `convolutional`, and so construct models that nobody has named.
    __hash__ = object.__hash__

    def __eq__(self, entry: object) -> bool:
        return self is entry

    def __repr__(self) -> str:
        return f"NetworkEntry({self.name!r})"

    @property
    def source(self) -> "Source":
        """The `Source` that constructs the model."""
        return cast(functools.partial, self.build).args[0]

    @property
    def convolutional(self) -> bool:
        """Whether the model has convolutions, determined by constructing an instance."""
        return _find_traits(self.source).convolutional

    @convolutional.setter
    def convolutional(self, value: bool) -> None:
        """Ignore the value that `ModelEntry.__init__` assigns."""


class _Layout(NamedTuple):
    """Input layout in which a model expects one example.

    Attributes:
      shape: shape of one example in PyTorch. If there are several axes, the first one holds the channels.
      image: whether the example is an image, which ddjax stores with the channels on the last axis.
      tokens: whether the example consists of token ids.
    """

    shape: tuple[int, ...]
    image: bool = False
    tokens: bool = False


def _candidate_layouts(input_shape: tuple[int, ...], tokens: bool = False) -> list[_Layout]:
    """List the input layouts that a PyTorch model might expect; the first layout that works is used."""
    stored = _Layout(input_shape, tokens=tokens)
    one_channel = _Layout((1, *input_shape))
    if tokens:
        return [stored]
    if len(input_shape) == 2:
        return [one_channel._replace(image=True), stored]
    if len(input_shape) == 3:
        image = _Layout((input_shape[2], *input_shape[:2]), image=True)
        return [image, stored] if input_shape[2] <= 4 else [image, stored, one_channel]
    return [stored, one_channel]


class Source:
    """Source of a user-defined model: either its constructor, or an already constructed model.

    Attributes:
      ambiguous: whether several included files define a model with this name.
      behavior: what a JAX model did with the inputs for which it was last built; `None` before that.
    """

    def __init__(self, source: Any, name: str):
        source = _without_methods(source)
        self.source, self.name, self.ambiguous = source, name, False
        self.constructs = not is_model(source)
        self.behavior: Behavior | None = None
        self.parameters = _signature_parameters(source) if self.constructs else {}
        self._layouts: dict[tuple[int, ...], _Layout] = {}  # for each shape of inputs, as its conversion has found
        self._tensor_counts: dict[str, int] = {}  # for the arguments of each construction so far
        self._library = find_library(_without_arguments(source))
        if not self._library and "rngs" in self.parameters:
            self._library = "nnx"

    @property
    def library(self) -> str:
        """The result of `find_library` for the model; a function that takes no `rngs` is called to find it."""
        if not self._library:
            with torch_state():
                self._call(self._guess_channels(), 10)
        return self._library

    def _guess_channels(self) -> dict[str, int]:
        defaults = {name: self.parameters[name].default for name in _WIDTHS if name in self.parameters}
        return {name: 3 for name in _CHANNELS if defaults.get(name) in (None, inspect.Parameter.empty)}

    def construct(
        self, input_shape: tuple[int, ...], outputs: int, rngs: nnx.Rngs | None = None, training: bool = True
    ) -> Any:
        """Construct the model; `training` selects the values of a Flax constructor's flags, such as `train`.

        Raises:
          InputError: the name is ambiguous, an argument has no default, or the constructor fails.
        """
        layout = self._layouts.get(input_shape) or _candidate_layouts(input_shape)[0]
        return self._call(_channel_arguments(self, input_shape, layout, outputs), outputs, rngs, training)

    def _call(
        self, channels: Mapping[str, Any], outputs: int, rngs: nnx.Rngs | None = None, training: bool = True
    ) -> Any:
        if self.ambiguous:
            raise InputError(f"several included files define {self.name!r}; rename it in one of them")
        if not self.constructs:
            return _without_wrappers(self.source)
        classes = dict.fromkeys(_CLASSES, outputs) if outputs else {}  # without class labels, their number is unknown
        unknown = [
            name for name in (*_CHANNELS, *_CLASSES) if self._requires(name) and name not in {*channels, *classes}
        ]
        function = _without_arguments(self.source)
        flags = self._list_flags()
        hint = "" if find_library(function) else f"; {_OTHER_LIBRARIES}"
        if missing := [name for name in (*required_arguments(self.parameters), *unknown) if name not in flags]:
            raise InputError(
                f"model {self.name!r} needs the argument {missing[0]!r}; write a function that gives it, as in "
                f"def small(): return {self.name}(…), and name the function instead{hint}"
            )
        values = {"rngs": rngs, **classes, **channels}
        values |= {name: FLAGS[name] == training for name in flags}
        arguments = {name: value for name, value in values.items() if name in self.parameters}
        call = ", ".join(f"{name}={value}" for name, value in arguments.items() if name != "rngs")
        try:
            with nnx.use_eager_sharding(False):  # annotations refer to the mesh of the model's author
                model = _without_methods(self.source(**arguments))
        except InputError:
            raise
        except Exception as error:  # of any type, from the user's code
            text = " ".join(str(error).split())
            hint *= not inspect.isroutine(function)
            raise InputError(f"{self.name}({call}) fails: {type(error).__name__}: {text}{hint}") from error
        if not is_model(model):
            raise InputError(f"model {self.name!r} returns {type(model).__name__}, not a module; {_OTHER_LIBRARIES}")
        self._library = find_library(model)
        if is_torch(model):
            count = len([*model.parameters()])
            if count != self._tensor_counts.setdefault(call, count):
                raise InputError(
                    f"{self.name}({call}) has {self._tensor_counts[call]} parameter tensors at first, and {count} "
                    "when it is called again; look for a default such as hidden_dims=[] that a constructor changes, "
                    "and pass a new list"
                )
        return _without_wrappers(model)

    def _list_flags(self) -> list[str]:
        """List the flags that the constructor gets: those without defaults, and all of a function for Linen."""
        is_function = self._library == "linen" and not find_library(_without_arguments(self.source))
        names = [name for name in self.parameters if name in FLAGS and (is_function or self._requires(name))]
        return [] if self._library == "torch" else names

    def _requires(self, name: str) -> bool:
        return name in self.parameters and self.parameters[name].default is inspect.Parameter.empty


def _without_wrappers(model: Any) -> Any:
    if not is_torch(model):
        return model
    from ddjax.models.pytorch.wrappers import bypass_wrappers

    return bypass_wrappers(model)


@functools.lru_cache(maxsize=64)
def _channel_arguments(source: Source, input_shape: tuple[int, ...], layout: _Layout, outputs: int) -> dict[str, int]:
    """Return the keyword arguments that pass the number of input channels to the constructor of a model.

    For tabular data, only arguments without a default are set, and they get the number of columns. Some models use
    `num_channels` or `n_channels` for the width of a hidden layer. Such an argument is left out. It is recognized by
    trying a value other than the number of input channels: if the model still accepts the inputs, it is a width.
    """
    names = [name for name in _CHANNELS if name in source.parameters and layout.shape and not layout.tokens]
    arguments = {name: layout.shape[0] for name in names if len(layout.shape) > 1 or source._requires(name)}
    for name in [name for name in _WIDTHS if name in arguments]:
        width = 64 * arguments[name] if source._requires(name) else source.parameters[name].default
        if width != arguments[name] and _takes_inputs(source, arguments | {name: width}, input_shape, layout, outputs):
            del arguments[name]
    return arguments


def _takes_inputs(
    source: Source, channels: Mapping[str, Any], input_shape: tuple[int, ...], layout: _Layout, outputs: int
) -> bool:
    try:
        if source.library != "torch":
            x = make_example((2, *input_shape), False)

            def call(x: jax.Array) -> Any:
                rngs = nnx.Rngs(0)
                return call_module(_as_nnx(source._call(channels, outputs, rngs), x, rngs), x, False, None)

            jax.eval_shape(call, x)
        else:
            import torch

            from ddjax.models.pytorch import export

            export.call_module(source._call(channels, outputs), torch.ones(2, *layout.shape), source.name)
    except Exception:  # of any type, from the user's code
        return False
    return True


def _signature_parameters(source: Any) -> dict[str, inspect.Parameter]:
    """Return the parameters in the signature of a function, or of a class's `__init__`.

    `__init__` is inspected directly, because the signature of a Flax class does not show its parameters.
    """
    kind = _without_arguments(source)
    if isinstance(kind, type):
        bound = functools.partial(source)
        source = functools.partial(kind.__init__, None, *bound.args, **bound.keywords)  # type: ignore[misc]
    return dict(inspect.signature(source).parameters)


def required_arguments(parameters: Mapping[str, inspect.Parameter]) -> Iterator[str]:
    """Yield the names of the constructor arguments that have no default and that ddjax cannot fill in."""
    for name, parameter in parameters.items():
        variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        if parameter.default is parameter.empty and name not in _FILLED and not variadic:
            yield name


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
    name = name or name_model(source)
    build = functools.partial(_build_module, Source(source, name))
    causal = causal or functools.partial(build, tokens=True, causal=True)
    return NetworkEntry(name, build, on_tokens=functools.partial(build, tokens=True), causal=causal, activates=False)


@functools.cache
def _language_model(name: str, pretrained: Pretrained) -> Source:
    """Load a pretrained language model together with its own head for next-token prediction, once per process."""
    from ddjax.models.pytorch.fine_tuned import LanguageModel

    return Source(LanguageModel(load_language_model(name)), name)


@functools.cache
def _pretrained_entry(name: str, pretrained: Pretrained) -> ModelEntry:
    """Make the model registry entry for a pretrained model.

    The model gets a new linear head, except in next-token prediction, where it keeps its own head.
    """

    def build(num_classes: int) -> Any:
        from ddjax.models.pytorch.fine_tuned import FineTuned

        return FineTuned(pretrained, num_classes, pretrained.origin.stated_colors)

    def causal(
        input_shape: tuple[int, ...], outputs: int, activation: Activation, rngs: nnx.Rngs, adapters: str = ""
    ) -> Any:
        source = _language_model(name, pretrained)
        return _build_module(source, input_shape, outputs, activation, rngs, True, adapters, causal=True)

    entry = cast(NetworkEntry, module_entry(build, name, causal))
    entry.source._library = "torch"
    return entry


def _find_unregistered_entry(name: str) -> ModelEntry:
    """Return a `ModelEntry` for a name that is not in the model registry.

    The name must denote a pretrained model or an MLP such as `mlp_32_16`; otherwise `InputError` is raised.
    """
    if entry := _pretrained_entry(name, load_pretrained(name)) if is_pretrained(name) else mlp_entry(name):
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
        function = _without_arguments(value)
        is_local = getattr(function, "__module__", None) == module.__name__
        if name.startswith("_") or MODELS.is_taken(name):
            continue
        if inspect.isfunction(function) and is_local:
            counts = {*required_arguments(_signature_parameters(value))} <= FLAGS.keys()
        elif isinstance(function, type):
            counts = is_local and bool(find_library(function))
        else:
            counts = find_library(value) in ("linen", "pair")
        if counts:
            MODELS.add(module_entry(value, name))


def module_features(
    name: str, kind: str, input_shape: tuple[int, ...], outputs: int
) -> Callable[[Sequence[Any]], np.ndarray]:
    """Return a function that computes features `[B, D]` with a user's PyTorch model.

    The model must be defined in a Python file that was passed to `--include`. The model gets texts as a list, images
    `[B, C, H, W]` from 0 to 1, audio clips `[B, S]` from −1 to 1, token ids `[B, L]`, or rows of numbers `[B, P]`. The
    model must return a tensor `[B, …]`, which is flattened to give the features.

    Args:
      name: name of the model in `MODELS`.
      kind: type of the examples: `texts`, `images`, `sounds`, `token ids` or `rows of numbers`.
      input_shape: shape of one example; it determines the number of channels that is passed to the constructor.
      outputs: number of classes; it is passed to the constructor if the constructor has an argument for it.

    Raises:
      InputError: the name is unknown or does not denote a user's PyTorch model, or the model fails.
    """
    entry = MODELS[name]
    model: Any = entry.source.construct(input_shape, outputs) if is_converted(entry) else None  # type: ignore[attr-defined]
    if not is_torch(model):
        raise InputError(
            f"model {name!r} is not pretrained; name a PyTorch model from a file of --include, or a model from the "
            "Hugging Face Hub, such as facebook/dinov2-small"
        )
    import torch

    model.eval()

    def compute(examples: Sequence[Any]) -> np.ndarray:
        dtype = torch.int64 if kind == "token ids" else torch.float32
        x: Any = examples if kind == "texts" else torch.from_numpy(np.stack(examples)).to(dtype)
        try:
            with torch.inference_mode():
                return model(x.movedim(3, 1) / 255 if kind == "images" else x).flatten(1).float().numpy(force=True)
        except Exception as error:  # of any type, from the user's code
            shape = f" {list(x.shape)}" if kind != "texts" else ""
            raise InputError(f"model {name!r} fails for {kind}{shape}: {type(error).__name__}: {error}") from error

    return compute


def _build_module(
    source: Source,
    input_shape: tuple[int, ...],
    outputs: int,
    activation: Activation,
    rngs: nnx.Rngs,
    tokens: bool = False,
    adapters: str = "",
    causal: bool = False,
) -> nnx.Module | Functions:
    if source.library == "torch":
        kind = CausalTorchModule if causal else TorchModule
        return kind(_convert_torch_module(source, input_shape, outputs, tokens, adapters, causal), rngs)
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
    return functions._replace(fields=(*functions.fields, *source._list_flags()))


def make_module(
    make: Callable, input_shape: tuple[int, ...], outputs: int, activation: Activation, rngs: nnx.Rngs, example: PyTree
) -> nnx.Module:
    """Call a constructor of a `ModelEntry`, and return its model as an NNX module that has all its variables.

    `example` has the shapes and dtypes of a batch of one example.
    """
    return _as_nnx(make(input_shape, outputs, activation, rngs), example, rngs)


def _as_nnx(model: Any, example: Any, rngs: nnx.Rngs) -> nnx.Module:
    if isinstance(model, nnx.Module):
        initialize_bridges(model, example)
        return model
    if not isinstance(model, Functions):
        model = wrap_pair(*model) if is_pair(model) else wrap_linen(model, model)
    return FunctionalModule(model, example, rngs)


def is_converted(entry: ModelEntry) -> bool:
    """Return whether an entry stands for a PyTorch model."""
    return isinstance(entry, NetworkEntry) and entry.source.library == "torch"


def is_users_jax_model(entry: ModelEntry) -> bool:
    """Return whether an entry stands for a model that a user wrote in JAX."""
    definition = entry.source.source if isinstance(entry, NetworkEntry) else entry.build
    origin = getattr(_without_arguments(definition), "__module__", "")
    return not (origin.startswith("ddjax.") or is_converted(entry))


def examine_entry(
    entry: ModelEntry,
    make: Callable,
    input_shape: tuple[int, ...],
    outputs: int,
    activation: str,
    tokens: bool,
    causal: bool,
    interface: Interface | None = None,
) -> Behavior | None:
    """Trace a user's JAX model, which `make` constructs; return `None` for a built-in model or one of PyTorch.

    An unregistered model gets images without channels as `[H, W, 1]`, and any inputs as vectors, if it needs them so.
    With an `interface`, it gets the inputs only as they are.

    Raises:
      InputError: the model fails for these inputs.
    """
    source = entry.source if isinstance(entry, NetworkEntry) else None
    if not is_users_jax_model(entry):
        return None
    layouts = [input_shape]
    has_plain_inputs = not (tokens or interface)
    if source and has_plain_inputs:
        if len(input_shape) < 3:
            layouts.append((*input_shape, 1))
        layouts.append((math.prod(input_shape),))
    examine = functools.partial(_examine_once, entry.name, make, outputs, ACTIVATIONS.parse(activation), causal)
    try:
        behavior = examine(tuple(layouts), tokens, interface, working_dtype())
    except InputError:
        if has_plain_inputs and (not source or source.library == "nnx"):
            with contextlib.suppress(InputError):  # NNX needs no example, so callers may leave token ids undeclared
                return examine((input_shape,), True, None, working_dtype())
        raise
    if source:
        source.behavior = behavior
    return behavior


@functools.lru_cache(maxsize=64)
def _examine_once(
    name: str,
    make: Callable,
    outputs: int,
    activation: Any,
    causal: bool,
    layouts: tuple,
    tokens: bool,
    interface: Interface | None,
    dtype: Any,
) -> Behavior:
    def describe_batch(size: int, layout: tuple[int, ...]) -> PyTree:
        return interface.make_example(size, layout) if interface else make_example((size, *layout), tokens)

    def construct(layout: tuple[int, ...], rngs: nnx.Rngs) -> nnx.Module:
        return make_module(make, layout, outputs, activation.build(), rngs, describe_batch(1, layout))

    keeps_outputs = bool(interface and interface.keeps_outputs)
    return examine_model(name, construct, describe_batch, layouts, Expectation(outputs, causal, keeps_outputs))


def rename_weights(model: str, weights: dict[str, Any]) -> dict[str, Any]:
    """Give the variables of a Linen module ddjax's names, which leave out the collection; keep any other names."""
    entry = MODELS[model]
    has_collections = any(name.startswith("params.") for name in weights)
    if not (has_collections and isinstance(entry, NetworkEntry) and entry.source.library == "linen"):
        return weights
    return {name.partition(".")[2]: array for name, array in weights.items()}


def check_embeddings(name: str, largest: int, length: int, outputs: int, adapters: str, causal: bool) -> None:
    """Raise `InputError` if the token id `largest` is out of range for an embedding in a user's PyTorch model.

    Args:
      name: name of a model in `MODELS`; only user-defined PyTorch models are checked.
      largest: largest token id of the data.
      length: number `L` of tokens of an example.
      outputs: number `K` of outputs.
      adapters: specification of the adapters (such as LoRA) to add to the model, as in `build_model`.
      causal: whether the model predicts next tokens.
    """
    entry = MODELS[name]
    if isinstance(entry, NetworkEntry) and not is_pretrained(name) and is_converted(entry):
        network = _convert_torch_module(entry.source, (length,), outputs, True, adapters, causal)
        with torch_state():
            network.check_token_ids(np.full((2, length), largest, np.int64))


class ModelTraits(NamedTuple):
    """Properties of a user's model that determine how it is executed, and which inputs it gets.

    Attributes:
      convolutional: whether the model has convolutions.
      embedding_rows: number of rows of its largest embedding; 0 if it has none.
      has_trained_weights: whether the model comes with weights that are not PyTorch's random initialization.
      reads_signals: whether its convolutions and poolings all slide along one axis, as those of `Conv1d` do.
    """

    convolutional: bool = False
    embedding_rows: int = 0
    has_trained_weights: bool = False
    reads_signals: bool = False


def inspect_model(
    name: str, input_shape: tuple[int, ...] = (), outputs: int = 0, tokens: bool = False, causal: bool = False
) -> ModelTraits:
    """Return the traits of a user's model; a built-in model, or one from the Hub, gets the default traits.

    If `input_shape` is given, a JAX model is first traced with such inputs, provided that it takes them.
    """
    entry = MODELS[name]
    if not isinstance(entry, NetworkEntry) or is_pretrained(name):
        return ModelTraits()
    if input_shape:
        make: Any
        if causal:
            make = entry.causal
        elif tokens:
            make = entry.on_tokens
        else:
            make = entry.build
        with contextlib.suppress(InputError):  # `build_model` raises it again if the model gets such inputs
            examine_entry(entry, make, input_shape, outputs, "gelu", tokens, causal)
    return _find_traits(entry.source)


def _find_traits(source: Source) -> ModelTraits:
    """Read the traits from the model's layers; Linen has layers only for inputs, and a pair of functions has none."""
    traits = _inspect_source(source) if source.library in ("torch", "nnx") else ModelTraits()
    if not (behavior := source.behavior) or traits != ModelTraits():
        return traits
    return ModelTraits(bool(behavior.kernels), behavior.embedding_rows, False, _slide_along_one_axis(behavior.kernels))


@functools.lru_cache(maxsize=64)
def _inspect_source(source: Source) -> ModelTraits:
    channels = source._guess_channels()
    if source.library == "nnx":
        model = make_abstract_module(functools.partial(source._call, channels, 10))
        layers = [layer for _, layer in nnx.iter_modules(model)]
        rows = max((layer.num_embeddings for layer in layers if isinstance(layer, nnx.Embed)), default=0)
        kernels = [layer.kernel_size for layer in layers if isinstance(layer, nnx.Conv)]
        return ModelTraits(bool(kernels), rows, reads_signals=_slide_along_one_axis(kernels))
    with torch_state():
        # A second call reveals a constructor whose later models differ from its first.
        first, model = (source._call(channels, 10) for _ in range(2))
        from ddjax.models.pytorch.wrappers import has_trained_weights

        rows = max(getattr(layer, "num_embeddings", 0) for layer in model.modules())
        sliding = [layer for layer in model.modules() if hasattr(layer, "kernel_size")]
        kernels = [
            _read_kernel_shape(layer)
            for layer in sliding
            if type(layer).__module__.startswith("torch.") or hasattr(layer, "weight")
        ]
        return ModelTraits(bool(sliding), rows, has_trained_weights(first, model), _slide_along_one_axis(kernels))


def _read_kernel_shape(layer: Any) -> Any:
    """Return the window of a PyTorch convolution or pooling; a pooling stores a square window as one number."""
    if not isinstance(layer.kernel_size, int):
        return layer.kernel_size
    num_axes = 1 if type(layer).__name__.endswith("1d") else 2
    return (layer.kernel_size,) * num_axes


def _slide_along_one_axis(kernels: Sequence[Any]) -> bool:
    """Return whether kernels of these sizes are all one-dimensional, or all extend along the same single axis."""
    sizes = [np.atleast_1d(kernel) for kernel in kernels]
    axes = {axis - len(size) for size in sizes for axis in np.flatnonzero(size > 1)}
    return len(axes) == 1 or {*map(len, sizes)} == {1}


@functools.lru_cache(maxsize=64)
def _convert_torch_module(
    source: Source, input_shape: tuple[int, ...], outputs: int, tokens: bool, adapters: str, causal: bool
) -> Network:
    with waiting_for(f"converting {source.name} from PyTorch"), torch_state():
        return _convert_in_first_layout(source, input_shape, outputs, tokens, adapters, causal)


def _convert_in_first_layout(
    source: Source, input_shape: tuple[int, ...], outputs: int, tokens: bool, adapters: str, causal: bool
) -> Network:
    try:
        from ddjax.models.pytorch.export import TRACED_BATCH, ShapeError, convert_module
    except ImportError as error:
        raise InputError(f"model {source.name!r} needs PyTorch; {install_hint('torch')}") from error
    adapt = ADAPTERS.parse(adapters).build() if adapters else None
    failures = []
    for layout in _candidate_layouts(input_shape, tokens):
        make = functools.partial(source._call, _channel_arguments(source, input_shape, layout, outputs), outputs)
        try:
            network = convert_module(make, source.name, layout.shape, outputs, tokens, adapt, causal, layout.image)
        except ShapeError as error:
            failures.append(error)
            continue
        source._layouts[input_shape] = layout
        return network.examined(jax.ShapeDtypeStruct((TRACED_BATCH, *input_shape), int if tokens else working_dtype()))
    raise max(failures, key=lambda failure: failure.progress)
