"""What is typical of the training inputs, and the comparison with it of a reference set, a test set or new examples."""

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from ddjax.data.labels import join_names
from ddjax.data.preprocessing.scaling import Scaling, by_column
from ddjax.errors import InputError

_SAMPLED_NUMBERS = 2**18
_ENDS = 0.005, 0.995  # the quantiles that stand for the ends of a range
_FAR, _NEAR = 10, 3  # deviations from the mean: the limit for any sample, and that for a large one
_ENOUGH_ROWS, _ENOUGH_NUMBERS = 30, 5000
_OTHER_SCALE = 30  # factor between typical values that no difference of the examples explains
_WIDEST_TABLE = 256  # wider tables tend to hold pixels, whose columns differ much between two kinds of images


def describe_typical(x: np.ndarray, scaling: Scaling | None, has_names: bool) -> dict[str, Any]:
    """Return a record of a sample `x` `[M, …]` of the unscaled training inputs; empty if their `scaling` is one.

    Named columns get a mean and a deviation each. Any other inputs get one range.
    """
    if scaling and scaling.how == "columns":
        return {}
    if has_names and x.ndim == 2:
        return by_column(x).record()
    low, high = (float(f"{end:.3g}") for end in np.quantile(_take_sample(x), _ENDS))
    return {"how": "range", "low": low, "high": high}


def compare_with_typical(x: np.ndarray, typical: Mapping[str, Any], names: Sequence[str]) -> Iterator[str]:
    """Yield a warning if unscaled inputs `x` `[M, …]` seem to have other units than the training inputs.

    Args:
      x: the inputs.
      typical: a result of `describe_typical`, or else the record of the inputs' scaling.
      names: the column from which each feature stems; empty if the columns have no names.
    """
    if typical["how"] == "none":
        return
    sample = _take_sample(x)
    if typical["how"] == "range":
        yield from _compare_ranges(sample, typical["low"], typical["high"])
    elif typical["how"] == "columns":
        yield from _compare_columns(sample, typical, names or [f"[:, {n}]" for n in range(sample.shape[1])])
    elif np.median(np.abs((sample - typical["offset"]) / typical["scale"])) > _FAR:
        yield "the inputs lie far from the training inputs; check that both have the same scale"


def refuse_other_scale(training: np.ndarray, x: np.ndarray, name: str, columns: Sequence[str]) -> None:
    """Raise `InputError` if the inputs `x` `[M, …]` of the set `name` have other units than the `training` inputs.

    Either most features are far larger or smaller, or one is and does not overlap with its training values. `columns`
    names the column from which each feature stems, and is empty unless the data are a table.
    """
    if min(len(training), len(x)) < _ENOUGH_ROWS:
        return
    sizes = [_measure_magnitudes(training), _measure_magnitudes(x)]
    logarithms = np.ma.filled(sizes[1].mean(0) - sizes[0].mean(0), np.nan)
    is_far = np.abs(logarithms) > np.log(_OTHER_SCALE)
    subject = "the inputs"
    if 2 * is_far.sum() <= np.isfinite(logarithms).sum():
        for place in np.flatnonzero(is_far):
            is_far[place] = bool(columns) and _lie_apart(*(part[:, place].compressed() for part in sizes))
        subject = f"the values in {format_columns([*itertools.compress(columns, is_far)])}"
    if is_far.any():
        raise InputError(
            f"{subject} of {name} are about {np.exp(np.median(logarithms[is_far])):.3g} times those of the training "
            "examples; scale both in the same way"
        )


def _measure_magnitudes(x: np.ndarray) -> np.ma.MaskedArray:
    """Return the logarithms of nonzero magnitudes: by column for `[M, P]`, and in one column for any other array."""
    return np.ma.log(np.abs(_take_sample(x)).reshape(-1, x.shape[1] if x.ndim == 2 else 1))


def _lie_apart(first: np.ndarray, second: np.ndarray) -> bool:
    """Return whether two samples are large enough, and overlap only in their outer tenths."""
    if min(len(first), len(second)) < _ENOUGH_ROWS:
        return False
    lows, highs = np.transpose([np.quantile(sample, (0.1, 0.9)) for sample in (first, second)])
    return bool(lows.max() > highs.min())


def _take_sample(x: np.ndarray) -> np.ndarray:
    count = np.clip(_SAMPLED_NUMBERS // math.prod(x.shape[1:]), _ENOUGH_ROWS, 1000)
    return np.asarray(x[:: math.ceil(len(x) / count)], float)


def _compare_ranges(x: np.ndarray, low: float, high: float) -> Iterator[str]:
    own_low, own_high = np.quantile(x, _ENDS)
    narrower, wider = sorted((own_high - own_low, high - low))
    distance = max(abs(own_low - low), abs(own_high - high))
    if x.size >= _ENOUGH_NUMBERS and len(x) >= _ENOUGH_ROWS:
        differs = distance > 0.75 * narrower
    else:  # a few examples need not fill the range
        is_shrunk = x.size >= 64 and wider > 30 * narrower
        differs = is_shrunk or max(low - own_low, own_high - high) > _NEAR * (high - low)
    if differs and narrower > 0:
        yield (
            f"the inputs range from {own_low:.3g} to {own_high:.3g}, but the training inputs from {low:g} to {high:g}; "
            "if only one of them was scaled or normalized, treat both in the same way"
        )


def _compare_columns(x: np.ndarray, typical: Mapping[str, Any], names: Sequence[str]) -> Iterator[str]:
    deviations = (x - typical["offset"]) / typical["scale"]
    distances = np.median(np.abs(deviations), 0)
    differs = distances > _FAR
    if len(x) >= _ENOUGH_ROWS and x.shape[1] <= _WIDEST_TABLE:
        spreads = deviations.std(0)
        is_continuous = np.array(typical.get("kinds", "")) == "deviation"
        differs |= is_continuous & ((distances > _NEAR) | ((np.ptp(x, 0) > 0) & (spreads < 0.01)))
    if far := [*dict.fromkeys(name for name, is_far in zip(names, differs, strict=False) if is_far)]:
        yield f"{format_columns(far)}: most values lie far from those in training; check their units"


def format_columns(names: Sequence[str]) -> str:
    """Name some columns of a table in a sentence."""
    noun = "columns" if len(names) > 1 else "column"
    return f"the {noun} {join_names([*map(repr, names)])}"
