"""The training loop that runs every experiment. Saving, displaying and early stopping are done by its callbacks."""

import dataclasses
import functools
import itertools
import math
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

from ddjax.algorithms import ALGORITHMS
from ddjax.backend.sharding import to_host
from ddjax.backend.waits import waiting_for
from ddjax.errors import InputError, warn_user
from ddjax.experiments import result_rows
from ddjax.experiments.construction.experiment import Experiment, load_reference_labels
from ddjax.experiments.weaknesses import describe_collapse
from ddjax.learning.optimizers import has_own_learning_rate, is_schedule_state
from ddjax.settings.measurements import enabled_measurements
from ddjax.settings.parameters import setting_fields
from ddjax.simulation import Evaluation, Progress, Snapshot


@dataclasses.dataclass
class RunState:
    """State of a run as its callbacks see it.

    Attributes:
      experiment: the experiment, with its `settings`.
      rows: a row of `metrics.csv` for each evaluation so far, including those before a resume. In `on_evaluation`,
        `run.rows[-1]["name"] = number` adds a column to the results.
      progress: rounds done, and seconds spent on them.
      folder: output folder of the run; `None` if it has none.
      evaluation: latest evaluation, with the score of each device. `None` in `on_start`, unless the run is resumed.
      summary: content of `summary.json`; empty until training has ended.
      finished: whether training and the final measurements after it (such as a membership-inference attack) have ended.
      name: name of a run of a sweep, as in the column `cell` of its table; empty for a single run.
    """

    experiment: Experiment
    rows: list[dict[str, Any]]
    progress: Progress
    folder: Path | None = None
    evaluation: Evaluation = None  # type: ignore[assignment]
    summary: dict[str, Any] = dataclasses.field(default_factory=dict)
    finished: bool = False
    name: str = ""
    _snapshot: Any = dataclasses.field(default=None, repr=False)
    _callbacks: dict[str, Any] = dataclasses.field(default_factory=dict, repr=False)  # see `storage.changes`

    @property
    def snapshot(self) -> Snapshot:
        """State of the algorithm and its counts of messages; `None` in `on_start`, unless the run is resumed.

        The next round reuses the memory of these arrays, so copy any array that you want to keep.
        """
        if callable(self._snapshot):  # a batch copies the state of a run only on demand
            self._snapshot = self._snapshot()
        return self._snapshot

    @snapshot.setter
    def snapshot(self, snapshot: Snapshot | Callable[[], Snapshot] | None) -> None:
        self._snapshot = snapshot

    @property
    def metrics(self) -> dict[str, float]:
        """Latest row of `metrics.csv` as a dictionary of numbers, without the columns that are empty."""
        row = self.rows[-1]
        return {name: np.asarray(value).item() for name, value in row.items() if not isinstance(value, str)}

    @property
    def tables(self) -> dict[str, np.ndarray]:
        """Copies of the tables `[N, R, …]` of the consensus rule, by name; empty for other algorithms."""
        tables = getattr(self.snapshot.state, "tables", {}) if self.snapshot else {}
        return {name: np.array(to_host(table)) for name, table in tables.items()}

    @functools.cached_property
    def reference_labels(self) -> np.ndarray:
        """True labels `[R]` of the reference set, or its regression targets `[R, K]` in the units of the models.

        Raises:
          InputError: the reference set was not split from the training data.
        """
        return load_reference_labels(self.experiment)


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


class RowWriter(Callback):
    """Callback that stores each row at once, and so must be told what later callbacks add to that row."""

    def add_columns(self, run: RunState, columns: Mapping[str, Any]) -> None:
        """Store the `columns` that the last row has gained."""


class MetricsLogger(Callback):
    """Callback that passes each evaluation's `RunState.metrics` to `function`, which may return `True` to stop.

    The metrics of the last round are passed only after the measurements that follow training, such as the
    membership-inference attack of `audit`, have been added to them.
    """

    def __init__(self, function: Callable[[dict[str, float]], Any]):
        self._function = function

    def on_evaluation(self, run: RunState) -> Any:
        """Pass the metrics to the user's function, unless this is the last round, which `on_end` handles."""
        return run.evaluation.round < run.experiment.record.rounds and self._function(run.metrics)

    def on_end(self, run: RunState) -> None:
        """Pass the final metrics to the user's function, unless training stopped before the last round."""
        if run.evaluation.round == run.experiment.record.rounds:
            self._function(run.metrics)


