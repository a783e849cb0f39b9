"""Quick operations on Arrow columns of strings, which make no Python object for a row."""

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

from ddjax.data.texts import Numbers, clean_text, may_group_thousands, read_numbers
from ddjax.extensions.tables.table import encode_texts

if TYPE_CHECKING:
    import pyarrow as pa

_SWAP_SIGNS = bytes.maketrans(b",.", b".,")


def may_contain(chunk: pa.Array, signs: bytes) -> bool:
    """Return false only if no string of an Arrow array has one of these bytes."""
    content = bytes(chunk.buffers()[2] or b"")
    return any(sign in content for sign in signs)


def iterate_marked(column: pa.ChunkedArray) -> Iterator[str]:
    """Yield the texts that have a point or a comma."""
    for chunk in column.chunks:
        for start in range(0, len(chunk) if may_contain(chunk, b".,") else 0, 100):
            texts = filter(None, chunk[start : start + 100].to_pylist())
            yield from (clean_text(text) for text in texts if "." in text or "," in text)


def read_number_column(column: pa.ChunkedArray, sample: Numbers, decimal: str = "") -> Numbers:
    """Do what `read_numbers` does, for a column whose first cells have given the `sample`."""
    decided = decimal or sample.decimal
    sign = decided or ("," if sample.like.any() else ".")
    if (sample.strange == sample.like).all() and (numbers := _cast(column, sign)) is not None:
        if decided or not may_group_thousands(iterate_marked(column)):
            return numbers._replace(decimal=sign)
        if sign == ".":
            return numbers
    texts = encode_texts(column)
    return read_numbers(texts.distinct, decimal).take(texts.codes)


def _cast(column: pa.ChunkedArray, decimal: str) -> Numbers | None:
    """Convert a column in which all cells that end in a digit are plain numbers; otherwise return `None`."""
    import pyarrow as pa
    import pyarrow.compute as pc

    plain = pa.chunked_array([*map(_swap_signs, column.chunks)], column.type) if decimal == "," else column
    with contextlib.suppress(pa.ArrowInvalid):
        return Numbers.from_values(plain.cast(pa.float64()).to_numpy())
    has_digit = pc.ascii_is_decimal(pc.utf8_slice_codeunits(column, -1)).fill_null(True)
    try:
        numbers = pc.if_else(has_digit, plain, None).cast(pa.float64()).to_numpy()
    except pa.ArrowInvalid:
        return None
    words = encode_texts(column.filter(pc.invert(has_digit)))
    are_marks = read_numbers(words.distinct).missing.all()  # such as NA
    return Numbers.from_values(numbers) if are_marks else None


def _swap_signs(chunk: pa.Array) -> pa.Array:
    """Exchange commas and points, ten times as fast as `replace_substring`."""
    import pyarrow as pa

    validity, offsets, content = chunk.buffers()
    swapped = pa.py_buffer(bytes(content or b"").translate(_SWAP_SIGNS))
    return pa.Array.from_buffers(chunk.type, len(chunk), [validity, offsets, swapped], offset=chunk.offset)
