"""Checkpoints of the batches of a sweep, in `unfinished/` within its folder; a single run is a batch of one."""

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from ddjax.errors import InputError
from ddjax.experiments.construction.autotuning import STRATEGIES
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.options.objects import code_fingerprints
from ddjax.experiments.runner import Run
from ddjax.experiments.storage.mirror import Mirror, open_mirror
from ddjax.experiments.sweeps.batches import RunBatch
from ddjax.simulation import Checkpoints, Evaluation, Snapshot, checkpoint

UNFINISHED = "unfinished"


class BatchCheckpoints:
    """Checkpoints of one batch, each of which holds all its runs. Nothing is read or written before it is needed.

    Args:
      location: path or URL of the batch's folder.
      mirrors: stack that closes the mirror of a URL.
      warn: function that is told if a checkpoint cannot be written.
    """

    def __init__(self, location: str, mirrors: contextlib.ExitStack, warn: Callable[[str], None]):
        self.location, self._mirrors, self._warn = location, mirrors, warn
        self._arrays: dict[str, Any] = {}
        self._runs: dict[str, Any] = {}

    @functools.cached_property
    def _mirror(self) -> Mirror:
        mirror = self._mirrors.enter_context(open_mirror(self.location, self._warn, probe=False))
        mirror.track(Path(mirror.local))
        return mirror

    @functools.cached_property
    def _manager(self) -> Any:
        return checkpoint.open_manager(Path(self._mirror.local, "checkpoints"), alone=True)

    def _find_latest(self) -> int:
        return Checkpoints(Path(self._mirror.local, "checkpoints")).latest() or 0

    def load(self) -> None:
        """Read the last checkpoint, if there is one; raise `InputError` if it is damaged."""
        self._mirror.attach(Path(self._mirror.local), ".*")
        if step := self._find_latest():
            try:
                self._arrays, content = checkpoint.read_checkpoint(self._manager, step)
                self._runs = content["runs"]
            except Exception as error:  # Orbax and TensorStore raise many kinds of errors
                raise self._make_error(f"is damaged ({str(error).partition(chr(10))[0][:120]})") from None

    def _make_error(self, reason: str) -> InputError:
        return InputError(f"the checkpoint in {self.location!r} {reason}; without that folder, the run begins again")

    def find(self, name: str) -> Mapping[str, Any]:
        """Return what `save` has recorded about a run; empty if the checkpoint lacks the run."""
        return self._runs.get(name, {})

    def restore(self, name: str, experiment: Experiment) -> tuple[Snapshot, Evaluation] | None:
        """Return the snapshot and the last evaluation of a run; `None` if it had ended or not begun.

        Raises:
          InputError: the data or the user's code have changed since the checkpoint.
        """
        if (record := self.find(name)) and record["inputs"] != _identify_inputs(experiment):
            raise self._make_error("was written with other data or other code, which you can restore")
        if "progress" not in record:
            return None
        arrays = {path: self._arrays.pop(f"{record['number']}{path}") for path in record["progress"]["shapes"]}
        place = functools.partial(checkpoint.place_arrays, arrays)
        source = f"the checkpoint in {self.location!r}"
        return checkpoint.rebuild_checkpoint(source, record["progress"], experiment.simulation, place)

    def save(self, runs: Mapping[str, Run], outcomes: Mapping[str, Any]) -> None:
        """Write a checkpoint of the runs that have begun; if that fails, only warn.

        Args:
          runs: name → run.
          outcomes: name → JSON of the outcome, for the runs that have ended.
        """
        arrays: dict[str, Any] = {}
        records = {}
        for number, (name, run) in enumerate(runs.items()):
            experiment = run.state.experiment
            records[name] = record = {"number": number, "inputs": _identify_inputs(experiment)}
            record["strategies"] = {name: getattr(experiment.settings, name) for name in STRATEGIES}
            if name in outcomes:
                record["outcome"] = outcomes[name]
            elif run.checkpoint:
                record["progress"] = checkpoint.describe_checkpoint(*run.checkpoint)
                record["rows"] = [row for row in run.state.rows if row["round"] < run.state.evaluation.round]
                leaves = checkpoint.arrays_by_path(run.state.snapshot)
                arrays |= {f"{number}{path}": checkpoint.copy_to_host(leaf) for path, leaf in leaves.items()}
        try:
            checkpoint.write_checkpoint(self._manager, self._find_latest() + 1, arrays, {"runs": records})
            self._mirror.drop_incomplete(Path(self._mirror.local))
            self._mirror.push(Path(self._mirror.local))
        except (OSError, InputError) as error:
            self._warn(f"cannot write a checkpoint into {self.location!r}: {error}")


def _identify_inputs(experiment: Experiment) -> dict[str, Any]:
    facts = experiment.facts
    inputs = {"digest": facts["digest"], "files": sorted(facts["files"].values()), "frozen": facts.get("frozen", {})}
    return inputs | code_fingerprints(experiment.settings.values())


class CheckpointFolder(NamedTuple):
    """Where the workers of a sweep keep checkpoints.

    Attributes:
      sweep: absolute path or URL of the sweep's folder.
      begun: `RunBatch.key` of each batch that has a checkpoint; `None` if workers must look, since others write too.
    """

    sweep: str
    begun: frozenset[str] | None = None

    @contextlib.contextmanager
    def open(self, batch: RunBatch, warn: Callable[[str], None]) -> Iterator[BatchCheckpoints]:
        """Yield the loaded checkpoints of a batch; raise `InputError` if they cannot be read."""
        mirrors = contextlib.ExitStack()
        try:
            checkpoints = BatchCheckpoints(f"{self.sweep}/{UNFINISHED}/{batch.key}", mirrors, warn)
            if self.begun is None or batch.key in self.begun:
                checkpoints.load()
            yield checkpoints
        finally:
            try:
                mirrors.close()
            except InputError as error:  # the results count more than their checkpoint
                warn(str(error))
