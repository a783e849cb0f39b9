"""Numbers that stand for missing values, such as −999."""

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from ddjax.data.dataset import Dataset
from ddjax.data.rows import iterate_blocks
from ddjax.errors import InputError

_NINES = [10.0**digits - 1 for digits in range(2, 10)]  # 99, 999, …: codes that survey programs and sensors write
_FAR = 3  # times the range of all other numbers
_SHARE = 0.01  # of the rows; an ordinary number that is far from the others and rarer is probably a rare event
_STEP = 2**18  # numbers per step, which fit into a processor's cache


class Sentinel(NamedTuple):
    """A number that seems to mark missing data: it is the lowest or highest of its column, and far from the others.

    Attributes:
      value: the number.
      column: position of its column.
      occurrences: how often it occurs there.
      is_certain: whether it cannot be a measurement, such as −999 among sizes. An amount of 99999 may be a cap.
    """

    value: float
    column: int
    occurrences: int
    is_certain: bool

    @property
    def is_usual_code(self) -> bool:
        """Whether it is certain, and one of −99, −999, …."""
        return self.is_certain and -self.value in _NINES


def refuse_masks(*arrays: Any) -> None:
    """Raise `InputError` if one of the arrays is a NumPy `MaskedArray` in which some values are masked."""
    if any(map(np.ma.is_masked, arrays)):
        raise InputError("the arrays hold masked values; fill them in with .filled(…), or remove these examples")


def check_arrays(dataset: Dataset, source: str) -> list[str]:
    """Return warnings about inputs and targets that may mark missing values; raise `InputError` for −999."""
    remedy = "fill it in, for example with the median, or remove these examples"
    inputs = [] if dataset.tokens else [("training inputs", dataset.x_train), ("test inputs", dataset.x_test)]
    targets = [("training targets", dataset.y_train), ("test targets", dataset.y_test)]
    notes: list[str] = []
    for parts in (inputs, targets if dataset.y_train.dtype.kind == "f" else []):
        sentinels = {name: find_sentinels(values) for name, values in parts}
        for name, values in parts:
            if certain := [item for item in sentinels[name] if item.is_usual_code]:
                place = f"{source}: {name}"
                raise InputError(next(describe_sentinels(place, certain, values.shape, remedy)))
        described = ([*describe_sentinels(name, sentinels[name], values.shape, remedy)] for name, values in parts)
        notes += next(filter(None, described), [])
    return notes


def sentinel_notes(place: str, values: Any, remedy: str) -> list[str]:
    """Return a warning for each result of `find_sentinels`; it calls the `values` by `place`, and ends with `remedy`.

    Examples:
      >>> from ddjax.data.preprocessing.sentinels import sentinel_notes
      >>> sentinel_notes("size", np.array([171, 158, -999, 166, -999]), "leave it empty")
      ['size: -999 is in 2 rows, far from all other numbers; if it means that a value is missing, leave it empty']
    """
    return [*describe_sentinels(place, find_sentinels(values), values.shape, remedy)]


def describe_sentinels(place: str, sentinels: list[Sentinel], shape: tuple[int, ...], remedy: str) -> Iterator[str]:
    """Yield a sentence on each different value among the `sentinels` of an array."""
    for value in dict.fromkeys(item.value for item in sentinels):
        columns = {item.column: item.occurrences for item in sentinels if item.value == value}
        count = sum(columns.values())
        where = "rows" if len(shape) <= 2 and len(columns) == 1 else "entries"
        where = "row" if count == 1 else where
        if len(shape) == 2 and shape[1] > 1:
            first = f"column [:, {min(columns)}]"
            where += f" of {first}" if len(columns) == 1 else f" of {len(columns)} columns, from {first}"
        yield (
            f"{place}: {value:g} is in {count} {where}, far from all other numbers; if it means that a "
            f"value is missing, {remedy}"
        )


@np.errstate(over="ignore")  # an infinite distance compares as it should
def find_sentinels(values: Any) -> list[Sentinel]:
    """Find the sentinels among finite numbers `[M, …]`, which may be streamed.

    In an array `[M, P]`, each column is checked separately; in any other array, all numbers are checked together. The
    required distance is smaller for typical codes such as 999, and for an integer that is the only negative value.
    """
    if values.dtype.kind not in "iuf" or not len(values):
        return []
    low, high = _column_extremes(values)
    size = values.shape[0] if values.ndim == 2 else int(np.prod(values.shape))
    sentinels = []
    for sign, (extreme, count, neighbour), (opposite, _, _) in ((1, low, high), (-1, high, low)):
        gap = neighbour - extreme
        spread = -opposite - neighbour
        is_far = gap > _FAR * spread
        is_nines = np.isin(np.abs(extreme), _NINES) & (gap > spread)
        is_negative = (sign == 1) & (extreme < 0) & (extreme == np.round(extreme))
        # A scale may begin at −1, and −1 beside 0 does no harm.
        is_only_negative = is_negative & (neighbour >= 0) & (gap > 1) & (-opposite > 1)
        # Most entries of counts and of pixels are 0, or the lowest number of their scale.
        is_frequent = is_far & (count >= _SHARE * size) & (2 * count < size)
        is_suspect = (count > 1) & (is_nines | is_only_negative | is_frequent)
        is_certain = (
            is_negative & np.isin(-extreme, _NINES) & (is_nines | is_only_negative) & ((count > 1) | (extreme < -99))
        )
        is_certain |= is_suspect & is_far & (is_negative | (is_nines & (2 * count < size)))
        for column in np.flatnonzero((is_suspect | is_certain) & (spread > 0)).tolist():
            sentinels.append(
                Sentinel(sign * float(extreme[column]), column, int(count[column]), bool(is_certain[column]))
            )
    return sentinels


def _column_extremes(values: Any) -> list[tuple[np.ndarray, np.ndarray, np.ndarray]]:
    """Return `(minimum, occurrences of the minimum, second-lowest distinct value)` for each column.

    The result is a list of two such tuples of arrays: one for `values` and one for `-values`.
    """
    parts: list[list[tuple[np.ndarray, ...]]] = [[], []]
    for block in iterate_blocks(values):
        table = block if values.ndim == 2 else block.reshape(-1, 1)
        rows = max(1, _STEP // table.shape[1])
        for start in range(0, len(table), rows):
            part = table[start : start + rows]
            low = part.min(0)
            high = part.max(0)
            for ends, sign, extreme, opposite in ((parts[0], 1, low, high), (parts[1], -1, high, low)):
                at = part == extreme
                if part.dtype.kind == "u":  # faster for pixels: a distance of 0 wraps around to the largest number
                    gap = ((part - extreme if sign == 1 else extreme - part) - 1).min(0) + 1
                    neighbour = extreme + gap if sign == 1 else extreme - gap
                else:
                    rest = np.where(at, opposite, part)
                    neighbour = rest.min(0) if sign == 1 else rest.max(0)
                ends.append((sign * extreme.astype(float), at.sum(0, np.int32), sign * neighbour.astype(float)))
    joined = []
    for ends in parts:
        extremes, counts, neighbours = map(np.stack, zip(*ends, strict=True))
        extreme = extremes.min(0)
        numbers = np.concatenate([extremes, neighbours])
        neighbour = np.where(numbers == extreme, np.inf, numbers).min(0)
        joined.append((extreme, (counts * (extremes == extreme)).sum(0), neighbour))
    return joined
