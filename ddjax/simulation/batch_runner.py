"""Runs of a batch, with evaluations along the way; `runner.py` does the same for a single run.

States and totals stay on the accelerator. The host fetches the results of all runs at once, and copies the state of a
run out of the batch only if somebody asks for it.
"""

import functools
import operator
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from ddjax.errors import DivergedError
from ddjax.simulation.batch import Batch, stack_totals
from ddjax.simulation.runner import (
    Evaluation,
    Interval,
    Pauses,
    Progress,
    summarize_interval,
    summarize_start,
)
from ddjax.simulation.simulation import Simulation, complete_measures
from ddjax.simulation.totals import Snapshot, Totals, make_zero_totals
from ddjax.types import Traffic

# The number of a run, with its error, or with a function that returns its snapshot and with its last evaluation.
type Step = tuple[int, tuple[Callable[[], Snapshot], Evaluation] | DivergedError]


class _Latest(NamedTuple):
    """The last evaluation of a run, and its message counts up to that round."""

    messages: Traffic
    evaluation: Evaluation


def fill_batch(simulations: Sequence[Simulation], keys: Sequence[jax.Array], width: int) -> Batch:
    """Return a batch that copies of the first run fill up to `width`, and begin to compile its programs."""
    padding = width - len(simulations)
    batch = Batch([*simulations, *[simulations[0]] * padding], [*keys, *[keys[0]] * padding])
    batch.precompile("advance", "measure", "init", "take")
    return batch


def _select_run(tree: Any, run: int) -> Any:
    return jax.tree.map(operator.itemgetter(run), tree)


class _BatchRunner:
    """The stacked states and totals of a batch. Ended runs keep their places, because the program must not change."""

    def __init__(self, simulations: Sequence[Simulation], keys: Sequence[jax.Array], width: int):
        self._simulations = simulations
        self._batch = fill_batch(simulations, keys, width)
        self._width = max(width, len(simulations))
        self._zeros = self._batch.place(stack_totals([make_zero_totals(simulations[0].shapes.totals)] * self._width))
        self._states: Any = None
        self._totals: Totals = self._zeros
        self.latest: dict[int, _Latest] = {}
        self.round = 0
        self.seconds = 0.0  # of training, for the whole batch

    def start(self) -> list[Step]:
        """Initialize and evaluate all runs."""
        self._states = self._batch.init()
        results = jax.device_get(self._batch.measure(self._states))
        monitors: list[Any] = [
            self._simulations[0].zeros().watch
        ] * self._width  # copies and failed runs are not monitored
        errors: list[Step] = []
        for run, simulation in enumerate(self._simulations):
            get_state = self._defer_state(run)
            try:
                measures, monitors[run] = complete_measures(simulation, _select_run(results, run), get_state)
            except DivergedError as error:
                errors.append((run, error.with_traceback(None)))
            else:
                self.latest[run] = _Latest(*summarize_start(simulation, measures, get_state))
        self._totals = self._zeros._replace(watch=jax.tree.map(lambda *leaves: np.stack(leaves), *monitors))
        return errors

    def resume(self, saved: Mapping[int, tuple[Snapshot, Evaluation]]) -> None:
        """Continue from the snapshots of some runs; the first of them also fills the other places."""
        first = next(iter(saved.values()))
        snapshots = [saved.get(run, first)[0] for run in range(self._width)]
        self._states = self._batch.stack([snapshot.state for snapshot in snapshots])
        self._totals = stack_totals([snapshot.totals for snapshot in snapshots])
        self.latest = {run: _Latest(snapshot.messages, last) for run, (snapshot, last) in saved.items()}
        self.round = int(first[0].state.round)
        self.seconds = first[0].seconds_train * len(self._simulations)

    def advance(self, until: int) -> list[Step]:
        """Train up to the round `until`, and end the runs that have diverged."""
        self._states, self._totals, ends = self._batch.advance(self._states, self._totals, self.round, until)
        self.round = until
        has_failed = np.asarray(self._totals.failed).any(1)
        errors: list[Step] = []
        for run in [run for run in self.latest if has_failed[run]]:
            try:
                _select_run(jax.device_get(self._totals), run).check(np.asarray(ends)[run])
            except DivergedError as error:
                del self.latest[run]
                errors.append((run, error.with_traceback(None)))
        return errors

    def evaluate(self) -> Iterator[Step]:
        """Evaluate all runs, and let their totals start again."""
        results, sums = jax.device_get((self._batch.measure(self._states), self._totals))
        self._totals = self._totals.restart(self._zeros)
        seconds = self.seconds / len(self._simulations)
        for run, latest in [*self.latest.items()]:
            simulation = self._simulations[run]
            get_state = self._defer_state(run)
            try:
                measures, _ = complete_measures(simulation, _select_run(results, run), get_state)
            except DivergedError as error:
                del self.latest[run]
                yield run, error.with_traceback(None)
            else:
                interval = Interval(self.round, _select_run(sums, run), seconds, *latest)
                self.latest[run] = _Latest(*summarize_interval(simulation, measures, get_state, interval))
                yield self.report(run)

    def _defer_state(self, run: int) -> Callable[[], Any]:
        return functools.cache(functools.partial(self._batch.take, self._states, run))

    def report(self, run: int) -> Step:
        """Return the last evaluation of a run, and a function for its snapshot that works until the next round."""
        get_state = self._defer_state(run)
        totals = self._totals
        messages, evaluation = self.latest[run]
        seconds = self.seconds / len(self._simulations)

        def take_snapshot() -> Snapshot:
            return Snapshot(get_state(), messages, _select_run(jax.device_get(totals), run), seconds)

        return run, (take_snapshot, evaluation)


