"""Phrases, numbers with units, and the order of names in what ddjax writes."""

import math
import re
from collections.abc import Collection, Sequence
from typing import Any

_UNITS = {"TB": 1e12, "GB": 1e9, "MB": 1e6, "kB": 1e3, "bytes": 1.0}


def format_count(count: int, noun: str) -> str:
    """Format a count with its noun, as in `1 run` and `2 runs`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def join_with_and(names: Sequence[str]) -> str:
    """Join names as in a sentence: `a, b and c`."""
    return " and ".join(filter(None, [", ".join(names[:-1]), *names[-1:]]))


def install_hint(extras: str) -> str:
    """Return a hint that tells the user how to install optional dependencies (`extras`, such as `hub,torch`).

    The suggested `pip` command installs from the user's clone, because ddjax is not on PyPI.
    """
    return f'run `pip install ".[{extras}]"` in your clone of ddjax'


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


def sort_names[T](names: Collection[T]) -> list[T]:
    """Sort names by the numbers in them, and otherwise as texts; names that are no texts keep Python's order.

    Examples:
      >>> from ddjax.text import sort_names
      >>> sort_names(["client_10", "client_2", "archive"]), sort_names(["0.5", "-1", "0.25"])
      (['archive', 'client_2', 'client_10'], ['-1', '0.25', '0.5'])
    """
    numbers = {name: _parse_number(name) for name in names}
    distinct = {number for number in numbers.values() if math.isfinite(number)}
    if len(distinct) == len(numbers):
        return sorted(names, key=numbers.__getitem__)
    return sorted(names, key=lambda name: (_make_key(name), name))


def differ_only_in_numbers(names: Collection[str]) -> bool:
    """Return whether names such as `client_1` and `client_2` are equal apart from their numbers."""
    return len({re.sub("[0-9]+", "0", name) for name in names}) == 1


def _parse_number(name: Any) -> float:
    """Return the number that a text spells, or else NaN; Python would also read `1_2` as a number."""
    try:
        return float(name) if isinstance(name, str) and "_" not in name else math.nan
    except ValueError:
        return math.nan


def _make_key(name: Any) -> Any:
    if isinstance(name, tuple):
        return tuple(map(_make_key, name))
    if isinstance(name, str):
        return re.sub("[0-9]+", _prefix_length, name)
    return name


def _prefix_length(match: re.Match[str]) -> str:
    digits = match[0].lstrip("0")
    return f"{len(digits):09}{digits}"
