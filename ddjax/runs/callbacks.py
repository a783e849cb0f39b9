"""Callbacks that record a run: its folder, its checkpoints, its wall time, and its events for TensorBoard."""

import json
from collections.abc import Mapping
from typing import Any

import jax

from ddjax.experiments import result_rows
from ddjax.experiments.file_names import DATA_DIGESTS
from ddjax.experiments.runner import Callback, RowWriter, RunState
from ddjax.runs.stopwatch import Clock
from ddjax.simulation import accounting
from ddjax.simulation.summaries import drop_nan
from ddjax.storage import records
from ddjax.storage.changes.column_writers import (
    CALLBACKS,
    record_callbacks,
)
from ddjax.storage.files import csv_text, write_atomically
from ddjax.storage.model_files import collect_models, select_models
from ddjax.storage.partition_table import partition_rows
from ddjax.storage.publishing import record_data_digests
from ddjax.storage.run_folder import RunFolder
from ddjax.storage.scalars import Scalars


class FolderWriter(RowWriter):
    """Write tables, summary and trained models into the folder of a run, each as soon as it is known."""

    def __init__(self, folder: RunFolder):
        self._folder = folder
        self._row: dict[str, Any] = {}  # before later callbacks add to it

    def on_start(self, run: RunState) -> None:
        """Write `config.json` and `partition.csv`."""
        self._folder.create(run.experiment, run.evaluation.round if run.evaluation else 0)
        if (digests := record_data_digests(run.experiment)) and jax.process_index() == 0:
            write_atomically(self._folder.path / DATA_DIGESTS, json.dumps(digests, indent=2) + "\n")
        self._folder.add_partition(partition_rows(run.experiment))
        self._folder.upload()

    def on_evaluation(self, run: RunState) -> None:
        """Add rows to `metrics.csv` and `devices.csv`."""
        self._row = dict(run.rows[-1])
        self._folder.add(self._row, result_rows.device_rows(run.experiment, run.evaluation))

    def add_columns(self, run: RunState, columns: Mapping[str, Any]) -> None:
        """Write the last row of `metrics.csv` again, and record the callbacks that have written it."""
        self._folder.add_callbacks(record_callbacks(run).get(CALLBACKS, {}))
        self._folder.amend({**self._row, **columns})

    def on_training_end(self, run: RunState) -> None:
        """Write the models, `summary.json` and `links.csv`, so that no later error loses them."""
        experiment = run.experiment
        selection = select_models(experiment, run.snapshot.state)
        run.summary["models"] = selection.facts()
        try:
            models = collect_models(experiment, run.snapshot.state, selection)
            if jax.process_index() == 0:
                self._folder.keep(models)
        finally:
            self._folder.summarize(run.summary)
        timeline = result_rows.timeline_rows(run.snapshot.state)
        if jax.process_index() == 0:
            if timeline:
                write_atomically(self._folder.path / "timeline.csv", csv_text(timeline))
            sizes = experiment.simulation.message_bytes
            self._folder.add_links(accounting.traffic_by_link(run.snapshot.messages, sizes, experiment.problem.network))

    def on_end(self, run: RunState) -> None:
        """Add the measurements that were taken after the last round to the run's tables and summary."""
        if (run.evaluation.measured or run.experiment.record.eval_all_at_end) and jax.process_index() == 0:
            self._folder.replace_last(run.rows[-1], result_rows.device_rows(run.experiment, run.evaluation))
            for name, text in records.measurement_tables(run.experiment, run.evaluation).items():
                write_atomically(self._folder.path / name, text)
            self._folder.summarize(run.summary)


class Checkpointer(Callback):
    """Save a checkpoint every `checkpoint_every` rounds, and whenever a run ends unfinished."""

    def __init__(self, folder: RunFolder):
        self._folder, self._was_paused = folder, False

    def _save(self, run: RunState) -> None:
        self._folder.check_lock()
        self._folder.checkpoints.save(run.snapshot, run.evaluation)
        self._folder.upload()

    def save_during_pause(self, run: RunState) -> None:
        """Save one of the checkpoints of `checkpoint_minutes`."""
        self._was_paused = True
        self._save(run)

    def on_evaluation(self, run: RunState) -> None:
        """Save a checkpoint if one is due; after those of `checkpoint_minutes`, so that `resume` repeats nothing."""
        round = int(run.snapshot.state.round)
        settings = run.experiment.record
        every = settings.checkpoint_every
        # Repeating the last rounds with new secret noise would give a second model, and spend ε again.
        is_unrepeatable = run.experiment.secret is not None and self._folder.checkpoints.latest() is not None
        saves_end = self._was_paused or is_unrepeatable
        if (0 < every <= round and round % every == 0) or (saves_end and round == settings.rounds):
            self._save(run)

    def on_interrupt(self, run: RunState) -> None:
        """Save a checkpoint.

        After training has ended, a multi-process run saves no checkpoint: all processes must save together, and some
        may never call `on_interrupt`.
        """
        if not run.summary or jax.process_count() == 1:
            self._save(run)


class TensorBoardWriter(RowWriter):
    """Write each evaluation for TensorBoard; the caller must close `scalars`."""

    def __init__(self, scalars: Scalars):
        self._scalars = scalars

    def on_evaluation(self, run: RunState) -> None:
        """Log the new row of `metrics.csv` as scalars, and the devices' scores as a histogram."""
        self._scalars.add(run.rows[-1], drop_nan(run.evaluation.score))

    def add_columns(self, run: RunState, columns: Mapping[str, Any]) -> None:
        """Log the columns as scalars."""
        self._scalars.add({"round": run.evaluation.round, **columns})

    def on_end(self, run: RunState) -> None:
        """Log the measurements that were taken after the last round."""
        columns = result_rows.measurement_columns(run.experiment.record, run.evaluation, "columns")
        self._scalars.add({"round": run.evaluation.round, **columns})


class PhaseTimer(Callback):
    """Record in `clock` how much of a run's wall time was spent compiling, training and evaluating."""

    def __init__(self, clock: Clock):
        self._clock = clock
        self._before = 0.0
        self._training = 0.0
        self._first_evaluation = 0.0

    def on_start(self, run: RunState) -> None:
        """If the run is resumed, remember its earlier training time, so that this time is not counted again."""
        self._before = run.progress.seconds_train

    def on_progress(self, run: RunState) -> None:
        """Count all wall time after compilation as evaluation time; `close` later subtracts the training time."""
        self._clock.enter("evaluating")
        self._training = run.progress.seconds_train - self._before
        self._first_evaluation = run.progress.seconds_evaluate

    def close(self) -> None:
        """Move the seconds of training and of the first evaluation to their phases, and start timing `drawing`."""
        self._clock.enter("drawing")
        self._clock.move(self._training, "evaluating", "training")
        self._clock.move(self._first_evaluation, "compiling", "evaluating")
