"""Processes that draw the figures of a report beside the main process; Matplotlib holds Python's lock."""

import contextlib
import multiprocessing
import multiprocessing.pool
import signal
import sys
import types
from collections.abc import Iterator, Sequence

from ddjax.reports.figures.line_figure import Drawing, Panel, draw_panel

_MOST_WORKERS = 8  # each takes about 300 MB


@contextlib.contextmanager
def start_workers(count: int) -> Iterator[multiprocessing.pool.Pool | None]:
    """Start processes, which import their libraries while the caller reads; yield `None` if there are none."""
    with _start_pool(min(count, _MOST_WORKERS)) or contextlib.nullcontext() as pool:
        yield pool


def _start_pool(count: int) -> multiprocessing.pool.Pool | None:
    if not count:
        return None
    # A worker would import the main script, and so run it again if it has no guard.
    script, sys.modules["__main__"] = sys.modules["__main__"], types.ModuleType("__main__")
    try:
        return multiprocessing.get_context("spawn").Pool(count, _ignore_interrupts)
    except OSError, ImportError:  # the machine has no semaphores, as with a read-only /dev/shm
        return None
    finally:
        sys.modules["__main__"] = script


def _ignore_interrupts() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)


def draw_panels(panels: Sequence[Panel], inches: float, pool: multiprocessing.pool.Pool | None) -> Iterator[Drawing]:
    """Let the `pool` begin with the last panel; the iterator draws each panel that is not ready, so it never waits."""
    places = reversed(range(len(panels)))
    jobs = {place: pool.apply_async(draw_panel, (panels[place], inches)) for place in places} if pool else {}

    def collect(place: int) -> Drawing:
        job = jobs.get(place)
        return job.get() if job and job.ready() and job.successful() else draw_panel(panels[place], inches)

    return map(collect, range(len(panels)))