def iterate_batch(
    simulations: Sequence[Simulation],
    keys: Sequence[jax.Array],
    *,
    rounds: int,
    eval_every: int,
    width: int = 0,
    resume: Mapping[int, tuple[Snapshot, Evaluation]] | None = None,
    has_ended: Callable[[int], bool] = lambda run: False,
    progress: Callable[[Progress], None] = lambda progress: None,
    interrupted: Callable[[], bool] = lambda: False,
) -> Iterator[Step]:
    """Train the runs of a `Batch` together; yield a run's number with what `iterate` would yield or raise for it.

    In place of a snapshot stands a function that returns it, and that may be called until the next round begins.
    Each run is charged an equal share of the training time, whereas `progress` gets the times of the whole batch.

    Args:
      simulations: one simulation per run.
      keys: the key of each run.
      rounds: number of rounds of each run.
      eval_every: number of rounds between two evaluations.
      width: a batch with fewer runs is filled with copies, so that it needs no program of its own.
      resume: for each run that continues, its snapshot and last evaluation; all are of the same round.
      has_ended: function that says whether a run needs no further results.
      progress: as in `iterate`.
      interrupted: as in `iterate`.
    """
    start = time.perf_counter()
    runner = _BatchRunner(simulations, keys, width)
    errors = []
    if resume:
        runner.resume(resume)
    else:
        errors = runner.start()
    errors += runner.advance(runner.round)  # compiles, and runs no round
    compiling = time.perf_counter() - start
    yield from errors
    yield from map(runner.report, [*runner.latest])
    progress(Progress(runner.round, runner.seconds, compiling))
    pauses = Pauses(runner.round, runner.round, rounds, eval_every, simulations[0].plan.block)
    for until in pauses:
        runner.latest = {run: latest for run, latest in runner.latest.items() if not has_ended(run)}
        if not runner.latest or interrupted():
            yield from map(runner.report, [*runner.latest])
            return
        with pauses.training(until):
            errors = runner.advance(until)
        runner.seconds += pauses.seconds
        progress(Progress(runner.round, runner.seconds, compiling))
        yield from errors
        if pauses.is_evaluation_due:
            yield from runner.evaluate()
