"""What the code that is being traced is for, so that it can choose an implementation that suits this purpose."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Literal

_PURPOSES: ContextVar[tuple[str, ...]] = ContextVar("purposes", default=())


@contextmanager
def tracing_for(purpose: Literal["evaluation", "differentiation"]) -> Iterator[None]:
    """Say what the code that is traced in this `with` block is for."""
    with _PURPOSES.set((*_PURPOSES.get(), purpose)):
        yield


def is_tracing_for(purpose: Literal["evaluation", "differentiation"]) -> bool:
    """Return whether an enclosing `tracing_for` has this purpose."""
    return purpose in _PURPOSES.get()
