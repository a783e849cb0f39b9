"""Large sets of images, which stay bytes in memory, and are scaled one minibatch at a time.

They are multiplied by the reciprocal of their scale. A division would round like the host, but cancel the gain.
"""

import math
from typing import Any

import numpy as np

from ddjax.backend.placement import Examples
from ddjax.backend.plan import current_plan
from ddjax.data.preprocessing.scaling import Scaling
from ddjax.data.rows import LazyRows
from ddjax.types import working_dtype

_MANY = 2**28  # values, which take 1 GB in float32


def is_worth_keeping_bytes(x: Any, count: int, scaling: Scaling, *, trains: bool) -> bool:
    """Return whether `keep_bytes` applies to the examples `x`, and saves memory or time with `count` private ones."""
    least = current_plan().hardware.pixel_values if trains else _MANY
    return x.dtype == np.uint8 and not scaling.offset.ndim and count * math.prod(x.shape[1:]) > least


def keep_bytes(x: Any, rows: np.ndarray, scaling: Scaling) -> Examples:
    """Return examples that equal `scaling.apply(x, rows)` up to rounding, and are copied only when they are placed."""
    width = math.prod(x.shape[1:])
    flat = LazyRows(x, rows, lambda block, rows: block[rows].reshape(len(rows), width))
    dtype = working_dtype()
    return Examples(flat, x.shape[1:], scaling=(scaling.offset.astype(dtype), scaling.scale.astype(dtype)))
