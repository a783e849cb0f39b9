"""Checkpoints of the batches of a sweep, in `unfinished/` within its folder; a single run is a batch of one.

A checkpoint of a sweep holds a whole batch, so that a wide batch writes few files. Each run has its own record and
arrays in it, and so can continue in any other batch. A batch writes only into its own folder. Checkpoints pass through
host memory, because Orbax takes no process-local JAX arrays under `jax.distributed`.
"""

import contextlib
import functools
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ddjax.backend.accelerators import describe_backend
from ddjax.backend.plan import store_plan
from ddjax.backend.retries import TransientError, is_transient
from ddjax.errors import InputError
from ddjax.experiments.construction.autotuning import STRATEGIES
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.runner import Run
from ddjax.settings.objects import record_identities
from ddjax.simulation import Checkpoints, Evaluation, Snapshot, checkpoint
from ddjax.simulation.checkpoint import UnreadableError
from ddjax.storage import layout
from ddjax.storage.changes.column_writers import (
    record_callbacks,
)
from ddjax.storage.mirror import Mirror
from ddjax.storage.recovery import Recovery
from ddjax.storage.resuming import ignore_rounding
from ddjax.sweeps.batches import RunBatch, measure_progress
from ddjax.sweeps.cells import Stopped
from ddjax.sweeps.inventory import UNFINISHED, find_round
from ddjax.types import Traffic

_SENTINEL = ".sentinel"
_LINK_COUNTS = re.compile(r"\.(messages|totals\.info\.messages|totals\.carried)\.peer\[")


class _SavedRun(NamedTuple):
    """What a checkpoint in the folder `location` has of one run; `arrays` maps paths within a snapshot to arrays."""

    record: dict[str, Any]
    arrays: dict[str, np.ndarray]
    location: str

    @property
    def progress(self) -> float:
        return measure_progress(find_round(self.record))


class _Directory:
    """The numbered checkpoints under one `RunBatch.key`.

    Attributes:
      location: path or URL of their folder.
      mirror: mirror of that folder.
    """

    def __init__(self, sweep: str, key: str, warn: Callable[[str], None], is_stopped: Callable[[], bool]):
        self.location = f"{sweep}/{UNFINISHED}/{key}"
        self._sweep = sweep
        self._key = key
        self._warn = warn
        self.mirror = Mirror(self.location, warn)
        self.mirror.queue.is_connected = True  # the sweep has tried the bucket
        self.mirror.queue.interrupted = is_stopped
        self._path = Path(self.mirror.local)
        self._step = 0

    def _open_manager(self) -> Any:
        """Open Orbax's manager for one operation, because the local copy may vanish between two."""
        return contextlib.closing(checkpoint.open_manager(self._path / "checkpoints", alone=True))

    def _find_latest(self) -> int:
        return Checkpoints(self._path / "checkpoints").latest() or 0

    def read(self) -> dict[str, _SavedRun]:
        """Return the runs of the last intact checkpoint, if there is one, and move the damaged ones aside.

        Raises:
          TransientError: the checkpoints cannot be read.
        """
        self.mirror.attach(self._path, ".*")
        with self.mirror.guard(self._path, self.mirror.list_names(self._path)):
            steps = checkpoint.list_steps(self._path / "checkpoints")
        self._step = max(steps, default=0)
        recovery = Recovery(self.mirror, self._path, self._set_aside)
        recovery.verify()
        try:
            runs = recovery.read_newest(self._read_step)
        except UnreadableError as error:
            raise _make_error(self.location, f"cannot be read ({error})") from None
        self.mirror.require(self._path, self.mirror.list_names(self._path))
        return runs or {}

    def _read_step(self, step: int) -> dict[str, _SavedRun]:
        with self.mirror.guard(self._path, self.mirror.list_names(self._path)):
            try:
                with self._open_manager() as manager:
                    arrays, content = checkpoint.read_checkpoint(manager, step)
                runs = {}
                for name, record in sorted(content["runs"].items(), key=lambda item: item[1]["number"]):
                    paths = record["progress"]["shapes"] if "progress" in record else ()
                    own_arrays = {path: arrays[f"{record['number']}{path}"] for path in paths}
                    runs[name] = _SavedRun(record, own_arrays, self.location)
                return runs
            except Exception as error:  # Orbax and TensorStore raise many kinds of errors
                reason = str(error).partition("\n")[0][:120] or type(error).__name__
                if is_transient(error):
                    raise _make_error(self.location, f"cannot be read ({reason})") from None
        raise UnreadableError(reason)

    def _set_aside(self, step: int, damage: str) -> None:
        name = layout.name_damaged(f"{self._key}/checkpoints/{step}")
        place = self.mirror.set_aside(self._path, f"checkpoints/{step}", f"{self._sweep}/{name}")
        self._warn(
            f"a checkpoint in {self.location!r} is damaged ({damage}), so it is not used; it is now in {place!r}"
        )

    def write(self, runs: Mapping[str, _SavedRun], width: int) -> None:
        """Write the next checkpoint, and begin to upload it."""
        records = {name: run.record | {"number": number} for number, (name, run) in enumerate(runs.items())}
        arrays = {f"{number}{path}": x for number, run in enumerate(runs.values()) for path, x in run.arrays.items()}
        arrays["runs"] = np.array(len(runs))  # Orbax needs an array, even if all runs have ended
        self._step = max(self._step, self._find_latest()) + 1
        if self.mirror.url:
            # Whatever deletes a part of the new checkpoint will have deleted this file too.
            self._path.mkdir(parents=True, exist_ok=True)
            (self._path / _SENTINEL).touch()
        with self.mirror.guard(self._path, [_SENTINEL]), self._open_manager() as manager:
            checkpoint.write_checkpoint(manager, self._step, arrays, {"runs": records, "width": width})
            names = self.mirror.list_changes(self._path, f"checkpoints/{self._step}")
        self.mirror.push(self._path, names)


