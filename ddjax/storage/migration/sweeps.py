"""Translation of a `sweep.json`, and the matching of its runs with those that this version plans.

The finished runs of a translated sweep keep their `config.json`, which is translated in each reading. Finished work is
only added, and has checksums. Only `sweep.json` is written anew.
"""

import contextlib
import functools
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from ddjax.algorithms import ALGORITHMS
from ddjax.errors import InputError
from ddjax.experiments.construction.rules import imply_again
from ddjax.experiments.sweep_runs import BUILTIN_LISTED, SweepRun, hashed_run_name, split_copy, used_values
from ddjax.settings.checks import drop_unused_settings
from ddjax.settings.conditions import BINDING, escapes_condition
from ddjax.settings.fields import Deferred
from ddjax.settings.grids import ANNOTATIONS
from ddjax.settings.record import DEFAULTS, REQUESTED, Decision, Origin, Record
from ddjax.settings.settings import Settings
from ddjax.storage.migration.defaults import (
    find_earlier_defaults,
    has_estimates,
    has_halved_limit,
    keep_dense_draws,
    keep_derived_values,
    keep_whole_reference,
    name_earlier_time_constants,
)
from ddjax.storage.migration.names import drop_class_thresholds, rename_presets, rename_settings
from ddjax.storage.migration.origins import ORIGIN, Release, has_first_format, read_origin
from ddjax.storage.migration.runs import load_stored_config, reset_replaced_settings, upgrade_flags
from ddjax.storage.stored_settings import list_default_flags
from ddjax.version import FORMAT

# Key of a translated plan, which stays when the plan is written. Its value maps the name of each run that keeps earlier
# defaults to the names of these settings.
KEPT = "kept_defaults"
# Settings for which some release until 0.13 chose another value than this one does. A plan has no origins, so each
# stored run keeps them all.
_ONCE_CHOSEN: tuple[str, ...] = "mixing", "parameter_mixing", "consensus", "optimizer", "learning_rate", "weight_decay"
_ONCE_CHOSEN += "local_steps", "local_epochs", "distillation_weight", "polyak_limit", "divergence"
_ONCE_CHOSEN += "reference_batch_size", "draws_per_example", "sharpening_temperature", "divergence_threshold"
_ONCE_CHOSEN += ("reference_dataset",)
_CHOSEN_SINCE_15 = "distillation_weight", "distillation_warmup", "choco_initial_step_size", "send_whole_reference"
_OF_REVISION_2 = "l1_penalty"  # since this setting exists, runs list the same settings as used as they do today
# Settings that readers of tables, folders or TFDS have gained in 0.6, and that their stored runs list as unused.
# FedMD and its like have gained the compressor in 0.12.
_GAINED = {"compressor", "sample_rate", "target_column", "ignore_columns", "input_key", "encoding", "comment", "task"}
_GAINED |= {"data_dir", "keep_columns", "example_unit"}
_FIRST_RATE = 0.05  # the default learning rate of the first format, which its runs recorded as if it were given


