"""Compression of messages: what the receiver decodes, and the size of a message in bytes.

`δ` is the contraction factor that CHOCO-SGD requires, `E‖compress(x) − x‖² ≤ (1 − δ) ‖x‖²` (Koloskova, Stich, Jaggi,
ICML 2019, assumption 1). The docstring of a compressor states `δ` if it is known for every `x`. To add a compressor,
write a function that returns a `Compressor`, and add an entry to `COMPRESSORS`. The checks and warnings of the
algorithms follow from `declare_contractive` and `declare_unbiased`.
"""

import functools
import math
from collections.abc import Callable
from typing import Annotated, Any, Literal, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.backend.derivatives import round_straight_through
from ddjax.backend.plan import current_plan
from ddjax.backend.precision import round_to_dtype
from ddjax.calls import record_call
from ddjax.errors import InputError
from ddjax.registry import Argument, Entry, Registry, TitledEntry, integer_in_range
from ddjax.types import DERIVED, working_dtype

COMPRESSORS: Registry[Entry] = Registry("compressor")
View = Literal["vectors", "arrays", "matrices"]


class Compressor(NamedTuple):
    """Compression of ONE device's message.

    Attributes:
      compress: `(key, x) → x`, the message as the receiver decodes it. The shape does not change: `[b, K]` for soft
        decisions, `[P]` for flattened parameters. With `per_layer`, `x` is one array of the parameters.
      message_bytes: `(shape) → int`, size of the message in bytes. The function raises `InputError` if a message of
        this shape cannot be compressed.
      view: the form in which `compress` gets each array of a message (see `per_layer`); `None` for a whole message.
      is_entrywise: whether it rounds each entry on its own, given the range of the message.
      is_for_classes: whether it takes the last axis for classes.
      shrinks: whether it is a biased contraction (see `declare_contractive`).
      variance: `(P) → ω` if it is unbiased (see `declare_unbiased`); otherwise `None`.
      contracts: `(P) → bool`, whether an unbiased compressor suits error feedback.
      unchecked: the compressor as it was before `require_contraction`.
      call: as in `Mixer`.
    """

    compress: Callable[[jax.Array, jax.Array], jax.Array]
    message_bytes: Callable[[tuple[int, ...]], int]
    view: View | None = None
    is_entrywise: Annotated[bool, DERIVED] = False
    is_for_classes: Annotated[bool, DERIVED] = False
    shrinks: bool = False
    variance: Callable[[int], float] | None = None
    contracts: Callable[[int], bool] = lambda size: True
    unchecked: Compressor | None = None
    call: Annotated[Any, DERIVED] = None


@record_call
def declare_unbiased(
    compressor: Compressor, variance: Callable[[int], float], contracts: Callable[[int], bool] = lambda size: True
) -> Compressor:
    """Mark a compressor `C` as unbiased, as `diana` and `marina` require.

    Args:
      compressor: `C`.
      variance: `(P) → ω`, for which `E‖C(x) − x‖² ≤ ω ‖x‖²` holds for all messages of `P` numbers.
      contracts: `(P) → bool`, whether the error of a typical message is smaller than the message; `ω < 1` suffices.
        If it is false, algorithms with error feedback refuse the compressor.

    Examples:
      >>> exact = ddjax.mixing.Compressor(lambda key, x: x, lambda shape: 4 * shape[0])
      >>> ddjax.mixing.declare_unbiased(exact, lambda size: 0.0).variance(10)
      0.0
    """
    return compressor._replace(variance=variance, contracts=contracts, shrinks=False, unchecked=None)


@record_call
def declare_contractive(compressor: Compressor) -> Compressor:
    """Mark a compressor as a biased contraction, which suits error feedback, but shrinks messages without it.

    Examples:
      >>> halved = ddjax.mixing.Compressor(lambda key, x: x / 2, lambda shape: 4 * shape[0])
      >>> ddjax.mixing.declare_contractive(halved).shrinks
      True
    """
    return compressor._replace(shrinks=True, variance=None, unchecked=None)


