"""Translation of the checkpoints of earlier releases, while they are read.

This part of `storage.migration` lies in a lower layer, because users open checkpoints through `Checkpoints`.
"""

import math
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import sharding
from ddjax.backend.sharding import place_on_mesh
from ddjax.errors import InputError
from ddjax.networks import Network
from ddjax.simulation.runner import Evaluation
from ddjax.simulation.simulation import Simulation
from ddjax.simulation.totals import Snapshot

Read = Callable[[dict[str, Any]], dict[str, Any]]  # maps path → shape with its sharding to path → array

# Arrays that start at zero if a checkpoint lacks them: the sums since the last evaluation, the residuals of error
# feedback, and the reference examples that were never drawn.
_ADDED = re.compile(r"^\.totals|\.rows")
# The arrays of a method that changed before 0.4. Only studies read the counts, and they have no checkpoints. MARINA
# computes the gradients that it lacks.
_OF_METHODS = re.compile(r"\.state\.counts|messages\.|last_gradient")
_PEER_COUNTS = re.compile(r"\.(messages|totals\.info\.messages|totals\.carried)\.peer\[")


def has_first_layout(folder: Path) -> bool:
    """Return whether commit 442a648 wrote the checkpoint in this folder."""
    return (folder / "evaluation").exists()


def read_first_progress(orbax: Any, folder: Path) -> dict[str, Any] | None:
    """Return the metadata of a checkpoint of the first format, which stored only its evaluation; otherwise `None`."""
    if not has_first_layout(folder):
        return None
    with orbax.Checkpointer(orbax.JsonCheckpointHandler()) as reader:
        last = reader.restore(folder / "evaluation")
    with orbax.StandardCheckpointer() as reader:
        shapes = {name: list(array.shape) for name, array in reader.metadata(folder / "state").item_metadata.items()}
    return {"format": 1, "seconds_train": last["seconds_train"], "shapes": shapes, "evaluation": last}


def upgrade_arrays(progress: Mapping[str, Any], needed: Mapping[str, Any], read: Read) -> tuple[dict[str, Any], Read]:
    """Return the shapes and the reader of a checkpoint, as if it had the paths of the `needed` arrays."""
    stored = progress["shapes"]
    is_method = progress.get("version") == "0.4.0.dev0" and any(path.startswith(".state.variables") for path in needed)

    def has_changed(path: str) -> bool:
        return bool(_ADDED.search(path) or (is_method and _OF_METHODS.search(path)))

    # The messages of a method had no dtype.
    untyped = {path: re.sub(r"(messages\..*) as \w+", r"\1", path) for path in needed}
    sources = {path: path if path in stored else untyped[path] for path in needed}
    sources = {path: source for path, source in sources.items() if source in stored}
    added = {path: leaf for path, leaf in needed.items() if path not in sources and has_changed(path)}
    # Orbax needs a place for each stored array.
    dropped = {path: np.zeros(stored[path]) for path in stored.keys() - {*sources.values()} if has_changed(path)}

    def read_upgraded(shapes: dict[str, Any]) -> dict[str, Any]:
        arrays = read(dropped | {source: shapes[path] for path, source in sources.items()})
        return {path: arrays[sources[path]] if path in sources else _make_zeros(leaf) for path, leaf in shapes.items()}

    shapes = {path: stored[source] for path, source in sources.items()}
    return shapes | {path: list(leaf.shape) for path, leaf in added.items()}, read_upgraded


def upgrade_pairs(
    shapes: Mapping[str, Any], needed: Mapping[str, Any], read: Read, network: Network
) -> tuple[dict[str, Any], Read]:
    """Return the shapes and the reader of a checkpoint, without the arrays `[N, N]` that large graphs had until 0.15.

    These were the counts of messages on complete and redrawn graphs, and the state of the mixer `adaptive`.
    """
    pairs = [network.devices] * 2
    changed = {path for path, leaf in needed.items() if shapes.get(path) == pairs and list(leaf.shape) != pairs}
    changed = {path for path in changed if _PEER_COUNTS.match(path) or ".rest" in path}

    def convert(path: str, array: np.ndarray, leaf: Any) -> Any:
        is_count = _PEER_COUNTS.match(path)
        array = network.tally_pairs(array) if is_count else array[network.ends(np.ones(leaf.shape))]
        array = array.astype(leaf.dtype)
        return array if isinstance(leaf, np.ndarray) else place_on_mesh(array, leaf.sharding)

    def read_upgraded(leaves: dict[str, Any]) -> dict[str, Any]:
        arrays = read(leaves | {path: np.zeros(pairs, leaves[path].dtype) for path in changed})
        return arrays | {path: convert(path, arrays[path], leaves[path]) for path in changed}

    return {**shapes, **{path: list(needed[path].shape) for path in changed}}, read_upgraded


def upgrade_moments(shapes: dict[str, Any], needed: Mapping[str, Any], read: Read) -> tuple[dict[str, Any], Read]:
    """Return the shapes and the reader of a checkpoint in which 0.15 has stored Muon's moments as `[in, out]`."""

    def swap(shape: Sequence[int]) -> list[int]:
        return [*shape[:-2], *shape[:-3:-1]]

    moments = [name for name in needed.keys() & shapes.keys() if re.search("optimizer.*kernel", name)]
    ranks = {len(shapes[name]) for name in moments if swap(needed[name].shape) == shapes[name] != swap(shapes[name])}
    swapped = [name for name in moments if len(shapes[name]) in ranks]  # including the square ones

    def read_upgraded(arrays: dict[str, Any]) -> dict[str, Any]:
        requests = {name: _replicate(arrays[name], shapes[name]) for name in swapped}
        restored = read(arrays | requests)
        transposed = {name: sharding.to_host(restored[name]).mT for name in swapped}
        return restored | {name: sharding.place_on_mesh(x, arrays[name].sharding) for name, x in transposed.items()}

    return shapes | {name: swap(shapes[name]) for name in swapped}, read_upgraded


def _replicate(leaf: Any, shape: Sequence[int]) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(shape, leaf.dtype, sharding=sharding.replicated_sharding(leaf.sharding.mesh))


def _make_zeros(leaf: Any) -> Any:
    return leaf if isinstance(leaf, np.ndarray) else jnp.zeros(leaf.shape, leaf.dtype, device=leaf.sharding)


def upgrade_totals(
    source: str, progress: Mapping[str, Any], simulation: Simulation, snapshot: Snapshot, last: Evaluation
) -> Snapshot:
    """Fill in the sums that the checkpoint `source` lacks.

    Raises:
      InputError: a run of the first format no longer gets its score. It stored no digest that would show other data.
    """
    if progress["format"] == 1:
        score = simulation.measure(snapshot.state).score.mean()
        if not math.isclose(last.score.mean(), score, rel_tol=0.02, abs_tol=1e-6):
            raise InputError(
                f"{source} does not fit the data as this version reads them: its {last.metric} was "
                f"{last.score.mean():.4g}, and is {score:.4g} now; repeat the run in a new folder"
            )
        return snapshot._replace(totals=simulation.begin(snapshot.state))  # it was written at an evaluation
    if ".totals.trained" in progress["shapes"] or not simulation.timing:
        return snapshot
    rounds = int(snapshot.state.round) - last.round
    has_trained = snapshot.totals.info.steps > 0
    return snapshot._replace(totals=snapshot.totals._replace(trained=has_trained * rounds))
