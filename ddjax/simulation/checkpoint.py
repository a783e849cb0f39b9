"""Checkpoints of a run, saved by Orbax.

A checkpoint holds the whole state, so that a resumed run gives the same numbers as an uninterrupted run.
"""

import functools
import math
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.errors import InputError
from ddjax.simulation.accounting import Bytes
from ddjax.simulation.metrics import Measures
from ddjax.simulation.runner import Evaluation
from ddjax.simulation.simulation import Simulation, Snapshot
from ddjax.version import __version__

_FORMAT = 2  # incremented with each change of the saved arrays


class Checkpoints:
    """Checkpoints of one run; the last two are kept.

    Args:
      directory: folder of the checkpoints; created when the first checkpoint is saved.
    """

    def __init__(self, directory: Path):
        self.directory = directory

    @functools.cached_property
    def _manager(self) -> Any:
        ocp = _import_orbax()
        options = ocp.CheckpointManagerOptions(
            max_to_keep=2,
            enable_async_checkpointing=False,
            cleanup_tmp_directories=True,  # a killed process may leave an unfinished checkpoint
        )
        return ocp.CheckpointManager(self.directory.absolute(), options=options)

    def latest(self) -> int | None:
        """Return the round of the last checkpoint; `None` if there is no complete checkpoint."""
        return max((int(path.name) for path in self.directory.glob("*") if path.name.isdecimal()), default=None)

    def save(self, snapshot: Snapshot, evaluation: Evaluation) -> None:
        """Save a snapshot and the last evaluation, unless the latest checkpoint is from the same round.

        Raises:
          InputError: if the checkpoint cannot be written, for example because the disk is full.
        """
        round = int(snapshot.state.round)
        if self.latest() == round:
            return
        args = _import_orbax().args
        progress = {
            "format": _FORMAT,
            "version": __version__,
            "seconds_train": snapshot.seconds_train,
            "shapes": {name: leaf.shape for name, leaf in _arrays_by_path(snapshot).items()},
            "evaluation": {
                name: value.tolist() if isinstance(value, np.ndarray) else value
                for name, value in evaluation._asdict().items()
                if name != "measured"  # taken after the last round, which may differ in a resumed run
            }
            | {"bytes": evaluation.bytes._asdict()}
            | {"further_scores": {name: scores.tolist() for name, scores in evaluation.further_scores.items()}},
        }
        contents = args.Composite(state=args.StandardSave(_arrays_by_path(snapshot)), progress=args.JsonSave(progress))
        try:
            self._manager.save(round, args=contents)
        except Exception as error:  # Orbax and TensorStore raise many kinds of errors
            reason = str(error).partition("\n")[0].rpartition(": ")[2] or type(error).__name__
            raise InputError(
                f"cannot write {self._name(round)} ({reason}); --resume continues from the checkpoint before it or, if "
                "there is none, from round 0"
            ) from None

    def restore(
        self, simulation: Simulation, upgrade: Callable[[Any], Any] = lambda state: state
    ) -> tuple[Snapshot, Evaluation]:
        """Load the last snapshot and the last evaluation.

        Args:
          simulation: simulation whose state was saved.
          upgrade: function that converts a state saved in the old checkpoint format 1 to the current format.

        Raises:
          InputError: if there is no checkpoint, or if the last checkpoint is damaged or was written by an incompatible
            version or for another simulation.
        """
        step = self.latest()
        if step is None:
            raise InputError(f"there is no checkpoint in {str(self.directory)!r}")
        hook = sys.unraisablehook
        sys.unraisablehook = _ignore_closed_loop_errors(hook)
        try:
            checkpoint = self._restore(step, simulation, upgrade)
            sys.unraisablehook = hook
            return checkpoint
        except InputError:
            raise
        except Exception as error:  # Orbax and TensorStore raise many kinds of errors
            reason = str(error).splitlines()[0] if str(error) else type(error).__name__
            earlier_steps = sorted(set(self._manager.all_steps()) - {step})
            remedy = "begin a new run in another --output_dir"
            if earlier_steps:
                remedy = f"move it away to continue from round {earlier_steps[-1]}"
            raise InputError(f"{self._name(step)} is damaged ({reason[:120]}); {remedy}") from None

    def _restore(self, step: int, simulation: Simulation, upgrade: Callable[[Any], Any]) -> tuple[Snapshot, Evaluation]:
        args, progress = _import_orbax().args, self._progress(step)
        if progress["format"] not in (1, _FORMAT):
            raise InputError(
                f"{self._name(step)} was written by ddjax {progress['version']}; ddjax {__version__} cannot read it"
            )
        # Counts stay on the host; other arrays are laid out for this mesh, which may differ from the mesh of the saved
        # run.
        counts = jax.tree.map(lambda leaf: np.zeros(leaf.shape, np.int64), simulation.shapes.messages)
        totals_layout = jax.tree.map(lambda leaf: leaf.sharding, simulation.zeros())
        state, totals = jax.tree.map(
            lambda shape, place: jax.ShapeDtypeStruct(shape.shape, shape.dtype, sharding=place),
            (simulation.shapes.state, simulation.shapes.totals),
            (simulation.layout, totals_layout),
        )
        if progress["format"] == 1:
            totals = None  # such checkpoints were written only at evaluations, where the totals are reset
        elif ".totals.trained" not in progress["shapes"]:  # as in commit de43cb1
            totals = totals._replace(trained=None)
        template = Snapshot(state, counts, totals, progress["seconds_train"])
        arrays, new = _arrays_by_path(template), {}
        for name, leaf in arrays.items():
            if (saved_shape := progress["shapes"].get(name)) is None:
                if ".rows" in name:  # up to commit de43cb1, no residuals of error feedback were stored
                    new[name] = jnp.zeros(leaf.shape, leaf.dtype, device=leaf.sharding)
                    continue
                raise InputError(f"{self._name(step)} lacks the array {name}, which this run needs")
            if saved_shape != list(leaf.shape):
                raise InputError(
                    f"{self._name(step)} is from another run: {name} has shape {saved_shape}, not {list(leaf.shape)}"
                )
        needed = {name: leaf for name, leaf in arrays.items() if name not in new}
        # Up to commit ca758137, optimizers also had a state for the variables of a model that are no parameters.
        unused = {name: np.zeros(shape) for name, shape in progress["shapes"].items() if ".optimizer" in name}
        leaves = args.StandardRestore(unused | needed)
        restored = self._manager.restore(step, args=args.Composite(state=leaves)).state | new
        snapshot = jax.tree_util.tree_map_with_path(
            lambda path, leaf: restored.get(jax.tree_util.keystr(path), leaf), template
        )
        last: Any = {name: value for name, value in progress["evaluation"].items() if name in Evaluation._fields}
        scores = {name: np.array(last[name]) for name in ("score", "private_score") if last.get(name)}
        further = {name: np.array(values) for name, values in last.get("further_scores", {}).items()}
        evaluation = Evaluation(**last | scores | {"bytes": _bytes_from_json(last["bytes"]), "further_scores": further})
        if totals and totals.trained is None and simulation.timing:
            steps, rounds = snapshot.totals.info.steps, int(snapshot.state.round) - evaluation.round
            snapshot = snapshot._replace(totals=snapshot.totals._replace(trained=(steps > 0) * rounds))
        if progress["format"] == 1:
            self._check(step, simulation.measure(snapshot.state), evaluation)
            snapshot = snapshot._replace(state=upgrade(snapshot.state), totals=simulation.begin(snapshot.state))
        return snapshot, evaluation

    def _progress(self, step: int) -> dict[str, Any]:
        """Read the metadata of a checkpoint: its format, training time, array shapes and last evaluation.

        In the old format 1 (commit 442a648), the metadata hold only the evaluation, so the shapes are read from the
        saved arrays.
        """
        orbax, folder = _import_orbax(), self.directory.absolute() / str(step)
        if not (folder / "evaluation").exists():
            args = orbax.args.Composite(progress=orbax.args.JsonRestore())
            return self._manager.restore(step, args=args).progress
        last = self._manager.restore(step, args=orbax.args.Composite(evaluation=orbax.args.JsonRestore())).evaluation
        with orbax.StandardCheckpointer() as reader:
            shapes = {
                name: list(array.shape) for name, array in reader.metadata(folder / "state").item_metadata.items()
            }
        return {"format": 1, "seconds_train": last["seconds_train"], "shapes": shapes, "evaluation": last}

    def _check(self, step: int, measures: Measures, last: Evaluation) -> None:
        """Raise `InputError` if the restored state's metrics `measures` differ from the saved evaluation `last`.

        Checkpoints in the old format 1 store no hash of the data, so only the metrics reveal a changed dataset.
        """
        pairs = {
            last.metric: (last.score.mean(), measures.score.mean()),
            "disagreement": (last.disagreement, measures.disagreement),
        }
        for name, (saved_mean, mean) in pairs.items():
            if not math.isclose(saved_mean, mean, rel_tol=0.02, abs_tol=1e-6):
                raise InputError(
                    f"{self._name(step)} does not fit the data as this version reads them: its {name} was "
                    f"{saved_mean:.4g}, and is {mean:.4g} now; begin a new run in another --output_dir"
                )

    def _name(self, step: int) -> str:
        return f"checkpoint {str(self.directory / str(step))!r}"


def _arrays_by_path(snapshot: Snapshot) -> dict[str, Any]:
    """Map the path of each array in a snapshot to the array."""
    leaves = jax.tree_util.tree_leaves_with_path(snapshot)
    return {jax.tree_util.keystr(path): leaf for path, leaf in leaves if not isinstance(leaf, float)}


def _ignore_closed_loop_errors(hook: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wrap a `sys.unraisablehook` so that it ignores "Event loop is closed" errors.

    When one of several concurrent reads of a checkpoint fails, the others raise this error.
    """

    def filtered(report: Any) -> None:
        if str(report.exc_value) != "Event loop is closed":
            hook(report)

    return filtered


def _bytes_from_json(counts: dict[str, Any]) -> Bytes:
    return Bytes(**counts)._replace(sent=tuple(counts["sent"]), received=tuple(counts["received"]))


def _import_orbax() -> Any:
    import orbax.checkpoint  # slow to import, and not every run saves checkpoints

    return orbax.checkpoint