def _make_error(location: str, reason: str) -> TransientError:
    return TransientError(f"the checkpoint in {location!r} {reason}; without that folder, the run begins again")


class BatchCheckpoints:
    """Checkpoints of the runs of one batch. Nothing is read or written before it is needed.

    Args:
      sweep: path or URL of the sweep's folder.
      batch: the batch.
      warn: function that is told if a checkpoint is damaged or cannot be written.
      is_stopped: function that says whether the sweep is ending; waits for a bucket poll it.

    Attributes:
      mirror: mirror of the batch's folder.
    """

    def __init__(self, sweep: str, batch: RunBatch, warn: Callable[[str], None], is_stopped: Callable[[], bool]):
        self._batch = batch
        self._warn = warn
        self._open = functools.partial(_Directory, sweep, warn=warn, is_stopped=is_stopped)
        self._directory = self._open(batch.key)
        self.mirror = self._directory.mirror
        self._runs: dict[str, _SavedRun] = {}  # those that have been read, and not restored or saved since
        self._names: set[str] = set()  # of all runs that have a checkpoint

    def load(self) -> None:
        """Read the furthest checkpoint of each run, from the batch's folder or from its `RunBatch.source`.

        Raises:
          TransientError: the checkpoints cannot be read.
        """
        self._runs = self._directory.read()
        source = self._batch.source
        if source and source.key != self._batch.key:
            directory = self._open(source.key)
            try:
                earlier = directory.read()
            finally:
                directory.mirror.discard()
            for name in (run.name for run in self._batch.runs if run.name in earlier):
                if name not in self._runs or earlier[name].progress > self._runs[name].progress:
                    self._runs[name] = earlier[name]
        self._names = {*self._runs}

    def reload(self) -> None:
        """Do what `load` does, if any run has a checkpoint."""
        if self._names:
            self.load()

    def find(self, name: str) -> Mapping[str, Any]:
        """Return what `save` has recorded about a run that is not restored yet; empty if it has no checkpoint."""
        return self._runs[name].record if name in self._runs else {}

    def restore(self, name: str, experiment: Experiment) -> tuple[Snapshot, Evaluation] | None:
        """Return the snapshot and the last evaluation of a run; `None` if it had ended or not begun.

        Raises:
          TransientError: the checkpoint does not fit the run, as when the data have changed.
        """
        record = self.find(name)
        if record and not _has_inputs(experiment, record["inputs"]):
            raise _make_error(self._runs[name].location, "was written with other data, which you can restore")
        if "progress" not in record:
            return None
        _, arrays, location = self._runs.pop(name)
        counts = _fit_link_counts(arrays, experiment.simulation.shapes.messages)
        arrays |= counts
        shapes = record["progress"]["shapes"] | {path: [*array.shape] for path, array in counts.items()}
        progress = record["progress"] | {"shapes": shapes}
        place = functools.partial(checkpoint.place_arrays, arrays)
        source = f"the checkpoint in {location!r}"
        try:
            return checkpoint.rebuild_checkpoint(source, progress, experiment.simulation, place)
        except InputError as error:
            raise TransientError(f"{error}; without that folder, the run begins again") from None

    def save(self, runs: Mapping[str, Run], outcomes: Mapping[str, Any]) -> bool:
        """Write a checkpoint of the runs that have begun, and return whether it has reached the sweep's folder.

        A run that is not among `runs`, as after a lack of memory, keeps what its last checkpoint had.
        A failure causes only a warning. During an outage, the upload goes on in the background.

        Args:
          runs: name → run.
          outcomes: name → JSON of the outcome, for the runs that have ended.
        """
        saved = {}
        for name, run in runs.items():
            arrays = {}
            experiment = run.state.experiment
            record: dict[str, Any] = {"inputs": _identify_inputs(experiment)}
            record["identities"] = record_identities(experiment.record.values())  # which `Store` compares
            record["strategies"] = {name: getattr(experiment.record, name) for name in STRATEGIES}
            record |= {
                "plan": store_plan(experiment.simulation.plan),
                **describe_backend(),
                **record_callbacks(run.state),
            }
            if name in outcomes:
                record["outcome"] = outcomes[name]
            elif run.checkpoint:
                record["progress"] = checkpoint.describe_checkpoint(*run.checkpoint)
                record["round"] = int(run.state.snapshot.state.round)
                record["rows"] = run.state.rows
                leaves = checkpoint.arrays_by_path(run.state.snapshot)
                arrays = {path: checkpoint.copy_to_host(leaf) for path, leaf in leaves.items()}
            saved[name] = _SavedRun(record, arrays, self._directory.location)
        try:
            if self._names - saved.keys() - self._runs.keys():
                self.load()
            self._runs = {name: run for name, run in self._runs.items() if name not in saved}
            self._directory.write(saved | self._runs, self._batch.width)
        except (OSError, TransientError) as error:
            self._warn(f"cannot write a checkpoint into {self._directory.location!r}: {error}")
            return False
        self._names |= saved.keys()
        return self.mirror.flush(patient=False)


