"""Interfaces through which a sweep reports its notes and its progress."""

import contextlib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from ddjax.errors import warn_user
from ddjax.sweeps.batches import RunBatch
from ddjax.sweeps.plan import SweepRun
from ddjax.sweeps.schedule import BatchQueue
from ddjax.text import format_count

if TYPE_CHECKING:
    import pandas as pd


class SweepDisplay:
    """Display of the runs of a sweep as they progress; this base class shows nothing."""

    def expect_program(self, program: BatchQueue) -> None:
        """Note that the batches of a program are waiting."""

    def begin_batch(self, batch: RunBatch) -> None:
        """Show that a batch begins."""

    def resume_batch(self, batch: RunBatch, number: int) -> None:
        """Show that a batch continues from its checkpoint of round `number`."""

    def follow_batch(self, batch: RunBatch, number: int, compiling: float) -> None:
        """Show that a batch has finished round `number`, after `compiling` seconds of compilation."""

    def end_batch(self, batch: RunBatch, ran: bool) -> None:
        """Note that a batch has ended; `ran` says whether it reached its last round."""

    def end(self, cell: SweepRun, result: str, ran: bool) -> None:
        """Show the result of a run in a few words; `ran` says whether it reached its last round."""


class Reporter:
    """Receiver of a sweep's notes and progress; this base class only issues Python warnings.

    Attributes:
      command: how the sweep was started, for `sweep.json`.
      own_process: whether the process belongs to a ddjax command, so that the sweep may set its precision.
      began: time (`time.monotonic`) since which the sweep's seconds are not yet in a `timings.csv`, if it is known.
    """

    command = "ddjax.sweep"
    own_process = False
    began: float | None = None

    def say(self, text: str) -> None:
        """Show a note on what the sweep will run or what it has found."""

    def warn(self, text: str) -> None:
        """Report something that went wrong, although the sweep continues."""
        warn_user(text)

    def defer_interrupts(self) -> contextlib.AbstractContextManager[Callable[[], bool]]:
        """Yield a function that says whether a signal has arrived; the signal's exception follows the `with` block."""
        return contextlib.nullcontext(lambda: False)

    def display(
        self, total: int, done: int, works: Mapping[str, float], stage: str
    ) -> contextlib.AbstractContextManager[SweepDisplay]:
        """Open a progress display for `total` runs, of which `done` are already finished.

        `works` maps the name of each remaining batch to its estimated duration in seconds.
        """
        return contextlib.nullcontext(SweepDisplay())

    def conclude(self, path: Path | str, finished: int, total: int, failures: pd.DataFrame) -> None:
        """Report that `finished` of `total` runs are stored in `path`.

        `failures` has a row for each run of this process that diverged or failed.
        """
        for status, reasons in failures.groupby("status")["reason"]:
            self.warn(f"{len(reasons)} of {format_count(total, 'run')} {status}; the first because {reasons.iloc[0]}")

    def show_results(self, folder: Path) -> None:
        """Show the main table of the sweep in the local `folder`, once all runs have ended; a selection has its own."""


SILENT = Reporter()
