"""Randomness: the random keys of a round, and the sampling of a device's minibatches.

Private minibatches are drawn with replacement. The theory of SGD assumes it, and no position within an epoch has to be
stored.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp

from ddjax.backend.eager import infer_shapes, is_eager
from ddjax.backend.plan import current_plan
from ddjax.backend.purposes import is_tracing_for
from ddjax.backend.unstable import is_tracer
from ddjax.types import PyTree


class RoundKeys(NamedTuple):
    """Random keys of one round, one for each purpose: local training, reference examples, mixing, and the graph.

    The keys are the same for every algorithm, so two algorithms see the same minibatches and graphs.
    """

    train: jax.Array
    reference: jax.Array
    mix: jax.Array
    graph: jax.Array


def round_keys(key: jax.Array) -> RoundKeys:
    """Split the random key of a round into one key for each purpose, such as local training or mixing.

    Examples:
      >>> keys = round_keys(jax.random.key(0))
      >>> keys._fields
      ('train', 'reference', 'mix', 'graph')
    """
    return RoundKeys(*jax.random.split(key, 4))


def draw_without_replacement(key: jax.Array, size: int, count: int) -> jax.Array:
    """Draw `count` of the numbers `0 … size − 1`, without replacement and in random order.

    The function draws `size` random numbers and returns the positions `[count]` of the largest ones. On a CPU,
    `jax.random.choice` takes ten times as long, because it sorts several times.

    Examples:
      >>> rows = draw_without_replacement(jax.random.key(0), 10, 10)
      >>> sorted(rows.tolist())
      [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]
    """
    return jax.lax.top_k(jax.random.uniform(key, (size,)), count)[1]


def count_from_fraction(fraction: float, size: int) -> int:
    """Convert a `fraction` of `size` devices into a number of devices, `max(⌊fraction · size⌋, 1)`."""
    # The small addition is needed because 0.29 × 100 is below 29 in floating point.
    return max(int(fraction * size + 1e-9), 1)


def argsort_uniform(draws: jax.Array) -> jax.Array:
    """Return `argsort(draws)` along the last axis, for draws of `jax.random.uniform` in [0, 1).

    On a CPU, XLA sorts single integers five times as fast as pairs of a number and its position. The function therefore
    uses a radix sort, lowest digit first. Each pass packs one digit of a number and the number's position into a single
    integer.
    """
    size = draws.shape[-1]
    bits = jnp.finfo(draws.dtype).nmant
    width = (size - 1).bit_length()  # of a position
    numbers = (draws * 2.0**bits).astype(f"uint{32 if bits < 32 else 64}")
    positions = order = jax.lax.broadcasted_iota(jnp.uint32, draws.shape, draws.ndim - 1)
    for lowest in range(0, bits, 32 - width):
        digits = (jnp.take_along_axis(numbers, order, -1) >> lowest).astype(jnp.uint32)
        places = jnp.sort(digits << width | positions) & ((1 << width) - 1)
        order = jnp.take_along_axis(order, places, -1)
    return order.astype(jnp.int32)


class Minibatch(NamedTuple):
    """Minibatch of one step of one device.

    Attributes:
      key: key of the step.
      rows: `[B]` row numbers of the examples in the data.
      weight: `[B]` weights of the examples; `None` if all are equal.
    """

    key: jax.Array
    rows: jax.Array
    weight: jax.Array | None


def pad_with_own_example(indices: jax.Array, size: jax.Array) -> jax.Array:
    """Replace the padding of `indices` `[…, n_max]`, which may name any example, by each device's first example."""
    return jnp.where(jnp.arange(indices.shape[-1]) < jnp.expand_dims(size, -1), indices, indices[..., :1])


