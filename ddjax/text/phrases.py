"""Phrases that all subpackages use in errors and console output."""

from collections.abc import Sequence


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
