"""A reference set that is sent with a few bits per number."""

import math

import jax
import numpy as np

from ddjax.data.dataset import INPUT_FIELDS, Dataset
from ddjax.data.metadata import ReferenceSet
from ddjax.errors import InputError
from ddjax.types import Problem


def round_reference(
    dataset: Dataset, problem: Problem, record: ReferenceSet, bits: int
) -> tuple[Problem, ReferenceSet]:
    """Round the reference inputs to the nearest of `2 ** bits` levels, and count their bytes anew.

    Images share evenly spaced levels. Each column of a table, and each channel of signals, has its own levels, which
    lie at the means of its quantiles, if that is more accurate and still saves traffic.

    Raises:
      InputError: the inputs are no measurements, have fewer bits already, or are not sent.
    """
    _check_roundable(dataset, problem, record, bits)
    x = np.asarray(problem.reference, float)
    has_range_per_column = x.ndim == 2 or "signals" in dataset.source
    axes = tuple(range(x.ndim - 1)) if has_range_per_column else None
    low = x.min(axes)
    step = np.ptp(x, axes) / (2**bits - 1)
    rounded = low + step * np.round((x - low) / np.where(step > 0, step, 1))
    number_bytes = _count_bytes_per_number(dataset, problem)
    num_levels = np.full(low.size, 2)  # two numbers describe evenly spaced levels
    saved_bits = record["known"] * (x[0].size // low.size) * (8 * number_bytes - bits)
    if has_range_per_column and 8 * number_bytes * 2**bits < saved_bits:
        for column in range(low.size):
            exact = x[..., column]
            levels, candidate = _round_to_quantiles(exact, bits)
            if np.square(candidate - exact).sum() < 0.99 * np.square(rounded[..., column] - exact).sum():
                rounded[..., column] = candidate
                num_levels[column] = len(levels)
    if problem.reference.dtype.kind in "biu":
        rounded = np.round(rounded)
    labels = problem.reference_labels
    label_bytes = 0 if labels is None else labels.nbytes // len(x)
    level_bytes = int(num_levels.sum()) * number_bytes
    sent = math.ceil(record["known"] * x[0].size * bits / 8) + level_bytes + record["known"] * label_bytes
    record = record | {"bits": bits, "bytes_to_distribute": problem.network.devices * sent}
    return problem._replace(reference=jax.device_put(rounded.astype(problem.reference.dtype))), record


def _round_to_quantiles(x: np.ndarray, bits: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the distinct means of `2 ** bits` equally large parts of the sorted numbers, and the nearest for each."""
    levels = np.unique([part.mean() for part in np.array_split(np.sort(x, None), min(2**bits, x.size))])
    return levels, levels[np.searchsorted((levels[1:] + levels[:-1]) / 2, x)]


def _count_bytes_per_number(dataset: Dataset, problem: Problem) -> int:
    return min(dataset.x_train.dtype.itemsize, problem.reference.dtype.itemsize)


def _check_roundable(dataset: Dataset, problem: Problem, record: ReferenceSet, bits: int) -> None:
    dtype = problem.reference.dtype
    are_pixels = dtype in (np.uint8, np.uint16) and problem.reference.ndim > 2
    if dataset.tokens:
        reason = "would turn token ids into other tokens"
    elif INPUT_FIELDS in dataset.source:
        reason = "needs inputs that are one array of numbers"
    elif dtype.kind in "iu" and not are_pixels:
        reason = "would garble integers that may be ids or categories (give measurements as floats)"
    elif not record["bytes_to_distribute"]:
        reason = f"has no effect, because the reference set {record['source']} costs no bytes"
    elif bits > (stored := 8 * _count_bytes_per_number(dataset, problem)):
        reason = f"would add traffic, because the inputs have only {stored} bits per number"
    else:
        return
    raise InputError(f"--reference_bits={bits} {reason}; leave this flag out")
