"""The parts of a run's record that differential privacy does not cover, and that `config.json` therefore lacks."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.inputs import privacy_level
from ddjax.experiments.file_names import DATA_DIGESTS
from ddjax.settings.objects import object_digests


def remove_private_facts(config: dict[str, Any], experiment: Experiment) -> dict[str, Any]:
    """Return a run's record without counts, notes and digests of private data, if the run has a guarantee."""
    if not privacy_level(experiment.record):
        return config
    data = {name: value for name, value in config["data"].items() if name not in ("duplicates", "digest", "holdings")}
    data |= {"notes": [], "files": {}}
    data["columns"] = [{name: column[name] for name in column if name != "missing"} for column in data["columns"]]
    prefix = f"{experiment.record.dataset}:"
    objects = [text for text in config.get("objects", "").split(",") if not text.startswith(prefix)]
    return config | {"data": data, "objects": ",".join(objects)}


def record_data_digests(experiment: Experiment) -> dict[str, Any]:
    """Return the digests that `remove_private_facts` removes; with them, an attacker could test a guessed example."""
    if not privacy_level(experiment.record):
        return {}
    data = {name: x for name, x in experiment.facts.items() if name in ("digest", "files", "holdings")}
    return {"data": data, "objects": object_digests(experiment.record.values())}


def add_data_digests(config: dict[str, Any], digests: Mapping[str, Any]) -> dict[str, Any]:
    """Put a result of `record_data_digests` back into a run's record."""
    return config | dict(digests) | {"data": config["data"] | digests["data"]} if digests else config


def read_data_digests(folder: Path) -> dict[str, Any]:
    """Return the stored result of `record_data_digests`; empty if the folder has none."""
    path = folder / DATA_DIGESTS
    return json.loads(path.read_text("utf-8")) if path.exists() else {}
