"""Execution of a single run of a sweep, on any machine."""

import json
import traceback
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from ddjax.errors import DivergedError, InputError
from ddjax.experiments.construction import capacity, execution
from ddjax.experiments.construction.experiment import Experiment, build
from ddjax.experiments.formatting.scores import summarize_evaluation
from ddjax.experiments.options.settings import Settings
from ddjax.experiments.runner import Callback, RunState, run_experiment
from ddjax.experiments.storage import records
from ddjax.experiments.storage.files import csv_text
from ddjax.simulation import Simulation


class Stopped(Exception):
    """Exception that ends a sweep early because it was interrupted or because its folder cannot be written to."""


class Report(NamedTuple):
    """Progress report of an active run.

    Attributes:
      round: number of completed rounds.
      row: latest row of the run's `metrics.csv` if TensorBoard is to record it; otherwise empty.
      note: progress message while `autotune` times execution strategies; otherwise empty.
    """

    round: int
    row: Mapping[str, Any] = {}
    note: str = ""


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

    def __init__(self, report: Callable[[Report], None]):
        self._report = report
        self.run: RunState | None = None

    def on_progress(self, run: RunState) -> None:
        self._report(Report(run.progress.round))

    def on_evaluation(self, run: RunState) -> None:
        self.run = run
        if run.evaluation.round < run.experiment.settings.rounds:
            self.on_end(run)

    def on_end(self, run: RunState) -> None:
        if run.experiment.settings.tensorboard:
            self._report(Report(run.evaluation.round, run.rows[-1]))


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
      The outcome, even if the run fails, and the compiled simulation (`None` if the run failed).
    """
    reporter, trained, private = _Reporter(report), None, ""
    tables: dict[str, str] = {}
    try:
        experiment = build(settings, mesh, like)
        capacity.check_and_describe_memory(experiment.simulation)
        state = run_experiment(experiment, [reporter])
        private = _format_local_test_scores(experiment, state.snapshot.state, state.evaluation.metric)
        tables = records.measurement_tables(experiment, state.evaluation)
        summary = {"status": "done", **state.summary}
        result, trained = summarize_evaluation(state.evaluation), state.evaluation.seconds_train
    except Stopped:
        raise
    except Exception as error:  # the rest of the sweep goes on
        if not (reporter.run and isinstance(error, DivergedError)):
            return failed_outcome(error), None
        state, summary = reporter.run, {"status": "diverged", "reason": _failure_reason(error)}
        result = f"diverged: {_failure_reason(error)}"
    rows, latest = state.rows, state.evaluation
    texts = {"config.json": records.build_config(experiment), "summary.json": summary}
    stored = {name: json.dumps(text, indent=2) + "\n" for name, text in texts.items()} | {"metrics.csv": csv_text(rows)}
    stored["devices.csv"] = csv_text(records.device_rows(experiment, latest))  # of the last evaluation
    if private:
        stored["private_test.csv"] = private
    return Outcome(result, stored | tables, experiment.facts["files"], trained=trained), experiment.simulation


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