def make_minibatch_sampler(
    key: jax.Array, indices: jax.Array, size: jax.Array, batch_size: int, epochs: int, largest: jax.Array | None = None
) -> Callable[[jax.Array], Minibatch]:
    """Make the function that maps the index of a step to its minibatch, for ONE device in one round.

    Args:
      key: key of the device in this round.
      indices: `[n_max]` row numbers of the examples that the device holds, padded on the right.
      size: `[]` number of entries of `indices` that are not padding.
      batch_size: examples per minibatch; 0 for all examples of the device.
      epochs: number of epochs over the device's examples, which are reshuffled for each epoch. If 0, minibatches are
        instead drawn uniformly with replacement.
      largest: `[]` number of examples of the largest device, if `indices` is wider. The epochs then have the order
        that they would have without this further padding.
    """
    n_max = indices.shape[0]
    batch = batch_size or n_max

    def with_replacement(number):
        sample_key, step_key = jax.random.split(jax.random.fold_in(key, number))
        return Minibatch(step_key, indices[jax.random.randint(sample_key, (batch,), 0, size)], None)

    def full_batch(number):
        is_example = jnp.arange(n_max) < size
        return Minibatch(jax.random.fold_in(key, number), pad_with_own_example(indices, size), is_example.astype(float))

    if not epochs:
        return with_replacement if batch_size else full_batch
    shuffle_key, steps_key = jax.random.split(key)
    draws = jax.random.uniform(shuffle_key, (epochs, n_max))
    if largest is not None:  # a draw depends only on its position in the flattened array
        draws = draws.ravel()[largest * jnp.arange(epochs)[:, None] + jnp.arange(n_max)]
    orders = argsort_uniform(jnp.where(jnp.arange(n_max) < size, draws, 1 - jnp.finfo(draws.dtype).eps))
    per_epoch = -(-size // batch)

    def shuffled(number):
        epoch = number // per_epoch
        batch_index = number % per_epoch
        positions = batch_index * batch + jnp.arange(batch)
        rows = indices[orders[epoch, jnp.minimum(positions, size - 1)]]
        return Minibatch(jax.random.fold_in(steps_key, number), rows, (positions < size).astype(float))

    return shuffled


def take_steps(
    step: Callable[[PyTree, jax.Array], tuple[PyTree, PyTree]],
    start: PyTree,
    count: int | jax.Array,
    most: int,
    is_loose: bool = False,
) -> tuple[PyTree, PyTree]:
    """Run a loop of `count` steps for ONE device, and sum the outputs of the steps.

    On a CPU, a device that takes fewer steps than others finishes sooner. On accelerators, where loops have a fixed
    length, every device computes `most` steps and discards the extra results.

    Args:
      step: function `(carry, index) → (carry, outputs)`, which is called with the indices 0, 1, ….
      start: initial carry.
      count: `[]` number of steps that the device takes; an `int` if all devices take the same number.
      most: largest `count` among all devices.
      is_loose: whether `most` is only a bound, so that accelerators should end the loop early too.

    Returns:
      The last carry, and the outputs summed over the steps.
    """
    if is_eager() and not is_tracer(count):
        if not count:
            return start, jax.tree.map(jnp.zeros_like, infer_shapes(step, start, jnp.int32(0))[1])
        count = int(count)
    if isinstance(count, int):
        carry, outputs = jax.lax.scan(step, start, jnp.arange(count))
        return carry, jax.tree.map(lambda leaf: leaf.sum(0), outputs)
    saves_time = is_loose or current_plan().hardware.has_cheap_loops
    stops_early = saves_time and not is_tracing_for("differentiation")

    def add(number: jax.Array, state: tuple[PyTree, PyTree]) -> tuple[PyTree, PyTree]:
        carry, outputs = step(state[0], number)
        new_state = carry, jax.tree.map(jnp.add, state[1], outputs)
        return new_state if stops_early else jax.tree.map(partial(jnp.where, number < count), new_state, state)

    shapes = jax.eval_shape(step, start, jnp.int32(0))[1]
    zeros = jax.tree.map(lambda shape: jnp.zeros(shape.shape, shape.dtype), shapes)
    return jax.lax.fori_loop(0, count if stops_early else most, add, (start, zeros))
