"""Translation of the settings that earlier releases of ddjax stored into the names and values of this version."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ddjax.experiments.options.settings import Settings

# A setting of today's `fedmd`. Flags without it are of the first format, whose `fedmd` was another algorithm.
_OF_SECOND_FORMAT = "distillation_epochs"
# Settings of --consensus=gradient. The first format accepted them with the other rules, where they have no effect.
_OF_GRADIENT = {"consensus_step_size": 0.0, "consensus_step_size_schedule": "constant"}

# Revision of the computations, which `config.json` records. It grows with each release that corrects results. Runs
# without a record, those of commit 9ea86058 and earlier, have the revision 0. Commit ff833ea3 has 1, and ca758137 2.
LATEST_REVISION = 3


def upgrade_flags(flags: Mapping[str, Any]) -> dict[str, Any]:
    """Translate the stored flags of a run, standalone or in a sweep, into the names and values of this version.

    The storage format is recognized by the names of the flags, because the first format (commit 442a648) recorded no
    version number. Settings that were introduced after the flags were stored are not added, because their defaults
    reproduce the older behaviour.

    A stored `learning_rate` of 0.05, the old default, is kept. The current default, 0, means that the rate is chosen
    automatically, and for regression the automatic rate may be below 0.05.

    Args:
      flags: setting → value, as stored in `config.json`, in `sweep.json` or in a row of `results.csv`; `None` or an
        empty text if a run does not use the setting.

    Returns:
      A new dictionary, equal to `flags` if `flags` is already in the current format.

    Examples:
      >>> upgrade_flags({"algorithm": "fedmd", "learning_rate": 0.05})
      {'algorithm': 'server_distillation', 'learning_rate': 0.05}
    """
    values = dict(flags)
    if _OF_SECOND_FORMAT in values:
        return values
    if values.get("algorithm") == "fedmd":
        values["algorithm"] = "server_distillation"
    if values.get("consensus") in ("tracking", "neighbors"):
        values |= {name: default for name, default in _OF_GRADIENT.items() if values.get(name)}
    return values


def find_revision(settings: Settings) -> int:
    """Return the revision of the computations of a run: the latest, unless the settings resume an earlier run."""
    if not (settings.resume and settings.output_dir):
        return LATEST_REVISION
    path = Path(settings.output_dir).expanduser() / "config.json"
    return json.loads(path.read_text("utf-8")).get("revision", 0) if path.exists() else LATEST_REVISION


def has_legacy_inputs(settings: Settings) -> bool:
    """Return whether the settings resume a run that was started with commit 0fe83f4 or earlier.

    Such a run prepares its data as that version did. The validation and reference sets may take all examples of a
    client. If ddjax draws the test set, the indices in a partition file refer to the remaining examples. Inputs are
    standardized regardless of the model. The run may also apply a robust aggregation rule to too few messages.
    """
    if not (settings.resume and settings.output_dir):
        return False
    path = Path(settings.output_dir).expanduser() / "config.json"
    return path.exists() and json.loads(path.read_text("utf-8")).get("data", {}).get("legacy_inputs", True)


def began_with_whole_owners(settings: Settings) -> bool:
    """Return whether training devices and held-out new devices must have disjoint data owners, such as writers.

    This is the argument `whole_owners` of `data.prepare_problem`. It is false only when resuming a run that was begun
    with commit de43cb1.
    """
    if not (settings.resume and settings.output_dir and settings.new_devices):
        return True
    path = Path(settings.output_dir).expanduser() / "config.json"
    return not path.exists() or json.loads(path.read_text("utf-8"))["data"].get("owners", {}).get("whole", False)