def require_contraction(compressor: Compressor | None) -> Any:
    """Return a compressor for error feedback, whose `message_bytes` refuses a size at which it is not contractive."""
    if not (compressor and compressor.variance):
        return compressor

    def message_bytes(shape: tuple[int, ...]) -> int:
        count = compressor.message_bytes(shape)
        if not compressor.contracts(size := math.prod(shape)):
            raise InputError(
                f"this unbiased compressor is not contractive for messages of {size:,} numbers, so error feedback "
                "would diverge at every learning rate; use a contractive compressor such as random_k, top_k or qsgd"
            )
        return count

    return compressor._replace(message_bytes=message_bytes, unchecked=compressor)


def waive_contraction(compressor: Compressor) -> Compressor:
    """Undo `require_contraction`, for a mixer that turns out to need no error feedback."""
    return compressor.unchecked or compressor


def restrict_to_classes(compressor: Compressor, classes: int) -> Compressor:
    """Return a compressor for classes that leaves messages of another width than `classes` uncompressed."""

    def choose(shape: tuple[int, ...]) -> Compressor:
        return compressor if len(shape) > 1 and shape[-1] == classes else identity()

    return Compressor(
        lambda key, x: choose(x.shape).compress(key, x),
        lambda shape: choose(shape).message_bytes(shape),
        is_for_classes=True,
    )


