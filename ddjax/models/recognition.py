"""Recognizes users' models and their libraries, and reads the signatures of their constructors."""

import contextlib
import functools
import inspect
from collections.abc import Iterator, Mapping
from typing import Any

from flax import linen, nnx

from ddjax.backend.torch_state import is_torch
from ddjax.calls import read_signature

# Names of the constructor arguments that ddjax fills in.
CLASSES = ("num_classes", "n_classes")
WIDTHS = ("num_channels", "n_channels")  # the channels of the inputs in some models, and a width in others
CHANNELS = ("in_channels", "in_chans", *WIDTHS)
_FILLED = (*CLASSES, *CHANNELS, "rngs")


def is_pair(model: Any) -> bool:
    """Return whether `model` is `(init, apply)`, as opposed to two models or two constructors."""
    if not (isinstance(model, tuple) and len(model) == 2 and all(map(callable, model))):
        return False
    if any(isinstance(part, type) or find_library(part) for part in model):
        return False
    with contextlib.suppress(ValueError):  # a built-in function has no signature
        parameters = read_signature(model[1]).parameters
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


def without_arguments(source: Any) -> Any:
    """Return the function or the class of a `functools.partial`, and any other value as it is."""
    return source.func if isinstance(source, functools.partial) else source


def without_methods(model: Any) -> Any:
    """Return the Linen module for a pair `(module.init, module.apply)`, and any other model as it is."""
    owner = getattr(model[1], "__self__", None) if is_pair(model) else None
    return owner if isinstance(owner, linen.Module) else model


def name_model(source: Any) -> str:
    """Return the name of the class or the function that defines a model."""
    source = without_methods(source)
    source = without_arguments(source[1] if is_pair(source) else source)
    return type(source).__name__ if is_model(source) else getattr(source, "__name__", type(source).__name__)


def signature_parameters(source: Any) -> dict[str, inspect.Parameter]:
    """Return the parameters in the signature of a function, or of a class's `__init__`.

    `__init__` is inspected directly, because the signature of a Flax class does not show its parameters.
    """
    kind = without_arguments(source)
    if isinstance(kind, type):
        bound = functools.partial(source)
        source = functools.partial(kind.__init__, None, *bound.args, **bound.keywords)  # type: ignore[misc]
    return dict(read_signature(source).parameters)


def required_arguments(parameters: Mapping[str, inspect.Parameter]) -> Iterator[str]:
    """Yield the names of the constructor arguments that have no default and that ddjax cannot fill in."""
    for name, parameter in parameters.items():
        variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        if parameter.default is parameter.empty and name not in _FILLED and not variadic:
            yield name
