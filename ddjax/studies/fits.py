"""Convergence rates, fitted to the measurements of a study."""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from ddjax.errors import InputError
from ddjax.studies.curves import Curve, reached_solution
from ddjax.studies.measure import fit_window
from ddjax.studies.objectives import relative_resolution
from ddjax.studies.runs import CONDITIONS, RunTable, Series
from ddjax.studies.settings import COSTS
from ddjax.theory import rates

FINAL_VALUES = ("gradient_norm_sq_mean", "consensus_error", "distance_to_solution", "suboptimality")


def fit_slope(x: np.ndarray, values: np.ndarray, window: tuple[float, float], scale: str = "log-log") -> dict | None:
    """Fit the slope of `log(values)` against `log(x)`, or against `x` if `scale` is `semi-log`.

    Only points with `x` in `window` are used. The result is `None` if no fit is possible, for example because the
    values are not positive and finite.
    """
    try:
        return rates.fit_slope(x, values, window, scale)._asdict()
    except InputError:
        return None


def find_resolution(curve: Curve, name: str) -> float:
    """Return the level below which rounding decides the values of a quantity."""
    relative = relative_resolution(curve.cells[0].settings.precision) ** (1 if name.startswith("distance") else 2)
    levels = [
        run.get("gradient_norm_sq" if "gradient" in name else name, 0.0) for run in curve.facts.get("resolution", ())
    ]
    # Soft decisions and relative distances are of the order of 1.
    is_unit = name in ("distance_to_solution", "distance_to_centralized", "disagreement") or (
        name == "consensus_error" and not any(levels)
    )
    return max([relative * max(is_unit, float(np.nan_to_num(curve.values[name][:, :2], posinf=0).max())), *levels])


def mask_rounding_noise(curve: Curve, name: str) -> np.ndarray:
    """Return a quantity's `[S, T]` values, with NaN in place of those that rounding decides."""
    return np.where(curve.values[name] > find_resolution(curve, name), curve.values[name], np.nan)


def fit_slopes(curve: Curve, window: tuple[int, int]) -> dict[str, Any]:
    """Fit the convergence rate of each error, over the rounds `window[0]` to `window[1]`.

    If an error reaches the level of rounding, the default window moves to the rounds before. The key `scale` says
    whether a rate per round (`semi-log`) or a power law (`log-log`) describes an error. The key `of_devices` holds the
    rates of the squared gradient norm for each seed and device.
    """
    fits: dict[str, Any] = {}
    for name in [name for name in curve.values if name not in ("objective", *COSTS)]:
        values = mask_rounding_noise(curve, name)
        bounds = window
        resolved = curve.rounds[np.isfinite(values).all(0)]
        if len(resolved) and window == fit_window(curve.rounds, ""):
            bounds = fit_window(resolved, "")
        fits[name] = {scale: fit_slope(curve.rounds, values, bounds, scale) for scale in ("log-log", "semi-log")}
        fits[name]["log-log, late"] = fit_slope(curve.rounds, values, (math.sqrt(bounds[0] * bounds[1]), bounds[1]))
        law = curve.facts["theory"].get(name)
        is_predicted = law and not law["bound"]  # a bound does not exclude linear convergence
        scale, is_clear = (law["scale"], True) if is_predicted else _choose_scale(curve.rounds, values, bounds)
        fits[name] |= {"window": bounds, "scale": scale, "clear": is_clear}
    mean = fits["gradient_norm_sq_mean"]
    norms = curve.devices["gradient_norm_sq"]
    norms = np.where(norms > find_resolution(curve, "gradient_norm_sq_mean"), norms, np.nan)
    device_slopes = [
        [fit_slope(curve.rounds, device[None], mean["window"], mean["scale"]) for device in values.T]
        for values in norms
    ]
    return fits | {"of_devices": [[device and device["value"] for device in seed] for seed in device_slopes]}


def suits_linear_axis(curves: Sequence[Curve], name: str) -> bool:
    """Return whether a quantity converges linearly in some curve, over a visible part of the longest curve."""
    longest = linear = 0
    for curve in curves:
        values = mask_rounding_noise(curve, name)
        if (resolved := np.isfinite(values).all(0)).any():
            window = fit_window(curve.rounds[resolved], "")
            falls = (values[:, resolved][:, -1] < 1e-2 * values[:, resolved].max(1)).all()
            is_linear = falls and _choose_scale(curve.rounds, values, window)[0] == "semi-log"
            longest = max(longest, window[1])
            if is_linear:
                linear = max(linear, window[1])
    return bool(5 * linear > longest)


def _choose_scale(rounds: np.ndarray, values: np.ndarray, window: tuple[int, int]) -> tuple[str, bool]:
    """Return the scale on which the geometric mean of `values` `[S, T]` is straighter, and whether that is clear."""
    usable = np.isfinite(values).all(0) & (rounds >= window[0]) & (rounds <= window[1])
    if usable.sum() < 3:
        return "", False
    x = rounds[usable]
    y = np.log(values[:, usable]).mean(0)
    linear, power = (np.polyfit(along, y, 1, full=True)[1].sum() for along in (x, np.log(x)))
    return "semi-log" if linear < power else "log-log", bool(9 * min(linear, power) < max(linear, power))


def fit_power_law(series: Series, values: np.ndarray) -> dict | None:
    """Fit `value ∝ x^p` to a value of each run, `[runs]`; the result is `None` if anything else varies with `x`.

    The fit covers the values of `x`, from `first` to `last`, at which all seeds have a positive value.
    """
    x = series.x[usable := (values[series.rows] > 0).all(0)]
    if series.confounders or len(x) < 2 or x[-1] < 1.001 * x[0]:
        return None
    fit = fit_slope(x, values[series.rows][:, usable], (0, math.inf))
    return fit and fit | {"first": float(x[0]), "last": float(x[-1])}


def list_final_values(curves: Sequence[Curve], name: str) -> np.ndarray:
    """Return the last value of a quantity in each run; it is NaN if the run has reached its solution or rounding."""
    values = []
    for curve in curves:
        is_solved = reached_solution(curve.cells[0], curve.values["distance_to_solution"][:, -1])
        last = mask_rounding_noise(curve, name)[:, -1]
        values.append(np.where(is_solved, np.nan, last))
    return np.concatenate(values)


def fit_dependence(curves: Sequence[Curve]) -> list[dict[str, Any]]:
    """Apply `fit_power_law` to the final values, against at least three spectral gaps or numbers of devices."""
    if not curves:
        return []
    table = RunTable(curves)
    final = {name: list_final_values(curves, name) for name in FINAL_VALUES}
    fits: list[dict[str, Any]] = [
        {
            "x": CONDITIONS[condition][0],
            "at": series.x.tolist(),
            "values": table.runs[table.find_settings(condition)[0]][series.rows[0]].tolist(),
            "label": series.label,
            "final": {name: values[series.rows].tolist() for name, values in final.items()},
            "slopes": {name: fit_power_law(series, values) for name, values in final.items()},
        }
        for condition in ("spectral_gap", "devices")
        for series in table.list_series(condition)
    ]
    return [fit for fit in fits if len(fit["at"]) > 2 and any(fit["slopes"].values())]
