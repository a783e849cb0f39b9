"""Constructs a user's model, and fills in the arguments of its constructor."""

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
from flax import nnx

from ddjax.backend.exclusive import run_exclusively
from ddjax.backend.torch_state import torch_state
from ddjax.errors import InputError
from ddjax.models.converted import LIBRARIES
from ddjax.models.flax.conventions import FLAGS
from ddjax.models.flax.examination import Behavior, make_example
from ddjax.models.flax.functional import FunctionalModule, Functions, wrap_linen, wrap_pair
from ddjax.models.flax.split import call_module, initialize_bridges
from ddjax.models.recognition import (
    CHANNELS,
    CLASSES,
    WIDTHS,
    find_library,
    is_model,
    is_pair,
    required_arguments,
    signature_parameters,
    without_arguments,
    without_methods,
)
from ddjax.models.registry import Activation
from ddjax.types import PyTree

_OTHER_LIBRARIES = "a model of Equinox, Haiku or Keras is passed as a pair (init, apply), as docs/flax.md shows"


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


def candidate_layouts(input_shape: tuple[int, ...], tokens: bool = False) -> list[_Layout]:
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

    A caller that knows the model's `library` spares the call of the constructor that would reveal it.

    Attributes:
      ambiguous: whether several included files define a model with this name.
      behavior: what a JAX model did with the inputs for which it was last built; `None` before that.
      tensor_counts: number of parameter tensors of a converted model, for the arguments of each construction so far.
    """

    def __init__(self, source: Any, name: str, library: str = ""):
        source = without_methods(source)
        self.source, self.name, self.ambiguous = source, name, False
        self.constructs = not is_model(source)
        self.behavior: Behavior | None = None
        self.parameters = signature_parameters(source) if self.constructs else {}
        self._layouts: dict[tuple[int, ...], _Layout] = {}  # for each shape of inputs, as its conversion has found
        self.tensor_counts: dict[str, int] = {}
        self._library = library or find_library(without_arguments(source))
        if not self._library and "rngs" in self.parameters:
            self._library = "nnx"

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"behavior": None}  # whose traced programs cannot be pickled

    @property
    def library(self) -> str:
        """The result of `find_library` for the model; a function that takes no `rngs` is called to find it."""
        if not self._library:
            with torch_state():
                self.call_constructor(self.guess_channels(), 10)
        return self._library

    def remember_layout(self, input_shape: tuple[int, ...], layout: _Layout) -> None:
        """Note the layout in which the model has taken inputs of this shape."""
        self._layouts[input_shape] = layout

    def guess_channels(self) -> dict[str, int]:
        """Return the constructor's arguments for images with three channels, for use before any data are known."""
        defaults = {name: self.parameters[name].default for name in WIDTHS if name in self.parameters}
        return {name: 3 for name in CHANNELS if defaults.get(name) in (None, inspect.Parameter.empty)}

    def construct(
        self, input_shape: tuple[int, ...], outputs: int, rngs: nnx.Rngs | None = None, training: bool = True
    ) -> Any:
        """Construct the model; `training` selects the values of a Flax constructor's flags, such as `train`.

        Raises:
          InputError: the name is ambiguous, an argument has no default, or the constructor fails.
        """
        layout = self._layouts.get(input_shape) or candidate_layouts(input_shape)[0]
        return self.call_constructor(channel_arguments(self, input_shape, layout, outputs), outputs, rngs, training)

    def call_constructor(
        self, channels: Mapping[str, Any], outputs: int, rngs: nnx.Rngs | None = None, training: bool = True
    ) -> Any:
        """Construct the model as `construct` does, but with these arguments for its channels."""
        if self.ambiguous:
            raise InputError(f"several included files define {self.name!r}; rename it in one of them")
        if not self.constructs:
            return self._accept(self.source, "")
        classes = dict.fromkeys(CLASSES, outputs) if outputs else {}  # without class labels, their number is unknown
        unknown = [name for name in (*CHANNELS, *CLASSES) if self._requires(name) and name not in {*channels, *classes}]
        function = without_arguments(self.source)
        flags = self.list_flags()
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
            with run_exclusively(), nnx.use_eager_sharding(False):  # annotations refer to the author's mesh
                model = without_methods(_call_with_constants(functools.partial(self.source, **arguments)))
        except InputError:
            raise
        except Exception as error:  # of any type, from the user's code
            text = " ".join(str(error).split())
            hint *= not inspect.isroutine(function)
            raise InputError(f"{self.name}({call}) fails: {type(error).__name__}: {text}{hint}") from error
        if not is_model(model):
            raise InputError(f"model {self.name!r} returns {type(model).__name__}, not a module; {_OTHER_LIBRARIES}")
        self._library = find_library(model)
        return self._accept(model, call)

    def _accept(self, model: Any, call: str) -> Any:
        return LIBRARIES[self._library].accept(self, model, call) if self._library in LIBRARIES else model

    def list_flags(self) -> list[str]:
        """List the flags that the constructor gets: those without defaults, and all of a function for Linen."""
        is_function = self._library == "linen" and not find_library(without_arguments(self.source))
        names = [name for name in self.parameters if name in FLAGS and (is_function or self._requires(name))]
        return [] if self._library in LIBRARIES else names

    def _requires(self, name: str) -> bool:
        return name in self.parameters and self.parameters[name].default is inspect.Parameter.empty


