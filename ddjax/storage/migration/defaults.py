"""Defaults that have changed, as the explicit settings with which stored work keeps its numbers."""

import math
import re
from collections.abc import Mapping
from typing import Any

from ddjax.algorithms import ALGORITHMS
from ddjax.learning import OPTIMIZERS
from ddjax.networks.network import MOST_PAIRED_DEVICES
from ddjax.schedules import name_time_constant
from ddjax.settings.settings import SCHEDULE_SETTINGS

CONSTANT_RATE = 0.05
_CIFAR_SIZE = 32 * 32 * 3
_CHOCO_STEPS = {"parameters": 0.04, "soft_decisions": 0.4, "logits": 1.0, "beer": 0.2, "lead": 1.0}


def find_earlier_defaults(flags: Mapping[str, Any], release: int, config: Mapping[str, Any]) -> dict[str, Any]:
    """Return setting → value for what a run left open, and what ddjax 0.`release` chose differently from today.

    Args:
      flags: the run's settings, with `None` for those that it does not use.
      release: `Release.defaults`.
      config: the record of the run or, if it is unfinished, of a run with the same data and models; may be empty.
    """
    picked = config.get("picked", {})
    values: dict[str, Any] = {}
    if release <= 6 and flags.get("learning_rate") == 0 and _has_other_rate(flags, release, config):
        values["learning_rate"] = picked.get("learning_rate", CONSTANT_RATE)
    if release <= 8 and has_estimates(flags):
        values["uniform_start"] = True
    level = re.search(r"the classes are the folders on level (\d+)", " ".join(config.get("data", {}).get("notes", ())))
    if release <= 12 and level and not flags.get("target_column"):  # later releases ask if there are two levels
        values["target_column"] = level[1]
    steps = list_choco_steps(flags)
    if release <= 8 and len(steps) == 1:
        values["choco_step_size"] = min(steps)
        if flags.get("consensus_step_size") == 0 and "consensus_step_size" in picked:
            values["consensus_step_size"] = picked["consensus_step_size"]
    return values


def keep_derived_values(flags: Mapping[str, Any], config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values that a run has derived, if this version may derive others for further seeds than 0.13 did."""
    data = config.get("data", {})
    is_unscaled = data.get("standardized", {}).get("inputs", {}).get("how") == "none"
    is_affected = {
        "consensus_step_size": flags.get("choco_step_size"),
        "choco_step_size": re.search("low_rank|powersgd", flags.get("compressor") or ""),
        "learning_rate": is_unscaled and data.get("task") == "classification",
    }
    picked = config.get("picked", {})
    return {name: picked[name] for name in picked.keys() & is_affected if is_affected[name] and flags.get(name) == 0}


def has_halved_limit(flags: Mapping[str, Any], release: int, config: Mapping[str, Any]) -> bool:
    """Return whether a run got half of its stored `polyak_limit`, as regressions at the default rate did until 0.13."""
    data = config.get("data", {})
    is_regression = data["own_loss"]["outputs"] != "logits" if "own_loss" in data else data.get("task") == "regression"
    has_default_rate = flags.get("learning_rate") == 0 and "learning_rate" in config.get("picked", {})
    return release >= 6 and is_regression and has_default_rate and bool(flags.get("polyak_limit"))


def _has_other_rate(flags: Mapping[str, Any], release: int, config: Mapping[str, Any]) -> bool:
    data = config.get("data", {})
    if data.get("task") == "regression":
        # Since 0.6, the default rate also tightens Polyak's limit, so it stays a default, which a resumed run keeps.
        return release <= 5 and "learning_rate" in config.get("picked", {})
    is_large = math.prod(data.get("inputs", {}).get("shape", ())) > _CIFAR_SIZE
    is_adaptive = flags.get("optimizer") not in (None, "sgd", "momentum", "nesterov")
    is_complete = flags.get("optimizer") not in OPTIMIZERS.own and "learning_rate" not in config.get("picked", {})
    return not is_complete and (is_large or (release <= 5 and is_adaptive))


def has_estimates(flags: Mapping[str, Any]) -> bool:
    """Return whether a run uses the setting `uniform_start`."""
    if flags.get("study_settings"):
        return False
    is_gradient = flags["algorithm"] == "distillation" and flags.get("consensus") == "gradient"
    return is_gradient or flags["algorithm"] == "async_distillation"


def list_choco_steps(flags: Mapping[str, Any]) -> set[float]:
    """Return the constants that stood for a run's default `choco_step_size` until 0.8; two mixers may have two."""
    entry = ALGORITHMS.own.get(flags["algorithm"].partition(":")[0])
    if flags.get("choco_step_size") != 0:
        return set()
    mixing = entry.fixed.get("mixing", flags.get("mixing")) if entry else flags.get("mixing")
    users = [entry.name] if entry else []
    if mixing == "choco":
        users.append(entry.mixes if entry else "parameters")
    if flags.get("parameters_every") and (flags.get("parameter_mixing") or mixing) == "choco":
        users.append("parameters")
    return {_CHOCO_STEPS[user] for user in users if user in _CHOCO_STEPS}


def name_earlier_time_constants(flags: Mapping[str, Any]) -> dict[str, str]:
    """Return a run's schedules whose time constant is open; until 0.14, it was a tenth of the rounds."""
    specs = {name: flags[name] for name in SCHEDULE_SETTINGS if flags.get(name)}
    named = {name: name_time_constant(spec, max(flags["rounds"] / 10, 1)) for name, spec in specs.items()}
    return {name: spec for name, spec in named.items() if spec != specs[name]}


def keep_whole_reference(flags: Mapping[str, Any], revision: int) -> dict[str, bool]:
    """Return the setting with which a run of 0.14 keeps paying for the whole reference set before its first round."""
    return {"send_whole_reference": True} if revision < 15 and flags.get("draws_per_example") else {}


def keep_dense_draws(flags: Mapping[str, Any], revision: int) -> dict[str, str]:
    """Return the setting with which a large run of 0.15 keeps drawing a number for each pair of its devices."""
    is_redrawn = (flags.get("topology") or "").startswith("fresh_erdos_renyi:")
    is_large = is_redrawn and flags["devices"] > MOST_PAIRED_DEVICES
    return {"mixing_product": "dense"} if revision < 16 and is_large else {}
