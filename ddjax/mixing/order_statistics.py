"""Sums of the values between two ranks in each column of a matrix, as medians and trimmed means need them."""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.backend import sharding
from ddjax.backend.plan import current_plan

_MAX_SORTING_NETWORK = 64  # largest input of the sorting network, which takes a second to compile for 64 values
_CACHED = 2**16  # numbers that stay in the cache of a core during a bisection
_FAN_IN = 16  # rows that one loop adds


def sum_ranks(values: jax.Array, present: jax.Array, start: jax.Array, stop: jax.Array) -> jax.Array:
    """Sort each column of `values` `[d, P]`, and add up the ranks from `start` to `stop − 1`.

    NaN, and the rows that are not `present` `[d]`, rank above all finite values.
    """
    if len(values) <= _MAX_SORTING_NETWORK:
        return _sum_by_sorting_network(values, present, start, stop)
    values = jnp.where(present[:, None], values, jnp.inf)
    add_up = _sum_by_sorting if current_plan().hardware.sorts_medians else _sum_by_bisection
    return add_up(values, start, stop)


def _sum_by_sorting(values: jax.Array, start: jax.Array, stop: jax.Array) -> jax.Array:
    rank = jnp.arange(len(values))[:, None]
    return jnp.where((rank >= start) & (rank < stop), jnp.sort(values, 0), 0).sum(0)


def _sum_by_sorting_network(values: jax.Array, present: jax.Array, start: jax.Array, stop: jax.Array) -> jax.Array:
    """Work row by row, so that XLA fuses everything into a single loop."""
    rank = jnp.arange(len(values))
    middle = (rank >= start) & (rank < stop)
    # `jnp.sort` puts NaN last, but `jnp.minimum` would spread it to all ranks.
    rows = _sort_rows([jnp.where(present[n] & ~jnp.isnan(row), row, jnp.inf) for n, row in enumerate(values)])
    return jax.tree.reduce(jnp.add, [jnp.where(middle[row], value, 0) for row, value in enumerate(rows)])


def _sort_rows(rows: list[jax.Array]) -> list[jax.Array]:
    """Sort coordinate-wise with Batcher's odd-even merge sort; on a CPU, `jnp.sort` takes 50 times as long."""
    size = 1
    while size < len(rows):
        step = size
        while step:
            for low in range(step % size, len(rows) - step):
                if (low - step % size) // step % 2 == 0 and low // (2 * size) == (low + step) // (2 * size):
                    a = rows[low]
                    b = rows[low + step]
                    rows[low] = jnp.minimum(a, b)
                    rows[low + step] = jnp.maximum(a, b)
            step //= 2
        size *= 2
    return rows


@jax.custom_jvp
def _sum_by_bisection(values: jax.Array, start: jax.Array, stop: jax.Array) -> jax.Array:
    """Find the first and the last value of the sum without sorting, in one block of columns at a time."""
    rows, columns = values.shape
    width = min(columns, sharding.VECTOR * max(1, _CACHED // rows // sharding.VECTOR))

    def sum_block(number: jax.Array, sums: jax.Array) -> jax.Array:
        block = jax.lax.dynamic_slice_in_dim(values, number * width, width, 1)  # the last block overlaps
        block = jnp.pad(block, [(0, -rows % _FAN_IN), (0, 0)], constant_values=jnp.nan)
        return jax.lax.dynamic_update_slice_in_dim(sums, _sum_between(block, start, stop), number * width, 0)

    return jax.lax.fori_loop(0, math.ceil(columns / width), sum_block, jnp.zeros(columns, values.dtype))


@_sum_by_bisection.defjvp
def _differentiate_by_sorting(primals: tuple, tangents: tuple) -> Any:
    values, start, stop = primals
    return jax.jvp(lambda values: _sum_by_sorting(values, start, stop), (values,), tangents[:1])


def _sum_between(values: jax.Array, start: jax.Array, stop: jax.Array) -> jax.Array:
    integer = jnp.dtype(f"int{8 * values.dtype.itemsize}")
    keys = jnp.where(jnp.isnan(values), jnp.iinfo(integer).max, _flip_negatives(values.view(integer)))
    low, high = jax.lax.map(functools.partial(_select_rank, keys), jnp.stack([start, stop - 1]))
    total = _add_rows(lambda keys, values: jnp.where((keys > low) & (keys < high), values, 0), keys, values)
    # Values that equal an end may lie on both sides of it.
    low_stop = jnp.minimum(_add_rows(lambda keys: jnp.int32(keys <= low), keys), stop)
    high_start = jnp.maximum(_add_rows(lambda keys: jnp.int32(keys < high), keys), low_stop)
    for key, count in (low, low_stop - start), (high, stop - high_start):
        total += jnp.where(count > 0, count * _flip_negatives(key).view(values.dtype), 0)
    return total


def _flip_negatives(bits: jax.Array) -> jax.Array:
    """Convert the bits of floats into signed integers that have the order of these floats, or back."""
    return jnp.where(bits < 0, bits ^ jnp.iinfo(bits.dtype).max, bits)


def _select_rank(keys: jax.Array, rank: jax.Array) -> jax.Array:
    """Find the integer with this `rank` in each column, one bit at a time."""
    limits = jnp.iinfo(keys.dtype)

    def refine(prefix: jax.Array, bit: jax.Array) -> tuple[jax.Array, None]:
        candidate = prefix ^ bit
        smaller = _add_rows(lambda keys: jnp.int32(keys < candidate), keys)
        return jnp.where(smaller <= rank, candidate, prefix), None

    bits = 1 << jnp.arange(limits.bits, dtype=keys.dtype)[::-1]
    return jax.lax.scan(refine, jnp.full(keys.shape[1], limits.min, keys.dtype), bits)[0]


def _add_rows(function: Callable[..., jax.Array], *arrays: jax.Array) -> jax.Array:
    """Compute `function(*arrays).sum(0)` from elementwise sums, which XLA vectorizes far better on a CPU."""
    parts = [jnp.split(array, _FAN_IN) for array in arrays]
    sums = functools.reduce(jnp.add, map(function, *parts, strict=True))
    sums = jax.lax.optimization_barrier(sums)  # one loop over all rows would not be vectorized
    if len(sums) <= 2 * _FAN_IN:
        return functools.reduce(jnp.add, sums)
    return _add_rows(lambda rows: rows, jnp.pad(sums, [(0, -len(sums) % _FAN_IN), (0, 0)]))
