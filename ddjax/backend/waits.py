"""Labels that a progress display shows during slow operations, such as compilation."""

import contextlib
import gc
from collections.abc import Callable, Iterator
from contextvars import ContextVar

from ddjax.backend.muting import share_between_threads

Observer = Callable[[str], contextlib.AbstractContextManager]
_OBSERVER: ContextVar[Observer] = ContextVar("observer", default=contextlib.nullcontext)
_YOUNG_OBJECTS = 100_000  # allocations between two garbage collections; Python's default is 700 or 2,000


def observe_waits(observer: Observer) -> contextlib.AbstractContextManager[object]:
    """Register `observer` to be told about slow operations, such as compilation, inside this `with` block.

    Each `with waiting_for(activity)` block then runs inside the context manager `observer(activity)`.
    """
    return _OBSERVER.set(observer)


@contextlib.contextmanager
def waiting_for(activity: str) -> Iterator[None]:
    """Tell the progress display what this `with` block does, for example `compiling the rounds`.

    Inside the block, the garbage collector runs less often, because tracing creates millions of objects but few
    unreachable reference cycles.
    """
    with _collect_garbage_rarely(), _OBSERVER.get()(activity):
        yield


@share_between_threads
def _collect_garbage_rarely() -> Iterator[None]:
    young, *older = gc.get_threshold()
    gc.set_threshold(young and max(young, _YOUNG_OBJECTS), *older)
    yield
    gc.set_threshold(young, *older)
