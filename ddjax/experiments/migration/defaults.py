"""Work that began with ddjax 0.5 or earlier keeps its default learning rates and its features of texts.

These defaults depend on the data, so they are no part of a run's name, and a folder has to record them.
"""

import dataclasses
import math
from collections.abc import Mapping
from typing import Any

from ddjax.experiments.options.settings import EARLIER_DEFAULTS, Settings

NOTE = "note: the stored sweep keeps the defaults of ddjax 0.5 for the learning rate and for reading its data"


def keep_earlier_defaults(settings: Settings) -> Settings:
    """Return settings whose run gets the defaults of ddjax 0.5."""
    options = dict(settings.split_options) | {EARLIER_DEFAULTS: True}
    return dataclasses.replace(settings, split_options=tuple(options.items()))


def has_earlier_defaults(record: Mapping[str, Any]) -> bool:
    """Return whether the work with this content of `config.json` or `sweep.json` has the defaults of ddjax 0.5."""
    return record.get(EARLIER_DEFAULTS, True)


def depends_on_changed_defaults(config: Mapping[str, Any]) -> bool:
    """Return whether the settings of a stored run may mean something else in ddjax 0.5 than in later versions."""
    data = config.get("data", {})
    inputs = data.get("inputs", {})
    if inputs.get("tokens") and "next_token" not in inputs and "tokenizer" not in inputs:
        return True
    if "learning_rate" not in config.get("picked", {}):
        return False
    is_sgd = config["flags"]["optimizer"] in ("sgd", "momentum", "nesterov")
    return not is_sgd or data.get("task") != "classification" or math.prod(inputs.get("shape", ())) > 32 * 32 * 3
