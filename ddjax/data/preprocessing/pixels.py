"""Large sets of images, which stay bytes in memory, and are scaled one minibatch at a time."""

import math
from typing import Any

import numpy as np

from ddjax.backend.placement import Examples
from ddjax.data.preprocessing.scaling import Scaling
from ddjax.data.rows import LazyRows

# Values, which take 1 GB in float32. The scale is a constant of the programs, so a sweep then compiles for each seed.
_MANY = 2**28


def is_worth_keeping_bytes(x: Any, count: int, scaling: Scaling) -> bool:
    """Return whether `keep_bytes` applies to `count` of the examples `x`, and saves much memory."""
    return x.dtype == np.uint8 and not scaling.offset.ndim and count * math.prod(x.shape[1:]) > _MANY


def keep_bytes(x: Any, rows: np.ndarray, scaling: Scaling) -> Examples:
    """Return examples that behave like `scaling.apply(x, rows)`, and that are copied only when they are placed."""
    width = math.prod(x.shape[1:])
    flat = LazyRows(x, rows, lambda block, rows: block[rows].reshape(len(rows), width))
    return Examples(flat, x.shape[1:], levels=tuple(scaling.apply(np.arange(256))))