def _call_with_constants(construct: Callable[[], Any]) -> Any:
    """Call a constructor while it is traced; if it needs the value of an array, compute all arrays that need no key.

    This is not the first attempt, because it compiles each of their operations, and keeps their results in memory.
    """
    try:
        return construct()
    except jax.errors.JAXTypeError:
        with jax.ensure_compile_time_eval():
            return construct()


@functools.lru_cache(maxsize=64)
def channel_arguments(source: Source, input_shape: tuple[int, ...], layout: _Layout, outputs: int) -> dict[str, int]:
    """Return the keyword arguments that pass the number of input channels to the constructor of a model.

    For tabular data, only arguments without a default are set, and they get the number of columns. Some models use
    `num_channels` or `n_channels` for the width of a hidden layer. Such an argument is left out. It is recognized by
    trying a value other than the number of input channels: if the model still accepts the inputs, it is a width.
    """
    names = [name for name in CHANNELS if name in source.parameters and layout.shape and not layout.tokens]
    arguments = {name: layout.shape[0] for name in names if len(layout.shape) > 1 or source._requires(name)}
    for name in [name for name in WIDTHS if name in arguments]:
        width = 64 * arguments[name] if source._requires(name) else source.parameters[name].default
        if width != arguments[name] and _takes_inputs(source, arguments | {name: width}, input_shape, layout, outputs):
            del arguments[name]
    return arguments


def _takes_inputs(
    source: Source, channels: Mapping[str, Any], input_shape: tuple[int, ...], layout: _Layout, outputs: int
) -> bool:
    try:
        if source.library not in LIBRARIES:
            x = make_example((2, *input_shape), False)

            def call(x: jax.Array) -> Any:
                rngs = nnx.Rngs(0)
                return call_module(_as_nnx(source.call_constructor(channels, outputs, rngs), x, rngs), x, False, None)

            jax.eval_shape(call, x)
        else:
            LIBRARIES[source.library].call(source, source.call_constructor(channels, outputs), layout.shape)
    except Exception:  # of any type, from the user's code
        return False
    return True


def make_module(
    make: Callable, input_shape: tuple[int, ...], outputs: int, activation: Activation, rngs: nnx.Rngs, example: PyTree
) -> nnx.Module:
    """Call a constructor of a `ModelEntry`, and return its model as an NNX module that has all its variables.

    `example` has the shapes and dtypes of a batch of one example.
    """
    with run_exclusively():
        model = _call_with_constants(functools.partial(make, input_shape, outputs, activation, rngs))
        return _as_nnx(model, example, rngs)


def _as_nnx(model: Any, example: Any, rngs: nnx.Rngs) -> nnx.Module:
    if isinstance(model, nnx.Module):
        initialize_bridges(model, example)
        return model
    if not isinstance(model, Functions):
        model = wrap_pair(*model) if is_pair(model) else wrap_linen(model, model)
    return FunctionalModule(model, example, rngs)
