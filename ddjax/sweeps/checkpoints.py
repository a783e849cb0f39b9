"""Checkpoints of the batches of a sweep, in `unfinished/` within its folder; a single run is a batch of one.

A checkpoint of a sweep holds a whole batch, and passes through host memory. All runs of a batch must continue in the
same round, and Orbax takes no process-local JAX arrays under `jax.distributed`.
"""

import contextlib
import functools
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ddjax.backend.accelerators import describe_backend
from ddjax.backend.checksums import CHECKSUMS
from ddjax.backend.plan import store_plan
from ddjax.backend.retries import TransientError, is_transient
from ddjax.changes.column_writers import (
    record_callbacks,
)
from ddjax.errors import InputError
from ddjax.experiments.construction.autotuning import STRATEGIES
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.runner import Run
from ddjax.settings.objects import record_identities
from ddjax.simulation import Checkpoints, Evaluation, Snapshot, checkpoint
from ddjax.storage import layout
from ddjax.storage.mirror import Mirror
from ddjax.storage.resuming import ignore_rounding
from ddjax.sweeps.batches import RunBatch
from ddjax.sweeps.cells import Stopped
from ddjax.sweeps.inventory import UNFINISHED
from ddjax.types import Traffic

_SENTINEL = ".sentinel"
_LINK_COUNTS = re.compile(r"\.(messages|totals\.info\.messages|totals\.carried)\.peer\[")


