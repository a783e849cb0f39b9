"""What the folder of a sweep holds: finished runs, failures, checkpoints, and its division into shards."""

import contextlib
import fnmatch
import json
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from ddjax.errors import InputError
from ddjax.experiments.storage import layout
from ddjax.experiments.storage.mirror import Mirror
from ddjax.experiments.sweeps.batches import SavedBatch

UNFINISHED = "unfinished"
DIVISION = "shards.json"
INDEX = r"sweep\.json|shards\.json|failed/.*"  # the files that every process needs
_PROGRESS = "progress/metadata"  # the JSON of a checkpoint, as Orbax names it


class Division(NamedTuple):
    """Division of a sweep into shards.

    Attributes:
      total: number of shards.
      tasks: ids of the tasks of the array job. Each task has the same number of consecutive shards, one per process.
      runs: name of a run → number of its shard.
    """

    total: int
    tasks: tuple[int, ...]
    runs: dict[str, int]

    def find_task(self, shard: int) -> int:
        """Return the id of the task that executes a shard."""
        return self.tasks[shard * len(self.tasks) // self.total]


class Inventory:
    """Contents of a sweep's folder: of a local folder as it is now, and of a URL as it was last listed.

    Args:
      path: path of the folder or of its local copy, which need not exist.
      mirror: the mirror to which the folder is attached.
    """

    def __init__(self, path: Path, mirror: Mirror):
        self._path, self._mirror = path, mirror

    def _list_names(self, pattern: str) -> list[str]:
        """Return the paths within the folder that match a glob pattern."""
        if not self._mirror.url:
            names = [path.relative_to(self._path).as_posix() for path in self._path.glob(pattern)]
            return [name for name in names if not layout.is_hidden(name)]
        depth = pattern.count("/") + 1
        parents = {"/".join(name.split("/")[:depth]) for name in self._mirror.list_names(self._path)}
        return [name for name in parents if name.count("/") == depth - 1 and fnmatch.fnmatchcase(name, pattern)]

    def has_plan(self) -> bool:
        """Return whether a sweep has begun in the folder."""
        return bool(self._list_names("sweep.json"))

    def list_finished(self) -> set[str]:
        """Return the names of the finished runs, including those that have diverged."""
        return {name.removeprefix("cells/") for name in self._list_names("cells/*")}

    def list_failed(self) -> set[str]:
        """Return the names of the runs whose last attempt has failed."""
        names = {Path(name).stem for name in self._list_names("failed/*.json")}
        return names - self.list_finished()

    def list_checkpoints(self) -> dict[str, int]:
        """Return `RunBatch.key` → number of the last complete checkpoint, for each batch that has one."""
        latest: dict[str, int] = {}
        for name in self._list_names(f"{UNFINISHED}/*/checkpoints/*"):
            _, key, _, number = name.split("/")
            if number.isdecimal():
                latest[key] = max(int(number), latest.get(key, 0))
        return latest

    def read_checkpoints(self, keys: Collection[str]) -> list[SavedBatch]:
        """Describe the last checkpoints of these batches; leave out those that are damaged or have been replaced."""
        latest = {key: number for key, number in self.list_checkpoints().items() if key in keys}
        names = {key: f"{UNFINISHED}/{key}/checkpoints/{latest[key]}/{_PROGRESS}" for key in sorted(latest)}
        self._mirror.fetch(self._path, [*names.values()])
        batches = []
        for key, name in names.items():
            with contextlib.suppress(FileNotFoundError, ValueError, KeyError, TypeError, AttributeError):
                content = json.loads((self._path / name).read_text("utf-8"))
                records = sorted(content["runs"].items(), key=lambda item: item[1]["number"])
                rounds = {run: _find_round(record) for run, record in records}
                batches.append(SavedBatch(key, rounds, content.get("width", len(rounds)), records[0][1]))
        return batches

    def read_division(self) -> Division | None:
        """Return the recorded division into shards, if there is one; raise `InputError` if its file is damaged."""
        if not self._list_names(DIVISION):
            return None
        path = self._path / DIVISION
        with self._mirror.guard(self._path, [DIVISION]):
            try:
                content = json.loads(path.read_text("utf-8"))
                return Division(int(content["total"]), tuple(content["tasks"]), dict(content["runs"]))
            except (ValueError, KeyError, TypeError):
                raise InputError(f"{str(path)!r} is damaged; remove it, and submit all shards again") from None


def _find_round(record: Mapping[str, Any]) -> int | None:
    """Return the round of a run in a checkpoint, or `None` if the run has ended.

    Commit 294d11f4 recorded only the round of the last evaluation.
    """
    if "progress" not in record:
        return None
    return record.get("round", record["progress"]["evaluation"]["round"])
