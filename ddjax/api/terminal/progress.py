"""Live progress of one run, on stderr."""

import contextlib
import importlib.util
import math
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, TextIO

import jax

from ddjax.backend.bars import Bar
from ddjax.backend.waits import observe_waits
from ddjax.experiments.runner import Callback, RunState
from ddjax.simulation import Evaluation, Progress
from ddjax.simulation.summaries import summarize_evaluation
from ddjax.text import format_duration

_SAY_EVERY = 7.0  # seconds between two lines if stderr is not a terminal
_SHORT_WAIT = 2.0  # seconds of a wait that is not shown
_WARM_UP = 0.5  # seconds of training that do not count for the rate


def open_progress_bar(hidden: bool = False, **options: Any) -> Any:
    """Open a tqdm bar with the given `options`; the bar is shown only in a terminal or a notebook."""
    in_notebook = "ipykernel" in sys.modules and hasattr(sys.modules["IPython"].get_ipython(), "kernel")
    kind: Any = Bar
    if in_notebook and importlib.util.find_spec("ipywidgets"):
        kind = importlib.import_module("tqdm.notebook").tqdm
    watched = in_notebook or (options.get("file") or sys.stderr).isatty()
    return kind(disable=hidden or not watched, dynamic_ncols=True, **options)


class Pace:
    """Speed of a run so far, in rounds per second, and the time left at this speed.

    One-time costs must not be extrapolated to the remaining rounds. The rate therefore ignores the first scans
    (compiled loops over rounds), which allocate memory and contain few rounds. Likewise, the mean time per evaluation
    ignores the slowest evaluation so far.

    Args:
      rounds: number of rounds of the whole run.
      timer: function that returns the time in seconds, from a clock that never goes back.
      eval_every: number of rounds between two evaluations; 0 if only the last round is evaluated.
    """

    def __init__(self, rounds: int, timer: Callable[[], float] = time.monotonic, eval_every: int = 0):
        self._rounds = rounds
        self._now = timer
        self._every = eval_every or max(rounds, 1)
        self._first: Progress | None = None  # after compilation
        self._warm: Progress | None = None  # after the warm-up
        self._latest = Progress(0, 0.0, 0.0)
        self._moment = 0.0
        self._evaluations, self._seconds_evaluate, self._slowest = 0, 0.0, 0.0

    def follow(self, progress: Progress) -> None:
        """Record the progress at the end of a scan, which is a compiled loop over rounds."""
        moment = self._now()
        before = self._latest
        if not self._first:
            self._first = progress
            self._add_evaluation(progress.seconds_evaluate)
        elif before.round % self._every == 0 and before is not self._first:
            self._add_evaluation(moment - self._moment - (progress.seconds_train - before.seconds_train))
        if not self._warm and progress.seconds_train - self._first.seconds_train >= _WARM_UP:
            self._warm = progress
        self._latest, self._moment = progress, moment

    def _add_evaluation(self, seconds: float) -> None:
        self._evaluations += 1
        self._seconds_evaluate += seconds
        self._slowest = max(self._slowest, seconds)

    def rate(self) -> float:
        """Compute the training speed in rounds per second; 0 until there is a measurement.

        The first scans (compiled loops over rounds) are a warm-up, and are not measured.
        """
        warm = self._warm or self._latest
        seconds = self._latest.seconds_train - warm.seconds_train
        return (self._latest.round - warm.round) / seconds if seconds > 0 else 0.0

    def seconds_left(self) -> float | None:
        """Estimate the seconds left for training, evaluating and saving; `None` while the rate is unknown."""
        if not (rate := self.rate()):
            return None
        evaluation = self._seconds_evaluate
        if self._evaluations > 1:
            evaluation = (evaluation - self._slowest) / (self._evaluations - 1)
        evaluations = math.ceil(self._rounds / self._every) - (self._latest.round - 1) // self._every
        return (self._rounds - self._latest.round) / rate + evaluations * evaluation


