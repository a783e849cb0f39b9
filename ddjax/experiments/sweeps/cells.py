"""Execution of a run or a batch of runs of a sweep, on any machine."""

import json
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from ddjax.errors import DivergedError, InputError
from ddjax.experiments.construction import capacity, execution
from ddjax.experiments.construction.experiment import Experiment, build
from ddjax.experiments.formatting.scores import summarize_evaluation
from ddjax.experiments.options.resolution import destabilizing_settings
from ddjax.experiments.options.settings import Settings
from ddjax.experiments.runner import Callback, RunState, run_experiment
from ddjax.experiments.storage import records
from ddjax.experiments.storage.files import csv_text
from ddjax.simulation import Evaluation, Progress, Simulation, Snapshot
from ddjax.simulation.batch import History, run_batch


class Stopped(Exception):
    """Exception that ends a sweep early because it was interrupted or because its folder cannot be written to."""


class Report(NamedTuple):
    """Progress report of an active run.

    Attributes:
      round: number of completed rounds.
      row: latest row of the run's `metrics.csv` if TensorBoard is to record it; otherwise empty.
      note: progress message while `autotune` times execution strategies, or a warning; otherwise empty.
      compiling: seconds that the run or its batch has spent on compiling.
      position: position in its batch of the run to which `row` belongs.
    """

    round: int
    row: Mapping[str, Any] = {}
    note: str = ""
    compiling: float = 0.0
    position: int = 0


class Outcome(NamedTuple):
    """Outcome of a run.

    Attributes:
      result: the result in a few words.
      texts: file name → content, for the files to write into the run's folder; empty if the run failed.
      files: path → digest, for each file from which the run's data or graph is read.
      reason: why the run failed; empty if it did not fail.
      trace: traceback of an error that is not the user's mistake; otherwise empty.
      trained: seconds of training; `None` if the run did not finish.
    """

    result: str
    texts: Mapping[str, str] = {}
    files: Mapping[str, str] = {}
    reason: str = ""
    trace: str = ""
    trained: float | None = None


def failed_outcome(error: Exception) -> Outcome:
    """Make the outcome of a run that could not be executed because of an error."""
    reason = _failure_reason(error)
    trace = "" if isinstance(error, InputError) else "".join(traceback.format_exception(error))
    return Outcome(f"failed: {reason}", reason=reason, trace=trace)


class _Reporter(Callback):
    """Callback that forwards a run's progress to the sweep, and keeps its metrics in case the run diverges."""

    def __init__(self, report: Callable[[Report], None], position: int):
        self._report, self._position = report, position
        self.run: RunState | None = None

    def on_progress(self, run: RunState) -> None:
        self._report(Report(run.progress.round, compiling=run.progress.seconds_compile))

    def on_evaluation(self, run: RunState) -> None:
        self.run = run
        if run.evaluation.round < run.experiment.settings.rounds:
            self.on_end(run)

    def on_end(self, run: RunState) -> None:
        if run.experiment.settings.tensorboard:
            self._report(Report(run.evaluation.round, run.rows[-1], position=self._position))


def execute_run(
    settings: Settings,
    mesh: jax.sharding.Mesh,
    like: Simulation | None,
    report: Callable[[Report], None],
) -> tuple[Outcome, Simulation | None]:
    """Execute a run without storing anything.

    Args:
      settings: settings of the run.
      mesh: accelerators that execute the run.
      like: earlier simulation on these accelerators whose compiled code can be reused, or `None`.
      report: function that receives the run's progress about every half second; it may raise `Stopped` to end the run.

    Returns:
      The outcome, even if the run fails, and the compiled simulation for the next run.
    """
    (outcome,), simulation = execute_batch([settings], 1, mesh, like, report)
    return outcome, simulation


def execute_batch(
    runs: Sequence[Settings],
    width: int,
    mesh: jax.sharding.Mesh,
    like: Simulation | None,
    report: Callable[[Report], None],
) -> tuple[list[Outcome], Simulation | None]:
    """Execute runs as `execute_run` does, but train those that share a program together, `width` at once."""
    outcomes: dict[int, Outcome] = {}
    groups: dict[Any, list[_Member]] = {}
    for position, settings in enumerate(runs):
        start = time.perf_counter()
        try:
            experiment = build(settings, mesh, like)
            if not (like and like.traced is experiment.simulation.traced):
                capacity.check_and_describe_memory(experiment.simulation)
        except Exception as error:  # the rest of the sweep goes on
            outcomes[position] = failed_outcome(error)
            continue
        like = experiment.simulation
        groups.setdefault(like.traced, []).append(_Member(position, experiment, time.perf_counter() - start))
    for members in groups.values():
        if (size := width if len(groups) == 1 else len(members)) > 1:
            members = _train_together(members, size, report)
        outcomes |= {member.position: _finish_run(member, report) for member in members}
    return [outcomes[position] for position in range(len(runs))], like


