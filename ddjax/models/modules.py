"""User-defined models: a class, a function that constructs a model, or a PyTorch module."""

import functools
import inspect
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import ModuleType
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from ddjax.backend.waits import waiting_for
from ddjax.errors import InputError, unknown_name_error
from ddjax.models.hub import Pretrained, is_pretrained, load_language_model, load_pretrained
from ddjax.models.mlp import mlp_entry
from ddjax.models.pytorch import CausalTorchModule, Network, TorchModule
from ddjax.models.pytorch.state import torch_state
from ddjax.models.registry import ADAPTERS, MODELS, Activation, ModelEntry
from ddjax.phrases import install_hint
from ddjax.types import working_dtype

# Names of the constructor arguments that ddjax fills in.
_CLASSES = ("num_classes", "n_classes")
_WIDTHS = ("num_channels", "n_channels")  # the channels of the inputs in some models, and a width in others
_CHANNELS = ("in_channels", "in_chans", *_WIDTHS)
_FILLED = (*_CLASSES, *_CHANNELS, "rngs")


def is_torch(source: Any) -> bool:
    """Return whether `source` is a PyTorch module or a class of such modules; PyTorch need not be installed."""
    torch = sys.modules.get("torch")
    kind = source if isinstance(source, type) else type(source)
    return torch is not None and issubclass(kind, torch.nn.Module)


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
        return _inspect_source(self.source).convolutional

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
    stored, one_channel = _Layout(input_shape, tokens=tokens), _Layout((1, *input_shape))
    if tokens:
        return [stored]
    if len(input_shape) == 2:
        return [one_channel._replace(image=True), stored]
    if len(input_shape) == 3:
        image = _Layout((input_shape[2], *input_shape[:2]), image=True)
        return [image, stored] if input_shape[2] <= 4 else [image, stored, one_channel]
    return [stored, one_channel]


class Source:
    """Source of a user-defined model: either its constructor, or an already constructed PyTorch module.

    Attributes:
      ambiguous: whether several included files define a model with this name.
    """

    def __init__(self, source: Any, name: str):
        self.source, self.name, self.ambiguous = source, name, False
        self.constructs = not is_torch(source) or isinstance(source, type)
        self.parameters = _signature_parameters(source) if self.constructs else {}
        self._layouts: dict[tuple[int, ...], _Layout] = {}  # for each shape of inputs, as its conversion has found
        self._tensor_counts: dict[str, int] = {}  # for the arguments of each construction so far

    def construct(self, input_shape: tuple[int, ...], outputs: int, rngs: nnx.Rngs | None = None) -> Any:
        """Construct the model.

        Raises:
          InputError: the name is ambiguous, an argument has no default, or the constructor fails.
        """
        layout = self._layouts.get(input_shape) or _candidate_layouts(input_shape)[0]
        return self._call(_channel_arguments(self, input_shape, layout, outputs), outputs, rngs)

    def _call(self, channels: Mapping[str, Any], outputs: int, rngs: nnx.Rngs | None = None) -> Any:
        if self.ambiguous:
            raise InputError(f"several included files define {self.name!r}; rename it in one of them")
        if not self.constructs:
            return _without_wrappers(self.source)
        unknown = [name for name in _CHANNELS if self._requires(name) and name not in channels]
        if missing := [*required_arguments(self.parameters), *unknown]:
            raise InputError(
                f"model {self.name!r} needs the argument {missing[0]!r}; write a function that gives it, as in "
                f"def small(): return {self.name}(…), and name the function instead"
            )
        values = {"rngs": rngs, **dict.fromkeys(_CLASSES, outputs), **channels}
        arguments = {name: value for name, value in values.items() if name in self.parameters}
        call = ", ".join(f"{name}={value}" for name, value in arguments.items() if name != "rngs")
        try:
            model = self.source(**arguments)
        except InputError:
            raise
        except Exception as error:  # of any type, from the user's code
            text = " ".join(str(error).split())
            raise InputError(f"{self.name}({call}) fails: {type(error).__name__}: {text}") from error
        if is_torch(model):
            count = len([*model.parameters()])
            if count != self._tensor_counts.setdefault(call, count):
                raise InputError(
                    f"{self.name}({call}) has {self._tensor_counts[call]} parameter tensors at first, and {count} "
                    "when it is called again; look for a default such as hidden_dims=[] that a constructor changes, "
                    "and pass a new list"
                )
        return _without_wrappers(model)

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
    names = [name for name in _CHANNELS if name in source.parameters and not layout.tokens]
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
        if "rngs" in source.parameters:
            jax.eval_shape(lambda: source._call(channels, outputs, nnx.Rngs(0))(jnp.ones((2, *input_shape))))
        else:
            import torch

            from ddjax.models.pytorch.export import call_module

            call_module(source._call(channels, outputs), torch.ones(2, *layout.shape), source.name)
    except Exception:  # of any type, from the user's code
        return False
    return True


