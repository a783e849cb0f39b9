"""Phrases that the messages of all layers share."""


def format_count(count: int, noun: str) -> str:
    """Format a count with its noun, as in `1 run` and `2 runs`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def install_hint(extras: str) -> str:
    """Say how to install extras of ddjax, such as `hub,torch`; the command has a path, as ddjax is not on PyPI."""
    return f'run `pip install ".[{extras}]"` in your clone of ddjax'
