"""Training of a run or a batch of runs of a sweep, on any machine."""

import contextlib
import dataclasses
import functools
import json
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from ddjax.backend.keys import make_key
from ddjax.backend.remote import as_url
from ddjax.errors import DivergedError
from ddjax.experiments import result_rows
from ddjax.experiments.construction import capacity, execution
from ddjax.experiments.construction.experiment import Experiment, build_experiment
from ddjax.experiments.file_names import CONFIG
from ddjax.experiments.runner import (
    Callback,
    CollapseWarner,
    RowWriter,
    Run,
    RunState,
    SaveTimer,
    ScheduleGuard,
    UndefinedScoreWarner,
)
from ddjax.settings.checks import destabilizing_settings
from ddjax.simulation import Progress, Simulation
from ddjax.simulation.batch_runner import fill_batch, iterate_batch
from ddjax.simulation.simulation import has_data, precompile
from ddjax.simulation.summaries import summarize_evaluation
from ddjax.storage import records
from ddjax.storage.changes.column_writers import (
    record_callbacks,
)
from ddjax.storage.configs import holds_sweep
from ddjax.storage.files import align_columns, csv_text
from ddjax.storage.model_files import collect_models, format_model_files, select_models
from ddjax.storage.resuming import find_stored_plan
from ddjax.sweeps.batches import RunBatch, divide_into_batches
from ddjax.sweeps.cells import Outcome, RunUpdate, Stopped, describe_failure, failed_outcome
from ddjax.sweeps.checkpoints import BatchCheckpoints, CheckpointFolder
from ddjax.sweeps.estimates import Estimate
from ddjax.sweeps.plan import SweepRun, SweepSettings


class _Channel:
    """Connection of a batch to its sweep, which remembers that the sweep has asked it to stop."""

    def __init__(self, report: Callable[[RunUpdate], None]):
        self._report, self.is_stopped = report, False
        self._progress = RunUpdate(0)

    def send(self, report: RunUpdate) -> None:
        try:
            self._report(report)
        except Stopped:
            self.is_stopped = True

    def send_progress(self, round: int, compiling: float) -> None:
        self._progress = RunUpdate(round, compiling=compiling)
        self.send(self._progress)

    def poll(self) -> bool:
        """Return whether the sweep is ending, which a batch learns only when it reports."""
        self.send(self._progress)
        return self.is_stopped

    def warn(self, text: str) -> None:
        self.send(RunUpdate(0, note=text))


class _RowSender(RowWriter):
    """Callback that sends the rows of a run to the sweep, which writes them for TensorBoard."""

    def __init__(self, channel: _Channel, position: int):
        self._channel, self._position = channel, position

    def _send(self, rows: Sequence[Mapping[str, Any]]) -> None:
        for row in rows:
            self._channel.send(RunUpdate(row["round"], dict(row), position=self._position))

    def on_start(self, run: RunState) -> None:
        self._send(run.rows)

    def on_evaluation(self, run: RunState) -> None:
        if run.evaluation.round < run.experiment.record.rounds:
            self.on_end(run)

    def add_columns(self, run: RunState, columns: Mapping[str, Any]) -> None:
        if run.evaluation.round < run.experiment.record.rounds:
            self._send([{"round": run.evaluation.round, **columns}])

    def on_end(self, run: RunState) -> None:
        self._send(run.rows[-1:])