def _signature_parameters(source: Any) -> dict[str, inspect.Parameter]:
    """Return the parameters in the signature of a function, or of a class's `__init__`.

    `__init__` is inspected directly, because the signature of a Flax class does not show its parameters.
    """
    if isinstance(source, type):
        return dict([*inspect.signature(source.__init__).parameters.items()][1:])  # type: ignore[misc]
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
      source: a PyTorch or Flax NNX module class, a function that returns such a module, or an already constructed
        PyTorch module. In the last case, all devices start from the parameters of that module. ddjax fills in these
        constructor arguments if they exist: the number of classes (`num_classes`, `n_classes`), the number of input
        channels (`in_channels`, `in_chans`, `num_channels`, `n_channels`) and random keys (`rngs`). All other arguments
        need defaults. If `num_channels` or `n_channels` turns out to set the width of a hidden layer and not the number
        of input channels, it keeps its default.
      name: name of the model; by default that of the class or function.
      causal: constructor for next-token prediction (see `ModelEntry.causal`). By default, `source` is used, and its
        module must map token ids `[B, L]` to logits `[B, L, K]`.
    """
    name = name or getattr(source, "__name__", type(source).__name__)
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

        return FineTuned(pretrained, num_classes, pretrained.origin.legacy)

    def causal(
        input_shape: tuple[int, ...], outputs: int, activation: Activation, rngs: nnx.Rngs, adapters: str = ""
    ) -> nnx.Module:
        source = _language_model(name, pretrained)
        return _build_module(source, input_shape, outputs, activation, rngs, True, adapters, causal=True)

    return module_entry(build, name, causal)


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

    Every public PyTorch or Flax NNX module class counts as a model. So does every public function whose arguments all
    have defaults or can be filled in by ddjax (see `required_arguments`).
    """
    for name, value in [*vars(module).items()]:
        if getattr(value, "__module__", None) != module.__name__ or name.startswith("_"):
            continue
        is_module_class = isinstance(value, type) and (issubclass(value, nnx.Module) or is_torch(value))
        is_factory = inspect.isfunction(value) and not [*required_arguments(_signature_parameters(value))]
        if (is_module_class or is_factory) and not MODELS.is_taken(name):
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
    model: Any = entry.source.construct(input_shape, outputs) if isinstance(entry, NetworkEntry) else None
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
) -> nnx.Module:
    if "rngs" not in source.parameters:
        kind = CausalTorchModule if causal else TorchModule
        return kind(_convert_torch_module(source, input_shape, outputs, tokens, adapters, causal), rngs)
    if adapters:
        raise InputError(f"adapters are for PyTorch models, but {source.name!r} is a Flax model")
    module = source.construct(input_shape, outputs, rngs)
    if causal and not hasattr(module, "at_each_token"):
        raise InputError(f"model {source.name!r} predicts next tokens only if it has the method at_each_token")
    return module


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
    if isinstance(entry, NetworkEntry) and "rngs" not in entry.source.parameters and not is_pretrained(name):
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


def inspect_model(name: str) -> ModelTraits:
    """Return the traits of a user's model; a built-in model, or one from the Hub, gets the default traits."""
    entry = MODELS[name]
    return (
        _inspect_source(entry.source) if isinstance(entry, NetworkEntry) and not is_pretrained(name) else ModelTraits()
    )


@functools.lru_cache(maxsize=64)
def _inspect_source(source: Source) -> ModelTraits:
    defaults = {name: source.parameters[name].default for name in _WIDTHS if name in source.parameters}
    channels = {name: 3 for name in _CHANNELS if defaults.get(name) in (None, inspect.Parameter.empty)}
    if "rngs" in source.parameters:
        model = nnx.eval_shape(lambda: source._call(channels, 10, nnx.Rngs(0)))
        layers = [layer for _, layer in nnx.iter_modules(model)]
        rows = max((layer.num_embeddings for layer in layers if isinstance(layer, nnx.Embed)), default=0)
        kernels = [layer.kernel_size for layer in layers if isinstance(layer, nnx.Conv)]
        return ModelTraits(bool(kernels), rows, reads_signals=_slide_along_one_axis(kernels))
    with torch_state():
        # A second call reveals a constructor whose later models differ from its first.
        first, model = (source._call(channels, 10) for _ in range(2))
        if not is_torch(model):
            return ModelTraits()
        from ddjax.models.pytorch.wrappers import has_trained_weights

        rows = max(getattr(layer, "num_embeddings", 0) for layer in model.modules())
        sliding = [layer for layer in model.modules() if hasattr(layer, "kernel_size")]
        # A pooling stores a square kernel as one number.
        kernels = [
            (layer.kernel_size,) * (1 if type(layer).__name__.endswith("1d") else 2)
            if isinstance(layer.kernel_size, int)
            else layer.kernel_size
            for layer in sliding
            if type(layer).__module__.startswith("torch.") or hasattr(layer, "weight")
        ]
        return ModelTraits(bool(sliding), rows, has_trained_weights(first, model), _slide_along_one_axis(kernels))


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
