"""Fallback to plain JAX if an optimization fails that reaches below JAX's stable interface."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax

from ddjax.errors import warn_user

_reported: set[str] = set()


def report_fallback(optimization: str, error: Exception) -> None:
    """Warn that a run continues without an optimization, once per process."""
    if optimization not in _reported:
        _reported.add(optimization)
        reason = f"{type(error).__name__}: {error}".splitlines()[0][:200]
        warn_user(
            f"{optimization} failed with JAX {jax.__version__} ({reason}); ddjax continues in plain JAX, which may be "
            "slower"
        )


def passes_probe(optimization: str, probe: Callable[[], Any]) -> bool:
    """Try an optimization on a small input, and report a fallback if `probe` raises an exception."""
    with ThreadPoolExecutor(1) as thread:  # which shares neither the caller's trace nor its mesh
        error = thread.submit(probe).exception()
    if isinstance(error, Exception):
        report_fallback(optimization, error)
    return error is None
