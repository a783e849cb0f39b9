"""Live progress of a sweep or a convergence study, on stderr."""

import dataclasses
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence

from ddjax.api.terminal.progress import open_progress_bar
from ddjax.sweeps.batches import RunBatch
from ddjax.sweeps.plan import SweepRun
from ddjax.sweeps.reporter import SweepDisplay
from ddjax.sweeps.schedule import BatchQueue, replay_schedule
from ddjax.text import format_count, format_duration

_DRAW_EVERY = 1.0  # seconds between two refreshes of the progress bar in a terminal
_MOST_SHOWN = 4  # active batches in a line; a large node has one for each core
_SHORTEST_SAMPLE = 1.0  # seconds of rounds from which a speed follows; the first rounds are slow
_SAY_EVERY = 6.0  # seconds between two lines if stderr is not a terminal and no run ends


@dataclasses.dataclass
class _Run:
    """Progress of a run that has begun but not yet ended.

    `begun` is its start time, and `share` is the fraction of its rounds that are done. `first` is `(time, share)` at
    its first progress report. `compiling` is the part of its time that later runs will not need.
    """

    begun: float
    first: tuple[float, float] | None = None
    share: float = 0.0
    compiling: float = 0.0

    def seconds_left(self, moment: float) -> float | None:
        """Compute the seconds until the run ends, at its speed so far; `None` while that speed is unknown."""
        if not self.first or self.share <= self.first[1] or moment - self.first[0] < _SHORTEST_SAMPLE:
            return None
        return (moment - self.first[0]) * (1 - self.share) / (self.share - self.first[1])


@dataclasses.dataclass(eq=False)
class _Program:
    """Progress of the runs that share a compiled program.

    `waiting` maps the runs that have not begun to their estimated work. `work` is that of the runs that have ended,
    which took `seconds`. `compiling` is the estimated time of the compilation, and `compilations` are the measured
    times. Each run occupies `accelerators` accelerators.
    """

    waiting: dict[str, float]
    compiling: float = 0.0
    algorithm: str = ""
    accelerators: int = 1
    takes_turns: bool = False
    work: float = 0.0
    seconds: float = 0.0
    compilations: list[float] = dataclasses.field(default_factory=list)


