"""The price of a message, and what its receiver decodes; the table in docs/communication.md states these prices."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.mixing.base import compress_messages, compressed_bytes, payload_shape
from ddjax.mixing.compression import Compressor
from ddjax.mixing.predictions import ANSWER_BITS
from ddjax.stacked import add, fill_missing, select_floats, stacked_bytes, subtract, without_statistics
from ddjax.types import Mixer, PyTree, Traffic, working_dtype

# The forms of a message. If only some rows are sent, it is counted in three parts: the whole bytes of each row, the
# mask, and single further bytes. Counting all bytes one by one would overflow the 32 bits of a count.
WHOLE, ROW, MASK, EXTRA = "value", "row", "mask of rows", "further byte"
IsModel = Callable[[PyTree], bool]


class Message(NamedTuple):
    """Record of one kind of message.

    Attributes:
      size: its bytes.
      content: what it holds, in words, or as a key of `AlgorithmEntry.contents`.
      form: `WHOLE`, a part such as `ROW`, or a key of `MixerEntry.contents`.
      compressor: the text that names its compressor; empty for none, and `None` for the run's.
    """

    size: int
    content: str
    form: str = WHOLE
    compressor: str | None = ""


class Price(NamedTuple):
    """The bytes of one sender's message.

    Attributes:
      sizes: form → bytes; it has either `WHOLE` or parts.
      is_compressed: whether the compressor suits any of its arrays.
      extra_bytes: `[M + 1]`, the bytes beyond the whole bytes of the rows, for each number of rows that are sent.
    """

    sizes: dict[str, int]
    is_compressed: bool
    extra_bytes: Any = None

    def count_forms(self, mask: jax.Array) -> dict[str, jax.Array]:
        """Return form → how many each sender sends `[n]`, given a mask of senders `[n]` or of their rows `[n, M]`."""
        if WHOLE in self.sizes:
            return {WHOLE: mask.astype(jnp.int32)}
        rows = mask.sum(1, dtype=jnp.int32)
        counts = {ROW: rows, MASK: jnp.ones_like(rows), EXTRA: jnp.asarray(self.extra_bytes, jnp.int32)[rows]}
        return {form: counts[form] for form in self.sizes}

    def describe(self, content: str, compressor: str | None = None) -> dict[str, Message]:
        """Return form → its record."""
        compressor = compressor if self.is_compressed else ""
        return {
            form: Message(size, content, form, "" if form == MASK else compressor) for form, size in self.sizes.items()
        }


def _is_one_model(x: PyTree) -> bool:
    return True


def encode_message(
    compressor: Compressor | None,
    key: jax.Array,
    x: PyTree,
    rows: jax.Array | None = None,
    *,
    sends_mask: bool = True,
    is_model: IsModel = _is_one_model,
    shares_key: bool = False,
) -> tuple[PyTree, Price]:
    """Return what receivers decode from the messages of `n` senders, and the price of one message.

    Args:
      compressor: compression of floats; integers, Booleans and running statistics arrive exactly.
      key: random key of the compressor.
      x: the messages, as a pytree of arrays `[n, …]`.
      rows: Booleans `[n, M]`, the rows of arrays `[n, M, …]` that are sent. The other rows of the result mean nothing.
      sends_mask: whether a message must tell its receiver which rows it has.
      is_model: function that recognizes the subtrees of `x` whose arrays are compressed together; by default, all of
        `x` is one. Any other array is compressed on its own, unless it is a single number.
      shares_key: whether all senders use the same key.
    """
    price = price_message(compressor, x, has_rows=rows is not None, sends_mask=sends_mask, is_model=is_model)
    if not compressor:
        return x, price
    for number, kind in enumerate(_list_lossy_kinds(x, is_model, has_rows=rows is not None)):
        kind = jax.tree.map(lambda leaf: leaf.astype(working_dtype()), kind)
        kind_key = jax.random.fold_in(key, len(jax.tree.leaves(kind)[0]) + number) if number else key
        if rows is None:
            decoded = compress_messages(compressor, kind_key, kind, shares_key=shares_key)
        else:
            (leaf,), structure = jax.tree.flatten(kind)
            decoded = jax.tree.unflatten(structure, [_compress_rows(compressor, kind_key, leaf, rows, shares_key)])
        x = fill_missing(decoded, x)
    return x, price


def encode_with_feedback(
    compressor: Compressor, key: jax.Array, x: PyTree, residual: PyTree, **options: Any
) -> tuple[PyTree, PyTree, Price]:
    """Encode `x` plus the `residual` of its floats; return the decoded messages, the new residual and the price."""
    total = fill_missing(add(residual, x), x)
    decoded, price = encode_message(compressor, key, total, **options)
    return decoded, subtract(select_floats(total), decoded), price


def price_message(
    compressor: Compressor | None,
    x: PyTree,
    *,
    has_rows: bool = False,
    sends_mask: bool = True,
    is_model: IsModel = _is_one_model,
) -> Price:
    """Return the price of `encode_message`, from the shapes and dtypes of `x`."""
    kinds = _list_lossy_kinds(x, is_model, has_rows) if compressor else []
    if not has_rows:
        savings = [stacked_bytes(kind) - compressed_bytes(compressor, kind) for kind in kinds]
        size = stacked_bytes(x) - sum(savings)
        return Price({WHOLE: size}, _has_compressed(compressor, savings))
    count = jax.tree.leaves(x)[0].shape[1]
    exact_sizes = sum(_tabulate_rows(None, leaf) for leaf in jax.tree.leaves(x))
    savings = [_tabulate_rows(None, leaf) - _tabulate_rows(compressor, leaf) for leaf in jax.tree.leaves(kinds)]
    table: Any = exact_sizes - sum(savings)
    numbers = np.arange(count + 1)
    row_bytes = int((table[1:] // numbers[1:]).min())
    extra_bytes = table - numbers * row_bytes
    sizes = {ROW: row_bytes, MASK: math.ceil(count / 8) if sends_mask else 0, EXTRA: int(extra_bytes.any())}
    return Price(
        {form: size for form, size in sizes.items() if size}, _has_compressed(compressor, savings), extra_bytes
    )


def price_mixing(mixer: Mixer, x: PyTree, leading: int, content: str) -> Traffic:
    """Return the `Message` of each kind with which a mixer sends the values `x`, which it computes on as floats."""
    floats = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, working_dtype()), x)
    sizes = mixer.message_bytes(floats, leading)
    sends_sums = "relayed" in mixer.traits or "running" in mixer.needs
    if not sends_sums:  # a server's mean is no whole number either
        sizes = mixer.message_bytes(x, leading)._replace(down=sizes.down)

    def describe(direction: str, form: str, size: int) -> Message:
        if size in (stacked_bytes(x), stacked_bytes(floats)):
            return Message(size, content, form)
        is_more_precise = direction == "down" and size > max(sizes.up.values(), default=size)
        return Message(size, content, form, f"bits:{ANSWER_BITS}" if is_more_precise else None)

    directions = sizes._asdict().items()
    return Traffic(*({form: describe(way, form, size) for form, size in kinds.items()} for way, kinds in directions))


def list_sizes(messages: Traffic) -> Traffic:
    """Return the bytes of each `Message`, as `Algorithm.message_bytes` does."""
    return Traffic(*({kind: message.size for kind, message in kinds.items()} for kinds in messages))


def split_kinds(x: PyTree, is_model: IsModel) -> list[PyTree]:
    """Return a copy of `x` for each model and for each other array in it, in which everything else is `None`."""
    parts, structure = jax.tree.flatten(x, is_leaf=is_model)
    numbers = range(len(parts))
    return [jax.tree.unflatten(structure, [parts[m] if m == n else None for m in numbers]) for n in numbers]


def _list_lossy_kinds(x: PyTree, is_model: IsModel, has_rows: bool) -> list[PyTree]:
    kinds = split_kinds(x, (lambda tree: False) if has_rows else is_model)
    lossy = [without_statistics(select_floats(kind)) for kind in kinds]
    fewest = 1 if is_model(x) else 2
    return [kind for kind in lossy if math.prod(payload_shape(kind)) >= fewest]


def _has_compressed(compressor: Compressor | None, savings: list[Any]) -> bool:
    """Return whether any array was compressed; a compressor for classes leaves arrays of other widths as they are."""
    return any(map(np.any, savings)) if compressor and compressor.is_for_classes else bool(savings)


def _works_by_row(compressor: Compressor) -> bool:
    return compressor.is_entrywise or compressor.is_for_classes


def _tabulate_rows(compressor: Compressor | None, x: Any) -> np.ndarray:
    """Return the bytes `[M + 1]` of each number of rows of an array `[n, M, …]`."""
    numbers = np.arange(x.shape[1] + 1)
    width = math.prod(x.shape[2:])
    if not compressor:
        row_bits = stacked_bytes(jax.ShapeDtypeStruct((1, 8, width), x.dtype))  # the bytes of eight rows
        return (numbers * row_bits + 7) // 8
    if not _works_by_row(compressor):
        return numbers * compressor.message_bytes((1, width))
    return np.array([0, *(compressor.message_bytes((int(number), width)) for number in numbers[1:])])


def _compress_rows(
    compressor: Compressor, key: jax.Array, x: jax.Array, rows: jax.Array, shares_key: bool
) -> jax.Array:
    matrices = x.reshape(*x.shape[:2], -1)
    if _works_by_row(compressor):  # copies of a row that is sent leave the range of the message as it is
        first_sent = jnp.take_along_axis(matrices, rows.argmax(1)[:, None, None], 1)
        messages = jnp.where(rows[..., None], matrices, first_sent)
    else:
        messages = matrices.reshape(-1, 1, matrices.shape[-1])
    return compress_messages(compressor, key, messages, shares_key=shares_key).reshape(x.shape)
