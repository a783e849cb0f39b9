"""Suppression of one thread's output, while the other threads of a sweep keep theirs.

Python has one `sys.stdout` for all threads. If two threads each swap and restore it, the later one restores the
stand-in of the earlier one, which then stays for good.
"""

import contextlib
import logging
import sys
import threading
import warnings
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

Change = Callable[[], contextlib.AbstractContextManager[None]]
_MUTED: ContextVar[frozenset[str]] = ContextVar("muted", default=frozenset())


def share_between_threads(change: Callable[[], Iterator[None]]) -> Change:
    """Make a context manager from a generator that changes the whole process and then undoes the change.

    If `with` blocks overlap, the first to begin makes the change, and the last to end undoes it.
    """
    lock = threading.RLock()
    undo = contextlib.ExitStack()
    users = 0

    @contextlib.contextmanager
    def shared() -> Iterator[None]:
        nonlocal users
        with lock:
            if not users:
                undo.enter_context(contextlib.contextmanager(change)())
            users += 1
        try:
            yield
        finally:
            with lock:
                users -= 1
                if not users:
                    undo.close()

    return shared


class _Filtered:
    """Stand-in for `sys.stdout`, `sys.stderr` or `sys.breakpointhook`, which ignores the threads that mute it."""

    def __init__(self, name: str):
        self._name = name
        self.original = getattr(sys, name)

    def write(self, text: str) -> int:
        return len(text) if self._name in _MUTED.get() else self.original.write(text)

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        return None if self._name in _MUTED.get() else self.original(*arguments, **options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.original, name)


def _make_filter(name: str) -> Change:
    def install() -> Iterator[None]:
        stand_in = _Filtered(name)
        if stand_in.original is not None:  # a program without a console has no streams
            setattr(sys, name, stand_in)
        yield
        if getattr(sys, name) is stand_in:
            setattr(sys, name, stand_in.original)

    return share_between_threads(install)


def _disable_logging() -> Iterator[None]:
    level = logging.root.manager.disable
    logging.disable()
    yield
    logging.disable(level)


class _InMutedThread(type):
    """Type of a category of warnings to which every warning of a muted thread belongs."""

    def __subclasscheck__(cls, subclass: type) -> bool:
        return subclass is cls or "warnings" in _MUTED.get()


def _filter_warnings() -> contextlib.AbstractContextManager[None]:
    warnings.simplefilter("ignore", _MUTED_WARNING)  # it can stay, because it matches nothing in other threads
    return contextlib.nullcontext()


_MUTED_WARNING: Any = _InMutedThread("_MUTED_WARNING", (Warning,), {})
_CHANNELS = {name: _make_filter(name) for name in ("stdout", "stderr", "breakpointhook")}
_CHANNELS |= {"logging": share_between_threads(_disable_logging), "warnings": _filter_warnings}


@contextlib.contextmanager
def mute(*channels: str) -> Iterator[None]:
    """Suppress this thread's `stdout`, `stderr`, `warnings` or `breakpointhook`, or the `logging` of all threads."""
    token = _MUTED.set(_MUTED.get().union(channels))
    with contextlib.ExitStack() as stack:
        stack.callback(_MUTED.reset, token)
        for channel in channels:
            stack.enter_context(_CHANNELS[channel]())
        yield
