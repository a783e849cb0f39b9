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
    """Round the reference inputs to the nearest of `2 ** bits` evenly spaced levels, and count their bytes anew.

    Images share one range. Each column of a table, and each channel of signals, has its own.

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
    if problem.reference.dtype.kind in "biu":
        rounded = np.round(rounded)
    labels = problem.reference_labels
    label_bytes = 0 if labels is None else labels.nbytes // len(x)
    range_bytes = 2 * low.size * _count_bytes_per_number(dataset, problem)
    sent = math.ceil(record["known"] * x[0].size * bits / 8) + range_bytes + record["known"] * label_bytes
    record = record | {"bits": bits, "bytes_to_distribute": problem.network.devices * sent}
    return problem._replace(reference=jax.device_put(rounded.astype(problem.reference.dtype))), record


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