def _fit_link_counts(arrays: Mapping[str, np.ndarray], messages: Traffic) -> dict[str, np.ndarray]:
    """Return the counts of messages per link, with as much padding as the graph of the resumed run has.

    The padding of a sparse graph (see `pad_links`) carries no messages, and comes after the links.
    """
    lengths = [len(counts) for counts in messages.peer.values() if counts.ndim == 1]
    if not lengths:
        return {}
    by_link = {path: array for path, array in arrays.items() if _LINK_COUNTS.match(path) and array.ndim == 1}
    return {path: np.pad(array, (0, lengths[0]))[: lengths[0]] for path, array in by_link.items()}


def _identify_inputs(experiment: Experiment) -> dict[str, Any]:
    facts = experiment.facts
    frozen = {key: facts.get(key, {}) for key in ("frozen", "frozen_values")}
    digests = {key: facts[key] for key in ("digest", "holdings")}
    return {**digests, "files": sorted(facts["files"].values()), **frozen}


def _has_inputs(experiment: Experiment, saved: Mapping[str, Any]) -> bool:
    """Return whether an experiment has the inputs that `_identify_inputs` has described."""
    facts = ignore_rounding(experiment.facts, saved)
    has_files = {*facts["files"].values()} <= {*saved["files"]}
    has_holdings = saved.get("holdings") in (None, facts["holdings"])
    return has_files and has_holdings and all(facts[key] == saved.get(key) for key in ("digest", "frozen"))


class CheckpointFolder(NamedTuple):
    """Where the workers of a sweep keep checkpoints.

    Attributes:
      sweep: absolute path or URL of the sweep's folder.
      begun: `RunBatch.key` of each batch that has a checkpoint; `None` if workers must look, since others write too.
    """

    sweep: str
    begun: frozenset[str] | None = None

    @contextlib.contextmanager
    def open(
        self, batch: RunBatch, warn: Callable[[str], None], is_stopped: Callable[[], bool]
    ) -> Iterator[BatchCheckpoints]:
        """Yield the loaded checkpoints of a batch; if the `with` block raises `Stopped`, wait for their uploads.

        Waits for a bucket poll `is_stopped`, which says whether the sweep is ending.

        Raises:
          TransientError: the checkpoints cannot be read, or the last one cannot be uploaded.
        """
        checkpoints = BatchCheckpoints(self.sweep, batch, warn, is_stopped)
        try:
            if self.begun is None or batch.key in self.begun or batch.source or batch.repeats:
                checkpoints.load()
            yield checkpoints
        except Stopped:
            checkpoints.mirror.flush()
            raise
        finally:
            checkpoints.mirror.discard()
