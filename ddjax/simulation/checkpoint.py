"""Checkpoints of a run, saved by Orbax.

A checkpoint holds the whole state, so that a resumed run gives the same numbers as an uninterrupted run.
"""

import contextlib
import functools
import json
import logging
import os
import re
import shutil
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import sharding
from ddjax.backend.checksums import find_damage, write_checksums
from ddjax.backend.host import make_room_for_copies
from ddjax.backend.processes import broadcast_from_first_process
from ddjax.backend.retries import FULL_DISK
from ddjax.errors import InputError, explain_long_path
from ddjax.simulation import migration
from ddjax.simulation.accounting import Bytes
from ddjax.simulation.runner import Evaluation
from ddjax.simulation.simulation import Simulation
from ddjax.simulation.totals import Snapshot
from ddjax.version import __version__

_FORMAT = 2  # incremented with each change of the saved arrays
_BLOCK = 2**28  # bytes
_ORBAX = threading.RLock()


class UnreadableError(InputError):
    """Failure to read a checkpoint."""


class Checkpoints:
    """Checkpoints of one run; the last two are kept.

    Args:
      directory: folder of the checkpoints; created when the first checkpoint is saved.
    """

    def __init__(self, directory: Path):
        self.directory = directory
        self._tables: Sequence[Path] = ()  # files of which each checkpoint gets a copy
        self._verified: int | None = None

    @functools.cached_property
    def _manager(self) -> Any:
        return open_manager(self.directory)

    def latest(self) -> int | None:
        """Return the round of the last checkpoint; `None` if there is no complete checkpoint."""
        return max(list_steps(self.directory), default=None)

    def _accept_latest(self) -> None:
        """Note that the caller has verified the last checkpoint, and may have moved later ones away."""
        vars(self).pop("_manager", None)
        self._verified = Checkpoints.latest(self)

    def save(self, snapshot: Snapshot, evaluation: Evaluation) -> None:
        """Save a snapshot and the last evaluation, unless the latest checkpoint is from the same round.

        Raises:
          InputError: if the checkpoint cannot be written, for example because the disk is full.
        """
        if self.latest() != (round := int(snapshot.state.round)):
            self._write(round, arrays_by_path(snapshot), describe_checkpoint(snapshot, evaluation))

    def _write(self, step: int, arrays: dict[str, Any], progress: dict[str, Any]) -> None:
        try:
            write_checkpoint(
                self._manager, step, arrays, progress, is_primary=jax.process_index() == 0, tables=self._tables
            )
        except OSError as error:
            raise InputError(
                f"cannot write {self._name(step)} ({error}); --resume continues from the checkpoint before it or, if "
                "there is none, from round 0"
            ) from None

    def _read(self, step: int, shapes: dict[str, Any]) -> dict[str, Any]:
        args = _import_orbax().args
        return self._manager.restore(step, args=args.Composite(state=args.StandardRestore(shapes))).state

    def restore(self, simulation: Simulation) -> tuple[Snapshot, Evaluation]:
        """Load the last snapshot of a `simulation`, and its last evaluation.

        Raises:
          InputError: if there is no checkpoint, or if the last checkpoint is damaged or was written by an incompatible
            version or for another simulation.
        """
        with self._open_latest() as step:
            return rebuild_checkpoint(
                self._name(step), self._progress(step), simulation, functools.partial(self._read, step)
            )

    def _read_on_host(self, pattern: re.Pattern) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
        """Return the arrays of the last checkpoint whose paths match, and its last evaluation as JSON."""
        orbax = _import_orbax()
        with self._open_latest() as step, orbax.PyTreeCheckpointer() as reader:
            progress = self._progress(step)
            paths = filter(pattern.fullmatch, progress["shapes"])
            options = dict.fromkeys(paths, orbax.RestoreArgs(restore_type=np.ndarray))
            request = orbax.args.PyTreeRestore(dict.fromkeys(options, 0), restore_args=options, partial_restore=True)
            return reader.restore(self.directory.absolute() / str(step) / "state", request), progress["evaluation"]

    @contextlib.contextmanager
    def _open_latest(self) -> Iterator[int]:
        """Yield the round of the last checkpoint, and explain the errors of reading it."""
        step = self.latest()
        if step is None:
            raise InputError(f"there is no checkpoint in {str(self.directory)!r}")
        try:
            if step != self._verified and (damage := find_damage(self.directory / str(step))):
                raise ValueError(damage)
            with _transfer_quietly():
                yield step
        except InputError:
            raise
        except Exception as error:  # Orbax and TensorStore raise many kinds of errors
            reason = str(error).splitlines()[0] if str(error) else type(error).__name__
            earlier_steps = list_steps(self.directory)[:-1]
            remedy = "begin a new run in another --output_dir"
            if earlier_steps:
                remedy = f"move it away to continue from round {earlier_steps[-1]}"
            raise UnreadableError(f"{self._name(step)} is damaged ({reason[:120]}); {remedy}") from None

    def _progress(self, step: int) -> dict[str, Any]:
        """Read the metadata of a checkpoint: its format, training time, array shapes and last evaluation."""
        folder = self.directory.absolute() / str(step)
        first = migration.read_first_progress(_import_orbax(), folder)
        return first or json.loads((folder / "progress" / "metadata").read_text("utf-8"))

    def _name(self, step: int) -> str:
        return f"checkpoint {str(self.directory / str(step))!r}"


