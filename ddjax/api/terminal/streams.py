"""Protection of a command against failed writes to stdout and stderr.

A stream may be closed, go to a full disk or a broken pipe, or accept only ASCII.
"""

import contextlib
import errno
import os
import sys
from collections.abc import Iterator
from typing import Any


def write_encodable(stream: Any, text: str) -> None:
    """Write to a stream; letters that its encoding lacks are escaped as in Python."""
    encoding = getattr(stream, "encoding", None) or "utf-8"
    stream.write(text.encode(encoding, "backslashreplace").decode(encoding))


class _Stream:
    """Text stream that drops everything written to it after a write has failed.

    Args:
      stream: the stream.
      name: name of the stream in the warning about a failed write; empty for no warning.
    """

    def __init__(self, stream: Any, name: str = ""):
        self._stream, self._name = stream, name
        self._lost = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        """Write `text`, or discard it if this or an earlier write fails."""
        if self._lost:
            return len(text)
        try:
            write_encodable(self._stream, text)
        except (OSError, ValueError) as error:  # ValueError: the stream was closed meanwhile
            self._lose(error)
        return len(text)

    def flush(self) -> None:
        """Flush the stream, unless an earlier write has failed."""
        if self._lost:
            return
        try:
            self._stream.flush()
        except (OSError, ValueError) as error:
            self._lose(error)

    def _lose(self, error: Exception) -> None:
        self._lost = True
        with contextlib.suppress(OSError, ValueError, AttributeError):
            # The null device takes the buffer, and everything that is written until the process ends.
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, self._stream.fileno())
            os.close(nowhere)
            self._stream.flush()
        if self._name and isinstance(error, OSError) and error.errno != errno.EPIPE:
            print(f"{self._name} cannot be written to ({error.strerror}); continuing without it", file=sys.stderr)


@contextlib.contextmanager
def tolerate_output_errors(script: str) -> Iterator[None]:
    """Keep a command running when writing to its stdout or stderr fails.

    Args:
      script: name of the command, for the warning that is printed if stdout fails, as on a full disk.
    """
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:  # closed; the next file to be opened must not take its place
            setattr(sys, name, open(os.devnull, "w", encoding="utf-8"))  # noqa: SIM115
    originals = sys.stdout, sys.stderr
    sys.stdout = _Stream(sys.stdout, f"{script}: stdout")
    sys.stderr = _Stream(sys.stderr)
    try:
        yield
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        sys.stdout, sys.stderr = originals
