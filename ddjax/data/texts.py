"""Normalization of the strings in a data file, and their parsing as numbers."""

import collections
import itertools
import math
import re
import unicodedata
from collections.abc import Callable, Iterable, Sequence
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
_SWITCH = {"0": "false", "1": "true", "false": "false", "true": "true"}
_MOST_LEVELS = 20  # different texts of a column such as 2, 3, 4, 5more
_MOST_LETTERS = 5  # more single letters are an alphabet, in which `a` and `A` differ
_INVISIBLE = dict.fromkeys(map(ord, "\u200b\u200c\u200d\u2060\ufeff"))
_MINUS = dict.fromkeys(map(ord, "−–﹣－"), "-")  # as spreadsheets and typesetters write it


class Texts(NamedTuple):
    """A column of texts, which stores each different text once.

    Attributes:
      distinct: the different texts, normalized by `clean_text`.
      codes: position in `distinct` of each row's text, `[M]`.
    """

    distinct: list[str]
    codes: np.ndarray

    def merge(self, replacements: Sequence[str]) -> Texts:
        """Replace each distinct text; texts that become equal get one code."""
        places = {text: place for place, text in enumerate(dict.fromkeys(replacements))}
        if len(places) == len(replacements):
            return Texts([*replacements], self.codes)
        return Texts([*places], np.array([places[text] for text in replacements], np.int32)[self.codes])

    def count_rows(self) -> np.ndarray:
        """Return the number of rows of each distinct text."""
        return np.bincount(self.codes, minlength=len(self.distinct))

    def tolist(self) -> list[str]:
        """Return the text of each row."""
        return np.array(self.distinct, object)[self.codes].tolist()


class Numbers(NamedTuple):
    """Texts read as numbers.

    Attributes:
      values: numbers `[M]` float64; NaN where the text is not a number.
      missing: whether each text marks a missing value, as `NA` does, `[M]` bool.
      strange: whether each text is neither a number nor such a mark, `[M]` bool.
      like: whether each text is `strange`, but looks like a number, as `34%` does, `[M]` bool.
      decimal: the decimal separator, a point or a comma; empty if it cannot be inferred from the texts.
    """

    values: np.ndarray
    missing: np.ndarray
    strange: np.ndarray
    like: np.ndarray
    decimal: str = ""

    @classmethod
    def from_values(cls, values: np.ndarray, decimal: str = "") -> Numbers:
        """Describe numbers `[M]` in which NaN is a missing value."""
        nothing = np.zeros(len(values), bool)
        return cls(values, np.isnan(values), nothing, nothing, decimal)

    @property
    def mostly(self) -> bool:
        """Whether more than half of the texts that are not missing are numbers or look like numbers."""
        return bool(2 * np.count_nonzero(self.strange & ~self.like) < np.count_nonzero(~self.missing))

    def take(self, rows: np.ndarray) -> Numbers:
        """Select these rows, which may repeat."""
        return Numbers(self.values[rows], self.missing[rows], self.strange[rows], self.like[rows], self.decimal)


def clean_text(text: str) -> str:
    """Remove leading, trailing, doubled and invisible spaces, and normalize letters (Unicode NFC)."""
    if not text.isascii():
        text = unicodedata.normalize("NFC", text.translate(_INVISIBLE))
    return " ".join(text.split())


def is_switch(texts: Iterable[str]) -> bool:
    """Return whether all texts are 0, 1, true or false."""
    return all(text.casefold() in _SWITCH for text in texts)


def are_codes(texts: Texts) -> bool:
    """Return whether texts that are mostly numbers are categories: `2, 3, 4, 5more`, or `01` beside `001`."""
    if len(texts.distinct) <= _MOST_LEVELS:
        numbers = read_numbers(texts.distinct)
        if numbers.strange.any():
            has_fractions = numbers.like.any() or (np.nan_to_num(numbers.values) % 1).any()
            return bool(not has_fractions and texts.count_rows()[numbers.strange].min() > 1)  # else a typing error
    return differ_in_zeros(texts.distinct)


def differ_in_zeros(texts: Sequence[str]) -> bool:
    """Return whether two of these distinct texts are digits that differ only in leading zeros."""
    digits = [text.lstrip("0") for text in texts if text.isdecimal()]
    return len({*digits}) < len(digits)


