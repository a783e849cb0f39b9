"""Statistics by which the runs of sweeps are compared."""

import math
from typing import Any

import numpy as np
import pandas as pd
from scipy import stats


def total_traffic_bytes(results: pd.DataFrame) -> pd.Series:
    """Return the total traffic for each row of `results`: the bytes sent by all devices and the server.

    The total includes the distribution of the reference sets, unless an earlier version of ddjax did not record it.
    """
    reference = pd.Series(results.get("bytes_reference", 0), results.index)
    return results["bytes_sent_total"].astype(float) + pd.to_numeric(reference).fillna(0)


def confidence_interval(values: np.ndarray) -> tuple[Any, Any]:
    """Return the mean of `[seeds, …]` values and the half-width of its 95 % t-interval (NaN below two seeds)."""
    count = len(values)
    if count < 2:
        return (values[0] if count else math.nan), np.full(values.shape[1:], math.nan)[()]
    spread = values.std(axis=0, ddof=1) / math.sqrt(count)
    return values.mean(axis=0), stats.t.ppf(0.975, count - 1) * spread
