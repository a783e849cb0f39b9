"""The order of the names that become devices, such as the owners of examples and the nodes of a graph."""

import math
import re
from collections.abc import Collection
from typing import Any


def sort_names[T](names: Collection[T]) -> list[T]:
    """Sort names by the numbers in them, and otherwise as texts; names that are no texts keep Python's order.

    Examples:
      >>> from ddjax.text.ordering import sort_names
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
