"""The one reader of a sweep's `sweep.json`, which gives its runs the meaning of this version of ddjax."""

import functools
from collections.abc import Collection
from pathlib import Path
from typing import Any

from ddjax.backend.checksums import parse_checked_json
from ddjax.errors import InputError
from ddjax.experiments.file_names import CONFIG, PLAN
from ddjax.storage.configs import NoRunError, read_config
from ddjax.storage.migration.sweeps import list_needed_configs, upgrade_plan

_MALFORMED = ValueError, KeyError, TypeError, AttributeError


class StoredPlan:
    """The plan of the sweep in a folder, as it was when `read_plan` read it.

    Attributes:
      folder: the folder.
      data: the bytes of the file; `None` if there is none.
    """

    def __init__(self, folder: Path, data: bytes | None):
        self.folder = folder
        self.data = data
        try:
            self._stored = parse_checked_json(data or b"")
            self._runs = {name: {**values} for name, values in self._stored["cells"].items()}
        except _MALFORMED:
            self._stored = {}
            self._runs = {}

    @functools.cached_property
    def content(self) -> dict[str, Any]:
        """The plan in today's form; empty if the file is missing or damaged."""
        try:
            return upgrade_plan(self._stored, self.folder)
        except InputError:
            raise
        except _MALFORMED:
            return {}

    @property
    def is_damaged(self) -> bool:
        """Whether the file exists, but cannot be read."""
        return self.data is not None and not self.content

    @property
    def runs(self) -> dict[str, dict[str, Any]]:
        """Name → `SweepRun.values` with `target_accuracy`, for each run; empty if the file is missing or damaged."""
        return self.content.get("cells", {})

    @property
    def is_study(self) -> bool:
        """Whether the runs belong to a convergence study."""
        return any("study_settings" in values for values in self._runs.values())

    def sample_runs(self, finished: Collection[str], planned: Collection[str] | None = None) -> list[str]:
        """Return enough of the `finished` runs to check by their records that the sweep may continue.

        Only a text can name a file or a user's code, so one run stands for all that differ from it only in numbers.
        The record of a run that is not among the `planned` names is needed to find its new name.
        """
        needed = {*list_needed_configs(self._stored)}
        samples: dict[object, str] = {}
        for name, values in self._runs.items():
            if name in finished:
                is_needed = name in needed or (planned is not None and name not in planned)
                texts = tuple((key, value) for key, value in values.items() if isinstance(value, str))
                samples.setdefault(name if is_needed else texts, name)
        return [*samples.values()]

    def require_runs(self) -> dict[str, dict[str, Any]]:
        """Return `runs`; raise `InputError` if the file is damaged."""
        if self.is_damaged:
            raise InputError(
                f"{str(self.folder / PLAN)!r} is damaged; restore it, or repeat the command with all runs of the sweep"
            )
        return self.runs


def read_plan(folder: Path, earlier: StoredPlan | None = None) -> StoredPlan:
    """Read the plan in a folder; if its file has not changed since an `earlier` reading, return that."""
    try:
        data = (folder / PLAN).read_bytes()
    except FileNotFoundError, NotADirectoryError:
        data = None
    except OSError:
        data = b""
    return earlier if earlier and (earlier.folder, earlier.data) == (folder, data) else StoredPlan(folder, data)


def read_configs(folder: Path, omitted: Collection[str] = ()) -> dict[str, dict[str, Any]]:
    """Return run name → its migrated record, for the finished runs of a sweep except the `omitted` ones.

    Raises:
      InputError: a file is damaged.
    """
    configs = {}
    for path in sorted(folder.glob(f"cells/[!.]*/{CONFIG}")):
        if path.parent.name in omitted:
            continue
        try:
            configs[path.parent.name] = read_config(path.parent)
        except NoRunError:
            raise InputError(f"{str(path)!r} is damaged; the command of the sweep repeats that run") from None
    return configs
