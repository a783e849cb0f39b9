"""Numbers that stand for missing values, such as −999."""

from typing import Any

import numpy as np

from ddjax.data.dataset import Dataset
from ddjax.data.rows import iterate_blocks
from ddjax.errors import InputError

_NINES = [10.0**digits - 1 for digits in range(2, 10)]  # 99, 999, …: codes that survey programs and sensors write
_FAR = 3  # times the range of all other numbers
_SHARE = 0.01  # of the rows; an ordinary number that is far from the others and rarer is probably a rare event
_STEP = 2**18  # numbers per step, which fit into a processor's cache


def refuse_masks(*arrays: Any) -> None:
    """Raise `InputError` if one of the arrays is a NumPy `MaskedArray` in which some values are masked."""
    if any(map(np.ma.is_masked, arrays)):
        raise InputError("the arrays hold masked values; fill them in with .filled(…), or remove these examples")


def array_notes(dataset: Dataset) -> list[str]:
    """Return warnings about inputs and targets that seem to be placeholders for missing values, such as −999."""
    remedy = "fill it in, for example with the median, or remove these examples"
    inputs = [] if dataset.tokens else [("training inputs", dataset.x_train), ("test inputs", dataset.x_test)]
    targets = [("training targets", dataset.y_train), ("test targets", dataset.y_test)]
    notes = []
    for parts in (inputs, targets if dataset.y_train.dtype.kind == "f" else []):
        notes += next(filter(None, (sentinel_notes(name, values, remedy) for name, values in parts)), [])
    return notes


def sentinel_notes(place: str, values: Any, remedy: str) -> list[str]:
    """Return a warning for each sentinel value: a number, such as −999, that seems to mark missing data.

    A sentinel is the lowest or the highest number in its column, occurs several times, and lies far from all other
    numbers. The required distance is smaller for typical codes such as 99 or 999, and for an integer that is the only
    negative value in its column.

    Args:
      place: how the warning refers to `values`, such as `column 'size'`.
      values: finite numbers `[M, …]`. In an array `[M, P]`, each column is checked separately; in any other array, all
        numbers are checked together. The array may be a `rows.Streamed`, and is read only once.
      remedy: advice with which the warning ends, such as `leave it empty`.

    Examples:
      >>> from ddjax.data.preprocessing.sentinels import sentinel_notes
      >>> sentinel_notes("size", np.array([171, 158, -999, 166, -999]), "leave it empty")
      ['size: -999 is in 2 rows, far from all other numbers; if it means that a value is missing, leave it empty']
    """
    if values.dtype.kind not in "iuf" or not len(values):
        return []
    low, high = _column_extremes(values)
    counts: dict[float, dict[int, int]] = {}
    for sign, end, opposite in ((1, low, high), (-1, high, low)):
        size = values.shape[0] if values.ndim == 2 else int(np.prod(values.shape))
        for column in np.flatnonzero(_detect_sentinels(sign, *end, -opposite[0], size)).tolist():
            counts.setdefault(sign * float(end[0][column]), {})[column] = int(end[1][column])
    notes = []
    for value, columns in counts.items():
        where = "rows" if values.ndim <= 2 and len(columns) == 1 else "entries"
        if values.ndim == 2 and values.shape[1] > 1:
            first = f"column [:, {min(columns)}]"
            where += f" of {first}" if len(columns) == 1 else f" of {len(columns)} columns, from {first}"
        notes.append(
            f"{place}: {value:g} is in {sum(columns.values())} {where}, far from all other numbers; if it means that a "
            f"value is missing, {remedy}"
        )
    return notes


def _detect_sentinels(
    sign: int, extreme: np.ndarray, count: np.ndarray, neighbour: np.ndarray, last: np.ndarray, size: int
) -> np.ndarray:
    """Return for each column whether its lowest (or highest) number seems to mark missing data, `[P]` bool.

    Args:
      sign: 1 to check the lowest number of each column, or −1 to check the highest. With −1, the other arguments
        describe the negated columns.
      extreme: lowest number of each column.
      count: how often `extreme` occurs in each column.
      neighbour: second-lowest distinct number of each column; infinity if the column is constant.
      last: highest number of each column.
      size: count of numbers in a column.
    """
    gap = neighbour - extreme
    spread = last - neighbour
    nines = np.isin(np.abs(extreme), _NINES) & (gap > spread)
    # A scale may begin at −1, and −1 beside 0 does no harm.
    negative = (sign == 1) & (extreme < 0) & (extreme == np.round(extreme)) & (neighbour >= 0) & (gap > 1) & (last > 1)
    # Most entries of counts and of pixels are 0, or the lowest number of their scale.
    far = (gap > _FAR * spread) & (count >= _SHARE * size) & (2 * count < size)
    return (count > 1) & (spread > 0) & (nines | negative | far)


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
