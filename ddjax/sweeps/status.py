"""Which runs of a sweep or a study are finished, have failed, or are left; no result is read or downloaded."""

import contextlib
import json
from pathlib import Path
from typing import Any, NamedTuple

from ddjax.errors import InputError
from ddjax.experiments.file_names import PLAN
from ddjax.settings.grids import LABEL
from ddjax.storage.mirror import Mirror
from ddjax.sweeps.inventory import INDEX, Division, Inventory
from ddjax.sweeps.plan import split_copy
from ddjax.sweeps.stored_plan import read_plan

STATES = ("finished", "failed", "unfinished")


class RunStatus(NamedTuple):
    """State of one run of a sweep.

    Attributes:
      name: name of the run, as in the column `cell`.
      state: one of `STATES`. A run that has diverged is finished, because it is not repeated.
      settings: the settings in which it differs from other runs.
      rounds: number of rounds that it is to train; `None` if the folder does not say.
      checkpoint: round of its checkpoint; `None` if it has none.
      shard: number of its shard; `None` if it has not been given to a shard.
      reason: why it has failed; empty if it has not.
    """

    name: str
    state: str
    settings: dict[str, Any]
    rounds: int | None
    checkpoint: int | None
    shard: int | None
    reason: str


class SweepStatus(NamedTuple):
    """State of the folder of a sweep, or of its trials.

    Attributes:
      location: path or URL of the folder.
      runs: its runs, in the order of the sweep; empty if the sweep has not begun there.
      division: its division into shards, if it records one.
    """

    location: str
    runs: list[RunStatus]
    division: Division | None


def read_status(location: str) -> list[SweepStatus]:
    """Return the state of the trials of a sweep, if it is tuned, and then that of its own folder.

    Raises:
      InputError: the folder cannot be read, or holds no sweep.
    """
    mirror = Mirror(location)
    try:
        path = Path(mirror.local).expanduser()
        trials_path = Path(f"{path.resolve()}-trials")
        trials = _read_folder(trials_path, mirror)
        status = _read_folder(path, mirror)
    finally:
        mirror.discard()
    if trials.runs:
        return [trials, status]
    if not status.runs:
        raise InputError(f"{location!r} holds no sweep and no study, or none that has begun")
    return [status]


def _read_folder(path: Path, mirror: Mirror) -> SweepStatus:
    mirror.pull(path, INDEX)
    inventory = Inventory(path, mirror)
    location = mirror.locate(path)
    if not inventory.has_plan():
        return SweepStatus(location, [], None)
    stored = read_plan(path)
    if stored.is_damaged:
        raise InputError(f"{f'{location}/{PLAN}'!r} is damaged; restore it")
    plan = stored.runs
    inventory.verify_runs()
    finished = inventory.list_finished()
    failed = inventory.list_failed()
    division = inventory.read_division()
    owners = division.runs if division else {}
    checkpoints = {name: source.rounds[name] for name, source in inventory.find_sources().items()}
    varied = _list_varied_settings(plan)
    runs = []
    for name, values in plan.items():
        original = split_copy(name)[0]
        settings = {key: values[key] for key in varied if values.get(key) is not None}
        run = RunStatus(name, "finished", settings, values.get("rounds"), None, owners.get(original), "")
        if name in failed:
            run = run._replace(state="failed", reason=_read_reason(path / "failed" / f"{name}.json"))
        elif name not in finished:
            run = run._replace(state="unfinished")
        if name not in finished:
            run = run._replace(checkpoint=checkpoints.get(original))
        runs.append(run)
    return SweepStatus(location, runs, division)


def _list_varied_settings(plan: dict[str, dict[str, Any]]) -> list[str]:
    values: dict[str, set[str]] = {}
    for run in plan.values():
        for name, value in run.items():
            if value is not None:
                values.setdefault(name, set()).add(str(value))
    return [name for name, texts in values.items() if len(texts) > 1 or name == LABEL]


def _read_reason(path: Path) -> str:
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):  # the run may have finished meanwhile
        return str(json.loads(path.read_text("utf-8"))["reason"])
    return ""
