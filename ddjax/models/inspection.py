"""Tries a registered model of a user on the inputs of a run."""

import contextlib
import functools
import math
from collections.abc import Callable
from typing import Any

import numpy as np
from flax import nnx

from ddjax.errors import InputError
from ddjax.models.converted import LIBRARIES
from ddjax.models.flax.examination import Behavior, Expectation, examine_model, make_example
from ddjax.models.modules import (
    NetworkEntry,
    is_converted,
    is_users_jax_model,
)
from ddjax.models.origins import is_pretrained
from ddjax.models.packing import Interface
from ddjax.models.registry import ACTIVATIONS, MODELS, ModelEntry
from ddjax.models.source import make_module
from ddjax.models.traits import ModelTraits, find_traits
from ddjax.types import PyTree, working_dtype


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
        ids = np.full((2, length), largest, np.int64)
        LIBRARIES[entry.source.library].check_token_ids(entry.source, ids, outputs, adapters, causal)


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
    return find_traits(entry.source)