class Pace:
    """Estimate of the time until all runs of a sweep have ended, from the remaining work and the speed so far.

    The speed of a program is taken from its own runs, or else from those of its algorithm, or else from all runs.
    Compilation is extrapolated separately, because it does not grow with the work. The remaining runs are assumed to
    start in the order of the sweep's scheduler.

    Args:
      works: estimated amount of work of each run, in any unit, by the name of the run.
    """

    def __init__(self, works: Mapping[str, float]):
        self._works = works
        self._programs = [_Program(dict(works))]
        self._program_of = dict.fromkeys(works, self._programs[0])
        self._running: dict[str, _Run] = {}
        self._lanes = 1  # accelerators that were busy when the last run began

    def group(
        self, names: Sequence[str], compiling: float, algorithm: str, accelerators: int = 1, takes_turns: bool = False
    ) -> None:
        """Record that these runs share a program, with the estimated time `compiling` of its compilation."""
        waiting = {name: self._programs[0].waiting.pop(name) for name in names}
        program = _Program(waiting, compiling, algorithm, accelerators, takes_turns)
        self._programs.append(program)
        self._program_of |= dict.fromkeys(names, program)

    def begin(self, name: str, moment: float) -> None:
        """Record that a run begins at `moment`, in seconds."""
        self._program_of[name].waiting.pop(name, None)  # a run whose worker died begins again
        self._running[name] = _Run(moment)
        self._lanes = sum(self._program_of[active].accelerators for active in self._running)

    def follow(self, name: str, share: float, moment: float, compiling: float = 0.0) -> None:
        """Record that the fraction `share` of a run's rounds is done, after `compiling` seconds of compilation."""
        run = self._running[name]
        compilations = self._program_of[name].compilations
        if compiling and not run.first and len(compilations) < self._lanes:
            compilations.append(compiling)
            run.compiling = compiling
        if share < run.share:  # a search repeats its rounds, so they do not tell when it will end
            run.first = moment, 1.0
        run.first = run.first or (moment, share)
        run.share = share

    def end(self, name: str, moment: float, ran: bool) -> None:
        """Record that a run has ended; its duration enters the speed estimate only if the run completed (`ran`)."""
        run = self._running.pop(name)
        program = self._program_of[name]
        if ran:
            program.work += self._works[name]
            program.seconds += moment - run.begun - run.compiling

    def seconds_left(self, moment: float) -> float | None:
        """Estimate the seconds from `moment` until the last run ends; `None` while the speed is unknown."""
        ahead = {name: run.seconds_left(moment) for name, run in self._running.items()}
        samples = [(program, program.work, program.seconds) for program in self._programs]
        for name, run in self._running.items():
            if (remaining := ahead[name]) is not None and not self._program_of[name].work:
                samples.append(
                    (self._program_of[name], self._works[name], moment + remaining - run.begun - run.compiling)
                )
        work = defaultdict[object, float](float)
        seconds = defaultdict[object, float](float)
        for program, amount, duration in samples:
            for key in (program, program.algorithm, None):
                work[key] += amount
                seconds[key] += duration
        if not work[None]:
            return None
        compiled = [program for program in self._programs if program.compilations and program.compiling]
        slowness = sum(p.compilations[0] for p in compiled) / sum(p.compiling for p in compiled) if compiled else 1.0

        def predict(program: _Program, amount: float) -> float:
            return next(amount * seconds[key] / work[key] for key in (program, program.algorithm, None) if work[key])

        def queue_waiting(program: _Program) -> BatchQueue:
            mean_work = sum(program.waiting.values()) / max(len(program.waiting), 1)
            is_compiled = program.compilations or program.work
            compiling = 0.0 if is_compiled else slowness * program.compiling
            accelerators = min(program.accelerators, self._lanes)
            seconds = predict(program, mean_work)
            return BatchQueue(program.waiting, 0, seconds, compiling, accelerators, program.takes_turns)

        queues = {program: queue_waiting(program) for program in self._programs}
        active = []
        for name, remaining in ahead.items():
            program = self._program_of[name]
            if remaining is None:
                duration = queues[program].compiling + predict(program, self._works[name])
                remaining = max(self._running[name].begun + duration - moment, 0.0)
            active.append((remaining, queues[program]))
        return replay_schedule([*queues.values()], self._lanes, active)