class _Member(NamedTuple):
    """A built run. After training in a batch, it has its `history` and its shares of the batch's seconds."""

    position: int
    experiment: Experiment
    seconds_prepare: float
    history: History | None = None
    seconds_compile: float = 0.0
    seconds_in_batch: float = 0.0
    runs_at_once: int = 1


def _train_together(members: list[_Member], width: int, report: Callable[[Report], None]) -> list[_Member]:
    """Train runs as a batch; if that fails, warn and return them untrained."""
    settings, start, compiling = members[0].experiment.settings, time.perf_counter(), 0.0

    def follow(progress: Progress) -> None:
        nonlocal compiling
        compiling = progress.seconds_compile
        report(Report(progress.round, compiling=compiling))

    simulations = [member.experiment.simulation for member in members]
    keys = [jax.random.key(member.experiment.settings.seed) for member in members]
    try:
        histories = run_batch(
            simulations, keys, rounds=settings.rounds, eval_every=settings.eval_every, width=width, progress=follow
        )
    except Stopped:
        raise
    except Exception as error:  # for example, a user's code does not work under `vmap`
        report(Report(0, note=f"a batch failed, so its runs are executed one at a time: {_failure_reason(error)}"))
        return members
    shares = compiling / len(members), (time.perf_counter() - start) / len(members), len(members)
    return [_Member(*member[:3], history, *shares) for member, history in zip(members, histories, strict=True)]


def _replay(history: History, settings: Settings) -> Iterator[tuple[Snapshot, Evaluation]]:
    yield from ((history.snapshot, evaluation) for evaluation in history.evaluations)
    if history.error:
        history.error.advise(destabilizing_settings(settings))
        raise history.error


def _finish_run(member: _Member, report: Callable[[Report], None]) -> Outcome:
    """Train a run unless its batch has done so, take its final measurements, and make its files."""
    experiment, start = member.experiment, time.perf_counter() - member.seconds_in_batch
    reporter, trained, private = _Reporter(report, member.position), None, ""
    tables: dict[str, str] = {}
    try:
        steps = _replay(member.history, experiment.settings) if member.history else None
        state = run_experiment(experiment, [reporter], steps=steps)
        private = _format_local_test_scores(experiment, state.snapshot.state, state.evaluation.metric)
        tables = records.measurement_tables(experiment, state.evaluation)
        summary = {"status": "done", **state.summary}
        result, trained = summarize_evaluation(state.evaluation), state.evaluation.seconds_train
    except Stopped:
        raise
    except Exception as error:  # the rest of the sweep goes on
        if not (reporter.run and isinstance(error, DivergedError)):
            return failed_outcome(error)
        state, summary = reporter.run, {"status": "diverged", "reason": _failure_reason(error)}
        result = f"diverged: {_failure_reason(error)}"
    rows, latest = state.rows, state.evaluation
    stored = {
        "config.json": json.dumps(records.build_config(experiment), indent=2) + "\n",
        "metrics.csv": csv_text(rows),
    }
    stored["devices.csv"] = csv_text(records.device_rows(experiment, latest))  # of the last evaluation
    if private:
        stored["private_test.csv"] = private
    compiling = member.seconds_compile or state.progress.seconds_compile
    summary |= {
        "runs_at_once": member.runs_at_once,
        "seconds_prepare": round(member.seconds_prepare, 4),
        "seconds_compile": round(compiling, 4),
        "seconds_evaluate": round(time.perf_counter() - start - compiling - latest.seconds_train, 4),
    }
    stored["summary.json"] = json.dumps(summary, indent=2) + "\n"
    return Outcome(result, stored | tables, experiment.facts["files"], trained=trained)


def _format_local_test_scores(experiment: Experiment, state: Any, metric: str) -> str:
    """Return CSV text with the device and the score of each local test example; empty if there are no such examples.

    Reports use these scores to compare two runs example by example.
    """
    if experiment.problem.private_test is None:
        return ""
    with execution.precision_scope(experiment.settings):
        scores = np.asarray(experiment.simulation.measure(state).private_measures)
    holders = np.asarray(experiment.problem.private_test[2])
    return csv_text({"device": device, metric: f"{score:.6g}"} for device, score in zip(holders, scores, strict=True))


def _failure_reason(error: Exception) -> str:
    text = " ".join(str(error).split()) or type(error).__name__
    return f"error: {text}" if text[0] in "=+-@" else text  # so that spreadsheets do not see a formula
