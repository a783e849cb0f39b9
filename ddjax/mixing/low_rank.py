"""Compression of each weight matrix to two factors of a low rank.

`low_rank` has no warm start, and calls no solver. A compressor has no state, and two power iterations from a random
start are as accurate as three. On a GPU, a batched QR decomposition calls a library once per device.
"""

import math
from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp

from ddjax.calls import record_call
from ddjax.errors import InputError
from ddjax.mixing.compression import COMPRESSORS, Compressor, declare_contractive, number_bytes
from ddjax.mixing.per_layer import Shape, per_layer
from ddjax.registry import Argument, TitledEntry, integer_in_range

_LARGEST_UNROLLED_RANK = 4


@record_call
def low_rank(rank: int, bits: int | None = None) -> Compressor:
    """Send each weight matrix `[m, n]` as two factors with `rank · (m + n)` numbers.

    The factors come from two power iterations with a random start, as in PowerSGD (Vogels, Karimireddy, Jaggi, NeurIPS
    2019), but each sender finds its own factors; the algorithm `powersgd` is the method of the paper. Arrays become
    matrices as in `per_layer`, and soft decisions `[b, K]` are one matrix. Vectors, and matrices whose factors would
    not take fewer bytes, are sent whole. The compressor is a biased contraction, and so needs error feedback.

    Args:
      rank: number of vectors in each factor.
      bits: bits per number; `None` sends exact numbers. Each vector of a factor, and each array that is sent whole, is
        rounded to `2 ** bits` evenly spaced levels, and takes two further numbers, the lowest level and the spacing.

    Raises:
      InputError: `rank` is no positive integer, or `bits` is no integer from 1 to 16.

    Examples:
      >>> ddjax.mixing.low_rank.low_rank(2).message_bytes((784, 128))  # 2 · (784 + 128) numbers
      7296
    """
    if rank != int(rank) or rank < 1 or bits not in (None, *range(1, 17)):
        raise InputError(f"low_rank takes a positive integer and 1 to 16 bits, got {rank} and {bits}")
    round_vector = partial(_round_to_levels, bits=bits) if bits else jnp.asarray

    def count_bytes(numbers: int, vectors: int) -> int:
        if not bits:
            return numbers * number_bytes()
        return math.ceil(numbers * bits / 8) + 2 * vectors * number_bytes()

    def message_bytes(shape: Shape) -> int:
        unfactored = count_bytes(math.prod(shape), 1)
        return min(unfactored, count_bytes(rank * sum(shape), 2 * rank)) if len(shape) == 2 else unfactored

    def compress(key: jax.Array, x: jax.Array) -> jax.Array:
        if message_bytes(x.shape) == count_bytes(x.size, 1):
            return round_vector(x.ravel()).reshape(x.shape)
        basis = jax.vmap(round_vector)(_find_column_space(key, x, int(rank)))
        return basis.T @ _fit_coefficients(basis, x, round_vector)

    return declare_contractive(per_layer(Compressor(compress, message_bytes), "matrices"))


def _orthonormalize(rows: jax.Array) -> jax.Array:
    """Apply Gram–Schmidt to the rows `[R, n]`; a row that vanishes stays zero.

    `jnp.linalg.qr` would call a solver library once per device.
    """

    def project_out(index: jax.Array, rows: jax.Array) -> jax.Array:
        direction = _divide(rows[index], jnp.linalg.norm(rows[index]))
        overlaps = jnp.where(jnp.arange(len(rows)) > index, (rows * direction).sum(1), 0)
        return (rows - jnp.outer(overlaps, direction)).at[index].set(direction)

    return _for_each_row(project_out, rows)


def _find_column_space(key: jax.Array, x: jax.Array, rank: int) -> jax.Array:
    """Return orthonormal rows `[rank, m]` that approximately span the leading left singular vectors of `x` `[m, n]`."""
    right = jax.random.uniform(key, (rank, x.shape[1]), x.dtype, -1, 1)
    basis = _orthonormalize(right @ x.T)
    # One iteration costs a tree five points of accuracy, and a third gains none.
    return _orthonormalize(basis @ x @ x.T)


def _fit_coefficients(basis: jax.Array, x: jax.Array, round_vector: Callable) -> jax.Array:
    """Return rounded rows `[R, n]` for which `basis.T @ rows` is close to `x`.

    Each row is fitted to what the earlier rows leave, so the error shrinks even if rounding has tilted `basis`.
    """
    gram = basis @ basis.T
    products = basis @ x

    def fit(index: jax.Array, rows: jax.Array) -> jax.Array:
        remainder = products[index] - gram[index] @ rows
        return rows.at[index].set(round_vector(_divide(remainder, gram[index, index])))

    return _for_each_row(fit, jnp.zeros_like(products))


def _for_each_row(update: Callable, rows: jax.Array) -> jax.Array:
    return jax.lax.fori_loop(0, len(rows), update, rows, unroll=len(rows) <= _LARGEST_UNROLLED_RANK)


def _round_to_levels(x: jax.Array, bits: int) -> jax.Array:
    """Round a vector to evenly spaced levels, which least squares fit to it, so that even one bit is a contraction."""
    levels = jnp.round((2**bits - 1) * _divide(x - x.min(), x.max() - x.min()))
    centered = levels - levels.mean()
    step = _divide((centered * x).sum(), jnp.square(centered).sum())
    return x.mean() + step * centered


def _divide(x: jax.Array, divisor: jax.Array) -> jax.Array:
    return x / jnp.where(divisor == 0, jnp.inf, divisor)


_ARGUMENTS = Argument("RANK", integer_in_range(1)), Argument("BITS", integer_in_range(1, 16), optional=True)
COMPRESSORS.add(TitledEntry("low_rank", low_rank, _ARGUMENTS, title="rank {}[ with {} bits]"))