class Display(SweepDisplay):
    """Live progress of a sweep on stderr.

    In a terminal, one line is redrawn. Otherwise, a line is printed whenever a run ends, and at least every 10 s. As a
    context manager, the display calls `tick` every second, even while runs compile or report no rounds.

    Args:
      total: number of runs of the sweep, or of this process's share of a sweep that is split with `--shard`.
      done: number of these runs that had already finished before this command started.
      works: name → estimated work of each remaining run, in any unit.
      stage: text appended to the estimate "about … left", if these runs are only one stage of the sweep.
      timer: function that returns the time in seconds, from a monotonic clock.
    """

    def __init__(
        self,
        total: int,
        done: int,
        works: Mapping[str, float],
        stage: str = "",
        timer: Callable[[], float] = time.monotonic,
    ):
        self._lock = threading.Lock()
        self._now = timer
        self._start = timer()
        self._total = total
        self._done = done
        self._pace = Pace(works)
        self._stage = stage
        self._running: dict[str, str] = {}  # name → what the run is doing
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._tick_until_closed, daemon=True)
        self._bar = open_progress_bar(total=1.0, bar_format="{desc} |{bar}| {elapsed}{postfix}", desc=self._count())
        self._said, self._lines = self._start, self._bar.disable

    def __enter__(self) -> Display:
        self._said -= _SAY_EVERY  # the wait before this display may have been silent, too
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        """Leave the last state on the screen."""
        self._closed.set()
        self._thread.join()
        self._bar.close()

    def _tick_until_closed(self) -> None:
        while not self._closed.wait(_DRAW_EVERY):
            self.tick()

    def tick(self) -> None:
        """Redraw the progress line in a terminal; elsewhere, print it if nothing was printed for some seconds."""
        with self._lock:
            self._draw()
            if self._now() - self._said > _SAY_EVERY:
                self._say(self._doing())

    def expect_program(self, program: BatchQueue) -> None:
        """Note that the batches of a program are waiting."""
        with self._lock:
            names = [batch.name for batch in program.cells]
            algorithm = program.cells[0].runs[0].settings.algorithm
            self._pace.group(names, program.compiling, algorithm, program.accelerators, program.takes_turns)

    def begin_batch(self, batch: RunBatch) -> None:
        """Show that a batch begins."""
        with self._lock:
            self._pace.begin(batch.name, self._now())
            self._running[batch.name] = f"{batch.label}: starting"
            self._draw()

    def resume_batch(self, batch: RunBatch, number: int) -> None:
        """Show that a batch continues from its checkpoint of round `number`."""
        with self._lock:
            self._say(f"{batch.label}: resumed at round {number:,}")

    def follow_batch(self, batch: RunBatch, number: int, compiling: float) -> None:
        """Show that a batch has finished round `number`, after `compiling` seconds of compilation."""
        with self._lock:
            rounds = batch.runs[0].settings.rounds
            self._pace.follow(batch.name, number / max(rounds, 1), self._now(), compiling)
            self._running[batch.name] = f"{batch.label}: round {number:,}/{rounds:,}"

    def end_batch(self, batch: RunBatch, ran: bool) -> None:
        """Note that a batch has ended; its duration enters the estimate if it reached its last round (`ran`)."""
        with self._lock:
            del self._running[batch.name]
            self._pace.end(batch.name, self._now(), ran)

    def begin(self, cell: SweepRun) -> None:
        """Show that a run begins."""
        self.begin_batch(RunBatch([cell]))

    def round(self, cell: SweepRun, number: int) -> None:
        """Show that a run has finished round `number`."""
        self.follow_batch(RunBatch([cell]), number, 0.0)

    def train(self, cell: SweepRun) -> None:
        """Show that a run begins to train; this is for runs that do not report their rounds."""
        with self._lock:
            self._running[cell.name] = f"{cell.label}: {format_count(cell.settings.rounds, 'round')}"
            self._draw()

    def end(self, cell: SweepRun, result: str, ran: bool) -> None:
        """Show that a run has ended.

        Args:
          cell: the run that has ended.
          result: the result in a few words.
          ran: whether the run finished in this sweep, so that its duration enters the speed estimate.
        """
        if cell.name in self._running:
            self.end_batch(RunBatch([cell]), ran)
        with self._lock:
            self._done += 1
            self._draw()
            self._say(f"{cell.label}: {result}")

    def _draw(self) -> None:
        if self._lines:
            return
        spent = self._now() - self._start
        remaining = self._pace.seconds_left(self._now())
        if remaining is None:
            self._bar.n = 0.0
        elif spent + remaining == 0:
            self._bar.n = 1.0
        else:
            self._bar.n = spent / (spent + remaining)
        self._bar.set_description_str(self._count(), refresh=False)
        self._bar.set_postfix_str(
            "" if self._done == self._total else "; ".join([*self._time_left(remaining), self._doing()])
        )

    def _say(self, text: str) -> None:
        if self._lines:
            self._said = self._now()
            remaining = [] if self._done == self._total else self._time_left(self._pace.seconds_left(self._said))
            print(f"{', '.join([self._count(), *remaining])}; {text}", file=sys.stderr, flush=True)

    def _count(self) -> str:
        return f"{self._done}/{self._total} runs"

    def _time_left(self, seconds: float | None) -> list[str]:
        return [] if seconds is None else [f"about {format_duration(seconds)} left{self._stage}"]

    def _doing(self) -> str:
        activities = [*self._running.values()]
        if len(activities) > _MOST_SHOWN:
            activities[_MOST_SHOWN:] = [f"and {len(activities) - _MOST_SHOWN} more"]
        return "; ".join(activities) or "no run is active"
