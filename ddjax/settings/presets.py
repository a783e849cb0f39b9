"""Presets: values that ddjax supplies and a later release may change, from packaged flag files and `--recommended`."""

import contextlib
from contextvars import ContextVar
from typing import Any

_RECORD: ContextVar[dict[str, Any] | None] = ContextVar("presets", default=None)


def pin_presets(record: dict[str, Any] | None) -> contextlib.AbstractContextManager[object]:
    """Within this `with` block, use the presets in `record`, and add to it each further preset that is used."""
    return _RECORD.set(record)


def resolve_preset(name: str, current: Any) -> Any:
    """Return the pinned value of a preset, or else its `current` value, which must be valid in JSON."""
    record = _RECORD.get()
    return current if record is None else record.setdefault(name, current)
