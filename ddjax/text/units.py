"""Formatting of numbers, sizes and durations for display."""

import math
from collections.abc import Collection

_UNITS = {"TB": 1e12, "GB": 1e9, "MB": 1e6, "kB": 1e3, "bytes": 1.0}


def format_number(number: float) -> str:
    """Format a number with three significant figures."""
    return f"{float(f'{number:.3g}'):,.12g}"


def format_bytes(count: float, unit: str = "") -> str:
    """Format a number of bytes with three significant figures, in a decimal unit: TB, GB, MB, kB or bytes.

    Args:
      count: number of bytes.
      unit: the unit; by default, the unit that suits the number.
    """
    unit = unit or common_unit([count])
    figure = format_number(count / _UNITS[unit])
    return f"{figure} {'byte' if unit == 'bytes' and figure == '1' else unit}"


def common_unit(counts: Collection[float]) -> str:
    """Pick a unit in which the largest byte count is at least 1, and every nonzero count is at least 0.01."""
    most = float(f"{max(counts):.3g}")
    least = min(filter(None, counts), default=0)
    return next((unit for unit, scale in _UNITS.items() if most >= scale and least >= scale / 100), "bytes")


def format_duration(seconds: float) -> str:
    """Format a duration in seconds, minutes or hours, whichever fits."""
    if seconds < 90:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 5400 else f"{seconds / 3600:.1f} h"


def format_simulated_time(seconds: float) -> str:
    """Format a simulated time, from fractions of a second to months, with two significant figures."""
    unit, scale = next((pair for pair in (("h", 3600), ("min", 60)) if seconds >= pair[1]), ("s", 1))
    return f"{float(f'{seconds / scale:.2g}'):,g} {unit}"


def format_mean(mean: float, half: float = math.nan) -> str:
    """Format a mean to three significant figures, as in `0.912 ± 0.01`, or as an integer from 1000 on.

    `half` is half the width of the confidence interval, and is left out if it is NaN. A NaN mean gives a dash.
    """
    if math.isnan(mean):
        return "–"
    text = f"{mean:,.0f}" if abs(mean) >= 1000 else f"{mean:#.3g}".rstrip(".")
    if math.isnan(half):
        return text
    half = 0.0 if half < 1e-9 * abs(mean) else half  # rounding
    return f"{text} ± {half:,.0f}" if half >= 10 else f"{text} ± {half:.2g}"