def upgrade_plan(stored: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Return today's form of the content of the `sweep.json` in a folder; a translated plan also has its `Release`.

    Raises:
      InputError: a later release wrote the plan.
    """
    origin = read_origin(stored, next(iter(stored["cells"].values()), {}))
    plan = dict(stored) if "format" in stored else _translate_plan(stored, folder, origin)
    plan["cells"] = {name: values | name_earlier_time_constants(values) for name, values in plan["cells"].items()}
    plan = _keep_dense_draws(plan)
    if origin.format == FORMAT:
        return _keep_defaults_of_14(plan) if plan["revision"] < 15 else plan
    cells = {name: dict(values) for name, values in plan["cells"].items()}
    restored = dict(plan.get(KEPT, {}))
    finished = {repr(x | {"seed": 0}): name for name, x in plan["cells"].items() if (folder / "cells" / name).is_dir()}
    for name, values in cells.items():
        sibling = finished.get(repr(values | {"seed": 0}), name)
        config = load_stored_config(folder / "cells" / name) or load_stored_config(folder / "cells" / sibling)
        derived = {} if "study_settings" in values else keep_derived_values(values, config)
        if has_halved_limit(values, origin.defaults, config):
            values["polyak_limit"] /= 2
        has_targets = has_estimates(values) or values.get("consensus") == "tracking"
        values |= {"draws_per_example": 0 if has_targets and values["reference_batch_size"] else None} | derived
        restored[name] = [*dict.fromkeys([*restored.get(name, ()), *derived, *_ONCE_CHOSEN, *_CHOSEN_SINCE_15])]
    if "presets" in plan:
        plan["presets"] = drop_class_thresholds(plan["presets"])
    return plan | {"cells": cells, KEPT: restored, "format": FORMAT, ORIGIN: origin._asdict()}


def _keep_dense_draws(plan: Mapping[str, Any]) -> dict[str, Any]:
    """Let the large runs of a plan from 0.15 keep the graphs that `fresh_erdos_renyi` drew."""
    changes = {name: keep_dense_draws(values, plan.get("revision", 0)) for name, values in plan["cells"].items()}
    if not any(changes.values()):
        return dict(plan)
    cells = {name: values | changes[name] for name, values in plan["cells"].items()}
    earlier = plan.get(KEPT, {})
    restored = {name: [*dict.fromkeys([*earlier.get(name, ()), *changes[name]])] for name in cells}
    return {**plan, "cells": cells, KEPT: restored}


def _keep_defaults_of_14(plan: Mapping[str, Any]) -> dict[str, Any]:
    """Let the runs of a plan from 0.14 keep the defaults that have changed since."""
    cells = {name: values | keep_whole_reference(values, plan["revision"]) for name, values in plan["cells"].items()}
    earlier = plan.get(KEPT, {})
    restored = {name: [*dict.fromkeys([*earlier.get(name, ()), *_CHOSEN_SINCE_15])] for name in cells}
    return {**plan, "cells": cells, KEPT: restored}


def _translate_plan(stored: Mapping[str, Any], folder: Path, origin: Release) -> dict[str, Any]:
    """Translate a plan of the first or the second format into the third."""
    is_first = "began" in stored or origin.format == 1
    cells = {name: _upgrade_values(values, folder / "cells" / name) for name, values in stored["cells"].items()}
    finished = {_identify_texts(values): name for name, values in cells.items() if (folder / "cells" / name).is_dir()}
    read_sample = functools.cache(lambda name: load_stored_config(folder / "cells" / name) if name else {})
    restored = {}
    for name, values in cells.items():
        sample = read_sample(finished.get(_identify_texts(values)))
        defaults = find_earlier_defaults(values, origin.defaults, sample)
        if "study_settings" in values or sample.get("data", {}).get("task") == "regression":
            defaults.pop("learning_rate", None)  # which differs between seeds
        if is_first and values.get("learning_rate") == _FIRST_RATE:
            defaults["learning_rate"] = _FIRST_RATE
        values |= {"uniform_start": False if has_estimates(values) else None} | defaults
        if defaults:
            restored[name] = [*defaults]
    plan = {**stored, "cells": cells, KEPT: restored}
    if "presets" in stored:
        plan["presets"] = rename_presets(stored["presets"])
    # Of the commits without a version of their own, only the last wrote checkpoints, for which the revision counts.
    version = stored["versions"]["ddjax"]
    return plan | {"revision": 3 if ".dev" in version else int(version.split(".")[1])}


def _identify_texts(values: Mapping[str, Any]) -> tuple:
    """Return a key that is equal for the runs with the same data, models, optimizer and graph."""
    return tuple((name, value) for name, value in values.items() if isinstance(value, str))


def _upgrade_values(stored: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Translate the settings of a run into `SweepRun.values` with `target_accuracy`; its `folder` need not exist."""
    flags: Mapping[str, Any] = {"algorithm": "", **stored}
    if flags["algorithm"] == "fedmd":
        # Commit 0d0a73a continued sweeps of the first format, and listed their `fedmd` as if it were its own.
        recorded = load_stored_config(folder).get("flags", flags)
        flags = recorded if has_first_format(recorded) else flags
    reset = reset_replaced_settings(flags)
    if reset and load_stored_config(folder).get("revision", 0) < 3:
        flags = {**flags, **reset}
    values = {name: value for name, value in upgrade_flags(flags).items() if value is not None}
    parameters = values.keys() - Settings.__dataclass_fields__.keys() - {*ANNOTATIONS}
    # Without the user's code, the settings cannot be resolved again.
    may_need_code = "include" in flags or (parameters and not has_first_format(flags))
    if not flags["algorithm"] or may_need_code or _OF_REVISION_2 in flags:
        return rename_settings(flags)
    settings = {name: value for name, value in values.items() if name in BUILTIN_LISTED}
    label = {name: stored[name] for name in ANNOTATIONS if name in stored}
    return used_values(imply_again(Record(**settings))) | label | {"target_accuracy": stored.get("target_accuracy", "")}


def list_needed_configs(stored: Mapping[str, Any]) -> list[str]:
    """Return the runs whose `config.json` `upgrade_plan` needs, besides one of all that differ only in numbers."""
    if "format" in stored:
        runs = stored["cells"] if stored["format"] < FORMAT else {}
        return [*{repr(values | {"seed": 0}): name for name, values in reversed(runs.items())}.values()]
    runs = {name: {"algorithm": "", **values} for name, values in stored.get("cells", {}).items()}
    return [name for name, flags in runs.items() if flags["algorithm"] == "fedmd" or reset_replaced_settings(flags)]


def sketch_config(plan: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Make what `find_corrections` needs of a `config.json`, for a run that has begun but has no record."""
    values = {name: value for name, value in plan["cells"][name].items() if value is not None}
    config = {key: value for key, value in plan.items() if key != "cells"}
    return config | {
        "flags": list_default_flags() | values,
        "include": values.get("include", ""),
        "identities": {record["label"]: record for record in plan.get("identities", ())},
        "data": {},
        "origins": {},
    }


def keeps_earlier_defaults(plan: Mapping[str, Any]) -> bool:
    """Return whether a plan comes from a release whose defaults its runs keep."""
    return KEPT in plan


def select_kept_defaults(plan: Mapping[str, Any]) -> dict[str, Any]:
    """Return the part of a translated plan that must stay when the plan is written anew."""
    return {KEPT: plan[KEPT]} if KEPT in plan else {}


def is_planned_by(plan: Mapping[str, Any], runs: Sequence[SweepRun]) -> bool:
    """Return whether the command of a translated plan has given these runs, whose names may differ from the stored."""
    if KEPT not in plan or len(runs) != len(plan["cells"]):
        return False
    continued = keep_defaults(runs, plan["cells"], plan)
    changed = {name for run, new in zip(runs, continued, strict=True) for name in _list_differences(run.values, new)}
    is_same_command = not any(f"{name}=" in plan["command"] for name in changed)
    stored = {_name_values(values) + split_copy(name)[1] for name, values in plan["cells"].items()}
    return is_same_command and stored == {run.name for run in continued}


def _name_values(values: Mapping[str, Any]) -> str:
    return hashed_run_name({**values, "target_accuracy": None})


def halve_limits(plan: Mapping[str, Any], runs: Sequence[SweepRun]) -> dict[str, dict[str, Any]]:
    """Return the stored regressions whose `polyak_limit` only the planned `runs` can translate, as none is finished."""
    if ORIGIN not in plan or Release(**plan[ORIGIN]).defaults < 6:
        return {}
    limited = (run.settings for run in runs if run.settings.get_origin("polyak_limit") is Origin.PREFERRED)
    datasets = {settings.dataset for settings in limited if settings.polyak_limit == 0.5}
    return {
        name: values | {"polyak_limit": 0.5}
        for name, values in plan["cells"].items()
        if values.get("polyak_limit") == 1 and values.get("learning_rate") == 0 and values["dataset"] in datasets
    }


def keep_defaults(
    runs: Sequence[SweepRun], saved: Mapping[str, dict[str, Any]], plan: Mapping[str, Any]
) -> list[SweepRun]:
    """Give the planned `runs` the earlier defaults of the `saved` runs that differ from them at most in the seed."""
    if not plan.get(KEPT):
        return list(runs)
    stored = {
        repr(saved[name] | {"seed": 0}): (saved[name], names) for name, names in plan[KEPT].items() if name in saved
    }
    planned = {repr(run.values | {"seed": 0}): run for run in runs}
    matches: dict[str, dict[str, dict[str, Any]]] = {key: {} for key in planned}
    for key, run in planned.items():
        for stored_key, (values, names) in stored.items():
            if (defaults := _find_kept_defaults(run, values, names)) is not None:
                matches[key][stored_key] = defaults
    # A run that lacks a setting matches stored runs with any value of it, so the runs that have the setting go first.
    chosen: dict[str, dict[str, Any]] = {}
    claimed = set()
    for key in sorted(planned, key=lambda key: (min(map(len, matches[key].values()), default=0), len(matches[key]))):
        if free := [stored_key for stored_key in matches[key] if stored_key not in claimed]:
            nearest = min(free, key=lambda stored_key: len(matches[key][stored_key]))
            claimed.add(nearest)
            chosen[key] = matches[key][nearest]
    return [_apply_defaults(run, chosen.get(repr(run.values | {"seed": 0}), {})) for run in runs]


def _find_kept_defaults(run: SweepRun, stored: Mapping[str, Any], names: Collection[str]) -> dict[str, Any] | None:
    """Return the values of `names` that turn a planned run into a stored one; `None` if there are no such values."""
    values = {**stored, "seed": run.values["seed"]}
    differing = {name for name, x in run.values.items() if None not in (x, values.get(name)) and x != values[name]}
    open_names = {name for name in names if run.settings.get_origin(name) not in (*REQUESTED, Origin.FORMULA)}
    if any(
        not _is_same_value(values[name], run.values[name])
        for name in differing - open_names - {*ANNOTATIONS, "include"}
    ):
        return None
    unlisted = {name: DEFAULTS[name] for name in open_names if run.settings.get_origin(name) is Origin.PREFERRED}
    listed = {name: values[name] for name in open_names if values.get(name) is not None}
    defaults = {name: x for name, x in (unlisted | listed).items() if x != run.values.get(name)}
    with contextlib.suppress(InputError):
        changed = _apply_defaults(run, defaults)
        if _name_values(values) == split_copy(changed.name)[0] or not _classify_differences(values, changed).changed:
            return defaults
    return None


def _apply_defaults(run: SweepRun, defaults: Mapping[str, Any]) -> SweepRun:
    if not defaults:
        return run
    decisions = {name: Decision(value, Origin.STORED) for name, value in defaults.items()}
    settings = imply_again(run.settings.update(decisions))
    settings = drop_unused_settings(
        settings, [key for key, x in settings.decisions.items() if x.origin is Origin.PREFERRED]
    )
    before = used_values(run.settings)  # the settings of a study have step sizes that its names leave open
    values = run.values | {name: value for name, value in used_values(settings).items() if value != before.get(name)}
    return run._replace(name=hashed_run_name(values) + split_copy(run.name)[1], settings=settings, values=values)


def explain_mismatch(stored: Mapping[str, Any], runs: Sequence[SweepRun], plan: Mapping[str, Any]) -> str:
    """Return why the command of a stored run no longer plans it, if a correction is the cause; else an empty text."""
    if ORIGIN not in plan or Release(**plan[ORIGIN]).defaults >= 12 or stored.get("compressor") is not None:
        return ""
    if not any(_classify_differences(stored, run).changed - {*_ONCE_CHOSEN} == {"compressor"} for run in runs):
        return ""
    return (
        f"it has results with an error that ddjax 0.12 has corrected (a shared --compressor did not reach "
        f"{stored['algorithm']}); finish it with ddjax 0.12.0, or repeat it in a new folder"
    )


def match_stored_runs(
    path: Path, saved: Mapping[str, dict[str, Any]], runs: Sequence[SweepRun], plan: Mapping[str, Any]
) -> tuple[list[SweepRun], dict[str, dict[str, Any]]]:
    """Find the runs that another version of ddjax has planned from the same command under other names.

    Args:
      path: folder of the sweep.
      saved: name → values, for the runs in that folder.
      runs: the runs that this process has planned.
      plan: result of `upgrade_plan`.

    Returns:
      The `runs`, with the stored name wherever a stored run is the same, and the finished runs that keep their values.
    """
    runs = list(runs)
    planned_names = {run.name for run in runs}
    earlier: dict[str, dict[str, Any]] = {}
    for name, stored in saved.items():
        if name in planned_names:
            continue
        is_left_out = KEPT in plan and _lacks_condition(stored, saved.values(), runs)
        if is_left_out or any(_lacks_participation(stored, run) for run in runs):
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
    if run.settings.algorithm not in ("ef21", "marina") or stored.get("participation") is not None:
        return False
    return run.values["participation"] < 1 and _classify_differences(stored, run).changed <= {"participation"}


def _lacks_condition(
    stored: Mapping[str, Any], stored_runs: Collection[Mapping[str, Any]], runs: Sequence[SweepRun]
) -> bool:
    """Return whether 0.3 ran an algorithm without the privacy or the attack under which it is now left out."""
    if any(run.settings.algorithm == stored["algorithm"] for run in runs):
        return False
    conditions = {(name, values.get(name)) for values in stored_runs for name in BINDING if stored.get(name) is None}
    return any(escapes_condition(stored["algorithm"], name, value) for name, value in conditions)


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
