"""Models that take token ids as inputs."""

import math
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx

from ddjax.models.dense import Dense
from ddjax.models.layers import token_ids
from ddjax.models.registry import MODELS, Activation, ModelEntry
from ddjax.types import working_dtype

_BUCKETS, _WIDTH, _HEADS = 4096, 64, 4


class _Tokens(nnx.Module):
    """Embeddings of hashed token ids; the id 0 is padding."""

    def __init__(self, rngs: nnx.Rngs):
        table = jax.random.normal(rngs.params(), (_BUCKETS, _WIDTH), working_dtype())
        self.table = nnx.Param(table)

    def __call__(self, x: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Return embeddings `[B, L, 64]`, and a mask `[B, L, 1]` that is 1 where there is a token."""
        x = token_ids(x)
        mask = (x > 0)[..., None].astype(working_dtype())
        return self.table[...][x % _BUCKETS] * mask, mask


class EmbeddingBag(nnx.Module):
    """Bag-of-tokens model: a linear layer applied to pooled token embeddings.

    Pooling sums the embeddings of a text, and divides the sum by the square root of the number of tokens. The order of
    the tokens does not matter. This is also true of the model of Joulin et al. (EACL 2017), which instead pools by
    taking the mean of the embeddings.
    """

    def __init__(self, input_shape: tuple[int, ...], outputs: int, activation: Activation, rngs: nnx.Rngs):
        self.tokens = _Tokens(rngs)
        self.out = Dense(_WIDTH, outputs, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map token ids `[B, L]` to outputs `[B, K]`."""
        embedded, mask = self.tokens(x)
        return self.out(embedded.sum(1) / jnp.sqrt(jnp.maximum(mask.sum(1), 1)))


class Transformer(nnx.Module):
    """Transformer (Vaswani et al. 2017) with one pre-norm block, mean pooling over tokens, and a linear layer.

    The block has 64 features and 4 heads.
    """

    def __init__(self, input_shape: tuple[int, ...], outputs: int, activation: Activation, rngs: nnx.Rngs):
        linear = partial(nnx.Linear, param_dtype=working_dtype(), rngs=rngs)
        norm = partial(nnx.LayerNorm, _WIDTH, param_dtype=working_dtype(), rngs=rngs)
        self.tokens = _Tokens(rngs)
        positions = 0.5 * jax.random.normal(rngs.params(), (*input_shape, _WIDTH), working_dtype())
        self.places = nnx.Param(positions)
        self.first = norm()
        self.second = norm()
        self.last = norm()
        self.attend = linear(_WIDTH, 3 * _WIDTH)
        self.attended = linear(_WIDTH, _WIDTH)
        self.hidden = linear(_WIDTH, 2 * _WIDTH)
        self.shrink = linear(2 * _WIDTH, _WIDTH)
        self.out = Dense(_WIDTH, outputs, rngs=rngs)
        self.activation = activation

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map token ids `[B, L]` to outputs `[B, K]`."""
        features, mask = self._features(x)
        pooled = (features * mask).sum(1) / jnp.maximum(mask.sum(1), 1)
        return self.out(pooled)

    def _features(self, x: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Return the features of each token, `[B, L, 64]`, and a mask `[B, L, 1]` that is 1 where there is a token."""
        embedded, mask = self.tokens(x)
        x = embedded + self.places[...] * mask
        x = x + self.attended(self._attention(self.first(x), self._seen(mask)))
        x = x + self.shrink(self.activation(self.hidden(self.second(x))))
        return self.last(x), mask

    def _seen(self, mask: jax.Array) -> jax.Array:
        """Return the attention mask, which broadcasts to `[B, 4, L, L]`."""
        return mask[:, None, None, :, 0] > 0

    def _attention(self, x: jax.Array, visible: jax.Array) -> jax.Array:
        b, length, _ = x.shape
        heads = self.attend(x).reshape(b, length, 3, _HEADS, _WIDTH // _HEADS)
        query, key, value = (heads[:, :, part] for part in range(3))
        scores = jnp.einsum("bqhd,bkhd->bhqk", query, key) / math.sqrt(_WIDTH // _HEADS)
        weights = jax.nn.softmax(jnp.where(visible, scores, -1e9))
        return jnp.einsum("bhqk,bkhd->bqhd", weights, value).reshape(b, length, _WIDTH)


class CausalTransformer(Transformer):
    """Transformer with causal attention, which predicts the next token at each position."""

    def __init__(self, input_shape: tuple[int, ...], outputs: int, activation: Activation, rngs: nnx.Rngs):
        super().__init__(input_shape, outputs, activation, rngs)
        self.out: Any = nnx.Linear(_WIDTH, outputs, param_dtype=working_dtype(), rngs=rngs)  # faster with many outputs

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map token ids `[B, L]` to logits `[B, K]` that predict the token following the end of each text."""
        features, mask = self._features(x)
        last = mask - jnp.pad(mask[:, 1:], ((0, 0), (0, 1), (0, 0)))
        return self.out((features * last).sum(1))

    def at_each_token(self, x: jax.Array) -> jax.Array:
        """Map token ids `[B, L]` to next-token outputs `[B, L, K]`, one per position."""
        features, _ = self._features(x)
        return self.out(features)

    def _seen(self, mask: jax.Array) -> jax.Array:
        return jnp.tri(mask.shape[1], dtype=bool)  # padding follows all tokens


MODELS.add(ModelEntry("embedding_bag", EmbeddingBag, tokens=True, activates=False, bag_of_words=True, adam_rate=0.03))
MODELS.add(ModelEntry("transformer", Transformer, tokens=True, causal=CausalTransformer, adam_rate=0.003))
