"""Failures that mean "later", and a queue that repeats transfers until they succeed or its patience ends."""

import collections
import errno
import math
import threading
import time
from collections.abc import Callable

from ddjax.backend.waits import waiting_for
from ddjax.errors import InputError

OUTAGE = 900.0  # seconds for which storage may stay away
FIRST_CONTACT = 60.0  # the same for storage that has not worked yet, whose URL or credentials may be wrong
AFTER_SIGNAL = 90.0  # seconds for the last transfers; the manual's recipes send their signal two minutes early
_PAUSES = (1.0, 2.0, 4.0, 8.0, 15.0)  # seconds between attempts; the last pause is repeated
_POLL = 0.5  # seconds between two looks for a signal
FULL_DISK = {errno.ENOSPC, errno.EDQUOT}
_DISK_FAILURES = {errno.EIO, errno.ESTALE, *FULL_DISK}


class TransientError(InputError):
    """Failure of storage or of a worker. It says nothing about a run, which the same command continues later."""


class OutageError(TransientError):
    """End of the wait for storage that has stayed away."""


class RemoteError(TransientError):
    """Failure of a request to a remote file system; its `__cause__` is the error of that file system."""

    @property
    def is_missing(self) -> bool:
        """Whether the file or the bucket does not exist."""
        return isinstance(self.__cause__, FileNotFoundError)

    @property
    def is_refusal(self) -> bool:
        """Whether the file system has answered, and will probably give the same answer again."""
        return isinstance(self.__cause__, PermissionError | FileExistsError | FileNotFoundError)


def is_transient(error: BaseException | None) -> bool:
    """Return whether an error, or one that has led to it, is a failure of storage or of a worker."""
    while error is not None:
        if isinstance(error, RemoteError) and error.is_missing:
            return False
        if isinstance(error, TransientError) or (isinstance(error, OSError) and error.errno in _DISK_FAILURES):
            return True
        error = error.__cause__ or error.__context__
    return False


class _CancelledError(Exception):
    """End of a transfer for which nobody waits any longer."""


class TransferQueue:
    """Transfers that a background thread executes in order; after a `RemoteError`, it repeats one on a timer.

    A transfer is a function that must do no harm if it is repeated. One thread calls the methods, except for
    `note_progress`, and only that thread calls `warn` and `interrupted`.

    Args:
      warn: function that is told the error with which an outage has begun.

    Attributes:
      interrupted: function that says whether a signal has arrived; set it while signals raise no exception.
      is_connected: whether the storage is known to work. Until then, the queue gives up sooner, and does not warn.
    """

    def __init__(self, warn: Callable[[RemoteError], None] = lambda error: None):
        self._warn = warn
        self.interrupted: Callable[[], bool] = lambda: False
        self.is_connected = False
        self._changed = threading.Condition()
        self._transfers: collections.deque[Callable[[], None]] = collections.deque()
        self._active: Callable[[], None] | None = None
        self._is_working = False
        self._failures: list[tuple[float, RemoteError]] = []  # since the last progress, with their times
        self._has_warned = False
        self._final: RemoteError | None = None  # with which the queue has given up
        self._fatal: Exception | None = None  # an error that no repetition cures
        self._deadline = math.inf

    def __len__(self) -> int:
        return len(self._transfers)

    @property
    def is_failing(self) -> bool:
        """Whether the last attempt has failed."""
        return bool(self._failures)

    @property
    def is_hurried(self) -> bool:
        """Whether a signal has been noticed."""
        return self._deadline < math.inf

    def submit(self, transfer: Callable[[], None]) -> None:
        """Add a transfer, and return at once."""
        with self._changed:
            self._transfers.append(transfer)
            if not self._is_working:
                self._is_working = True
                threading.Thread(target=self._work, daemon=True).start()

    def run(self, transfer: Callable[[], None], activity: str, patient: bool = True) -> bool:
        """Submit a transfer and `wait`; the transfer is cancelled if the wait ends before it."""
        self.submit(transfer)
        try:
            return self.wait(activity, patient)
        finally:
            with self._changed:
                if transfer in self._transfers:
                    self._transfers.remove(transfer)

    def cancel(self) -> None:
        """Drop all transfers; the active one ends after its current files."""
        with self._changed:
            self._transfers.clear()
            self._changed.notify_all()

    def note_progress(self) -> None:
        """Note that the active transfer has completed a file, which ends an outage."""
        with self._changed:
            if self._active not in self._transfers:
                raise _CancelledError
            self._failures = []

    def hurry(self) -> None:
        """Note that a signal has arrived, so that all waits end within `AFTER_SIGNAL` seconds."""
        self._deadline = min(self._deadline, time.monotonic() + AFTER_SIGNAL)

    def has_given_up(self) -> bool:
        """Return whether the storage has stayed away for too long; warn if an outage has begun."""
        failures = self._failures
        if failures and not self._final:
            began, _ = failures[0]
            _, error = failures[-1]
            patience = OUTAGE if self.is_connected else FIRST_CONTACT
            if time.monotonic() - began >= patience or (error.is_refusal and not self.is_connected):
                self._final = error
            if self.is_connected and not self._has_warned:
                self._has_warned = True
                self._warn(error)
        return self._final is not None

    def wait(self, activity: str, patient: bool = True) -> bool:
        """Wait until all transfers are done, and return whether they are.

        Args:
          activity: text for the progress display.
          patient: whether to wait during an outage. If not, return at the first failure; the attempts go on.

        Raises:
          RemoteError: the wait is patient, and the storage has stayed away for too long, or the time after a signal is
            over.
        """
        with waiting_for(activity):
            while self._transfers and not self.has_given_up() and time.monotonic() < self._deadline:
                if self.is_failing and not patient:
                    return False
                with self._changed:
                    if self._transfers:
                        self._changed.wait(_POLL)
                if self._transfers and self.interrupted():
                    self.hurry()
        fatal, self._fatal = self._fatal, None
        if fatal:
            raise fatal
        if patient and self._final:
            raise self._final
        if patient and self._transfers:
            raise RemoteError(f"the transfers did not end within {AFTER_SIGNAL:g} s of the signal")
        return not self._transfers

    def _work(self) -> None:
        while transfer := self._begin_attempt():
            try:
                transfer()
            except RemoteError as error:
                self._pause(error)
                continue
            except _CancelledError:
                continue
            except Exception as error:
                self._fatal = error
            with self._changed:
                self._failures = []
                if transfer in self._transfers:
                    self._transfers.remove(transfer)
                self._changed.notify_all()

    def _begin_attempt(self) -> Callable[[], None] | None:
        with self._changed:
            self._active = self._transfers[0] if self._transfers else None
            if self._active is None:
                self._is_working, self._has_warned, self._failures = False, False, []
            return self._active

    def _pause(self, error: RemoteError) -> None:
        with self._changed:
            self._failures = [*self._failures, (time.monotonic(), error)]
            self._changed.notify_all()
            seconds = _PAUSES[min(len(self._failures), len(_PAUSES)) - 1]
            self._changed.wait_for(lambda: not self._transfers, seconds)
