"""Scaling of inputs and of regression targets."""

import itertools
import math
from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from ddjax.data.dataset import Dataset
from ddjax.data.preprocessing.parallel import map_in_parallel
from ddjax.data.rows import iterate_blocks
from ddjax.errors import InputError, unknown_name_error
from ddjax.types import working_dtype

STANDARDIZE = ("columns", "channels", "whole", "pixels", "none")
_WHITE = (1, 16, 255, 65535)  # usual values of a white pixel
# Inputs are far from unit scale if their root mean square is above _LARGE or their mean squared norm is below _SMALL.
# Pixels from 0 to 255 are far from unit scale; pixels from 0 to 1 and rows of norm 1 are not.
_LARGE, _SMALL = 3.0, 0.01
# A column with the same value in more than this share of the rows is scaled by its range.
_RARE = 0.9
_HEAVY_TAIL = 20  # if its range is this many times its typical other value, it is compressed by a logarithm instead
_COLUMNS = 8  # columns per step, which fill a line of the cache
_ROWS = 4096  # of these columns, which are transposed at a time
_BLOCK_NUMBERS = 2**18  # that are scaled at a time, within the cache
# With fewer reference examples, the mean of Fashion-MNIST's pixels is often wrong by a fifth of their deviation.
_ENOUGH = 10
_OTHER_UNITS = 8  # a ratio of scales; pixels up to 1, to 16 and to 255 differ by more


class Scaling(NamedTuple):
    """Scaling `(x − offset) / scale`.

    Attributes:
      how: method of scaling: `none`, `whole` (one offset and one scale for all numbers), `pixels` (from 0 for black to
        1 for white), `columns` (one offset and one scale per column) or `channels` (the same for the last axis).
      offset: value to subtract: a scalar, or an array `[P]` with one value per column.
      scale: positive divisor or divisors, in the same shape as `offset`.
      kinds: for each column, `deviation` if its scale is its standard deviation, `range` if its scale is the largest
        distance of a value from the offset, or `logarithm` if it is the median of the distances other than 0. The
        scaled value `z` of such a column becomes `sign(z) log(1 + |z|)`. Empty unless `how` is `columns`.
    """

    how: str
    offset: np.ndarray
    scale: np.ndarray
    kinds: tuple[str, ...] = ()

    def apply(self, x: np.ndarray, rows: np.ndarray | None = None) -> np.ndarray:
        """Return the scaled rows of `x`, in the floating-point dtype that is used for training.

        The rows are scaled in small blocks, which avoids a temporary copy of all of `x`.

        Args:
          x: unscaled numbers `[M, …]`.
          rows: indices of the rows to return, in this order; `None` for all rows.

        Raises:
          InputError: a scaled number is too large for that dtype.
        """
        dtype = working_dtype()
        rows = np.arange(len(x)) if rows is None else rows
        scaled = np.empty((len(rows), *x.shape[1:]), dtype)
        tailed = [place for place, kind in enumerate(self.kinds) if kind == "logarithm"]
        step = _BLOCK_NUMBERS // max(1, math.prod(x.shape[1:])) + 1

        @np.errstate(over="ignore", invalid="ignore")
        def scale_block(start: int) -> bool:
            block = x[rows[start : start + step]]
            result = scaled[start : start + step]
            if self.how in ("columns", "channels"):  # in float64, because a column may be far from 0
                block = np.subtract(block, self.offset, dtype=float)
                block /= self.scale
            if tailed:
                block[:, tailed] = np.sign(block[:, tailed]) * np.log1p(np.abs(block[:, tailed]))
            result[...] = block
            if self.how in ("whole", "pixels"):
                result -= self.offset.astype(dtype)
                result /= self.scale.astype(dtype)
            return bool(np.isfinite(result).all())

        if not all(map_in_parallel(scale_block, range(0, len(rows), step), len(rows))):
            raise InputError(
                f"the data hold numbers up to {np.abs(x).max():.3g}, which {dtype} cannot hold after scaling "
                f"({self.how}); correct the data, or use another --standardize or --precision=float64"
            )
        return scaled

    @classmethod
    def restored(cls, record: Mapping[str, Any]) -> Scaling:
        """Restore a scaling from a dictionary that the method `record` returned."""
        offset = np.array(record.get("offset", 0.0))
        scale = np.array(record.get("scale", 1.0))
        return cls(record["how"], offset, scale, tuple(record.get("kinds", ())))

    def record(self) -> dict[str, Any]:
        """Return this scaling as a dictionary that can be saved in `config.json`."""
        if self.how == "none":
            return {"how": "none"}
        kinds = {"kinds": list(self.kinds)} if self.kinds else {}
        return {"how": self.how, "offset": self.offset.tolist(), "scale": self.scale.tolist()} | kinds


_NONE = Scaling("none", np.array(0.0), np.array(1.0))


