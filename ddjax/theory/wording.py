"""Labels and formatted slopes that the tables and figures of a study share."""

import math
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

QUANTITIES = {
    "suboptimality": "suboptimality",
    "distance_to_optimum": "distance to the optimum",
    "gradient_norm_sq_mean": "squared gradient norm, mean over devices",
    "gradient_norm_sq_max": "squared gradient norm, largest over devices",
    "gradient_norm_sq_running": "squared gradient norm, averaged over rounds",
    "own_gradient_norm_sq_mean": "squared gradient norm at a device's own target or model",
    "consensus_error": "consensus error",
    "disagreement": "disagreement of the soft decisions",
    "distance_to_solution": "relative distance to the solution",
    "distance_to_centralized": "relative distance to the centralized solution",
}
AT_REST = 0.02  # a log-log slope of at most this size counts as 0
ABOUT_FITS = "Dotted lines are the fitted rates; any brackets hold the 95 % t-interval of a slope over seeds."


class Fit(NamedTuple):
    """A rate for a figure: its `slope` on a `scale`, within a `window` of rounds, and the `text` of the legend."""

    slope: float
    scale: str
    window: Sequence[float]
    text: str


def find_fit(facts: Mapping[str, Any], name: str) -> Fit | None:
    """Return the rate that a curve's entry of `summary.json` has for the quantity `name`, if there is one."""
    fits = facts["slopes"].get(name, {})
    scale = fits.get("scale", "log-log")
    if not (fit := fits.get(scale)):
        return None
    window = fits.get("window") or facts["window"]
    text = format_slope(facts, name).partition(" (")[0].replace(" as a power", "")
    if text == "at rest":
        return Fit(0.0, "log-log", (math.sqrt(math.prod(window)), window[1]), text)
    return Fit(fit["value"], scale, window, re.sub(r"(?<!e)-", "−", f"slope {text}"))


def group_by_x(dependence: Sequence[dict[str, Any]]) -> dict[str, list[dict[str, Any]]]:
    """Group the results of `fit_dependence` by their independent variable."""
    return {x: [group for group in dependence if group["x"] == x] for x in dict.fromkeys(g["x"] for g in dependence)}


def format_fit(fit: dict[str, Any], number_format: str = ".2f") -> str:
    """Format a fitted value and, if known, its confidence interval."""
    has_interval = fit["low"] is not None and math.isfinite(fit["low"])  # JSON has no NaN
    bounds = f" [{fit['low']:{number_format}}, {fit['high']:{number_format}}]" if has_interval else ""
    return f"{fit['value']:{number_format}}{bounds}"


def format_slope(facts: Mapping[str, Any], name: str) -> str:
    """Format the fitted convergence rate of the quantity `name`, followed by the theoretical rate if there is one."""
    law = facts["theory"].get(name)
    fits = facts["slopes"][name]
    scale = fits.get("scale", law["scale"] if law else "log-log")
    late = fits["log-log, late"]
    if not (fit := fits.get(scale)):
        return ""
    if not law and late and abs(late["value"]) < AT_REST:
        return "at rest"
    formats = {"semi-log": (".2e", "per round"), "log-log": (".2f", "as a power")}
    number_format, unit = formats[scale]
    text = f"{format_fit(fit, number_format)} {unit}"
    if not fits.get("clear", True):
        text += ", law unclear"
    if not law:
        return text
    law_format, law_unit = formats[law["scale"]]
    prediction = f"{law['value']:{law_format}}"
    if law["bound"]:
        prediction = f"at most {prediction}"
    if law["scale"] != scale:
        prediction += f" {law_unit}"
    return f"{text} (theory {prediction})"