class BatchCheckpoints:
    """Checkpoints of one batch, each of which holds all its runs. Nothing is read or written before it is needed.

    Args:
      sweep: path or URL of the sweep's folder.
      batch: the batch.
      warn: function that is told if a checkpoint is damaged or cannot be written.

    Attributes:
      location: path or URL of the batch's folder.
      mirror: mirror of that folder.
    """

    def __init__(self, sweep: str, batch: RunBatch, warn: Callable[[str], None]):
        self.location = f"{sweep}/{UNFINISHED}/{batch.key}"
        self._sweep = sweep
        self._batch = batch
        self._warn = warn
        self.mirror = Mirror(self.location, warn)
        self.mirror.queue.is_connected = True  # the sweep has tried the bucket
        self._path = Path(self.mirror.local)
        self._arrays: dict[str, Any] = {}
        self._runs: dict[str, Any] = {}
        self._step = 0

    def _open_manager(self) -> Any:
        """Open Orbax's manager for one operation, because the local copy may vanish between two."""
        return contextlib.closing(checkpoint.open_manager(self._path / "checkpoints", alone=True))

    def _find_latest(self) -> int:
        return Checkpoints(self._path / "checkpoints").latest() or 0

    def load(self) -> None:
        """Read the last intact checkpoint, if there is one, and move the damaged ones after it aside.

        Raises:
          TransientError: the checkpoints cannot be read.
        """
        self.mirror.attach(self._path, ".*")
        with self.mirror.guard(self._path, self.mirror.list_names(self._path)):
            steps = checkpoint.list_steps(self._path / "checkpoints")
        self._step = max(steps, default=0)
        # Orbax's manager reads from every checkpoint of its folder, so all are verified first.
        for step in steps:
            if damage := self.mirror.verify_unit(self._path, f"checkpoints/{step}"):
                self._set_aside(step, damage)
        for step in reversed(checkpoint.list_steps(self._path / "checkpoints")):
            with self.mirror.guard(self._path, self.mirror.list_names(self._path)):
                damage = self._read(step)
            if not damage:
                break
            self._set_aside(step, damage)
        self.mirror.require(self._path, self.mirror.list_names(self._path))

    def _read(self, step: int) -> str:
        """Read a checkpoint; if that fails, and there are no checksums that show it to be intact, return why."""
        try:
            with self._open_manager() as manager:
                self._arrays, content = checkpoint.read_checkpoint(manager, step)
            self._runs = content["runs"]
        except Exception as error:  # Orbax and TensorStore raise many kinds of errors
            reason = str(error).partition("\n")[0][:120] or type(error).__name__
            if is_transient(error) or (self._path / "checkpoints" / str(step) / CHECKSUMS).exists():
                raise self._make_error(f"cannot be read ({reason})") from None
            return reason
        return ""

    def _set_aside(self, step: int, damage: str) -> None:
        name = layout.name_damaged(f"{self._batch.key}/checkpoints/{step}")
        place = self.mirror.set_aside(self._path, f"checkpoints/{step}", f"{self._sweep}/{name}")
        self._warn(
            f"a checkpoint in {self.location!r} is damaged ({damage}), so it is not used; it is now in {place!r}"
        )

    def _make_error(self, reason: str) -> TransientError:
        return TransientError(
            f"the checkpoint in {self.location!r} {reason}; without that folder, the run begins again"
        )

    def find(self, name: str) -> Mapping[str, Any]:
        """Return what `save` has recorded about a run; empty if the checkpoint lacks the run."""
        return self._runs.get(name, {})

    def restore(self, name: str, experiment: Experiment) -> tuple[Snapshot, Evaluation] | None:
        """Return the snapshot and the last evaluation of a run; `None` if it had ended or not begun.

        Raises:
          TransientError: the checkpoint does not fit the run, as when the data have changed.
        """
        record = self.find(name)
        if record and not _has_inputs(experiment, record["inputs"]):
            raise self._make_error("was written with other data, which you can restore")
        if "progress" not in record:
            return None
        arrays = {path: self._arrays.pop(f"{record['number']}{path}") for path in record["progress"]["shapes"]}
        counts = _fit_link_counts(arrays, experiment.simulation.shapes.messages)
        arrays |= counts
        shapes = record["progress"]["shapes"] | {path: [*array.shape] for path, array in counts.items()}
        progress = record["progress"] | {"shapes": shapes}
        place = functools.partial(checkpoint.place_arrays, arrays)
        source = f"the checkpoint in {self.location!r}"
        try:
            return checkpoint.rebuild_checkpoint(source, progress, experiment.simulation, place)
        except InputError as error:
            raise TransientError(f"{error}; without that folder, the run begins again") from None

    def save(self, runs: Mapping[str, Run], outcomes: Mapping[str, Any]) -> bool:
        """Write a checkpoint of the runs that have begun, and return whether it has reached the sweep's folder.

        A failure causes only a warning. During an outage, the upload goes on in the background.

        Args:
          runs: name → run.
          outcomes: name → JSON of the outcome, for the runs that have ended.
        """
        arrays: dict[str, Any] = {}
        records = {}
        for number, (name, run) in enumerate(runs.items()):
            experiment = run.state.experiment
            records[name] = record = {"number": number, "inputs": _identify_inputs(experiment)}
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
                arrays |= {f"{number}{path}": checkpoint.copy_to_host(leaf) for path, leaf in leaves.items()}
        self._step = max(self._step, self._find_latest()) + 1
        try:
            names = self._write(arrays, {"runs": records, "width": self._batch.width})
        except (OSError, TransientError) as error:
            self._warn(f"cannot write a checkpoint into {self.location!r}: {error}")
            return False
        self.mirror.push(self._path, names)
        return self.mirror.flush(patient=False)

    def _write(self, arrays: dict[str, Any], content: dict[str, Any]) -> list[str]:
        """Write the next checkpoint, and return the files to upload."""
        if self.mirror.url:
            # Whatever deletes a part of the new checkpoint will have deleted this file too.
            self._path.mkdir(parents=True, exist_ok=True)
            (self._path / _SENTINEL).touch()
        with self.mirror.guard(self._path, [_SENTINEL]), self._open_manager() as manager:
            checkpoint.write_checkpoint(manager, self._step, arrays, content)
            return self.mirror.list_changes(self._path, f"checkpoints/{self._step}")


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
    return {"digest": facts["digest"], "files": sorted(facts["files"].values()), **frozen}


def _has_inputs(experiment: Experiment, saved: Mapping[str, Any]) -> bool:
    """Return whether an experiment has the inputs that `_identify_inputs` has described."""
    facts = ignore_rounding(experiment.facts, saved)
    has_files = {*facts["files"].values()} <= {*saved["files"]}
    return has_files and all(facts[key] == saved.get(key) for key in ("digest", "frozen"))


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
        checkpoints = BatchCheckpoints(self.sweep, batch, warn)
        checkpoints.mirror.queue.interrupted = is_stopped
        try:
            if self.begun is None or batch.key in self.begun:
                checkpoints.load()
            yield checkpoints
        except Stopped:
            checkpoints.mirror.flush()
            raise
        finally:
            checkpoints.mirror.discard()