def input_scaling(dataset: Dataset, reference: np.ndarray, standardize: str = "") -> Scaling:
    """Decide how inputs are scaled.

    Tabular data (a table such as a `.csv`, or integers `[M, P]`) are standardized by column, with means and standard
    deviations of the training rows. Other integer arrays are treated as pixels. They are standardized by a single mean
    and a single standard deviation, both computed from `reference`. Floating-point arrays
    remain unchanged unless they are far from unit scale. In that case, arrays `[M, P]` are standardized by column, and
    arrays with more axes are standardized like pixels.

    Args:
      dataset: dataset whose inputs are not token ids.
      reference: inputs of the reference set `[R, …]`, or of private examples if that set has another source.
      standardize: one of `STANDARDIZE`; empty to decide from the inputs.

    Raises:
      InputError: `standardize` is unknown; `standardize` is `columns`, but the inputs have no columns; or the scale
        must be computed from the reference set, but that set is constant while the training inputs are not.
    """
    if standardize and standardize not in STANDARDIZE:
        raise unknown_name_error("standardize", standardize, STANDARDIZE)
    x: Any = dataset.x_train
    if standardize == "columns" and x.ndim != 2:
        raise InputError(f"--standardize=columns needs inputs [examples, columns], but the inputs are {list(x.shape)}")
    how = standardize or choose_input_scaling(dataset)
    if how == "columns":
        return by_column(np.asarray(x))
    if how == "channels":
        return _by_channel(x)
    if how == "pixels":
        return Scaling("pixels", np.array(0.0), np.array(float(white_level(x))))
    if how == "whole":
        mean = reference.mean(dtype=float)
        deviation = reference.std(dtype=float)
        if np.ptp(reference) == 0:
            if np.min(x) != np.max(x):
                raise InputError(
                    f"all numbers in the reference set are {mean:g}, so they give no scale for the inputs; use a "
                    "larger --reference_size, or --standardize=none"
                )
            deviation = 1
        return Scaling("whole", np.array(mean), np.array(deviation))
    return _NONE


def check_inherited_scaling(inherited: Scaling, fitted: Scaling) -> None:
    """Raise `InputError` if the scaling of loaded weights is for other units than the one `fitted` to the data."""
    ratio = float(np.median(fitted.scale / inherited.scale))
    if not 1 / _OTHER_UNITS < ratio < _OTHER_UNITS:
        raise InputError(
            f"these inputs are about {ratio:.2g} times as large as those from which the loaded weights learned; give "
            f"them the same units, or fit a new scaling with --standardize={fitted.how}"
        )


def choose_input_scaling(dataset: Dataset) -> str:
    """Return the value of `standardize` that `input_scaling` takes by default."""
    x: Any = dataset.x_train
    if "signals" in dataset.source:
        return "channels"
    if dataset.source.get("feature_extractor", {}).get("further"):  # encoders have different scales
        return "columns"
    if dataset.columns or x.dtype.kind in "iu" or (not dataset.scaled and _is_badly_scaled(x)):
        return "columns" if x.ndim == 2 else "whole"
    return "none"


def white_level(images: Any) -> int:
    """Infer the value of a white pixel from the largest pixel value.

    Raises:
      InputError: a pixel is negative, or larger than 65,535.
    """
    if images.dtype == np.uint8:
        return 255
    ends = [(block.min(), block.max()) for block in iterate_blocks(images)]
    lowest = min(low for low, _ in ends)
    highest = max(high for _, high in ends)
    if lowest < 0 or highest > _WHITE[-1]:
        raise InputError(
            f"the images have pixels from {lowest:g} to {highest:g}; save them as they were before scaling, from 0 "
            "(black) to 255 (white)"
        )
    return next(value for value in _WHITE if highest <= value)


def target_scaling(dataset: Dataset, standardize: str = "") -> Scaling:
    """Decide how regression targets are scaled.

    Each target column is standardized if the targets come from a table or are far from unit scale.

    If the targets are scaled, predicting their mean gives a mean squared error of 1. If `standardize` is `none`, the
    targets are not scaled; all other values of `standardize` apply only to inputs.
    """
    y = dataset.y_train.reshape(len(dataset.y_train), -1)
    if standardize == "none" or not (dataset.columns or (not dataset.scaled and _is_badly_scaled(y))):
        return _NONE
    offset = y.mean(0, dtype=float)
    scale = y.std(0, dtype=float)
    spread = np.ptp(y, axis=0) > 0  # because the computed deviation of equal numbers may be slightly above 0
    return Scaling("columns", offset, np.where(spread, scale, 1.0), ("deviation",) * y.shape[1])


def scaled_targets(
    dataset: Dataset, basis: Dataset, standardize: str = ""
) -> tuple[Scaling | None, np.ndarray, np.ndarray]:
    """Return the scaling of regression targets (`None` for classes), and the scaled training and test targets.

    Args:
      dataset: dataset with the targets.
      basis: dataset to which the scaling is fitted.
      standardize: as in `target_scaling`.
    """
    y_train, y_test = dataset.y_train, dataset.y_test
    if y_train.dtype.kind != "f":
        return None, y_train, y_test
    scaling = target_scaling(basis, standardize)
    y_train, y_test = (scaling.apply(y.reshape(len(y), -1)) for y in (y_train, y_test))
    return scaling, y_train, y_test


