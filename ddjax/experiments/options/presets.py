"""Presets: values that ddjax supplies and a later release may change, from packaged flag files and `--recommended`."""

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from functools import partial
from typing import Any

from ddjax.experiments.options.fields import GivenSettings

_RECORD: ContextVar[dict[str, Any] | None] = ContextVar("presets", default=None)


@contextlib.contextmanager
def pin_presets(record: dict[str, Any] | None) -> Iterator[None]:
    """Within this `with` block, take the presets that `record` has from there, and add the others to it."""
    token = _RECORD.set(record)
    try:
        yield
    finally:
        _RECORD.reset(token)


def read_with_presets(read: Callable[[], GivenSettings], presets: dict[str, Any]) -> GivenSettings:
    """Read settings with these `presets` pinned, and let the result know its presets and how to read itself again."""
    with pin_presets(record := dict(presets)):
        return read()._replace(presets=record, reread=partial(read_with_presets, read))


def resolve_preset(name: str, current: Any) -> Any:
    """Return the pinned value of a preset, or else its `current` value, which must be valid in JSON."""
    record = _RECORD.get()
    return current if record is None else record.setdefault(name, current)
