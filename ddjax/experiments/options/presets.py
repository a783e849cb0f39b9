"""Presets: values that ddjax supplies and a later release may change, from packaged flag files and `--recommended`."""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

_RECORD: ContextVar[dict[str, Any] | None] = ContextVar("presets", default=None)


@contextlib.contextmanager
def pin_presets(record: dict[str, Any] | None) -> Iterator[None]:
    """Within this `with` block, take the presets that `record` has from there, and add the others to it."""
    token = _RECORD.set(record)
    try:
        yield
    finally:
        _RECORD.reset(token)


def resolve_preset(name: str, current: Any) -> Any:
    """Return the pinned value of a preset, or else its `current` value, which must be valid in JSON."""
    record = _RECORD.get()
    return current if record is None else record.setdefault(name, current)
