"""Handling of the signals SIGINT, SIGTERM, SIGHUP, SIGUSR1 and SIGUSR2, which ask a command to end.

They come from Ctrl-C, the end of a batch job, the preemption of a spot instance, or a closed terminal. Slurm can be
told to send SIGUSR1 some time before a job ends, and submitit asks it for SIGUSR2.
"""

import contextlib
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from ddjax.backend.retries import AFTER_SIGNAL, is_transient

_NAMES = ("SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2")
_NUMBERS = [getattr(signal, name) for name in _NAMES if hasattr(signal, name)]
_LIMIT = AFTER_SIGNAL + 20  # seconds after a scheduler's signal at which a command ends, whatever it is waiting for
_ECHO = 0.5  # seconds within which a second signal is ignored, because shells and schedulers send some signals twice
_PATIENCE = 3.0  # seconds after a signal that the main thread may spend in a long call, such as a compilation


class Interrupted(KeyboardInterrupt):
    """Interruption by a signal that asks the command to end.

    Attributes:
      number: number of the signal.
      hint: last text that was passed to `set_interrupt_message`; if it is empty, the command prints its default hint.
    """

    def __init__(self, number: int):
        super().__init__()
        self.number, self.hint = number, _state.hint

    def __reduce__(self) -> tuple:
        return type(self), (self.number,), vars(self)


class _State:
    """State that the signal handlers share with the running command.

    Attributes:
      number: number of the signal that arrived; 0 for none.
      polls: whether the command calls `pending_signal` itself, so that a signal raises no exception.
      hint: text to print after an interruption; it says what was saved and how to continue.
    """

    number = 0
    polls = False
    hint = ""


_state = _State()


def pending_signal() -> int:
    """Return the number of the signal that asks the command to end; 0 for none.

    After the first call, signals no longer raise `Interrupted`: the command is expected to keep polling this function.
    """
    _state.polls = True
    return _state.number


@contextlib.contextmanager
def defer_signals() -> Iterator[Callable[[], bool]]:
    """Yield a function that says whether a signal has arrived; `Interrupted` is raised only after the `with` block.

    It also replaces a failure of storage that follows the signal, because a job is requeued by its exit code.
    """
    polls, _state.polls = _state.polls, True
    try:
        yield lambda: bool(_state.number)
    except Exception as error:
        if not (_state.number and is_transient(error)):
            raise
    finally:
        _state.polls = polls
    if _state.number:
        raise Interrupted(_state.number)


def set_interrupt_message(text: str) -> None:
    """Set the hint to print if a signal ends the command; the hint says what was saved and how to continue."""
    _state.hint = text


def describe_signal(number: int) -> str:
    """Return a text such as `interrupted (SIGTERM)` for the signal `number`."""
    return f"interrupted ({signal.Signals(number).name})"


@contextlib.contextmanager
def handle_signals(script: str, ends: bool, second_raises: bool = False) -> Iterator[None]:
    """Let a signal end a command cleanly.

    By default, the signal raises `Interrupted`. If the command polls `pending_signal`, that function returns the number
    of the signal instead.

    Ignored signals stay ignored, as under nohup. Outside the main thread, this function changes nothing.

    Args:
      script: name of the command, for use in error messages.
      ends: whether the process ends after the command. If so, a second signal ends the process immediately. The first
        signal also ends the process, after a few seconds, if the command does not poll and the main thread is stuck in
        a long call. Except after Ctrl-C, the process ends within two minutes in any case.
      second_raises: whether a second signal raises `Interrupted` even if the caller polls.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    _state.number, _state.polls, _state.hint = 0, False, ""
    event = threading.Event()
    # A handler that was not set from Python is None.
    former_handlers = {
        number: old for number in _NUMBERS if (old := signal.getsignal(number)) not in (signal.SIG_IGN, None)
    }

    def handle(number: int, frame: object) -> None:
        again = _state.number
        _state.number = _state.number or number
        event.set()
        if (again and second_raises) or not (_state.polls or (again and ends)):
            raise Interrupted(number)

    with _watch_signals(script, event, former_handlers) if ends else contextlib.nullcontext():
        try:
            for number in former_handlers:
                signal.signal(number, handle)
            yield
        finally:
            _state.number = 0
            for number, old in former_handlers.items():
                # Python's own handler of SIGINT would show a traceback while the process ends.
                signal.signal(number, signal.SIG_DFL if ends and number == signal.SIGINT else old)


@contextlib.contextmanager
def _watch_signals(script: str, event: threading.Event, handlers: Mapping[int, Any]) -> Iterator[None]:
    """Run a thread that notices a signal immediately, and ends the process if the main thread does not react."""
    inbox, outbox = socket.socketpair()
    outbox.setblocking(False)

    def heard() -> int:
        while number := next(iter(inbox.recv(1)), 0):
            if number in handlers:
                return number
        return 0

    def watch() -> None:
        number = heard()
        start = time.monotonic()
        if number and (event.wait(_PATIENCE) or _state.polls):
            if number != signal.SIGINT:
                inbox.settimeout(_LIMIT)
            with contextlib.suppress(TimeoutError):
                while (number := heard()) and time.monotonic() - start < _ECHO:
                    pass
        if number:
            line = (
                f"{script}: {describe_signal(number)}; ended immediately; {_state.hint or 'what was written is kept'}\n"
            )
            with contextlib.suppress(OSError):
                if os.isatty(2):  # a progress bar may be on the current line
                    line = "\n" + line
                os.write(2, line.encode())
            os._exit(128 + number)

    def detach_child() -> None:  # otherwise, a signal to a worker of the user's pool would end the command
        signal.set_wakeup_fd(-1)
        for number, handler in handlers.items():
            signal.signal(number, handler)

    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=detach_child)
    former = signal.set_wakeup_fd(outbox.fileno(), warn_on_full_buffer=False)
    watcher = threading.Thread(target=watch, daemon=True)
    watcher.start()
    try:
        yield
    finally:
        signal.set_wakeup_fd(former)
        outbox.shutdown(socket.SHUT_WR)  # unlike `close`, this ends the copies that forked children hold, too
        watcher.join()
        outbox.close()
        inbox.close()
