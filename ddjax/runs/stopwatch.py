"""Measures how much wall time a command spends on each of its activities, such as compiling and training."""

import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path


def process_age() -> float:
    """Return the seconds since this process started or, without /proc, the CPU time that the process has used."""
    try:
        started = int(Path("/proc/self/stat").read_text("utf-8").rpartition(")")[2].split()[19]) / os.sysconf(
            "SC_CLK_TCK"
        )
        return time.clock_gettime(time.CLOCK_BOOTTIME) - started
    except OSError, ValueError, IndexError, AttributeError:
        return time.process_time()


class Clock:
    """Stopwatch that attributes wall time to named phases, such as compiling and training; one is active at a time.

    Args:
      phases: names of the phases; the clock starts in the first phase.
      before: seconds already spent in the first phase.
      timer: function that returns the time in seconds, from a clock that never goes back.
    """

    def __init__(self, phases: Sequence[str], before: float = 0.0, timer: Callable[[], float] = time.monotonic):
        self._now = timer
        self._phase = phases[0]
        self._since = timer() - before
        self._seconds = dict.fromkeys(phases, 0.0)

    def enter(self, phase: str) -> None:
        """End the active phase and begin another, which may have been active before."""
        moment = self._now()
        self._seconds[self._phase] += moment - self._since
        self._since, self._phase = moment, phase

    def move(self, seconds: float, origin: str, target: str) -> None:
        """Reassign `seconds` of the measured time from the phase `origin` to the phase `target`.

        At most the time recorded for `origin` is moved, which excludes an interval that is still running.
        """
        seconds = min(seconds, self._seconds[origin])
        self._seconds[origin] -= seconds
        self._seconds[target] += seconds

    def seconds(self) -> dict[str, float]:
        """Return the seconds spent in each phase so far, and their sum as `total`."""
        self.enter(self._phase)
        parts = {phase: round(seconds, 3) for phase, seconds in self._seconds.items()}
        return parts | {"total": round(sum(parts.values()), 3)}
