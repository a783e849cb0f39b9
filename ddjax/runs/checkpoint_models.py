"""The models in the last checkpoint of a run, which are read without the run's data and without its algorithm."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from ddjax.errors import InputError
from ddjax.experiments.construction.inputs import device_groups
from ddjax.models import ACTIVATIONS, MODELS
from ddjax.settings.record import Record
from ddjax.simulation.checkpoint import Checkpoints
from ddjax.storage.model_files import Trained

# The group of devices, which a server lacks, and the keys of a parameter. With a proxy, the model is half of a pair.
_PARAMETER = re.compile(r"(?:\.state)+(?:\.devices\[(\d+)\])?\.params(?:\.model)?(\[.*)")


def read_checkpoint_models(folder: Path, config: Mapping[str, Any], models: str) -> tuple[int, list[Trained]]:
    """Return the round of a run's last checkpoint, and its models without those of Byzantine devices.

    Args:
      folder: folder of the run.
      config: its record.
      models: its setting `models`, with the user's components.

    Raises:
      InputError: the checkpoint is damaged, or does not hold whole models.
    """
    flags = config["flags"]
    if flags["frozen"] or flags["server_model"]:
        raise InputError(f"a checkpoint has no whole models with --frozen or --server_model; finish {str(folder)!r}")
    checkpoints = Checkpoints(folder / "checkpoints")
    arrays, evaluation = checkpoints._read_on_host(_PARAMETER)
    parameters: dict[str | None, dict[str, np.ndarray]] = {}
    for path, array in arrays.items():
        group, keys = _PARAMETER.findall(path)[0]
        name = ".".join(re.findall(r"\['?(.*?)'?\]", keys))
        parameters.setdefault(group, {})[name] = array if group else array[None]
    settings = Record(models=models, devices=flags["devices"], feature_views=flags["feature_views"])
    is_scored = ~np.isnan(np.array(evaluation["score"], float))
    is_honest = is_scored if flags["byzantine"] else np.ones_like(is_scored)  # a sample leaves out honest devices too
    has_devices = "0" in parameters
    trained = []
    start = 0
    for number, group in enumerate(device_groups(settings, config["data"])):
        params = parameters.get(str(number) if has_devices else "")
        if params is None:
            continue
        size = len(next(iter(params.values())))
        rows = np.flatnonzero(is_honest[start : start + size]) if has_devices else np.arange(1)
        is_builtin = MODELS.is_builtin(group.model) and ACTIVATIONS.is_builtin(flags["activation"])
        devices = (start + rows).tolist() if has_devices else []
        selected = {name: array[rows] for name, array in params.items()}
        trained.append(Trained(str(group.model), group.view, devices, [], not is_builtin, selected))
        start += size
    return checkpoints.latest() or 0, trained