class HostCheckpoints(Checkpoints):
    """Checkpoints of processes that have no folder in common.

    Process 0 collects the arrays in its host memory and writes them. Each process reads its own copy of the folder.
    """

    def __init__(self, directory: Path):
        super().__init__(directory)
        self._latest = super().latest()

    @functools.cached_property
    def _manager(self) -> Any:
        return open_manager(self.directory, alone=True)

    def latest(self) -> int | None:
        """Return the round of the last checkpoint, which the folders of the other processes do not show."""
        return self._latest

    def _accept_latest(self) -> None:
        super()._accept_latest()
        self._latest = super().latest()

    def _write(self, step: int, arrays: dict[str, Any], progress: dict[str, Any]) -> None:
        arrays = {name: copy_to_host(leaf) for name, leaf in arrays.items()}
        write = super()._write
        broadcast_from_first_process(lambda: write(step, arrays, progress) or "")
        self._latest = step

    def _read(self, step: int, shapes: dict[str, Any]) -> dict[str, Any]:
        stored = {name: jax.eval_shape(_unwrap_keys, leaf) if _is_key(leaf) else leaf for name, leaf in shapes.items()}
        arrays = super()._read(step, {name: np.empty(leaf.shape, leaf.dtype) for name, leaf in stored.items()})
        return place_arrays(arrays, shapes)


def list_steps(directory: Path) -> list[int]:
    """Return the numbers of the complete checkpoints in a folder, in ascending order."""
    return sorted(int(path.name) for path in directory.glob("*") if path.name.isdecimal())


def open_manager(directory: Path, alone: bool = False) -> Any:
    """Return Orbax's `CheckpointManager`; if `alone`, it waits for no other process, and takes only NumPy arrays."""
    ocp = _import_orbax()
    process = jax.process_index()
    processes = {"primary_host": process, "active_processes": {process}} if alone else {}
    if alone:
        directory.mkdir(parents=True, exist_ok=True)
    options = ocp.CheckpointManagerOptions(
        max_to_keep=2,
        create=not alone,
        enable_async_checkpointing=False,
        cleanup_tmp_directories=not alone,  # a killed process may leave an unfinished checkpoint
        multiprocessing_options=ocp.options.MultiprocessingOptions(**processes),
    )
    with _use_orbax():
        return ocp.CheckpointManager(directory.absolute(), options=options)


