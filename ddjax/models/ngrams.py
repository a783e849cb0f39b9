"""Bag-of-words features, which turn token ids into inputs for models that need numeric features.

Linear models and MLPs see which words occur, not tf-idf. Document frequencies would be statistics of private data.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
from flax import nnx

from ddjax.models.layers import token_ids
from ddjax.models.registry import Activation
from ddjax.types import working_dtype

BUCKETS = 4096
_NORM = 8  # as that of 64 standardized numbers, on which SGD learns at its default rate


def mark_words(x: jax.Array) -> jax.Array:
    """Mark which tokens occur in each example; this needs no statistics of other examples.

    Args:
      x: token ids `[B, L]`; the id 0 is padding.

    Returns:
      Features `[B, 4096]`, which have the norm 8 unless a text is empty.
    """
    ids = token_ids(x)
    buckets = jnp.where(ids > 0, ids % BUCKETS, BUCKETS)
    rows = jnp.arange(len(x))[:, None]
    marks = jnp.zeros((len(x), BUCKETS), working_dtype()).at[rows, buckets].set(1, mode="drop")
    return marks * (_NORM / jnp.sqrt(jnp.maximum(marks.sum(1, keepdims=True), 1)))


def hashed_ngrams(x: jax.Array) -> jax.Array:
    """Count the hashed unigrams and bigrams of the tokens in each example (Weinberger et al., ICML 2009).

    These are the features of the models that ddjax 0.5 and earlier versions trained.

    Args:
      x: token ids `[B, L]`; the id 0 is padding.

    Returns:
      Counts `[B, 4096]`; the counts of each example are divided by the square root of their sum.
    """
    ids = token_ids(x).astype(jnp.uint32)
    # Odd multipliers mix the lower bits into the upper bits, which form the hash.
    pairs = (ids[:, :-1] * jnp.uint32(2654435761) + ids[:, 1:]) * jnp.uint32(2246822519) >> 20
    buckets = jnp.concatenate([ids % BUCKETS, pairs % BUCKETS], 1)
    mask = jnp.concatenate([ids > 0, (ids[:, :-1] > 0) & (ids[:, 1:] > 0)], 1).astype(working_dtype())
    counts = jnp.zeros((len(x), BUCKETS), working_dtype()).at[jnp.arange(len(x))[:, None], buckets].add(mask)
    return counts / jnp.sqrt(jnp.maximum(mask.sum(1, keepdims=True), 1))


class OnNgrams(nnx.Module):
    """Wrapper that turns token ids into features `[B, 4096]`, and applies a model to these features."""

    applies_dense_once = True  # see `Dense`
    counts_ngrams = False

    def __init__(self, model: Callable, outputs: int, activation: Activation, rngs: nnx.Rngs):
        self.model = model((BUCKETS,), outputs, activation, rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map token ids `[B, L]` to outputs `[B, K]`."""
        return self.model(hashed_ngrams(x) if self.counts_ngrams else mark_words(x))


def on_ngrams(model: Callable) -> Callable:
    """Wrap a model's constructor so that the model takes token ids instead of numeric features; see `OnNgrams`."""
    return lambda input_shape, outputs, activation, rngs: OnNgrams(model, outputs, activation, rngs)