class WaitDisplay:
    """Display that names a slow operation, such as compilation, on stderr, with the time that it has taken so far.

    Pass an instance to `observe_waits`. A terminal shows one line that disappears after the wait. Without a terminal, a
    line is printed after every seven seconds of silence.

    Attributes:
      said: time (`time.monotonic`) at which the latest line was printed on stderr.
    """

    def __init__(self) -> None:
        self.said = time.monotonic()
        self._waits: list[tuple[str, float]] = []  # activities with their beginnings; the innermost is the last

    @contextlib.contextmanager
    def __call__(self, activity: str) -> Iterator[None]:
        """Show the label `activity` while the `with` block runs."""
        with contextlib.ExitStack() as stack:
            self._waits.append((activity, time.monotonic()))
            stack.callback(self._waits.pop)
            if len(self._waits) == 1:
                ended = threading.Event()
                thread = threading.Thread(target=self._show, args=(ended, sys.stderr), daemon=True)
                thread.start()
                stack.callback(thread.join)
                stack.callback(ended.set)
            yield

    def _show(self, ended: threading.Event, stream: TextIO) -> None:
        # `process_index` alone would start a backend, also in a process that only waits for others.
        if ended.wait(_SHORT_WAIT) or (jax.distributed.is_initialized() and jax.process_index() > 0):
            return
        with open_progress_bar(file=stream, bar_format="{desc}", leave=False) as line:
            while True:
                activity, since = self._waits[-1]
                text = f"{activity}: {format_duration(time.monotonic() - since)} so far"
                if not line.disable:
                    line.set_description_str(text)
                elif time.monotonic() - self.said > _SAY_EVERY:
                    self.said = time.monotonic()
                    print(text, file=stream, flush=True)
                if ended.wait(_SHORT_WAIT / 2):
                    return


class Display:
    """Live progress on stderr: one line that is redrawn in a terminal, otherwise a new line every few seconds.

    Args:
      rounds: number of rounds of the whole run.
      start: number of rounds that are already done.
      eval_every: number of rounds between two evaluations; 0 if only the last round is evaluated.

    Attributes:
      waits: display that names slow operations, such as compilation, between progress updates.
    """

    def __init__(self, rounds: int, start: int, eval_every: int = 0):
        self._bar = open_progress_bar(
            hidden=jax.process_index() > 0,  # processes may share a terminal
            total=rounds,
            initial=start,
            bar_format="round {n_fmt}/{total_fmt} |{bar}| {elapsed}{postfix}",
        )
        self._rounds = rounds
        self._round = start
        self._pace = Pace(rounds, eval_every=eval_every)
        self._scores = ""
        self._evaluated = start
        self.waits = WaitDisplay()
        self._said = time.monotonic()
        self._has_printed = False

    def _describe(self) -> str:
        age = "" if self._evaluated == self._round else f" (last evaluated in round {self._evaluated:,})"
        parts = [self._scores + age]
        if (seconds := self._pace.seconds_left()) is not None:
            parts.append(f"{self._pace.rate():.3g} rounds/s")
            if self._round < self._rounds:
                parts.append(f"about {format_duration(seconds)} left")
        return ", ".join(parts if self._scores else parts[1:])

    def progress(self, progress: Progress) -> None:
        """Show the progress at the end of a scan, which is a compiled loop over rounds."""
        self._pace.follow(progress)
        advanced = progress.round > self._round
        self._round = progress.round
        self._bar.set_postfix_str(self._describe(), refresh=False)
        self._bar.update(progress.round - self._bar.n)
        if self._bar.disable and jax.process_index() == 0 and advanced and time.monotonic() - self._said > _SAY_EVERY:
            self._print_line()

    def _print_line(self) -> None:
        self._said = self.waits.said = time.monotonic()
        self._has_printed = True
        print(f"round {self._round:,}/{self._rounds:,}: {self._describe()}", file=sys.stderr)

    def evaluation(self, latest: Evaluation) -> None:
        """Show the scores of the latest evaluation."""
        self._scores = summarize_evaluation(latest)
        self._evaluated = latest.round
        self._bar.set_postfix_str(self._describe())
        if self._has_printed and latest.round == self._rounds:  # otherwise, a log would end with an earlier score
            self._print_line()

    def close(self) -> None:
        """Close the display, and leave its last state on the screen."""
        self._bar.close()


class ProgressBar(Callback):
    """Callback that shows the progress of a run on a `Display`."""

    def __init__(self) -> None:
        self._opened = contextlib.ExitStack()

    def on_start(self, run: RunState) -> None:
        """Open the display."""
        settings = run.experiment.record
        self._display = Display(settings.rounds, run.progress.round, settings.eval_every)
        self._opened.callback(self._display.close)
        self._opened.enter_context(observe_waits(self._display.waits))

    def on_progress(self, run: RunState) -> None:
        """Show the round and the time left."""
        self._display.progress(run.progress)

    def on_evaluation(self, run: RunState) -> None:
        """Show the scores."""
        self._display.evaluation(run.evaluation)

    def on_end(self, run: RunState) -> None:
        """Close the display before the results are printed."""
        self.close()

    def close(self) -> None:
        """Close the display."""
        self._opened.close()
