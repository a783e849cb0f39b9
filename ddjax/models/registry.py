"""Registries of models and activation functions."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
from flax import nnx

from ddjax.errors import InputError
from ddjax.registry import Entry, Registry

Activation = Callable[[jax.Array], jax.Array]


@dataclasses.dataclass(frozen=True)
class ModelEntry(Entry):
    """Description of one model architecture, as stored in the model registry.

    The constructor `build` has the signature `(input_shape, outputs, activation, rngs) → nnx.Module`. The module maps
    inputs `[B, …]` to logits or predicted numbers `[B, K]`.

    Attributes:
      check: function of `input_shape` that raises `InputError` for inputs that the model cannot take.
      convolutional: whether the model has convolutions; ddjax takes this into account when it chooses how to execute
        the model.
      tokens: whether the model takes integer token ids instead of numbers.
      on_tokens: constructor that is used instead of `build` if the inputs are token ids. It is set only for a model
        that takes both token ids and numbers, and is `None` for other models.
      causal: constructor that is used instead of `build` for next-token prediction. The module then also has the method
        `at_each_token`, `[B, L] → [B, L, K]`, which predicts the next token at each position. `None` for a model that
        cannot predict next tokens.
      scales: whether the data are standardized for this model by default.
      activates: whether the model applies the `activation` that its constructor gets.
      bag_of_words: whether the model counts or averages tokens, so that long texts cost little and are not cut.
      adam_rate: if the model learns too slowly with SGD, the learning rate with which it gets Adam by default; else 0.
      pretrained: for a model from a hub, the loaded model with its tokenizer and its `origin`; else `None`.
    """

    check: Callable[[tuple[int, ...]], object] = tuple
    convolutional: bool = False
    tokens: bool = False
    on_tokens: Callable | None = None
    causal: Callable | None = None
    activates: bool = True
    scales: bool = dataclasses.field(default=True, kw_only=True)
    bag_of_words: bool = dataclasses.field(default=False, kw_only=True)
    adam_rate: float = dataclasses.field(default=0.0, kw_only=True)
    pretrained: Any = dataclasses.field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        if self.arguments:
            raise InputError(
                f"model {self.name!r} cannot have arguments, because the text after the colon is a number of "
                "devices, as in mlp:16"
            )


MODELS: Registry[ModelEntry] = Registry("model")
ACTIVATIONS: Registry[Entry] = Registry("activation")
ADAPTERS: Registry[Entry] = Registry("adapter")


def _by_feature(function: Activation) -> Activation:
    """Wrap an activation so that it is applied to the transpose of a matrix `[B, features]`, then transposed back.

    `Dense` layers work in the layout `[features, B]`. Keeping this layout saves XLA a transpose between two layers.
    """
    return functools.wraps(function, updated=())(lambda x: function(x.T).T if x.ndim == 2 else function(x))


for _function in (nnx.elu, nnx.gelu, nnx.relu, nnx.sigmoid, nnx.silu, nnx.softplus, nnx.tanh):
    ACTIVATIONS.add(Entry(_function.__name__, lambda function=_function: _by_feature(function)))