def reference_notes(scaling: Scaling, size: int) -> list[str]:
    """Return a warning if the input scale was estimated from too few reference examples; `size` is their number."""
    if scaling.how != "whole" or not 0 < size < _ENOUGH:
        return []
    examples = "examples" if size > 1 else "example"
    return [
        f"the scale of the inputs is uncertain, because it comes from {size} reference {examples}; use "
        f"--reference_size={_ENOUGH} or more, or --standardize=none"
    ]


def scale_notes(train: np.ndarray, test: np.ndarray) -> list[str]:
    """Return a warning if the training inputs and the test inputs seem to differ in scale.

    For example, pixels may range from 0 to 255 in one set and from 0 to 1 in the other.
    """
    axes = 0 if train.ndim == 2 else None  # a table has moments for each column
    rows = [of(x, axes, dtype=float) for x in (train, test) for of in (np.mean, np.std)]
    moments = np.vstack(rows)
    mean, deviation, center, spread = moments[:, (moments[1] > 0) & (moments[3] > 0)]
    if not len(mean):
        return []
    ratio = np.median(deviation / spread)
    shift = np.median(np.abs(mean - center) / np.minimum(deviation, spread))
    most = 10 if train.ndim == 2 else 2  # a column has far fewer numbers than all pixels
    if 1 / most < ratio < most and shift < most / 2:
        return []
    return [
        f"training inputs have mean {np.median(mean):.2g} and deviation {np.median(deviation):.2g}, but test inputs "
        f"have {np.median(center):.2g} and {np.median(spread):.2g}; if only one of them was scaled, scale both in the "
        "same way"
    ]


def by_column(x: np.ndarray) -> Scaling:
    """Make the scaling that standardizes each column of `x` `[M, P]` by its mean and its standard deviation.

    There are two exceptions. A binary column is mapped to 0 and 1. If more than 90 % of a column's entries have the
    same value, that value becomes 0 and the other values are scaled into [−1, 1], because division by the standard
    deviation would make rare values enormous. If that would make the typical ones vanish, they get a logarithm.
    """
    groups = map_in_parallel(partial(_scale_columns, x), range(0, x.shape[1], _COLUMNS), len(x))
    offset, scale, kinds = zip(*itertools.chain(*groups), strict=True)
    return Scaling("columns", np.array(offset, float), np.array(scale, float), kinds)


def _scale_columns(x: np.ndarray, start: int) -> list[tuple[float, float, str]]:
    """Return the offset, the scale and the kind of some adjacent columns."""
    columns = np.empty((min(_COLUMNS, x.shape[1] - start), len(x)))
    for row in range(0, len(x), _ROWS):
        columns[:, row : row + _ROWS] = x[row : row + _ROWS, start : start + _COLUMNS].T
    return [*map(_scale_column, columns)]


def _scale_column(column: np.ndarray) -> tuple[float, float, str]:
    low = column.min()
    high = column.max()
    if ((column == low) | (column == high)).all():
        return low, high - low or 1.0, "range"
    usual = np.partition(column, len(column) // 2)[len(column) // 2]  # a value in most rows is the median
    if (column == usual).mean() <= _RARE:
        return column.mean(), column.std(), "deviation"
    distances = np.abs(column[column != usual] - usual)
    if distances.max() > _HEAVY_TAIL * (typical := float(np.median(distances))):
        return usual, typical, "logarithm"
    return usual, distances.max(), "range"


def _by_channel(x: Any) -> Scaling:
    """Make the scaling that standardizes each entry of the last axis; a constant channel becomes 0."""
    axes = tuple(range(x.ndim - 1))
    count = math.prod(x.shape[:-1])
    mean = np.sum([block.sum(axes, dtype=float) for block in iterate_blocks(x)], 0) / count
    deviation = np.sqrt(np.sum([np.square(block - mean).sum(axes) for block in iterate_blocks(x)], 0) / count)
    return Scaling("channels", mean, np.where(deviation > 1e-9 * abs(mean), deviation, 1.0))


def _root_mean_square(x: np.ndarray) -> np.ndarray:
    """Compute the root mean square of each column, `[P]`, if `x` has rank 2, and of all numbers, `[1]`, otherwise."""
    axes = 0 if x.ndim == 2 else None
    total: Any = sum(np.square(block, dtype=float).sum(axes) for block in iterate_blocks(x))
    return np.sqrt(np.atleast_1d(total) / (len(x) if x.ndim == 2 else math.prod(x.shape)))


def is_sparse_badly_scaled(matrix: Any) -> bool:
    """Return whether `input_scaling` would standardize a SciPy matrix `[M, P]` by default."""
    return matrix.dtype.kind != "f" or _is_badly_scaled(np.sqrt(matrix.power(2).mean(0)).reshape(1, -1))


def _is_badly_scaled(x: np.ndarray) -> bool:
    """Return whether numbers are far from unit scale."""
    size = _root_mean_square(x)
    norm = (size**2).sum() if x.ndim == 2 else size[0] ** 2 * math.prod(x.shape[1:])
    return bool(size.max() > _LARGE or norm < _SMALL)