class TrainingJob(NamedTuple):
    """The `worker.Job` of an ordinary sweep.

    Attributes:
      settings: settings of the sweep.
      folder: where checkpoints are kept; `None` for nowhere.
      make_callbacks: function that returns the user's callbacks for a run.
      is_shared: whether other processes execute a part of the sweep, as shards or as Dask workers.
    """

    settings: SweepSettings = SweepSettings()
    folder: CheckpointFolder | None = None
    make_callbacks: Callable[[SweepRun], Sequence[Callback]] | None = None
    is_shared: bool = False

    @property
    def spreading(self) -> tuple[bool, ...]:
        """Whether a run uses all accelerators of its process, in the order of preference."""
        return (True,) if self.settings.all_accelerators else (False, True)

    def prepare(self, run: SweepRun, mesh: jax.sharding.Mesh) -> SweepRun:
        """Return the run unchanged."""
        return run

    def divide(self, runs: Sequence[SweepRun], estimate: Estimate, total: int) -> list[RunBatch]:
        """Divide the runs of one program into batches."""
        return divide_into_batches(runs, estimate, self.settings.runs_at_once, total, self.is_shared)

    def describe(self, run: SweepRun, experiment: Experiment, estimate: Estimate) -> Estimate:
        """Return the estimate unchanged."""
        return estimate

    def precompile(self, batch: RunBatch, mesh: jax.sharding.Mesh, like: Simulation | None) -> Simulation:
        """Build the runs of a batch, and begin to compile the programs of the first."""
        simulations = []
        for run in batch.runs:
            like = build_experiment(run.settings, mesh, like).simulation
            simulations.append(like)
        first = simulations[0]
        if batch.width == 1:
            precompile(first, "advance", "measure", "init")
        elif all(simulation.traced is first.traced for simulation in simulations):
            fill_batch(simulations, [make_key(run.settings.seed) for run in batch.runs], batch.width)
        return first

    def execute(
        self, batch: RunBatch, mesh: jax.sharding.Mesh, like: Simulation | None, report: Callable[[RunUpdate], None]
    ) -> tuple[list[Outcome], Simulation | None]:
        """Train the runs of a batch from their checkpoint; those that share a program are trained together."""
        channel = _Channel(report)
        folder = self.folder
        if folder and not (as_url(folder.sweep) or holds_sweep(Path(folder.sweep))):
            channel.warn(f"a worker cannot see {folder.sweep!r}, so its runs have no checkpoints")
            folder = None
        with folder.open(batch, channel.warn, channel.poll) if folder else contextlib.nullcontext() as checkpoints:
            return _Training(self, batch, channel, checkpoints).execute(mesh, like)


