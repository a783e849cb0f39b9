"""A child of `ddjax train`, which loads Matplotlib while the run compiles, and later forks a process per figure."""

import contextlib
import importlib
import io
import multiprocessing
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from multiprocessing.connection import Connection

from ddjax.backend import host, unstable
from ddjax.cli import signals

_TIMEOUT_SECONDS = 120


@contextlib.contextmanager
def start_drawing_process() -> Iterator[Callable[[Sequence[Callable[[], None]]], bool]]:
    """Yield a function that runs picklable drawing tasks in parallel; it can be called once.

    The function returns false if there is no such process, or if a task fails or warns. The caller must then run the
    tasks itself, so that each problem is reported once.
    """
    if not _should_fork():
        yield lambda tasks: False
        return
    parent_end, child_end = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(target=_serve, args=(child_end, parent_end))
    with child_end, contextlib.suppress(OSError):  # the system may limit memory or the number of processes
        process.start()
    try:
        yield partial(_submit_and_wait, parent_end)
    finally:
        parent_end.close()
        if process.is_alive():
            process.kill()
            process.join()


def _should_fork() -> bool:
    """Return whether to fork: only on Linux, with a second core, and before JAX has started its threads."""
    if sys.platform != "linux" or host.available_cores() == 1:
        return False
    if multiprocessing.current_process().daemon:  # a worker of a pool must not have children
        return False
    backends_are_initialized = unstable.backends_are_initialized.find()
    return backends_are_initialized is not None and not backends_are_initialized()


def _submit_and_wait(parent_end: Connection, tasks: Sequence[Callable[[], None]]) -> bool:
    try:
        parent_end.send(tasks)
        return parent_end.poll(_TIMEOUT_SECONDS) and parent_end.recv()
    except (OSError, EOFError):  # the child has ended
        return False


def _serve(child_end: Connection, parent_end: Connection) -> None:
    """Wait for tasks, fork a process for each, and answer whether all of them succeeded."""
    signals.ignore_signals()  # an interrupted run gets its figures, too
    parent_end.close()  # so that the wait ends if the run is killed
    sys.stderr = io.StringIO()  # only the run reports problems
    importlib.import_module("ddjax.experiments.figures.run_figures")
    context = multiprocessing.get_context("fork")
    processes = [context.Process(target=_run_task, args=(task,)) for task in child_end.recv()]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    child_end.send(all(process.exitcode == 0 for process in processes))


def _run_task(task: Callable[[], None]) -> None:
    """Run a task, and give this process the exit code 1 if the task warns."""
    with contextlib.redirect_stderr(io.StringIO()) as messages:
        task()
    if messages.getvalue():
        sys.exit(1)