class UndefinedScoreWarner(Callback):
    """Callback that passes one text to `warn` for each of a user's metrics that is NaN after training began."""

    def __init__(self, warn: Callable[[str], None]):
        self._warn = warn
        self._warned: set[str] = set()

    def on_evaluation(self, run: RunState) -> None:
        """Warn of the metrics that have undefined values for the first time."""
        if run.evaluation.round == 0 < run.experiment.record.rounds:
            return
        expected = {name for name, score in run.experiment.customization.scores if score.skips_padding}
        for name in sorted(run.evaluation.undefined.keys() - self._warned - expected):
            self._warned.add(name)
            self._warn(f"the metric {name} is undefined (NaN) for some examples or devices, which its mean leaves out")


class ScheduleGuard(Callback):
    """Callback that refuses a user's algorithm if a model that it steps by hand outruns its learning rate schedule."""

    def on_evaluation(self, run: RunState) -> None:
        """Compare the counts of the schedules with the steps that the rounds allow; raise `InputError` if ahead."""
        experiment = run.experiment
        settings = experiment.record
        is_constant = settings.learning_rate_schedule == "constant" and not settings.learning_rate_warmup
        if is_constant or ALGORITHMS.is_builtin(settings.entry.name) or has_own_learning_rate(settings.optimizer):
            return
        steps = experiment.population.steps_per_round(experiment.problem.private_indices.shape[1])
        allowed = 1.5 * max(run.evaluation.round, 1) * steps
        nodes = filter(is_schedule_state, jax.tree.leaves(run.snapshot.state, is_schedule_state))
        if any(to_host(node.count).min() > allowed for node in nodes):
            raise InputError(
                f"a model of {settings.algorithm} runs ahead of its learning rate schedule, which Learner.update "
                "advances with each step; take further steps with ddjax.learning.distill_on_reference"
            )


class CollapseWarner(Callback):
    """Callback that passes a text to `warn` if a run has failed to learn."""

    def __init__(self, warn: Callable[[str], None]):
        self._warn = warn

    def on_training_end(self, run: RunState) -> None:
        """Judge the last evaluation."""
        if text := describe_collapse(run.experiment, run.evaluation):
            self._warn(text)