def write_checkpoint(
    manager: Any,
    step: int,
    arrays: dict[str, Any],
    progress: dict[str, Any],
    is_primary: bool = True,
    tables: Sequence[Path] = (),
) -> None:
    """Write arrays and JSON metadata; the primary process then adds copies of `tables`, and checksums.

    Raises:
      OSError: the checkpoint cannot be written; none of its files remain.
    """
    args = _import_orbax().args
    folder = Path(manager.directory) / str(step)
    is_saved = False
    try:
        with make_room_for_copies(sum(array.nbytes for array in arrays.values())), _transfer_quietly():
            content = args.Composite(state=args.StandardSave(arrays), progress=args.JsonSave(progress))
            is_saved = manager.save(step, args=content)
            manager.wait_until_finished()
        if is_saved and is_primary:
            for table in filter(Path.exists, tables):
                shutil.copyfile(table, folder / table.name)
            write_checksums(folder)
    except Exception as error:  # Orbax and TensorStore raise many kinds of errors
        for partial in [folder] if is_saved else folder.parent.glob("*.orbax-checkpoint-tmp*"):
            shutil.rmtree(partial, ignore_errors=True)
        # Orbax's temporary files have paths that are up to 140 characters longer.
        raise OSError(_describe_write_error(error) + explain_long_path(folder, suffix_length=140)) from None


def _describe_write_error(error: Exception) -> str:
    for reason in map(os.strerror, FULL_DISK):
        if reason in str(error):  # TensorStore gives the error of the system only as text
            return f"the local disk is full: {reason}"
    return str(error).partition("\n")[0].rpartition(": ")[2] or type(error).__name__


def read_checkpoint(manager: Any, step: int) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
    """Read the NumPy arrays and the metadata that `write_checkpoint` wrote."""
    args = _import_orbax().args
    with _transfer_quietly():
        content = manager.restore(step, args=args.Composite(state=args.StandardRestore(), progress=args.JsonRestore()))
    return content.state, content.progress


def describe_checkpoint(snapshot: Snapshot, evaluation: Evaluation) -> dict[str, Any]:
    """Return the metadata of a checkpoint, for JSON."""
    return {
        "format": _FORMAT,
        "version": __version__,
        "seconds_train": snapshot.seconds_train,
        "shapes": {name: leaf.shape for name, leaf in arrays_by_path(snapshot).items()},
        "evaluation": {
            name: value.tolist() if isinstance(value, np.ndarray) else value
            for name, value in evaluation._asdict().items()
            if name != "measured"  # taken after the last round, which may differ in a resumed run
        }
        | {"bytes": evaluation.bytes._asdict()}
        | {"further_scores": {name: scores.tolist() for name, scores in evaluation.further_scores.items()}},
    }


def rebuild_checkpoint(
    source: str,
    progress: dict[str, Any],
    simulation: Simulation,
    read: Callable[[dict[str, Any]], dict[str, Any]],
) -> tuple[Snapshot, Evaluation]:
    """Rebuild a snapshot and its evaluation.

    Args:
      source: name of the checkpoint, for errors.
      progress: result of `describe_checkpoint`.
      simulation: simulation whose state was saved.
      read: function that maps path → shape with its sharding to path → array.

    Raises:
      InputError: the checkpoint was written by an incompatible version or for another simulation.
    """
    if progress["format"] > _FORMAT:
        raise InputError(f"{source} was written by ddjax {progress['version']}; ddjax {__version__} cannot read it")
    # Counts stay on the host; other arrays are laid out for this mesh, which may differ from the mesh of the saved
    # run.
    counts = jax.tree.map(lambda leaf: np.zeros(leaf.shape, np.int64), simulation.shapes.messages)
    totals_layout = jax.tree.map(lambda leaf: leaf.sharding, simulation.zeros())
    state, totals = jax.tree.map(
        lambda shape, place: jax.ShapeDtypeStruct(shape.shape, shape.dtype, sharding=place),
        (simulation.shapes.state, simulation.shapes.totals),
        (simulation.layout, totals_layout),
    )
    template = Snapshot(state, counts, totals, progress["seconds_train"])
    arrays = arrays_by_path(template)
    shapes, read = migration.upgrade_arrays(progress, arrays, read)
    shapes, read = migration.upgrade_pairs(shapes, arrays, read, simulation.problem.network)
    shapes, read = migration.upgrade_moments(shapes, arrays, read)
    for name, leaf in arrays.items():
        if name not in shapes:
            raise InputError(f"{source} lacks the array {name}, which this run needs")
        if shapes[name] != list(leaf.shape):
            raise InputError(f"{source} is from another run: {name} has shape {shapes[name]}, not {list(leaf.shape)}")
    restored = read(arrays)
    snapshot = jax.tree_util.tree_map_with_path(
        lambda path, leaf: restored.get(jax.tree_util.keystr(path), leaf), template
    )
    last: Any = {name: value for name, value in progress["evaluation"].items() if name in Evaluation._fields}
    scores = {name: np.array(last[name]) for name in ("score", "private_score") if last.get(name)}
    further = {name: np.array(values) for name, values in last.get("further_scores", {}).items()}
    evaluation = Evaluation(**last | scores | {"bytes": _bytes_from_json(last["bytes"]), "further_scores": further})
    return migration.upgrade_totals(source, progress, simulation, snapshot, evaluation), evaluation