class _Training:
    """One execution of a batch. Its dictionaries are indexed by the names of the runs."""

    def __init__(self, job: TrainingJob, batch: RunBatch, channel: _Channel, checkpoints: BatchCheckpoints | None):
        self._job = job
        self._batch = batch
        self._channel = channel
        self._checkpoints = checkpoints
        self._timer = SaveTimer(job.settings.checkpoint_minutes if checkpoints else 0)
        self._runs: dict[str, Run] = {}
        self._outcomes: dict[str, Outcome] = {}
        self._timings: dict[str, dict[str, float]] = {}
        self._began = 0.0  # time at which the current group began to train

    def execute(self, mesh: jax.sharding.Mesh, like: Simulation | None) -> tuple[list[Outcome], Simulation | None]:
        """Return the outcomes and a simulation for the next batch; raise `Stopped` after saving if the sweep stops."""
        try:
            for position, cell in enumerate(self._batch.runs):
                with self._record_failure(cell.name):
                    run = self._runs[cell.name] = self._build(position, cell, mesh, like)
                    like = run.state.experiment.simulation
            groups = self._group_runs()
            for group in groups:
                self._train_group(group, self._batch.width if len(groups) == 1 else len(group))
            outcomes = self._outcomes.values()
            if any(outcome.lacks_memory for outcome in outcomes) and any(outcome.texts for outcome in outcomes):
                self._save()  # so that an interruption of the next attempt does not lose the finished runs
        finally:
            for run in self._list_active(self._runs.values()):
                run.close()
        return [self._outcomes[cell.name] for cell in self._batch.runs], like

    def _group_runs(self) -> list[list[Run]]:
        """Group the active runs that share a program and are in the same round.

        A run that has ended keeps its place among runs that continue, so that these get the same program as before.
        """
        active = self._list_active(self._runs.values())
        keys = {run.state.name: (_find_program(run), run.checkpoint and run.state.progress.round) for run in active}
        continued = {program: (program, round) for program, round in keys.values() if round is not None}
        groups: dict[tuple, list[Run]] = {}
        for name, run in self._runs.items():
            if key := keys.get(name) or continued.get(_find_program(run)):
                groups.setdefault(key, []).append(run)
        return [*groups.values()]

    def _build(self, position: int, cell: SweepRun, mesh: jax.sharding.Mesh, like: Simulation | None) -> Run:
        start = time.perf_counter()
        saved = self._checkpoints.find(cell.name) if self._checkpoints else {}
        # `autotune` may have picked other strategies this time.
        changes = {name: x for name, x in saved.get("strategies", {}).items() if x != getattr(cell.settings, name)}
        settings = dataclasses.replace(cell.settings, **changes) if changes else cell.settings
        experiment = build_experiment(settings, mesh, like, plan=find_stored_plan(saved))
        has_fitted_before = like and has_data(like) and like.traced is experiment.simulation.traced
        if not has_fitted_before:
            capacity.check_and_describe_memory(experiment.simulation)
        resume = self._checkpoints.restore(cell.name, experiment) if self._checkpoints else None
        if "outcome" in saved:
            self._outcomes[cell.name] = Outcome.from_json(saved["outcome"])
            return Run(experiment, name=cell.name)
        warn = self._channel.warn  # a callback that refers to `self` would keep the data in a reference cycle
        callbacks: list[Callback] = [UndefinedScoreWarner(warn), ScheduleGuard()]
        if cell.settings.evaluate_on != "validation":  # a search for hyperparameters is expected to try poor ones
            callbacks.append(CollapseWarner(lambda text: warn(f"{cell.label or cell.name}: {text}")))
        if cell.settings.tensorboard:
            callbacks.append(_RowSender(self._channel, position))
        if self._job.make_callbacks:
            callbacks += self._job.make_callbacks(cell)
        self._timings[cell.name] = {"seconds_prepare": time.perf_counter() - start}
        return Run(experiment, callbacks, resume, saved.get("rows", ()), name=cell.name)

    def _list_active(self, runs: Iterable[Run]) -> list[Run]:
        return [run for run in runs if run.state.name not in self._outcomes]

    @contextlib.contextmanager
    def _record_failure(self, name: str) -> Iterator[None]:
        """End a run if the `with` block raises an error; the rest of the sweep goes on."""
        try:
            yield
        except Exception as error:
            run = self._runs.get(name)
            has_diverged = run and run.state.rows and isinstance(error, DivergedError)
            self._end(name, self._summarize(self._runs[name], error) if has_diverged else failed_outcome(error))

    def _end(self, name: str, outcome: Outcome) -> None:
        has_ended = name in self._outcomes
        self._outcomes[name] = outcome
        if name in self._runs and not has_ended:
            run = self._runs[name]
            run.trained, run.state.snapshot = True, None
            run.close()

    def _train_group(self, group: list[Run], width: int) -> None:
        """Train runs that share a program, together if `width` is above 1, and save all runs whenever that is due."""
        self._began = time.perf_counter()
        if rounds := max((run.state.progress.round for run in self._list_active(group)), default=0):
            self._channel.send(RunUpdate(rounds, resumes=True))
        for run in self._list_active(group):
            self._timings[run.state.name] |= {"runs_at_once": len(group), "before": run.state.progress.seconds_train}
            with self._record_failure(run.state.name):
                run.notify("on_start")
        if width > 1 and not self._try_together(group, width):
            self._rewind(self._list_active(group))
        for run in self._list_active(group):
            self._timings[run.state.name]["runs_at_once"] = 1
            self._train_and_save([run], functools.partial(self._train_alone, run))
            self._began = time.perf_counter()

    def _try_together(self, group: list[Run], width: int) -> bool:
        """Train runs in one program, and return whether that has worked."""
        try:
            self._train_and_save(group, functools.partial(self._train_together, group, width))
        except Stopped:
            raise
        except Exception as error:  # for example, memory runs out, or a user's code does not work under `vmap`
            self._channel.warn(f"a batch failed, so its runs are executed one at a time: {describe_failure(error)}")
            return False
        return True

    def _rewind(self, runs: Sequence[Run]) -> None:
        """Take runs back to their last checkpoint, because the failed batch may have overwritten the states."""
        for run in runs:
            run.rewind()
        if not self._checkpoints:
            return
        self._checkpoints.reload()
        for run in runs:
            name = run.state.name
            rows = self._checkpoints.find(name).get("rows", ())
            with self._record_failure(name):
                run.rewind(self._checkpoints.restore(name, run.state.experiment), rows)
                self._timings[name]["before"] = run.state.progress.seconds_train

    def _train_and_save(self, group: list[Run], train: Callable[[Callable[[], bool]], None]) -> None:
        while runs := self._list_active(group):
            if self._timer.train_until_due(runs, train, self._should_stop):
                return
            is_stopped = self._should_stop()
            self._save()
            if is_stopped:
                for run in self._list_active(group):
                    run.notify("on_interrupt")
                raise Stopped

    def _save(self) -> None:
        """Write a checkpoint of the batch, unless it has none or has not trained yet."""
        if not self._checkpoints or not any(run.state.progress.round for run in self._runs.values()):
            return
        # The sweep stores a batch only as a whole, so the results of its finished runs wait in the checkpoint.
        outcomes = {name: outcome.to_json() for name, outcome in self._outcomes.items() if outcome.texts}
        begun = {name: run for name, run in self._runs.items() if name in outcomes or run.checkpoint}
        if self._checkpoints.save(begun, outcomes):
            self._channel.send(RunUpdate(0, is_saved=True))

    def _should_stop(self) -> bool:
        """Return whether the sweep is ending, or the bucket for the checkpoints has stayed away."""
        if self._checkpoints and self._checkpoints.mirror.queue.has_given_up():
            return True
        return self._channel.is_stopped

    def _train_alone(self, run: Run, pauses: Callable[[], bool]) -> None:
        def report_and_poll() -> bool:
            self._channel.send_progress(run.state.progress.round, run.state.progress.seconds_compile)
            return pauses()

        with self._record_failure(run.state.name):
            run.train(report_and_poll)
            self._finish_if_trained(run)

    def _train_together(self, group: list[Run], width: int, pauses: Callable[[], bool]) -> None:
        experiments = [run.state.experiment for run in group]
        settings = group[0].state.experiment.record

        def follow(progress: Progress) -> None:
            self._channel.send_progress(progress.round, progress.seconds_compile)
            share = Progress(progress.round, progress.seconds_train / len(group), progress.seconds_compile / len(group))
            for run in self._list_active(group):
                with self._record_failure(run.state.name):
                    run.advance(share)

        def has_ended(number: int) -> bool:
            return group[number].state.name in self._outcomes

        for number, step in iterate_batch(
            [experiment.simulation for experiment in experiments],
            [make_key(experiment.record.seed) for experiment in experiments],
            rounds=settings.rounds,
            eval_every=settings.eval_every,
            width=width,
            resume={number: run.checkpoint for number, run in enumerate(group) if run.checkpoint},
            has_ended=has_ended,
            progress=follow,
            interrupted=pauses,
        ):
            if has_ended(number):
                continue
            with self._record_failure(group[number].state.name):
                if isinstance(step, DivergedError):
                    step.advise(destabilizing_settings(experiments[number].record))
                    raise step
                group[number].record(*step)
                self._finish_if_trained(group[number])

    def _finish_if_trained(self, run: Run) -> None:
        if run.trained:
            run.finish()
            self._end(run.state.name, self._summarize(run))

    def _summarize(self, run: Run, divergence: Exception | None = None) -> Outcome:
        """Make the files of a run that has finished or diverged."""
        state = run.state
        timings = self._timings[run.state.name]
        experiment = state.experiment
        last = state.evaluation
        compiling = state.progress.seconds_compile
        texts: dict[str, str | bytes] = {
            CONFIG: json.dumps(records.build_full_config(experiment) | record_callbacks(state), indent=2) + "\n",
            "metrics.csv": csv_text(align_columns(state.rows)),
            "devices.csv": csv_text(result_rows.device_rows(experiment, last)),
        }
        if divergence:
            summary: dict[str, Any] = {"status": "diverged", "reason": describe_failure(divergence)}
        else:
            summary = {"status": "done", **state.summary}
            texts |= records.measurement_tables(experiment, last)
            if private := _format_local_test_scores(experiment, state.snapshot.state, last.metric):
                texts["private_test.csv"] = private
            if megabytes := self._job.settings.model_megabytes:
                settings = dataclasses.replace(experiment.record, model_megabytes=megabytes)
                selection = select_models(experiment._replace(record=settings), state.snapshot.state)
                models = collect_models(experiment, state.snapshot.state, selection)
                texts |= format_model_files(models, settings.include)
                summary["models"] = selection.facts()
        elapsed = (time.perf_counter() - self._began) / timings["runs_at_once"]
        summary |= {
            "runs_at_once": timings["runs_at_once"],
            "accelerators": experiment.simulation.mesh.size,
            "seconds_prepare": round(timings["seconds_prepare"], 4),
            "seconds_compile": round(compiling, 4),
            "seconds_evaluate": round(max(elapsed - compiling - last.seconds_train + timings["before"], 0), 4),
        }
        texts["summary.json"] = json.dumps(summary, indent=2) + "\n"
        if divergence:
            return Outcome(f"diverged: {summary['reason']}", texts, experiment.facts["files"])
        return Outcome(summarize_evaluation(last), texts, experiment.facts["files"], trained=last.seconds_train)


def _find_program(run: Run) -> Any:
    return run.state.experiment.simulation.traced


def _format_local_test_scores(experiment: Experiment, state: Any, metric: str) -> str:
    """Return CSV text with the device and the score of each local test example; empty if there are no such examples.

    Reports use these scores to compare two runs example by example.
    """
    if experiment.problem.private_test is None:
        return ""
    with execution.precision_scope(experiment.record):
        scores = np.asarray(experiment.simulation.measure(state).private_measures)
    holders = np.asarray(experiment.problem.private_test[2])
    return csv_text({"device": device, metric: f"{score:.6g}"} for device, score in zip(holders, scores, strict=True))
