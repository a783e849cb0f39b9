"""What the folder of a sweep holds: finished runs, failures, checkpoints, and its division into shards."""

import contextlib
import fnmatch
import functools
import glob
import json
import os
import re
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from ddjax.backend.checksums import CHECKSUMS, find_damage, list_sizes
from ddjax.backend.remote import read_version
from ddjax.errors import InputError
from ddjax.experiments.file_names import CONFIG, PLAN
from ddjax.storage import layout
from ddjax.storage.migration.runs import load_stored_config
from ddjax.storage.mirror import Mirror
from ddjax.sweeps.batches import SavedBatch, find_sources
from ddjax.sweeps.tables import read_run

UNFINISHED = "unfinished"
DIVISION = "shards.json"
INDEX = rf"{re.escape(PLAN)}|shards\.json|failed/.*"  # the files that every process needs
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

    Attributes:
      damaged: name → what is wrong, for the runs in which `verify_runs` has found damage; they count as unfinished.
    """

    def __init__(self, path: Path, mirror: Mirror):
        self._path, self._mirror = path, mirror
        self.damaged: dict[str, str] = {}
        self._verified: dict[str, list] = {}  # folder of an intact run → versions of the files that were read

    def _list_names(self, pattern: str) -> list[str]:
        """Return the paths within the folder that match a glob pattern."""
        if not self._mirror.url:
            names = [name.replace(os.sep, "/") for name in glob.glob(pattern, root_dir=self._path)]
            return [name for name in names if not layout.is_hidden(name)]
        depth = pattern.count("/") + 1
        parents = {"/".join(name.split("/")[:depth]) for name in self._mirror.list_names(self._path)}
        return [name for name in parents if name.count("/") == depth - 1 and fnmatch.fnmatchcase(name, pattern)]

    def has_plan(self) -> bool:
        """Return whether a sweep has begun in the folder."""
        return bool(self._list_names(PLAN))

    def list_finished(self) -> set[str]:
        """Return the names of the finished runs, including those that have diverged."""
        return {name.removeprefix("cells/") for name in self._list_names("cells/*")} - self.damaged.keys()

    def verify_runs(self, to_fetch: Collection[str] = (), poll: Callable[[], None] = lambda: None) -> None:
        """Update `damaged`. The files of models, which can be large, may be deleted; only their sizes are checked.

        At a URL, the runs `to_fetch` are downloaded; of the others, only what has been downloaded before is checked.
        `poll` is called for each run, and may raise an exception.
        """
        units = self._list_names("cells/*")
        sizes: dict[str, Mapping[str, int | None]] = {}
        if self._mirror.url:
            sizes |= self._mirror.list_sizes(self._path)
        else:
            for unit in units:
                poll()
                sizes[unit] = list_sizes(self._path / unit)
        selected = {unit: self._select_files(unit, sizes[unit], Path(unit).name in to_fetch) for unit in units}
        self._mirror.fetch(self._path, [f"{unit}/{name}" for unit, names in selected.items() for name in names])
        self.damaged = {}
        for unit, names in selected.items():
            poll()
            paths = [f"{unit}/{name}" for name in names]
            versions = [read_version(self._path / path) for path in paths]
            if self._verified.get(unit) == versions:
                continue
            check = functools.partial(_find_run_damage, self._path / unit, names, sizes[unit])
            if damage := self._mirror.confirm_damage(self._path, paths, check):
                self.damaged[Path(unit).name] = damage
            else:
                self._verified[unit] = versions

    def _select_files(self, unit: str, names: Collection[str], is_fetched: bool) -> list[str]:
        """Return the files of a run whose contents `verify_runs` reads."""
        tables = sorted(name for name in names if "/" not in name)
        if is_fetched or not self._mirror.url:
            return tables
        copied = [name for name in tables if (self._path / unit / name).exists()]
        return [name for name in tables if name in (*copied, CHECKSUMS)] if copied else []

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
        """Describe the last checkpoints of these batches that are neither damaged nor replaced."""
        folders = self._list_names(f"{UNFINISHED}/*/checkpoints/*")
        units = [unit for unit in folders if unit.split("/")[1] in keys and Path(unit).name.isdecimal()]
        self._mirror.fetch(self._path, [f"{unit}/{name}" for unit in units for name in (_PROGRESS, CHECKSUMS)])
        batches = {}
        for unit in sorted(units, key=lambda unit: -int(Path(unit).name)):
            key = unit.split("/")[1]
            if key in batches or find_damage(self._path / unit, [_PROGRESS]):
                continue
            with contextlib.suppress(FileNotFoundError, ValueError, LookupError, TypeError, AttributeError):
                content = json.loads((self._path / unit / _PROGRESS).read_text("utf-8"))
                records = sorted(content["runs"].items(), key=lambda item: item[1]["number"])
                rounds = {run: find_round(record) for run, record in records}
                batches[key] = SavedBatch(key, rounds, content.get("width", len(rounds)), records[0][1])
        return [batches[key] for key in sorted(batches)]

    def find_sources(self) -> dict[str, SavedBatch]:
        """Return name → the checkpoint from which the run continues, for the runs that have one."""
        return find_sources(self.read_checkpoints(self.list_checkpoints()))

    def read_division(self) -> Division | None:
        """Return the recorded division into shards, if there is one; raise `InputError` if its file is damaged."""
        if not self._list_names(DIVISION):
            return None
        path = self._path / DIVISION
        with self._mirror.guard(self._path, [DIVISION]):
            try:
                content = json.loads(path.read_text("utf-8"))
                return Division(int(content["total"]), tuple(content["tasks"]), dict(content["runs"]))
            except ValueError, KeyError, TypeError:
                raise InputError(f"{str(path)!r} is damaged; remove it, and submit all shards again") from None


def _find_run_damage(folder: Path, names: Collection[str], sizes: Mapping[str, int | None]) -> str:
    """Say what is wrong with a finished run, as `find_damage` does; without checksums, try to read its files."""
    if CHECKSUMS in names:
        return find_damage(folder, names, sizes, optional=("models/",))
    if missing := [name for name in (CONFIG, "metrics.csv", layout.SUMMARY) if name not in sizes]:
        return f"{missing[0]} is missing"
    if CONFIG in names and not load_stored_config(folder):
        return f"{CONFIG} cannot be read"
    try:
        if {"metrics.csv", layout.SUMMARY} <= {*names}:
            read_run(folder)
    except ValueError as error:
        return str(error)
    return ""


def find_round(record: Mapping[str, Any]) -> int | None:
    """Return the round of a run in a checkpoint, or `None` if the run has ended.

    Commit 294d11f4 recorded only the round of the last evaluation.
    """
    if "progress" not in record:
        return None
    return record.get("round", record["progress"]["evaluation"]["round"])
