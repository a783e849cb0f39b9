"""Gradients of a minibatch as sums over smaller passes, whose activations stay in the cache."""

from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp

from ddjax.types import PyTree


def accumulate_gradients(loss: Callable, size: int, params: PyTree, *examples: jax.Array):
    """Compute `loss` and its gradient in micro-batches of at most `size` examples, and sum the results.

    `loss` returns a sum over its examples, and auxiliary outputs per example. The result is
    `((total loss, auxiliary outputs), gradient)`.
    """
    return differentiate_in_parts(loss, size, examples[0].shape[0])(params, *examples)


def differentiate_in_parts(loss: Callable, size: int, count: int) -> Callable:
    """Make the function `(params, *examples)` that does what `accumulate_gradients` does, for `count` examples."""
    differentiate = jax.value_and_grad(loss, has_aux=True)
    return partial(sum_micro_batches, differentiate, size) if 0 < size < count else differentiate


def sum_micro_batches(differentiate: Callable, size: int, params: PyTree, *examples: jax.Array):
    """Call `differentiate` on micro-batches of at most `size` examples, and sum the losses and the gradients."""
    count = examples[0].shape[0]
    if not 0 < size < count:
        return differentiate(params, *examples)

    def accumulate(total: PyTree, examples: tuple[jax.Array, ...]):
        (value, outputs), gradient = differentiate(params, *examples)
        return jax.tree.map(jnp.add, total, (value, gradient)), outputs

    # Minimize padding: ten examples become two micro-batches of five, not two of eight.
    size = min(range(size, size // 2, -1), key=lambda candidate: -count % candidate)
    # The padding has the weight 0. It repeats the last example, because a user's loss may be NaN for zeros.
    *arrays, weights = examples
    padded = [jnp.pad(e, [(0, -count % size)] + [(0, 0)] * (e.ndim - 1), "edge") for e in arrays]
    padded.append(jnp.pad(weights, (0, -count % size)))
    parts = tuple(e.reshape(-1, size, *e.shape[1:]) for e in padded)
    zeros = jnp.zeros((), examples[-1].dtype), jax.tree.map(jnp.zeros_like, params)
    (value, gradient), outputs = jax.lax.scan(accumulate, zeros, parts)
    return (value, jax.tree.map(lambda o: o.reshape(-1, *o.shape[2:])[:count], outputs)), gradient
