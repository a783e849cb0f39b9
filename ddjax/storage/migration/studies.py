"""Translation of the measurements that a run of a convergence study has stored."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

Quantities = dict[str, np.ndarray]


def upgrade_measurements(
    values: Mapping[str, np.ndarray], devices: Mapping[str, np.ndarray], costs: Iterable[str]
) -> tuple[Quantities, Quantities]:
    """Fill with NaN the disagreement, which 0.13 lacked, and round 0 and some `costs`, which ff833ea3 lacked.

    Args:
      values: name → `[T]`, with the entry `round`.
      devices: name → `[T, N]`.
      costs: names of the costs that a run stores today.
    """
    rounds = values["round"]
    unmeasured = int(rounds[0] != 0)

    def pad(array: np.ndarray) -> np.ndarray:
        return np.insert(array, [0] * unmeasured, np.nan, axis=0)

    missing = {name: np.full(len(rounds), np.nan) for name in (*costs, "disagreement") if name not in values}
    padded = {name: pad(column) for name, column in {**values, **missing}.items()}
    devices = {**devices, "disagreement": devices.get("disagreement", np.nan * devices["consensus_error"])}
    return padded, {name: pad(rows) for name, rows in devices.items()}


def upgrade_result(facts: Mapping[str, Any], is_tuned: bool) -> dict[str, Any]:
    """Return the `result` of a run's facts as it is stored today.

    Until ca758137, a step size was always tuned for rounds, and equal devices had a heterogeneity of rounding errors.
    """
    result = ({"tuned_for": "rounds"} if is_tuned else {}) | facts["result"]
    (resolution,) = facts.get("resolution") or [{}]
    if result.get("heterogeneity", np.inf) < resolution.get("gradient_norm_sq", 0.0):
        result["heterogeneity"] = 0.0
    return result


def stack_devices(seeds: Sequence[np.ndarray]) -> np.ndarray:
    """Stack the measurements `[T, N]` of some seeds; for `centralized`, ff833ea3 stored a single device."""
    return np.array(np.broadcast_arrays(*seeds))
