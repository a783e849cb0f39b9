"""Decoding of many files, or of the columns of a table, on all cores."""

import collections
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from ddjax.backend import host
from ddjax.backend.thread_pools import ReusedPool

_CHUNK = 16  # files per task
_LONG = 8000  # rows; with fewer, threads mostly wait for Python


def map_in_parallel[T](function: Callable[[Any], T], parts: Sequence[Any], rows: int) -> list[T]:
    """Apply a function to each column or block of a table with this number of rows."""
    if rows < _LONG:
        return [*map(function, parts)]
    with ReusedPool(host.available_cores(), "tables") as pool:
        return [*pool.map(function, parts)]


def map_files[T](decode: Callable[[Any], T], files: Any, activity: str, threads: int = 0) -> Generator[T]:
    """Yield `decode(file)` for each file, in order; by default, there is a thread for each core."""
    from ddjax.backend.bars import Bar

    threads = threads or host.available_cores()
    results = map(decode, files) if threads == 1 else _map_in_threads(decode, files, threads)
    yield from Bar(results, activity, len(files), leave=False, unit=" files", disable=None, delay=1)


def _map_in_threads[T](decode: Callable[[Any], T], files: Any, threads: int) -> Iterator[T]:
    """Submit only a few tasks ahead, so that an error or an interruption need not wait for all files."""

    def decode_chunk(start: int) -> list[T]:
        return [decode(file) for file in files[start : start + _CHUNK]]

    pending: collections.deque[Future] = collections.deque()
    with ThreadPoolExecutor(threads) as pool:
        for start in range(0, len(files), _CHUNK):
            pending.append(pool.submit(decode_chunk, start))
            if len(pending) > 2 * threads:
                yield from pending.popleft().result()
        for task in pending:
            yield from task.result()
