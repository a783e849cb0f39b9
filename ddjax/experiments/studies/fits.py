"""Convergence rates, fitted to the measurements of a study."""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from ddjax.errors import InputError
from ddjax.experiments.studies.curves import Curve, group_differing_in, reached_solution
from ddjax.experiments.studies.settings import COSTS
from ddjax.theory import rates


def fit_slope(x: np.ndarray, values: np.ndarray, window: tuple[float, float], scale: str = "log-log") -> dict | None:
    """Fit the slope of `log(values)` against `log(x)`, or against `x` if `scale` is `semi-log`.

    Only points with `x` in `window` are used. The result is `None` if no fit is possible, for example because the
    values are not positive and finite.
    """
    try:
        return rates.fit_slope(x, values, window, scale)._asdict()
    except InputError:
        return None


def mask_rounding_noise(curve: Curve, name: str) -> np.ndarray:
    """Return a quantity's `[S, T]` values; if theory predicts linear convergence, rounding noise becomes NaN."""
    values = curve.values[name]
    if "predicted_rate" not in curve.facts:
        return values
    floor = 1e4 * float(np.finfo(curve.cells[0].settings.precision).eps)
    floor = floor if name == "distance_to_solution" else floor**2
    return np.where(values > floor * values.max(-1, keepdims=True), values, np.nan)


def fit_slopes(curve: Curve, window: tuple[int, int]) -> dict[str, Any]:
    """Fit the convergence rate of each quantity except `objective`, over the rounds `window[0]` to `window[1]`.

    The key `of_devices` holds the rates of the squared gradient norm for each seed and device.
    """
    late = math.sqrt(window[0] * window[1]), window[1]
    fits: dict[str, Any] = {}
    for name in curve.values:
        if name not in ("objective", *COSTS):
            values = mask_rounding_noise(curve, name)
            fits[name] = {scale: fit_slope(curve.rounds, values, window, scale) for scale in ("log-log", "semi-log")}
            fits[name]["log-log, late"] = fit_slope(curve.rounds, values, late)
    scale = curve.facts["theory"].get("gradient_norm_sq_mean", {}).get("scale", "log-log")
    device_slopes = [
        [fit_slope(curve.rounds, device[None], window, scale) for device in values.T]
        for values in curve.devices["gradient_norm_sq"]
    ]
    return fits | {"of_devices": [[device and device["value"] for device in seed] for seed in device_slopes]}


def fit_dependence(curves: Sequence[Curve]) -> list[dict[str, Any]]:
    """Fit how the quantities measured in the last round depend on the graph's spectral gap and on the device count.

    A log-log slope is fitted to each set of at least three configurations that differ only in the graph, or only in the
    number of devices. Configurations that converged to the exact solution, or have no known spectral gap, are left out.
    """
    names = ("gradient_norm_sq_mean", "consensus_error", "distance_to_solution")
    fits = []
    unsolved = [
        curve
        for curve in curves
        if curve.facts["spectral_gap"]
        and not reached_solution(curve.cells[0], curve.values["distance_to_solution"][:, -1])
    ]
    for flag, x in (("topology", "spectral gap"), ("devices", "devices")):
        for indices in group_differing_in([curve.cells[0] for curve in unsolved], flag):
            group = [unsolved[index] for index in indices]
            if flag == "devices":
                x_values = np.array([curve.cells[0].settings.devices for curve in group], float)
            else:
                x_values = np.array([np.mean(curve.facts["spectral_gap"]) for curve in group])
            if len(np.unique(x_values)) < 3:
                continue
            last = {name: np.array([curve.values[name][:, -1] for curve in group]).T for name in names}
            common = set.intersection(*(set(curve.label.split(", ")) for curve in group))
            fits.append({
                "x": x,
                "at": x_values.tolist(),
                "values": [curve.cells[0].values[flag] for curve in group],
                "label": ", ".join(part for part in group[0].label.split(", ") if part in common),
                "final": {name: values.tolist() for name, values in last.items()},
                "slopes": {name: fit_slope(x_values, values, (0, np.inf)) for name, values in last.items()},
            })  # fmt: skip
    return fits
