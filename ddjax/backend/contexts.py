"""Context variables that hold a value for the duration of a `with` block."""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar


@contextlib.contextmanager
def set_temporarily[T](variable: ContextVar[T], value: T) -> Iterator[None]:
    """Give a context variable this value inside the `with` block, and its previous value afterwards."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)
