"""Phrases that all subpackages use in errors and console output."""


def format_count(count: int, noun: str) -> str:
    """Format a count with its noun, as in `1 run` and `2 runs`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def install_hint(extras: str) -> str:
    """Return a hint that tells the user how to install optional dependencies (`extras`, such as `hub,torch`).

    The suggested `pip` command installs from the user's clone, because ddjax is not on PyPI.
    """
    return f'run `pip install ".[{extras}]"` in your clone of ddjax'
