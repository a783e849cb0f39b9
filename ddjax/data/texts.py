"""Normalization of the strings in a data file, and their parsing as numbers."""

import math
import re
import unicodedata
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ddjax.errors import InputError

# Signs of a missing value that programs write, such as `NA`, MySQL's `\N` and the errors of spreadsheets (`#NULL!`).
_NO_TEXT = re.compile(r"|\?|#?n/?a|<na>|nan|null|\\n|#[\w/]+[!?]|#nv", re.IGNORECASE)
_NO_NUMBER = frozenset(("none", "-", "--", ".", "missing", "nil"))  # more signs, which may also be texts
# A number with a unit, or with separators that differ from country to country.
_LIKE_A_NUMBER = re.compile(
    r"[-+(]?[$€£¥]?[-+]?(\d+|\d{1,3}(,\d\d)*([.,'’ ]\d{3})+)([.,]\d*)?([eE][-+]?\d+)? ?[%$€£¥)]?"
)
# Numbers with a decimal point and with a decimal comma; another sign may separate thousands.
_WRITTEN = {
    decimal: re.compile(
        rf"[-+]?(?:\d+|[1-9]\d{{0,2}}([{grouping}'’ ])\d{{3}}(?:\1\d{{3}})*)?(?:[{decimal}]\d*)?(?:[eE][-+]?\d+)?"
    )
    for decimal, grouping in ((".", ","), (",", "."))
}
_GROUPED = re.compile(r"[-+]?[1-9]\d{0,2}([.,]\d{3})+")  # 1.234 is 1234 where the comma is the decimal sign
_INVISIBLE = dict.fromkeys(map(ord, "\u200b\u200c\u200d\u2060\ufeff"))
_MINUS = dict.fromkeys(map(ord, "−–﹣－"), "-")  # as spreadsheets and typesetters write it


class Numbers(NamedTuple):
    """Texts read as numbers.

    Attributes:
      values: numbers `[M]` float64; NaN where the text is not a number.
      missing: whether each text marks a missing value, as `NA` does, `[M]` bool.
      strange: positions of the texts that are neither numbers nor markers of a missing value.
      like: number of `strange` texts that look like numbers, such as `34%`.
      decimal: the decimal separator, a point or a comma; empty if it cannot be inferred from the texts.
    """

    values: np.ndarray
    missing: np.ndarray
    strange: list[int]
    like: int
    decimal: str = ""

    @property
    def mostly(self) -> bool:
        """Whether more than half of the texts that are not missing are numbers or look like numbers."""
        count = (~self.missing).sum()
        return bool(count) and 2 * (count - len(self.strange) + self.like) > count


def clean_text(text: str) -> str:
    """Remove leading, trailing, doubled and invisible spaces, and normalize letters (Unicode NFC)."""
    if not text.isascii():
        text = unicodedata.normalize("NFC", text.translate(_INVISIBLE))
    return " ".join(text.split())


def quote_text(text: str) -> str:
    """Quote a text, shortened to at most 30 characters, for use in an error message."""
    return repr(text if len(text) <= 30 else f"{text[:29]}…")


def decode_utf8(values: np.ndarray, name: str) -> np.ndarray:
    """Decode an array of UTF-8 bytes; return other arrays unchanged.

    Raises:
      InputError: the bytes are not UTF-8; the error message refers to the array as `name`.
    """
    try:
        return np.char.decode(values, "utf-8") if values.dtype.kind == "S" else values
    except UnicodeDecodeError as error:
        raise InputError(f"{name} holds bytes that are not UTF-8 text: {error}") from None


def no_text(texts: Sequence[str]) -> np.ndarray:
    """Return a mask `[M]` that is true where a text marks a missing value, such as `NA`.

    The texts must have been normalized by `clean_text`.
    """
    signs = {text for text in set(texts) if _NO_TEXT.fullmatch(text)}
    return np.array([text in signs for text in texts], bool)


def _parse_plain_numbers(texts: Sequence[str]) -> np.ndarray | None:
    """Convert texts to finite numbers `[M]` in one NumPy call; return `None` if any text is not a finite number."""
    try:
        values = np.array(texts, float)
    except ValueError:
        return None
    return values if np.isfinite(values).all() and "_" not in "".join(texts) else None


def read_numbers(texts: Sequence[str], decimal: str = "") -> Numbers:
    """Parse texts as numbers; the texts must have been normalized by `clean_text`.

    Args:
      texts: texts `[M]`.
      decimal: decimal separator, a point or a comma; empty to choose the separator with which more texts can be parsed.
        If both separators parse equally many texts, then ambiguous texts with a comma, such as `1,234`, count as
        unparsable (see `Numbers.strange`).
    """
    if (plain := None if decimal == "," else _parse_plain_numbers(texts)) is not None:
        return Numbers(plain, np.zeros(len(texts), bool), [], 0, "" if _has_thousands_separators(texts) else ".")
    point = _parse_numbers(texts, decimal or ".")
    if decimal or not any("," in text or text.count(".") > 1 for text in texts):
        return point if decimal or not _has_thousands_separators(texts) else point._replace(decimal="")
    comma = _parse_numbers(texts, ",")
    if len(point.strange) != len(comma.strange):
        return min(point, comma, key=lambda numbers: len(numbers.strange))
    differ = np.flatnonzero(~np.isclose(point.values, comma.values, rtol=0, atol=0, equal_nan=True)).tolist()
    unsure = [row for row in differ if "," in texts[row]]
    strange = sorted({*point.strange, *unsure})
    return point._replace(strange=strange, like=point.like + len(unsure), decimal="")


def _has_thousands_separators(texts: Sequence[str]) -> bool:
    """Return whether all points and commas in the texts could be thousands separators, as in `1.234`."""
    joined = "".join(texts)
    marked = "." in joined or "," in joined  # a quick look, because most columns have whole numbers
    return not marked or all(_GROUPED.fullmatch(text) for text in texts if "." in text or "," in text)


def _parse_numbers(texts: Sequence[str], decimal: str) -> Numbers:
    """Read texts as numbers with a given decimal separator; each distinct text is read once."""
    meanings = {text: _parse_number(text, decimal) for text in set(texts)}
    read = [meanings[text] for text in texts]
    values = np.array(read, float)
    missing = np.array([value is None for value in read], bool)
    strange = np.flatnonzero(np.isnan(values) & ~missing).tolist()
    like = {text for text, value in meanings.items() if value != value and _LIKE_A_NUMBER.fullmatch(text)}  # NaN
    return Numbers(values, missing, strange, sum(texts[row] in like for row in strange), decimal)


def _parse_number(text: str, decimal: str) -> float | None:
    """Read a number; return `None` for a marker of a missing value, and NaN for any other text."""
    if text.lower() in _NO_NUMBER or _NO_TEXT.fullmatch(text):
        return None
    text = text if text.isascii() else text.translate(_MINUS)
    if match := _WRITTEN[decimal].fullmatch(text):
        text = text.replace(match[1] or " ", "").replace(decimal, ".")
    elif decimal == "," or "_" in text:  # because Python reads 1_000 as a number
        return math.nan
    try:
        return float(text)
    except ValueError:
        return math.nan