class Run:
    """Course of one run, alone or in a batch: its rows, its summary, and the events of its callbacks.

    Args:
      experiment: the experiment.
      callbacks: notified of each event, in this order.
      resume: snapshot and last evaluation from which to continue.
      earlier_rows: rows of `metrics.csv` up to the evaluation in `resume`.
      **attributes: further attributes of `RunState`.

    Attributes:
      state: what the callbacks see.
      trained: whether training has ended, after the last round or because a callback has stopped it.
    """

    def __init__(
        self,
        experiment: Experiment,
        callbacks: Sequence[Callback] = (),
        resume: tuple[Snapshot, Evaluation] | None = None,
        earlier_rows: Sequence[Mapping[str, Any]] = (),
        **attributes: Any,
    ):
        self.state = RunState(experiment, [], Progress(0, 0.0, 0.0), **attributes)
        self._callbacks = callbacks
        self.rewind(resume, earlier_rows)

    def rewind(
        self, resume: tuple[Snapshot, Evaluation] | None = None, earlier_rows: Sequence[Mapping[str, Any]] = ()
    ) -> None:
        """Forget the rounds after `resume`, or all rounds; the run keeps its callbacks."""
        run = self.state
        self.trained = False
        self._recorded: Evaluation | None = None
        self._added: dict[str, Any] = {}
        self._stored_row: Mapping[str, Any] = {}
        run.rows[:] = map(dict, earlier_rows)
        if resume:
            if run.rows and int(run.rows[-1]["round"]) == resume[1].round:
                self._stored_row = run.rows.pop()
            run.snapshot, run.evaluation = resume
            run.progress = Progress(int(run.snapshot.state.round), run.snapshot.seconds_train, 0.0)
        else:
            run.snapshot = run.evaluation = None  # type: ignore[assignment]
            run.progress = Progress(0, 0.0, 0.0)

    @property
    def checkpoint(self) -> tuple[Snapshot, Evaluation] | None:
        """Snapshot and last evaluation from which the run continues; `None` if it has not begun."""
        return (self.state.snapshot, self.state.evaluation) if self.state.snapshot else None

    def notify(self, event: str) -> bool:
        """Call the method `event` of all callbacks, and return whether one asks to stop."""
        answers = [getattr(callback, event)(self.state) for callback in self._callbacks]
        # Loggers may return handles of their own, which must not stop a run.
        scalars = (
            answer.item() if math.prod(getattr(answer, "shape", [0])) == 1 and hasattr(answer, "item") else answer
            for answer in answers
        )
        return any(answer is True for answer in scalars)

    def advance(self, progress: Progress) -> None:
        """Take note of the progress; after a pause, which compiles nothing, the earlier times stay."""
        before = self.state.progress
        self.state.progress = progress._replace(
            seconds_compile=max(progress.seconds_compile, before.seconds_compile),
            seconds_evaluate=max(progress.seconds_evaluate, before.seconds_evaluate),
        )
        self.notify("on_progress")

    def record(self, snapshot: Snapshot | Callable[[], Snapshot], evaluation: Evaluation) -> None:
        """Take what `iterate` or `iterate_batch` has yielded; a snapshot between two evaluations adds no row."""
        run = self.state
        run.snapshot, run.evaluation = snapshot, evaluation
        if evaluation is not self._recorded:
            if evaluation.round == run.experiment.record.rounds and run.experiment.record.eval_all_at_end:
                evaluation = run.evaluation = run.experiment.complete_sample(run.snapshot.state, evaluation)
            self._recorded = evaluation
            row = result_rows.tabulate_evaluation(run.experiment, evaluation)
            run.rows.append(dict(row))
            # A resumed run may be further than its last evaluation.
            is_last = max(evaluation.round, run.progress.round) >= run.experiment.record.rounds
            self.trained = self.notify("on_evaluation") or is_last
            self._keep_columns([name for name in run.rows[-1] if name not in row])

    def _keep_columns(self, names: Sequence[str]) -> None:
        """Check and store the columns that callbacks have added to the last row."""
        run = self.state
        self._added = {}
        for name in names:
            value = run.rows[-1][name]
            if value is None:
                continue
            value = value.item() if getattr(value, "size", 0) == 1 else value
            is_number = isinstance(value, int | float)
            if run.name and (not is_number or name in setting_fields(run.experiment.record)):
                raise InputError(f"a callback's column {name!r} needs one number, and a name that no setting has")
            if not is_number:
                warn_user(f"a callback's column {name!r} is not stored, because it is not a number")
                continue
            # A run that was interrupted between two evaluations resumes with a later state than that of its last row.
            stored = self._stored_row.get(name, "")
            self._added[name] = float(value if stored == "" else stored)
        self._stored_row = {}
        if self._added:
            run.rows[-1] |= self._added
            for callback in self._callbacks:
                if isinstance(callback, RowWriter):
                    callback.add_columns(run, self._added)

    def train(self, pauses: Callable[[], bool]) -> None:
        """Train until the end, or until `pauses`, which is polled about every half second, returns true."""
        for step in self.state.experiment.iterate(self.checkpoint, self.advance, pauses, measure=False):
            self.record(*step)
            if self.trained:
                return

    def finish(self) -> None:
        """Summarize the trained run, and take the final measurements that its settings ask for, such as `audit`."""
        run, settings = self.state, self.state.experiment.record

        def summarize() -> dict[str, Any]:
            compiling = run.progress.seconds_compile
            ending = run.evaluation, run.snapshot.state
            summary = result_rows.build_summary(run.experiment, *ending, compiling, run.rows)
            summary |= {name: value for name, value in self._added.items() if name not in summary}
            return summary | ({"stopped_early": True} if run.evaluation.round < settings.rounds else {})

        try:
            pending = [choice.spec for choice in enabled_measurements(settings)]
            run.summary = summarize() | ({"unfinished_measurements": pending} if pending else {})
            self.notify("on_training_end")
            with waiting_for(f"measuring {', '.join(pending)}"):
                run.evaluation = run.experiment.measure(run.snapshot.state, run.evaluation)
            run.rows[-1] = result_rows.tabulate_evaluation(run.experiment, run.evaluation) | self._added
            run.summary = summarize() | {name: run.summary[name] for name in ("models",) if name in run.summary}
            self.notify("on_end")
        except Exception, KeyboardInterrupt:
            self.notify("on_interrupt")
            raise
        run.finished = True

    def close(self) -> None:
        """Let the callbacks release their resources."""
        for callback in self._callbacks:
            callback.close()


class SaveTimer:
    """Timer for the checkpoints that a run or a batch writes every `minutes`; 0 for none."""

    def __init__(self, minutes: float):
        self._seconds = 60 * minutes or math.inf
        self._start = time.monotonic()
        self._is_paused = False

    def train_until_due(
        self, runs: Sequence[Run], train: Callable[[Callable[[], bool]], None], interrupted: Callable[[], bool]
    ) -> bool:
        """Call `train`, such as `Run.train`, until a checkpoint is due or `interrupted` returns true.

        Returns:
          Whether all `runs` are trained. If not, the caller saves them, and the next call starts the timer again.
        """
        self._start = time.monotonic() if self._is_paused else self._start
        polls = itertools.count()  # a round lies between two checkpoints, however short the interval is
        train(lambda: interrupted() or (next(polls) > 0 and time.monotonic() - self._start > self._seconds))
        self._is_paused = not all(run.trained for run in runs)
        return not self._is_paused