def arrays_by_path(snapshot: Snapshot) -> dict[str, Any]:
    """Map the path of each array in a snapshot to the array."""
    leaves = jax.tree_util.tree_leaves_with_path(snapshot)
    return {jax.tree_util.keystr(path): leaf for path, leaf in leaves if not isinstance(leaf, float)}


def _is_key(leaf: Any) -> bool:
    return jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def _unwrap_keys(leaf: Any) -> Any:
    return jax.random.key_data(leaf) if _is_key(leaf) else leaf


def copy_to_host(leaf: Any) -> np.ndarray:
    """Copy an array to NumPy; other processes send their parts in blocks, so that no accelerator holds the whole."""
    leaf = _unwrap_keys(leaf)
    if leaf.nbytes <= _BLOCK or getattr(leaf, "is_fully_addressable", True):
        return sharding.to_host(leaf)
    rows = leaf.reshape(len(leaf), -1)
    width = max(_BLOCK // (len(leaf) * leaf.dtype.itemsize), 1)
    blocks = [sharding.to_host(rows[:, start : start + width]) for start in range(0, rows.shape[1], width)]
    return np.concatenate(blocks, 1).reshape(leaf.shape)


def place_arrays(arrays: Mapping[str, np.ndarray], shapes: Mapping[str, Any]) -> dict[str, Any]:
    """Put the results of `copy_to_host` where the `shapes` of the same names lie, on a mesh or on the host."""

    def place(array: np.ndarray, shape: Any) -> Any:
        if isinstance(shape, np.ndarray):
            return array
        placed = sharding.place_on_mesh(array, shape.sharding)
        return jax.random.wrap_key_data(placed) if _is_key(shape) else placed

    return {name: place(arrays[name], shape) for name, shape in shapes.items()}


@contextlib.contextmanager
def _use_orbax() -> Iterator[None]:
    """Let one thread at a time use Orbax, which numbers its operations for the whole process, and keep it quiet.

    In an absl script, Orbax would log about forty lines for each checkpoint.
    """

    def is_shown(record: logging.LogRecord) -> bool:
        return record.levelno > logging.INFO or "orbax" not in record.pathname

    _import_orbax()  # which creates the logger
    with _ORBAX, contextlib.ExitStack() as stack:
        logging.getLogger("absl").addFilter(is_shown)
        stack.callback(logging.getLogger("absl").removeFilter, is_shown)
        yield


@contextlib.contextmanager
def _transfer_quietly() -> Iterator[None]:
    """Use Orbax in this thread, and ignore the errors "Event loop is closed".

    When one of several concurrent transfers fails, the others raise this error, also later. The filter then stays.
    """

    def filtered(report: Any) -> None:
        if str(report.exc_value) != "Event loop is closed":
            hook(report)

    with _use_orbax():
        hook, sys.unraisablehook = sys.unraisablehook, filtered
        yield
        sys.unraisablehook = hook


def _bytes_from_json(counts: dict[str, Any]) -> Bytes:
    return Bytes(**counts)._replace(sent=tuple(counts["sent"]), received=tuple(counts["received"]))


def _import_orbax() -> Any:
    import orbax.checkpoint  # slow to import, and not every run saves checkpoints

    return orbax.checkpoint
