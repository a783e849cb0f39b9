"""A second process for `ddjax train`, which loads Matplotlib while the run compiles, and later draws its figures."""

import contextlib
import importlib
import multiprocessing
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from multiprocessing.connection import Connection

from ddjax.backend import host, unstable
from ddjax.cli import signals

_PATIENCE = 120  # seconds to wait for the figures


@contextlib.contextmanager
def start_drawing_process() -> Iterator[Callable[[Sequence[Callable[[], None]]], bool]]:
    """Yield a function that calls picklable drawing functions in parallel, and says whether all of them succeeded."""
    if not _can_fork():
        yield lambda tasks: False
        return
    here, there = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(target=_serve, args=(there, here))
    with there, contextlib.suppress(OSError):  # the system may limit memory or the number of processes
        process.start()
    try:
        yield partial(_submit, here)
    finally:
        here.close()
        if process.is_alive():
            process.kill()
            process.join()


def _can_fork() -> bool:
    """Say whether a fork is safe, which it is not on macOS or beside JAX's threads, and would have a core."""
    is_jax_running = unstable.backends_are_initialized.find()
    if sys.platform != "linux" or is_jax_running is None or multiprocessing.current_process().daemon:
        return False
    return host.available_cores() > 1 and not is_jax_running()


def _submit(connection: Connection, tasks: Sequence[Callable[[], None]]) -> bool:
    try:
        connection.send(tasks)
        return connection.poll(_PATIENCE) and connection.recv()
    except (OSError, EOFError):  # the process has ended
        return False


def _serve(connection: Connection, parents_end: Connection) -> None:
    """Wait for drawing functions, and fork a process for each."""
    signals.ignore_signals()  # an interrupted run gets its figures, too
    parents_end.close()  # so that the wait ends if the run is killed
    with contextlib.suppress(Exception):  # the run then draws by itself, and reports the error
        importlib.import_module("ddjax.experiments.figures.run_figures")
        context = multiprocessing.get_context("fork")
        processes = [context.Process(target=_exit_on_error, args=(task,)) for task in connection.recv()]
        for process in processes:
            process.start()
        for process in processes:
            process.join()
        connection.send(all(process.exitcode == 0 for process in processes))


def _exit_on_error(task: Callable[[], None]) -> None:
    """Call a function, and end the process without a traceback if it fails."""
    try:
        task()
    except Exception:
        sys.exit(1)
