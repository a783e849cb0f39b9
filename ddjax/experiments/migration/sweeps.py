"""Support for reading and continuing sweeps that an earlier version of ddjax began."""

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ddjax.algorithms import ALGORITHMS
from ddjax.experiments.migration.runs import load_stored_config, reset_replaced_settings, upgrade_flags
from ddjax.experiments.options.fields import Deferred
from ddjax.experiments.options.grids import ANNOTATIONS
from ddjax.experiments.options.settings import Settings
from ddjax.experiments.sweep_runs import BUILTIN_LISTED, SweepRun, hashed_run_name, split_copy, used_values

# A stored run without these settings needs no translation.
_ADDED_AFTER_294D11F4 = {
    "loss_function",
    "frozen",
    "polyak_limit",
    "position_mask",
    "max_length",
    "image_size",
    "reference_bits",
    "server_model",
}
# Settings that readers of tables, folders or TFDS have gained in 0.6, and that their stored runs list as unused.
# FedMD and its like have gained the compressor in 0.12.
_GAINED = {
    "compressor",
    "sample_rate",
    "target_column",
    "ignore_columns",
    "input_key",
    "encoding",
    "comment",
    "task",
    "data_dir",
}
UNRECORDED_SHARDS = "unrecorded_shards"  # key of `sweep.json` that keeps the result of `has_unrecorded_shards`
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
    reset = reset_replaced_settings(flags)
    if reset and load_stored_config(folder).get("revision", 0) < 3:
        flags = {**flags, **reset}
    values = {name: value for name, value in upgrade_flags(flags).items() if value is not None}
    has_parameters = values.keys() - Settings.__dataclass_fields__.keys() - {*ANNOTATIONS} and not _is_legacy_format(
        flags
    )
    may_need_user_code = "include" in flags or has_parameters  # without which the settings cannot be resolved again
    is_up_to_date = flags.keys() >= BUILTIN_LISTED.keys() - _ADDED_AFTER_294D11F4
    if not flags["algorithm"] or may_need_user_code or is_up_to_date:
        return dict(flags)
    settings = {name: value for name, value in values.items() if name in BUILTIN_LISTED}
    label = {name: saved[name] for name in ANNOTATIONS if name in saved}
    return used_values(Settings(**settings)) | label | {"target_accuracy": saved.get("target_accuracy", "")}


def needs_config(saved: Mapping[str, Any]) -> bool:
    """Return whether `upgrade_run_values` reads the `config.json` of a run with these stored settings."""
    flags = {"algorithm": "", **saved}
    return flags["algorithm"] == "fedmd" or bool(reset_replaced_settings(flags))


def _run_flags(folder: Path) -> dict[str, Any]:
    """Return the flags from a run's `config.json` if it has the earliest storage format; otherwise an empty mapping.

    The flags in `sweep.json` cannot be used instead. When a later version of ddjax continued a sweep of that format, it
    recorded the old algorithm `fedmd` as if it were the current algorithm of that name.
    """
    flags = load_stored_config(folder).get("flags")
    return flags if isinstance(flags, dict) and _is_legacy_format(flags) else {}


def match_stored_runs(
    path: Path, saved: Mapping[str, dict[str, Any]], runs: Sequence[SweepRun]
) -> tuple[list[SweepRun], dict[str, dict[str, Any]]]:
    """Find the runs that another version of ddjax has planned from the same command under other names.

    Args:
      path: folder of the sweep.
      saved: name → values, for the runs in that folder.
      runs: the runs that this process has planned.

    Returns:
      The `runs`, with the stored name wherever a stored run is the same, and the finished runs that keep their values.
    """
    runs = list(runs)
    planned_names = {run.name for run in runs}
    earlier: dict[str, dict[str, Any]] = {}
    for name, stored in saved.items():
        if name in planned_names:
            continue
        if any(_lacks_participation(stored, run) for run in runs):
            earlier[name] = stored
            continue
        if not (path / "cells" / name).is_dir():  # only results are worth keeping under their earlier values
            continue
        for number, run in enumerate(runs):
            if split_copy(run.name)[1] != split_copy(name)[1]:  # the runs are copies for different labels
                continue
            differences = _classify_differences(stored, run)
            if differences.changed:
                continue
            has_own_entry = run.name in saved
            if differences.exist or has_own_entry:
                earlier[name] = stored
            if not has_own_entry and _can_reuse(run, differences):
                runs[number] = run._replace(name=name)
                break
    return runs, earlier


class _Differences(NamedTuple):
    """The settings in which a stored run differs from a planned run, by the cause of the difference.

    Attributes:
      idle: settings without effect, which an earlier release listed nevertheless.
      omitted: settings that an earlier release did not pass to the algorithm (see `AlgorithmEntry.supplied`).
      changed: all other settings; any of them shows that the runs come from different commands.
    """

    idle: set[str]
    omitted: set[str]
    changed: set[str]

    @property
    def exist(self) -> bool:
        """Whether the runs differ in any setting."""
        return bool(self.idle or self.omitted or self.changed)


