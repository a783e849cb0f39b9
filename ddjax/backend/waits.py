"""Steps that may take long, such as a compilation, named for whoever displays progress."""

import contextlib
import gc
from collections.abc import Callable, Iterator
from contextvars import ContextVar

Observer = Callable[[str], contextlib.AbstractContextManager]
_OBSERVER: ContextVar[Observer] = ContextVar("observer", default=contextlib.nullcontext)
_YOUNG_OBJECTS = 100_000  # allocations between two garbage collections; Python's default is 700 or 2,000


@contextlib.contextmanager
def observe_waits(observer: Observer) -> Iterator[None]:
    """Enter the context `observer(activity)` for each `waiting_for(activity)` within a block."""
    token = _OBSERVER.set(observer)
    try:
        yield
    finally:
        _OBSERVER.reset(token)


@contextlib.contextmanager
def waiting_for(activity: str) -> Iterator[None]:
    """Name what a block does, as in `compiling the rounds`.

    Garbage is collected less often meanwhile, because tracing makes millions of objects, and little garbage in cycles.
    """
    young, *older = gc.get_threshold()
    gc.set_threshold(young and max(young, _YOUNG_OBJECTS), *older)
    try:
        with _OBSERVER.get()(activity):
            yield
    finally:
        gc.set_threshold(young, *older)
