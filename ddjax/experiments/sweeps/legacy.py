"""Support for reading and continuing sweeps that an earlier version of ddjax began."""

import dataclasses
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from ddjax.experiments.options.grids import LABEL
from ddjax.experiments.options.settings import Settings
from ddjax.experiments.options.stored import upgrade_flags
from ddjax.experiments.sweeps.plan import BUILTIN_LISTED, SweepSettings, hashed_run_name, used_values

FIRST = "442a648"  # commit of the first format, which had a different `fedmd` and default learning rate


def upgrade_run_values(saved: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Translate a stored run's settings into this version's `SweepRun.values`, including `target_accuracy`.

    Args:
      saved: the run's settings in `sweep.json`.
      folder: folder of the run, which need not exist.
    """
    flags: Mapping[str, Any] = {"algorithm": "", **saved}
    if flags["algorithm"] == "fedmd":
        flags = _run_flags(folder) or flags
    values = {name: value for name, value in upgrade_flags(flags).items() if value is not None}
    has_added = values.keys() - Settings.__dataclass_fields__.keys() - {LABEL} and not _is_legacy_format(flags)
    if not flags["algorithm"] or "include" in flags or has_added or flags.keys() >= BUILTIN_LISTED.keys():
        return dict(flags)
    settings = {name: value for name, value in values.items() if name in BUILTIN_LISTED}
    label = {LABEL: saved[LABEL]} if LABEL in saved else {}
    return used_values(Settings(**settings)) | label | {"target_accuracy": saved.get("target_accuracy", "")}


def _run_flags(folder: Path) -> dict[str, Any]:
    """Return the flags from a run's `config.json` if it has the earliest storage format; otherwise an empty mapping.

    The flags in `sweep.json` cannot be used instead. When a later version of ddjax continued a sweep of that format, it
    recorded the old algorithm `fedmd` as if it were the current algorithm of that name.
    """
    try:
        flags = json.loads((folder / "config.json").read_text("utf-8"))["flags"]
        return flags if _is_legacy_format(flags) else {}
    except (OSError, ValueError, KeyError, TypeError):  # not finished, or damaged, which `Store` reports
        return {}


def _is_legacy_format(flags: Mapping[str, Any]) -> bool:
    return upgrade_flags({**flags, "algorithm": "fedmd"})["algorithm"] != "fedmd"


def is_legacy_sweep(path: Path) -> bool:
    """Return whether the folder holds a sweep that was begun in ddjax's earliest storage format (commit 442a648)."""
    try:
        plan = json.loads((path / "sweep.json").read_text("utf-8"))
        return plan.get("began") == FIRST or any(map(_is_legacy_format, plan["cells"].values()))
    except (OSError, ValueError, KeyError, TypeError, AttributeError):  # `Store` reports damage
        return False


def read_run_values(path: Path) -> list[dict[str, Any]]:
    """Return the `SweepRun.values` of the runs of the sweep stored in `path`; empty if there is no such sweep."""
    try:
        runs = json.loads((path / "sweep.json").read_text("utf-8"))["cells"]
        values = [upgrade_run_values(saved, path / "cells" / name) for name, saved in runs.items()]
    except (OSError, ValueError, KeyError, TypeError, AttributeError):  # `Store` reports damage
        return []
    return [{name: value for name, value in run.items() if name != "target_accuracy"} for run in values]


def upgraded_run_names(path: Path) -> set[str]:
    """Return the names that this version of ddjax would give to the runs of the sweep stored in `path`."""
    return {*map(hashed_run_name, read_run_values(path))}


def translate_legacy_lists(lists: Mapping[str, Any], sweep: SweepSettings) -> tuple[dict[str, Any], SweepSettings]:
    """Translate a sweep command written for the earliest version of ddjax, so that it keeps its original meaning.

    In the flag values `lists` and in `--exclude`, `fedmd` becomes `server_distillation`. The learning rate defaults to
    0.05.
    """
    lists = {**lists, "learning_rate": lists.get("learning_rate", "0.05")}
    if "algorithm" in lists:
        lists["algorithm"] = _rename_fedmd(",".join(np.atleast_1d(lists["algorithm"])), "")
    exclude = tuple(_rename_fedmd(text, "algorithm=") for text in sweep.exclude)
    return lists, dataclasses.replace(sweep, exclude=exclude)


def _rename_fedmd(text: str, prefix: str) -> str:
    """In the comma-separated `text`, replace each item `<prefix>fedmd` with `<prefix>server_distillation`."""
    return ",".join(f"{prefix}server_distillation" if part == f"{prefix}fedmd" else part for part in text.split(","))