def _classify_differences(stored: Mapping[str, Any], run: SweepRun) -> _Differences:
    differing = _list_differences(stored, run)
    idle = {key for key in differing if key in run.values and run.values[key] is None}
    supplied = ALGORITHMS.parse(run.settings.algorithm).entry.supplied
    omissible = {*supplied, "delta"} if supplied else set()  # `delta` comes with the supplied `client_epsilon`
    omitted = {key for key in (differing - idle) & omissible if stored.get(key) is None}
    return _Differences(idle, omitted, differing - idle - omitted)


def is_superseded(stored: Mapping[str, Any], runs: Sequence[SweepRun]) -> bool:
    """Return whether a stored run differs from a planned one only in settings that turned out to have no effect."""
    differences = (_classify_differences(stored, run) for run in runs)
    return any(difference.idle and not (difference.changed or difference.omitted) for difference in differences)


def _can_reuse(run: SweepRun, differences: _Differences) -> bool:
    """Return whether a stored run from the same command, with these differences, has the results of `run`."""
    if not differences.exist:
        return True
    # The stored run had the defaults of the omitted settings. Defaults are no part of a name, so that only an idle
    # setting explains why it has another name.
    has_defaults = all(run.values[key] == BUILTIN_LISTED[key].default for key in differences.omitted)
    return has_defaults and bool(differences.idle)


def _lacks_participation(stored: Mapping[str, Any], run: SweepRun) -> bool:
    """Return whether commit ca758137 stored this run of `ef21` or `marina` with all devices, as they then required."""
    names = {"participation", "client_fraction"}
    if run.settings.algorithm not in ("ef21", "marina") or stored.get("participation") is not None:
        return False
    return any(run.values[name] < 1 for name in names) and _classify_differences(stored, run).changed <= names


def _list_differences(stored: Mapping[str, Any], run: SweepRun) -> set[str]:
    """Return the settings in which two runs differ, except for defaults of settings that did not exist then."""
    planned: Mapping[str, Any] = run.values
    keys = {*stored, *planned} - {*ANNOTATIONS, "target_accuracy"}
    differing = {key for key in keys if not _is_same_value(stored.get(key), planned.get(key))}
    new_keys = {key for key in differing if key not in stored or (key in _GAINED and stored[key] is None)}
    if not new_keys:  # which saves the slow listing of the run's fields
        return differing
    fields = run.fields
    return differing - {key for key in new_keys if key in fields and planned[key] == fields[key].default}


def _is_same_value(stored: Any, value: Any) -> bool:
    """Compare two values; until ca758137, the text of a formula lacked the NumPy integers that it had captured."""
    return stored == value or (isinstance(value, Deferred) and value.startswith(f"{stored} ("))


def _is_legacy_format(flags: Mapping[str, Any]) -> bool:
    """Return whether flags have the first storage format, the only one in which `upgrade_flags` renames `fedmd`."""
    return upgrade_flags({**flags, "algorithm": "fedmd"})["algorithm"] != "fedmd"


def is_legacy_sweep(plan: Mapping[str, Any]) -> bool:
    """Return whether the sweep with this stored plan was begun in ddjax's earliest storage format (commit 442a648)."""
    return plan.get("began") == FIRST or any(map(_is_legacy_format, plan.get("cells", {}).values()))


def has_unrecorded_shards(plan: Mapping[str, Any]) -> bool:
    """Return whether commit 294d11f4 or an earlier one began the sweep with this content of `sweep.json`."""
    runs = plan.get("cells", {}).values()
    return UNRECORDED_SHARDS in plan or any(_ADDED_AFTER_294D11F4.isdisjoint(values) for values in runs)


def upgraded_run_names(runs: Iterable[Mapping[str, Any]]) -> set[str]:
    """Return the names that this version of ddjax would give to stored runs with these migrated values."""
    return {*map(hashed_run_name, runs)}


def translate_legacy_lists(lists: Mapping[str, Any], sweep: Any) -> tuple[dict[str, Any], Any]:
    """Translate a sweep command written for the earliest version of ddjax, so that it keeps its original meaning.

    In the flag values `lists`, and in `exclude` of the `SweepSettings`, `fedmd` becomes `server_distillation`. The
    learning rate defaults to 0.05.
    """
    lists = {**lists, "learning_rate": lists.get("learning_rate", "0.05")}
    if "algorithm" in lists:
        lists["algorithm"] = _rename_fedmd(",".join(np.atleast_1d(lists["algorithm"])), "")
    exclude = tuple(_rename_fedmd(text, "algorithm=") for text in sweep.exclude)
    return lists, dataclasses.replace(sweep, exclude=exclude)


def _rename_fedmd(text: str, prefix: str) -> str:
    """In the comma-separated `text`, replace each item `<prefix>fedmd` with `<prefix>server_distillation`."""
    return ",".join(f"{prefix}server_distillation" if part == f"{prefix}fedmd" else part for part in text.split(","))
