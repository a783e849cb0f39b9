"""Multilayer perceptrons."""

import functools
import math
import re
from collections.abc import Callable

import jax
from flax import nnx

from ddjax.models.dense import Dense
from ddjax.models.layers import flatten_inputs
from ddjax.models.ngrams import on_ngrams
from ddjax.models.registry import MODELS, Activation, ModelEntry

# Names of hidden layers, which also name their parameters in stored models.
_ORDINALS = ("first", "second", "third", "fourth", "fifth")


class MLP(nnx.Module):
    """Multilayer perceptron with one hidden layer of 128 units, applied to the flattened input."""

    applies_dense_once = True  # see `Dense`

    def __init__(self, input_shape: tuple[int, ...], outputs: int, activation: Activation, rngs: nnx.Rngs):
        self.hidden = Dense(math.prod(input_shape), 128, rngs=rngs)
        self.out = Dense(128, outputs, rngs=rngs)
        self.activation = activation

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map inputs `[B, …]` to outputs `[B, K]`."""
        return self.out(self.activation(self.hidden(flatten_inputs(x))))


class DeepMLP(nnx.Module):
    """Multilayer perceptron with several hidden layers, applied to the flattened input.

    Args:
      widths: number of units of each hidden layer.
    """

    applies_dense_once = True  # see `Dense`

    def __init__(
        self,
        input_shape: tuple[int, ...],
        outputs: int,
        activation: Activation,
        rngs: nnx.Rngs,
        widths: tuple[int, ...] = (512, 512),
    ):
        sizes = (math.prod(input_shape), *widths)
        self.names = _ORDINALS[: len(widths)]
        for name, size, width in zip(self.names, sizes, widths, strict=False):
            setattr(self, name, Dense(size, width, rngs=rngs))
        self.out = Dense(sizes[-1], outputs, rngs=rngs)
        self.activation = activation

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map inputs `[B, …]` to outputs `[B, K]`."""
        x = flatten_inputs(x)
        for name in self.names:
            x = self.activation(getattr(self, name)(x))
        return self.out(x)


@functools.cache
def mlp_entry(name: str) -> ModelEntry | None:
    """Make the registry entry for an MLP whose name lists the widths of its hidden layers, such as `mlp_32_16`.

    The name may list 1 to 5 widths. For any other name, the result is `None`.
    """
    if not re.fullmatch(r"mlp(_[1-9]\d{0,4}){1,5}", name):
        return None
    widths = tuple(map(int, name.split("_")[1:]))
    return _make_entry(name, functools.partial(DeepMLP, widths=widths))


def _make_entry(name: str, build: Callable) -> ModelEntry:
    return ModelEntry(name, build, on_tokens=on_ngrams(build), bag_of_words=True)


MODELS.add(_make_entry("mlp", MLP))
MODELS.add(_make_entry("mlp_512_512", DeepMLP))
