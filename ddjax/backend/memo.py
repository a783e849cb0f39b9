"""Results that the runs of a sweep share, such as a loaded dataset; outside a sweep, nothing is kept."""

import contextlib
import dataclasses
import gc
import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable
from contextvars import ContextVar
from typing import Any

import jax
import numpy as np

_ENTRIES = 256  # results that are kept at most, because they also hold objects whose size is unknown


class ObjectKey:
    """Part of a key that matches only the same object, which it keeps alive."""

    def __init__(self, value: Any):
        self.value = value

    def __hash__(self) -> int:
        return id(self.value)

    def __eq__(self, key: object) -> bool:
        return isinstance(key, ObjectKey) and key.value is self.value


class Memo:
    """Thread-safe cache that forgets the least recently used results once their arrays exceed `limit` bytes."""

    def __init__(self, limit: float):
        self._limit = limit
        self._bytes = 0
        self._lock = threading.Lock()
        self._entries: OrderedDict[Hashable, tuple[Any, int]] = OrderedDict()
        self._constants: dict[str, int] = {}

    def __contains__(self, key: Hashable) -> bool:
        return key in self._entries

    def recall[T](self, key: Hashable, compute: Callable[[], T]) -> T:
        """Return the result that is stored under `key`, or else compute and store it."""
        with self._lock:
            if key in self._entries:
                self._entries.move_to_end(key)
                return self._entries[key][0]
        value = compute()
        held = [part.value for part in jax.tree.leaves(key) if isinstance(part, ObjectKey)]
        arrays = {id(leaf): leaf for leaf in jax.tree.leaves((value, held)) if isinstance(leaf, np.ndarray | jax.Array)}
        size = sum(array.nbytes for array in arrays.values())
        with self._lock:
            if key in self._entries:  # another thread was faster
                return self._entries[key][0]
            if size <= self._limit:
                self._entries[key] = (value, size)
                self._bytes = self._bytes + size
            while self._bytes > self._limit or len(self._entries) > _ENTRIES:
                self._bytes -= self._entries.popitem(last=False)[1][1]
        return value

    def count_constants(self, name: str, size: int) -> None:
        """Take note of `size` bytes that results may hold inside models or programs, where no pytree shows them."""
        with self._lock:
            self._constants[name] = size

    def trim(self) -> None:
        """Forget all results if constants have piled up beyond the limit; it is unknown which results hold them."""
        with self._lock:
            if len(self._constants) < 2 or sum(self._constants.values()) <= self._limit:
                return
            self._constants = dict([self._constants.popitem()])  # the newest are still in use
        self.clear()

    def clear(self) -> None:
        """Forget all results, and free their memory."""
        with self._lock:
            self._entries.clear()
            self._bytes = 0
        if self._constants:
            gc.collect()  # models and programs have reference cycles


@dataclasses.dataclass
class _Handover:
    """Results that were computed ahead of their use; each is kept only until it is used."""

    results: dict[Hashable, Any] = dataclasses.field(default_factory=dict)
    is_ahead: bool = False

    def recall[T](self, key: Hashable, compute: Callable[[], T]) -> T:
        value = self.results.pop(key) if key in self.results else compute()
        if self.is_ahead:
            self.results[key] = value
        return value


_MEMO: ContextVar[Memo | None] = ContextVar("memo", default=None)
_HANDOVER: ContextVar[_Handover | None] = ContextVar("handover", default=None)


def share_results(memo: Memo) -> contextlib.AbstractContextManager[object]:
    """Let `compute_once` use `memo` in this thread, inside the `with` block."""
    return _MEMO.set(memo)


def is_sharing() -> bool:
    """Return whether `compute_once` keeps results."""
    return _MEMO.get() is not None


def is_computed(key: Hashable) -> bool:
    """Return whether `compute_once` has a result for `key`."""
    return (key, jax.enable_x64.value) in (_MEMO.get() or ())


def count_constants(name: str, size: int) -> None:
    """Call `Memo.count_constants`, if results are kept."""
    if memo := _MEMO.get():
        memo.count_constants(name, size)


def compute_once[T](key: Hashable, compute: Callable[[], T]) -> T:
    """Return `compute()`, which the caller must not modify; `key` must hold everything on which it depends."""
    memo = _MEMO.get() or _HANDOVER.get()
    return memo.recall((key, jax.enable_x64.value), compute) if memo else compute()


def hand_over_results() -> contextlib.AbstractContextManager[object]:
    """Let `compute_ahead` keep results for a single run, inside the `with` block."""
    return _HANDOVER.set(_Handover())


def compute_ahead[T](key: Hashable, compute: Callable[[], T]) -> T:
    """Do what `compute_once` does, and keep what `compute` loads until the run needs it, or `end_handover`."""
    handover = _HANDOVER.get() or _Handover()
    handover.is_ahead = True
    try:
        return compute_once(key, compute)
    finally:
        handover.is_ahead = False


def end_handover() -> None:
    """Forget the results of `compute_ahead` that have not been used."""
    if handover := _HANDOVER.get():
        handover.results.clear()
