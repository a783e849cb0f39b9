"""The training loop that runs every experiment. Saving, displaying and early stopping are done by its callbacks."""

import dataclasses
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ddjax.backend.waits import waiting_for
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.descriptions.messages import reference_bytes
from ddjax.experiments.options.measurements import enabled_measurements
from ddjax.experiments.storage import records
from ddjax.simulation import Evaluation, Progress, Snapshot


@dataclasses.dataclass
class RunState:
    """State of a run as its callbacks see it.

    Attributes:
      experiment: the experiment, with its `settings`.
      rows: a row of `metrics.csv` for each evaluation so far, including those before a resume.
      progress: rounds done, and seconds spent on them.
      folder: output folder of the run; `None` if it has none.
      snapshot: state of the algorithm and its counts of messages. The next round reuses the memory of these arrays, so
        copy any array that you want to keep. The snapshot is `None` in `on_start`, unless the run is resumed.
      evaluation: latest evaluation, with the score of each device. `None` in `on_start`, unless the run is resumed.
      summary: content of `summary.json`; empty until training has ended.
      finished: whether training and the final measurements after it (such as a membership-inference attack) have ended.
    """

    experiment: Experiment
    rows: list[dict[str, Any]]
    progress: Progress
    folder: Path | None = None
    snapshot: Snapshot = None  # type: ignore[assignment]
    evaluation: Evaluation = None  # type: ignore[assignment]
    summary: dict[str, Any] = dataclasses.field(default_factory=dict)
    finished: bool = False

    @property
    def metrics(self) -> dict[str, float]:
        """Latest row of `metrics.csv` as a dictionary of numbers, without the columns that are empty."""
        row = self.rows[-1]
        return {name: np.asarray(value).item() for name, value in row.items() if not isinstance(value, str)}


class Callback:
    """Base class for code that is called at fixed points of a run; a subclass overrides the methods that it needs.

    An exception in a method ends the run and reaches the caller, so a callback can raise Optuna's `TrialPruned`.
    """

    def on_start(self, run: RunState) -> None:
        """Act before the first evaluation, or before a resumed run continues."""

    def on_progress(self, run: RunState) -> None:
        """Act about every half second of training. Only `run.progress` is up to date."""

    def on_evaluation(self, run: RunState) -> bool | None:
        """Act after an evaluation, and return `True` to end training here."""
        return None

    def on_training_end(self, run: RunState) -> None:
        """Act after the last round, before the final measurements begin.

        Examples of final measurements are the membership-inference attack (`audit`) and fine-tuning (`personal_steps`).
        """

    def on_end(self, run: RunState) -> None:
        """Act when all results are known; `run.rows` and `run.summary` now include the final measurements."""

    def on_interrupt(self, run: RunState) -> None:
        """Act when a run ends unfinished but could continue: after an interrupt, or an error after the last round."""

    def close(self) -> None:
        """Release resources; this is called whether the run finished, failed or was interrupted."""


class MetricsLogger(Callback):
    """Callback that passes each evaluation's `RunState.metrics` to `function`, which may return `True` to stop.

    The metrics of the last round are passed only after the measurements that follow training, such as the
    membership-inference attack of `audit`, have been added to them.
    """

    def __init__(self, function: Callable[[dict[str, float]], Any]):
        self._function = function

    def on_evaluation(self, run: RunState) -> Any:
        """Pass the metrics to the user's function, unless this is the last round, which `on_end` handles."""
        return run.evaluation.round < run.experiment.settings.rounds and self._function(run.metrics)

    def on_end(self, run: RunState) -> None:
        """Pass the final metrics to the user's function, unless training stopped before the last round."""
        if run.evaluation.round == run.experiment.settings.rounds:
            self._function(run.metrics)


def run_experiment(
    experiment: Experiment,
    callbacks: Sequence[Callback] = (),
    *,
    folder: Path | None = None,
    resume: tuple[Snapshot, Evaluation] | None = None,
    earlier_rows: Sequence[Mapping[str, Any]] = (),
    interrupted: Callable[[], bool] = lambda: False,
    steps: Iterator[tuple[Snapshot, Evaluation]] | None = None,
) -> RunState:
    """Train until the last round or until a callback stops training, then take any final measurements.

    Final measurements, such as the membership-inference attack of `audit`, are taken only if the settings ask for them.

    Args:
      experiment: the experiment.
      callbacks: notified of each event, in this order.
      folder: output folder of the run, which callbacks see as `RunState.folder`; `None` if there is none.
      resume: snapshot and last evaluation from which to continue.
      earlier_rows: rows of `metrics.csv` before the evaluation in `resume`.
      interrupted: polled about every half second; if it returns true, the run ends unfinished.
      steps: what `Experiment.iterate` would yield, for a run that was already trained in a batch.

    Raises:
      DivergedError: a device diverged (see `simulation.iterate`).
    """
    settings, reference = experiment.settings, reference_bytes(experiment)
    run = RunState(experiment, [*map(dict, earlier_rows)], Progress(0, 0.0, 0.0), folder)
    if resume:
        run.snapshot, run.evaluation = resume
        run.progress = Progress(int(run.snapshot.state.round), run.snapshot.seconds_train, 0.0)

    def notify(event: str) -> bool:
        answers = [getattr(callback, event)(run) for callback in callbacks]
        # Loggers may return handles of their own, which must not stop a run.
        scalars = (
            answer.item() if math.prod(getattr(answer, "shape", [0])) == 1 and hasattr(answer, "item") else answer
            for answer in answers
        )
        return any(answer is True for answer in scalars)

    def advance(progress: Progress) -> None:
        run.progress = progress
        notify("on_progress")

    def summarize() -> dict[str, Any]:
        summary = records.build_summary(experiment, run.evaluation, run.progress.seconds_compile, run.rows, reference)
        return summary | ({"stopped_early": True} if run.evaluation.round < settings.rounds else {})

    try:
        notify("on_start")
        recorded = None
        for run.snapshot, run.evaluation in steps or experiment.iterate(resume, advance, interrupted, measure=False):
            if run.evaluation is recorded:  # a snapshot between two evaluations
                notify("on_interrupt")
                return run
            recorded = run.evaluation
            run.rows.append(records.metrics_row(settings, run.evaluation, reference))
            if notify("on_evaluation"):
                break
        try:
            pending = [choice.spec for choice in enabled_measurements(settings)]
            run.summary = summarize() | ({"unfinished_measurements": pending} if pending else {})
            notify("on_training_end")
            with waiting_for(f"measuring {', '.join(pending)}"):
                run.evaluation = experiment.measure(run.snapshot.state, run.evaluation)
            run.rows[-1] = records.metrics_row(settings, run.evaluation, reference)
            run.summary = summarize() | {name: run.summary[name] for name in ("models",) if name in run.summary}
            notify("on_end")
        except (Exception, KeyboardInterrupt):
            notify("on_interrupt")
            raise
        run.finished = True
        return run
    finally:
        for callback in callbacks:
            callback.close()
