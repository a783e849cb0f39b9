"""Linear model."""

import math

import jax
import jax.numpy as jnp
from flax import nnx

from ddjax.models.dense import Dense, kernel_matmul
from ddjax.models.layers import flatten_inputs
from ddjax.models.ngrams import on_ngrams
from ddjax.models.registry import MODELS, Activation, ModelEntry

# The built-in linear models, and the task that each name stands for.
LINEAR_MODELS = {"linear": "", "least_squares": "regression", "logistic": "classification"}


class Linear(nnx.Module):
    """Linear map of the flattened input: logistic regression for classification, otherwise linear regression."""

    applies_dense_once = True  # see `Dense`

    def __init__(self, input_shape: tuple[int, ...], outputs: int, activation: Activation, rngs: nnx.Rngs):
        self.dense = Dense(math.prod(input_shape), outputs, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map inputs `[B, …]` to outputs `[B, K]`."""
        return self.dense(flatten_inputs(x))


class ZeroLinear(nnx.Module):
    """Linear map of the flattened input that starts at zero and has no bias, as in convergence analyses."""

    def __init__(self, input_shape: tuple[int, ...], outputs: int, activation: Activation, rngs: nnx.Rngs):
        self.kernel = nnx.Param(jnp.zeros((outputs, math.prod(input_shape))))

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map inputs `[B, …]` to outputs `[B, K]`."""
        return kernel_matmul(self.kernel[...], flatten_inputs(x)).T


def _build_logistic(input_shape: tuple[int, ...], outputs: int, activation: Activation, rngs: nnx.Rngs) -> nnx.Module:
    return ZeroLinear(input_shape, 1 if outputs == 2 else outputs, activation, rngs)  # two classes need one logit


MODELS.add(ModelEntry("linear", Linear, on_tokens=on_ngrams(Linear), activates=False, bag_of_words=True))
MODELS.add(ModelEntry("least_squares", ZeroLinear, activates=False, scales=False))
MODELS.add(ModelEntry("logistic", _build_logistic, activates=False, scales=False))