def choose_folding(texts: Sequence[str]) -> Callable[[str], str]:
    """Return a function that gives one key to the spellings of a value: `Yes` and `yes`, or `0` and `false`.

    Capitals matter if the `texts` are an alphabet, the forms of one short code (`AA`, `Aa`, `aa`), or a notation with
    capitals inside words (`hid`, `hId`).
    """
    words = [*itertools.compress(texts, ~no_text(texts))]
    if is_switch(words):
        return lambda text: _SWITCH.get(text.casefold(), text)
    spellings = collections.Counter(map(str.casefold, {*words}))
    repeated = [word for word in words if spellings[word.casefold()] > 1]
    is_notation = any(word not in (word.lower(), word.upper(), word.title(), word.capitalize()) for word in repeated)
    if is_notation or (len(spellings) == 1 and repeated and len(repeated[0]) <= 2):
        return str
    if sum(len(word) == 1 for word in spellings) > _MOST_LETTERS:
        return lambda text: text if len(text) == 1 else text.casefold()
    return str.casefold


def match_spellings(texts: Sequence[str], categories: Sequence[str]) -> list[int]:
    """Return the place of each text among the `categories`, or −1; a spelling matters only if it tells them apart."""
    fold = choose_folding(categories)
    counts = collections.Counter(map(fold, categories))
    places = {text: place for place, text in enumerate(categories)}
    folded = {fold(text): place for text, place in places.items() if counts[fold(text)] == 1}
    return [places.get(text, folded.get(fold(text), -1)) for text in texts]


def unify_spellings(texts: Texts) -> tuple[Texts, str]:
    """Give each value its most frequent spelling, and words rather than digits; also say what has changed."""
    keys = [*map(choose_folding(texts.distinct), texts.distinct)]
    if len({*keys}) == len(keys):
        return texts, ""
    spellings = zip(map(str.isdecimal, texts.distinct), -texts.count_rows(), texts.distinct, keys, strict=True)
    chosen = {key: text for *_, text, key in sorted(spellings, reverse=True)}
    changes = [
        f"{text!r} as {chosen[key]!r}" for text, key in zip(texts.distinct, keys, strict=True) if text != chosen[key]
    ]
    return texts.merge([chosen[key] for key in keys]), " and ".join(changes[:3]) + (", …" if changes[3:] else "")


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
    return np.array([bool(_NO_TEXT.fullmatch(text)) for text in texts], bool)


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
        return Numbers.from_values(plain, "" if may_group_thousands(texts) else ".")
    point = _parse_numbers(texts, decimal or ".")
    if decimal or not any("," in text or text.count(".") > 1 for text in texts):
        return point if decimal or not may_group_thousands(texts) else point._replace(decimal="")
    comma = _parse_numbers(texts, ",")
    if point.strange.sum() != comma.strange.sum():
        return min(point, comma, key=lambda numbers: numbers.strange.sum())
    differ = ~np.isclose(point.values, comma.values, rtol=0, atol=0, equal_nan=True)
    unsure = differ & np.array(["," in text for text in texts])
    return point._replace(strange=point.strange | unsure, like=point.like | unsure, decimal="")


def may_group_thousands(texts: Iterable[str]) -> bool:
    """Return whether all points and commas in the texts could be thousands separators, as in `1.234`."""
    return all(_GROUPED.fullmatch(text) for text in texts if "." in text or "," in text)


def _parse_numbers(texts: Sequence[str], decimal: str) -> Numbers:
    read = [_parse_number(text, decimal) for text in texts]
    values = np.array(read, float)
    missing = np.array([value is None for value in read], bool)
    strange = np.isnan(values) & ~missing
    like = strange.copy()
    like[strange] = [bool(_LIKE_A_NUMBER.fullmatch(text)) for text in itertools.compress(texts, strange)]
    return Numbers(values, missing, strange, like, decimal)


def _parse_number(text: str, decimal: str) -> float | None:
    """Read a number; return `None` for a marker of a missing value, and NaN for any other text."""
    if text.lower() in _NO_NUMBER or _NO_TEXT.fullmatch(text):
        return None
    text = text if text.isascii() else text.translate(_MINUS)
    if match := _WRITTEN[decimal].fullmatch(text):
        text = text.replace(match[1] or " ", "").replace(decimal, ".")
    elif text.lower().lstrip("+-") in ("inf", "infinity"):
        return math.inf
    elif decimal == "," or "_" in text:  # because Python reads 1_000 as a number
        return math.nan
    try:
        return float(text)
    except ValueError:
        return math.nan