def apply_per_position(compressor: Compressor, width: int) -> Compressor:
    """Let a compressor for classes treat each position on its own, in rows of positions with `width` classes each."""
    if not (width and compressor.is_for_classes):
        return compressor

    def split(shape: tuple[int, ...]) -> tuple[int, ...]:
        return shape if shape[-1] % width else (*shape[:-1], shape[-1] // width, width)

    return compressor._replace(
        compress=lambda key, x: compressor.compress(key, x.reshape(split(x.shape))).reshape(x.shape),
        message_bytes=lambda shape: compressor.message_bytes(split(shape)),
        unchecked=None,
    )


def number_bytes() -> int:
    """Return the size in bytes of an uncompressed number."""
    return working_dtype().itemsize


@record_call
def identity() -> Compressor:
    """Leave the message unchanged."""
    return Compressor(lambda key, x: x, lambda shape: number_bytes() * math.prod(shape), is_entrywise=True)


@record_call
def float16() -> Compressor:
    """Clip each entry to the range ±65,504, and round it to IEEE half precision."""

    def compress(key: jax.Array, x: jax.Array) -> jax.Array:
        return round_to_dtype(jnp.clip(x, -65504, 65504), jnp.float16).astype(x.dtype)

    return Compressor(compress, lambda shape: 2 * math.prod(shape), is_entrywise=True)


@record_call
def uint8() -> Compressor:
    """Round each entry to the nearest of 256 evenly spaced levels between the message's minimum and maximum.

    The message also contains the minimum and the maximum.
    """

    def compress(key: jax.Array, x: jax.Array) -> jax.Array:
        low = x.min()
        high = x.max()
        step = jnp.maximum((high - low) / 255, jnp.finfo(x.dtype).tiny)
        return low + jnp.round((x - low) / step) * step

    return Compressor(compress, lambda shape: math.prod(shape) + 2 * number_bytes(), is_entrywise=True)


@record_call
def round_to_bits(bits: int) -> Compressor:
    """Round each entry randomly and without bias to `2 ** bits` evenly spaced levels, as `uint8` has 256."""

    def compress(key: jax.Array, x: jax.Array) -> jax.Array:
        low = x.min()
        top = 2**bits - 1
        step = jnp.maximum((x.max() - low) / top, jnp.finfo(x.dtype).tiny)
        level = jnp.floor((x - low) / step + jax.random.uniform(key, x.shape, x.dtype))
        return low + jnp.minimum(level, top) * step

    rounding = Compressor(
        compress, lambda shape: math.ceil(math.prod(shape) * bits / 8) + 2 * number_bytes(), is_entrywise=True
    )
    # The errors span two steps. From 2 bits on, the message spans at least three, so the errors shrink.
    return declare_unbiased(rounding, lambda size: size / 2 / (2**bits - 1) ** 2, lambda size: bits > 1)


@record_call
def top_classes(k: int) -> Compressor:
    """Keep the `k` most probable classes of each soft decision; the other classes share the remaining mass equally."""

    def compress(key: jax.Array, x: jax.Array) -> jax.Array:
        _, classes = jax.lax.top_k(x, k)
        top = jax.nn.one_hot(classes, x.shape[-1], dtype=bool).any(-2)
        share = jnp.where(top, 0, x).sum(-1, keepdims=True) / max(x.shape[-1] - k, 1)
        return jnp.where(top, x, share)

    def message_bytes(shape: tuple[int, ...]) -> int:
        if len(shape) < 2:
            raise InputError("compressor top_classes is only for soft decisions; use top_k for parameters")
        if k > shape[-1]:
            raise InputError(
                f"compressor top_classes:{k} keeps more classes than there are ({shape[-1]}); use a smaller number"
            )
        # The remaining mass is sent too, because an estimate may lie outside the simplex.
        return math.prod(shape[:-1]) * (k * (number_bytes() + _index_bytes(shape[-1])) + number_bytes())

    return Compressor(compress, message_bytes, is_for_classes=True)


@record_call
def top_k(part: float) -> Compressor:
    """Keep the `k` entries of largest magnitude; the others become 0.

    The message contains the values and the indices of the kept entries. For a message of `P` numbers, the contraction
    factor is `δ = k / P` (Stich et al., NeurIPS 2018).

    Args:
      part: how many entries to keep. A value of at least 1 is the number `k`, and a value below 1 is the fraction
        `k / P`.
    """

    def compress(key: jax.Array, x: jax.Array) -> jax.Array:
        flat = x.ravel()
        return jnp.where(top_k_mask(jnp.abs(flat), _count_kept(part, x.shape)), flat, 0).reshape(x.shape)

    return Compressor(
        compress, lambda shape: _count_kept(part, shape) * (number_bytes() + _index_bytes(math.prod(shape)))
    )


@record_call
def random_k(part: float) -> Compressor:
    """Keep `k` uniformly drawn entries; the others become 0.

    For a message of `P` numbers, `E‖compress(x) − x‖² = (1 − δ) ‖x‖²` with the contraction factor `δ = k / P`. The
    sender and the receiver derive the choice of entries from a shared seed, so only values are sent.

    Args:
      part: how many entries to keep. A value of at least 1 is the number `k`, and a value below 1 is the fraction
        `k / P`.
    """

    def compress(key: jax.Array, x: jax.Array) -> jax.Array:
        return jnp.where(random_subset(key, x.shape, _count_kept(part, x.shape)), x, 0)

    return Compressor(compress, lambda shape: number_bytes() * _count_kept(part, shape))


def random_subset(key: jax.Array, shape: tuple[int, ...], k: int) -> jax.Array:
    """Draw a mask with `k` true entries, uniformly without replacement."""
    size = math.prod(shape)
    # XLA's top_k is fast only for floats. 30 random bits plus 2**23 are the bits of a positive, finite, normal float.
    ranks = jax.lax.bitcast_convert_type((jax.random.bits(key, (size,), jnp.uint32) >> 2) + 2**23, jnp.float32)
    return top_k_mask(ranks, k).reshape(shape)


def top_k_mask(x: jax.Array, k: int) -> jax.Array:
    """Find the mask of the `k` largest entries of a non-negative `x` `[P]`; ties go to the lower index.

    XLA's `top_k` sorts the whole array on accelerators, and slows down with `k` on a CPU. The function therefore calls
    `top_k_mask_by_bits` instead, except for small `k` on a CPU.
    """
    if k < current_plan().hardware.top_k_limit:
        _, indices = jax.lax.top_k(x, k)
        return jnp.zeros(x.shape, bool).at[indices].set(True, unique_indices=True)
    return top_k_mask_by_bits(x, k)


def top_k_mask_by_bits(x: jax.Array, k: int) -> jax.Array:
    """Find the mask of the `k` largest entries of a non-negative `x` `[P]`, without sorting.

    Non-negative floats have the same order as the integers that their bits represent, so the `k`-th largest entry can
    be found bit by bit. Each step counts the entries that reach a candidate threshold.
    """
    bits = jax.lax.bitcast_convert_type(x, jnp.uint32 if x.dtype.itemsize == 4 else jnp.uint64)
    positions = jnp.arange(len(x), dtype=bits.dtype)
    # On CPUs, sums of floats are vectorized, but sums of integers are not; counts below 2**24 are exact in float32.
    counter = jnp.float32 if len(x) < 2**24 else jnp.int32

    def count(holds: jax.Array) -> jax.Array:
        return holds.astype(counter).sum()

    def largest_satisfying(width: int, holds: Callable[[jax.Array], jax.Array]) -> jax.Array:
        """Find the largest `width`-bit integer for which `holds` is true.

        `holds` must be true from 0 up to some integer, and false above it.
        """

        def with_bit(bit_index: jax.Array, number: jax.Array) -> jax.Array:
            candidate = number | (jnp.ones((), bits.dtype) << (width - 1 - bit_index).astype(bits.dtype))
            return jnp.where(holds(candidate), candidate, number)

        return jax.lax.fori_loop(0, width, with_bit, jnp.zeros((), bits.dtype))

    magnitude_bits = 8 * x.dtype.itemsize - 1  # without the sign bit
    threshold = largest_satisfying(magnitude_bits, lambda candidate: count(bits >= candidate) >= k)
    above = bits > threshold
    equal = bits == threshold
    needed = k - count(above)
    end = largest_satisfying(len(x).bit_length(), lambda candidate: count(equal & (positions < candidate)) <= needed)
    return above | (equal & (positions < end))


@record_call
def qsgd(levels: int) -> Compressor:
    """QSGD (Alistarh et al., NeurIPS 2017): send the norm, the signs, and magnitudes rounded randomly to `s` levels.

    Here `s` is `levels`, and `P` is the number of entries. The rounding is unbiased. The decoded message is divided by
    `τ = 1 + min(P / s², √P / s)`, which makes the compression a contraction with `δ = 1 / τ` (Koloskova, Stich, Jaggi,
    ICML 2019, section 3.5). A message contains the norm and `⌈log₂(2s + 1)⌉` bits per entry; there is no entropy
    coding.
    """

    def tau(shape: tuple[int, ...]) -> float:
        size = math.prod(shape)
        return 1 + min(size / levels**2, math.sqrt(size) / levels)

    def compress(key: jax.Array, x: jax.Array) -> jax.Array:
        norm = jnp.linalg.norm(x)
        scaled = levels * jnp.abs(x) / jnp.where(norm > 0, norm, 1)
        rounded = jnp.floor(scaled + jax.random.uniform(key, x.shape))
        return norm / (levels * tau(x.shape)) * jnp.sign(x) * rounded

    def message_bytes(shape: tuple[int, ...]) -> int:
        return number_bytes() + math.ceil(math.prod(shape) * (2 * levels).bit_length() / 8)

    return Compressor(compress, message_bytes)


@record_call
def unbiased_random_k(part: float) -> Compressor:
    """Rand-k: `random_k`, multiplied by `P / k`, which is unbiased with the variance `ω = P / k − 1`."""
    return _undo_shrinking(random_k(part), lambda size: size / _count_kept(part, (size,)) - 1, 1)


@record_call
def unbiased_qsgd(levels: int) -> Compressor:
    """QSGD as published: `qsgd` without the division by `τ`, which is unbiased with `ω = min(P / s², √P / s)`."""
    # For Gaussian entries, the relative squared error is about √(2/π) ω − 1.
    return _undo_shrinking(qsgd(levels), lambda size: min(size / levels**2, math.sqrt(size) / levels), 2.5)


def _undo_shrinking(contraction: Compressor, variance: Callable[[int], float], limit: float) -> Compressor:
    """Scale a contraction to be unbiased; the result still contracts while its variance is below `limit`."""
    scaled = contraction._replace(compress=lambda key, x: (1 + variance(x.size)) * contraction.compress(key, x))
    return declare_unbiased(scaled, variance, lambda size: variance(size) < limit)


@record_call
def sign() -> Compressor:
    """1-bit quantization: keep the signs, and scale them by the mean magnitude (Karimireddy et al., ICML 2019).

    For a message `x` of `P` numbers, the contraction factor is `δ = ‖x‖₁² / (P ‖x‖²) ≥ 1 / P`.
    """

    def compress(key: jax.Array, x: jax.Array) -> jax.Array:
        return jnp.abs(x).mean() * jnp.where(x < 0, -1, 1).astype(x.dtype)

    return Compressor(compress, lambda shape: number_bytes() + math.ceil(math.prod(shape) / 8))


def _pass_derivatives(build: Callable[[], Compressor]) -> Callable[[], Compressor]:
    @functools.wraps(build)
    def build_straight_through() -> Compressor:
        fine = build()
        return fine._replace(compress=lambda key, x: round_straight_through(lambda x: fine.compress(key, x), x))

    return build_straight_through


def _mark_contractive(build: Callable[..., Compressor]) -> Callable[..., Compressor]:
    """Wrap a function for the registry, so that its compressors are declared as contractions."""
    return functools.wraps(build)(lambda *arguments: declare_contractive(build(*arguments)))


def _count_kept(part: float, shape: tuple[int, ...]) -> int:
    size = math.prod(shape)
    k = max(1, round(part * size)) if part < 1 else int(part)
    if k > size:
        raise InputError(
            f"a compressor cannot keep {k} of the {size} numbers in a message or layer; use at most {size}, or a "
            "fraction below 1"
        )
    return k


def _index_bytes(size: int) -> int:
    """Return the size in bytes (1, 2 or 4) of the smallest unsigned type that can index `size` entries."""
    return next((width for width in (1, 2) if size <= 256**width), 4)


def _parse_count_or_fraction(text: str) -> float:
    """Parse a positive integer, or a fraction below 1."""
    try:
        value = float(text)
    except ValueError:
        value = 0.0
    # Written with `not`, the condition also refuses NaN.
    if not 0 < value < 2**31 or (value >= 1 and value != int(value)):
        raise ValueError("must be a positive whole number, or a fraction below 1")
    return value


def _register(name: str, title: str, build: Callable[..., Compressor], *arguments: Argument) -> None:
    COMPRESSORS.add(TitledEntry(name, build, arguments, title=title))


_K = Argument("K", _parse_count_or_fraction)
_LEVELS = Argument("LEVELS", integer_in_range(1))
_register("identity", "uncompressed", functools.wraps(identity)(lambda: declare_unbiased(identity(), lambda size: 0.0)))
_register("float16", "float16", _pass_derivatives(float16))
_register("uint8", "uint8", _pass_derivatives(uint8))
_register("bits", "{}-bit quantization", round_to_bits, Argument("BITS", integer_in_range(1, 16)))
_register("sign", "scaled sign", _mark_contractive(sign))
_register("top_classes", "top-{} classes", _mark_contractive(top_classes), Argument("K", integer_in_range(1)))
_register("top_k", "Top-{}", _mark_contractive(top_k), _K)
_register("random_k", "biased Rand-{}", _mark_contractive(random_k), _K)
_register("qsgd", "biased QSGD (s = {})", _mark_contractive(qsgd), _LEVELS)
_register("unbiased_random_k", "Rand-{}", unbiased_random_k, _K)
_register("unbiased_qsgd", "QSGD (s = {})", unbiased_qsgd, _LEVELS)
