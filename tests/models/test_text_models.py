"""Models of token ids: hashed n-grams, a bag of embeddings and a transformer."""

import itertools
import re
from functools import partial

import jax
import numpy as np
import pytest
from flax import nnx

from ddjax.errors import InputError
from ddjax.models import build_model
from ddjax.models.ngrams import BUCKETS, hashed_ngrams, mark_words
from ddjax.models.views import FeatureView

TOKENS = np.array([[3, 5, 3, 0, 0], [5, 3, 3, 7, 9], [0, 0, 0, 0, 0]])


@partial(jax.jit, static_argnums=0)
def outputs(name, tokens, unused=0.0):
    """The outputs of a model; a transformer has `unused` in the embedding of no token."""
    model = build_model(name, tokens.shape[1:], 4, tokens=True)(nnx.Rngs(0))
    if name == "transformer":
        model.tokens.table[...] = model.tokens.table[...].at[0].set(unused)
    return model(tokens)


def pair(a, b):
    return ((a * 2654435761 + b) * 2246822519 % 2**32) >> 20


def test_ngrams_are_counted_one_by_one():
    expected = np.zeros((3, BUCKETS))
    for row, tokens in zip(expected, TOKENS.tolist(), strict=True):
        words = [token for token in tokens if token]
        found = words + [pair(a, b) for a, b in itertools.pairwise(words)]
        for place in found:
            row[place % BUCKETS] += 1 / len(found) ** 0.5
    np.testing.assert_allclose(hashed_ngrams(TOKENS), expected, rtol=1e-6)


def test_words_are_marked_once_with_the_norm_8():
    expected = np.zeros((3, BUCKETS))
    expected[0, [3, 5]] = 8 / 2**0.5
    expected[1, [3, 5, 7, 9]] = 4
    np.testing.assert_allclose(jax.jit(mark_words)(TOKENS), expected, rtol=1e-6)


@pytest.mark.second_tier("training")
def test_padding_changes_nothing():
    for name in ("linear", "mlp", "embedding_bag"):
        padded = np.pad(TOKENS, ((0, 0), (0, 4)))
        np.testing.assert_allclose(outputs(name, padded), outputs(name, TOKENS), rtol=1e-5, atol=1e-6)


@pytest.mark.second_tier("training")
def test_a_transformer_attends_to_no_padding():
    """What stands in the embedding of no token does not matter."""
    before, after = (outputs("transformer", TOKENS, unused) for unused in (0.0, 100.0))
    np.testing.assert_allclose(after, before, rtol=1e-5, atol=1e-6)


@pytest.mark.second_tier("training")
def test_only_some_models_see_the_order():
    tokens = np.stack([TOKENS[0], TOKENS[1], TOKENS[1, ::-1]])
    for name, sees in (("embedding_bag", False), ("linear", False), ("mlp_8_4", False), ("transformer", True)):
        _, straight, turned = np.asarray(outputs(name, tokens))
        assert np.allclose(turned, straight, atol=1e-5) != sees, name


def test_what_takes_no_token_ids_says_what_does():
    with pytest.raises(
        InputError, match=re.escape("'cnn' takes no token ids; models that take token ids: linear, mlp, mlp_512_512")
    ):
        build_model("cnn", (5,), 4, tokens=True)


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(("shape", "views"), [((7,), 3), ((6, 8), 2), ((6, 9, 3), 4)])
def test_views_cover_the_columns_once(shape, views):
    axis = 0 if len(shape) == 1 else 1
    ranges = [FeatureView(number, views).find_range(shape) for number in range(views)]
    assert [column for begin, end in ranges for column in range(begin, end)] == list(range(shape[axis]))
    x = jax.random.normal(jax.random.key(0), (2, *shape))
    for number, (begin, end) in enumerate(ranges):
        assert FeatureView(number, views).cut_shape(shape)[axis] == end - begin
        seen = build_model("linear", shape, 3, view=(number, views))(nnx.Rngs(0))
        other = jax.lax.dynamic_update_slice_in_dim(
            100 * x, jax.lax.slice_in_dim(x, begin, end, axis=axis + 1), begin, axis + 1
        )
        np.testing.assert_allclose(seen(other), seen(x), rtol=1e-6)
    with pytest.raises(InputError, match="feature views need at least as many columns"):
        FeatureView(0, 10).find_range(shape)
