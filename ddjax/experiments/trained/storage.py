"""Trained models in the folder of a run: one safetensors file of stacked parameters for each architecture.

Reading such a file executes no code. The file's metadata say which device each row of parameters belongs to.
"""

import json
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save

from ddjax.backend import sharding
from ddjax.errors import InputError
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.inputs import device_groups
from ddjax.experiments.construction.weights import describe_schema
from ddjax.experiments.options.extensions import read_sources
from ddjax.experiments.storage import records
from ddjax.experiments.storage.files import write_atomically
from ddjax.learning.proxy import Pair
from ddjax.models import ACTIVATIONS, MODELS, by_name
from ddjax.stacked import stacked_bytes

_FOLDER = "models"


class Trained(NamedTuple):
    """Trained models of one architecture.

    Attributes:
      model: name in `MODELS`.
      view: `(i, k)` if the features are split into `k` parts and the models see part `i`.
      devices: numbers of the `n` devices whose models these are; empty for the one model that a server has.
      owners: data owners of these devices (of all devices for a server's model); empty if the owners have no names.
      included: whether the architecture comes from a user's file, without which no model can be built.
      params: name → array `[n, …]`, as in `models.by_name`.
      schema: what the inputs and outputs mean (see `describe_schema`); `None` in files of earlier versions.
    """

    model: str
    view: tuple[int, int]
    devices: list[int]
    owners: list[str]
    included: bool
    params: dict[str, np.ndarray]
    schema: dict[str, Any] | None = None


class Contents(NamedTuple):
    """What the folder of a run would hold: `config.json`, `summary.json`, the rows of `metrics.csv`, and the models."""

    config: dict[str, Any]
    summary: dict[str, Any]
    rows: list[dict[str, Any]]
    models: list[Trained]


class Selection(NamedTuple):
    """Devices whose trained models are saved.

    Attributes:
      devices: numbers of these devices; only 0 if all devices share a server's model.
      trained: number of models that the run trains; 0 if the algorithm's state has no parameters, as with a closed-form
        solution.
      megabytes: total size of all trained models.
    """

    devices: np.ndarray
    trained: int
    megabytes: float

    def facts(self) -> dict[str, Any]:
        """Return the entries for `summary.json`."""
        return {"kept": len(self.devices), "trained": self.trained, "megabytes": round(self.megabytes, 3)}

    def __str__(self) -> str:
        """Say how many models are kept and, if some are dropped, why."""
        if not self.trained:
            return "none, because this algorithm has none"
        few = f" of {self.trained:,}, because all need {self.megabytes:,.0f} MB (--model_megabytes)"
        return f"{len(self.devices):,}" + few * (len(self.devices) < self.trained)


def select_models(experiment: Experiment, score: np.ndarray | None = None) -> Selection:
    """Select the devices whose models are saved: all of them or, if space is too limited, every k-th device.

    Args:
      experiment: the experiment.
      score: `[N]` last scores; a device without a score is Byzantine, and does not keep its model.
    """
    limit, state = experiment.settings.model_megabytes, experiment.simulation.shapes.state
    if not (stacked := jax.eval_shape(_stacked_parameters, state)):
        return Selection(np.arange(0), 0, 0.0)
    sizes = np.repeat(
        [stacked_bytes(params) / 1e6 for params in stacked], [_count_models(params) for params in stacked]
    )
    devices = np.arange(len(sizes))
    if score is not None and hasattr(state, "devices"):
        devices = devices[~np.isnan(score)]
    total = float(sizes[devices].sum())
    step = max(1, math.ceil(total / limit)) if sizes.max() <= limit else len(devices) + 1
    return Selection(devices[step - 1 :: step], len(devices), total)


def _stacked_parameters(state: Any) -> list[dict[str, jax.Array]]:
    """Return name → parameters `[n, …]` for each group of devices, or for a server, in the state of an algorithm."""
    if hasattr(state, "devices"):
        groups = [devices.params for devices in state.devices]
    else:
        groups = [jax.tree.map(lambda leaf: leaf[None], state.params)] if hasattr(state, "params") else []
    return [by_name(params.model if isinstance(params, Pair) else params) for params in groups]


def _count_models(params: dict[str, Any]) -> int:
    return next(iter(params.values())).shape[0]


def collect_models(experiment: Experiment, state: Any, selection: Selection) -> list[Trained]:
    """Copy the selected models to the host; all processes call this function."""
    settings, owners, server = experiment.settings, records.device_owners(experiment), not hasattr(state, "devices")
    models, start = [], 0
    for group, params in zip(device_groups(settings), _stacked_parameters(state), strict=False):
        stop = start + _count_models(params)
        numbers = selection.devices[(selection.devices >= start) & (selection.devices < stop)]
        if len(numbers) < stop - start:
            params = {name: leaf[numbers - start] for name, leaf in params.items()}
        if len(numbers):
            # Entries are compared by identity, because comparing their fields would construct their networks.
            parts = (group.model, MODELS), (settings.activation, ACTIVATIONS)
            models.append(
                Trained(
                    group.model,
                    group.view,
                    devices=[] if server else numbers.tolist(),
                    owners=owners if server or not owners else [owners[number] for number in numbers],
                    included=any(registry[name] is new for name, registry in parts for new in registry.additions()),
                    params={name: sharding.to_host(leaf) for name, leaf in params.items()},
                    schema=describe_schema(experiment.facts),
                )
            )
        start = stop
    return models


def save_models(folder: Path, models: Sequence[Trained], include: Sequence[str]) -> None:
    """Write models into the folder of a run, with the user's files that define architectures."""
    remove_models(folder)
    if not models:
        return
    (folder / _FOLDER).mkdir(exist_ok=True)
    for number, trained in enumerate(models):
        name = trained.model.replace("/", "_")
        name = name if [m.model for m in models].count(trained.model) == 1 else f"{name}_{number}"
        about = {field: json.dumps(value) for field, value in trained._asdict().items() if field != "params"}
        arrays = {name: np.ascontiguousarray(array) for name, array in trained.params.items()}
        write_atomically(folder / _FOLDER / f"{name}.safetensors", _sort_safetensors_header(save(arrays, about)))
    if any(trained.included for trained in models):
        for name, content in read_sources(include).items():
            (folder / _FOLDER / name).parent.mkdir(parents=True, exist_ok=True)
            write_atomically(folder / _FOLDER / name, content)


def _sort_safetensors_header(content: bytes) -> bytes:
    """Sort the header of a .safetensors file, whose metadata otherwise come in another order each time."""
    start = 8 + int.from_bytes(content[:8], "little")
    header = json.dumps(json.loads(content[8:start]), sort_keys=True, ensure_ascii=False).encode()
    header += b" " * (-len(header) % 8)
    return len(header).to_bytes(8, "little") + header + content[start:]


def remove_models(folder: Path) -> None:
    """Remove the saved parameters of a resumed run; its Python files stay, because `--include` may name them."""
    for path in (folder / _FOLDER).glob("*.safetensors"):
        path.unlink()


def load_models(folder: Path) -> list[Trained]:
    """Read the models of a run, in the order of the devices.

    Raises:
      InputError: the run has kept no models, or a file is damaged.
    """
    models = []
    for path in (folder / _FOLDER).glob("*.safetensors"):
        try:
            with safe_open(path, "numpy") as file:
                about: Any = {name: json.loads(text) for name, text in file.metadata().items()}
                arrays = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 (no mapping)
            models.append(Trained(**about | {"view": tuple(about["view"])}, params=arrays))
        except (OSError, SafetensorError, ValueError, TypeError, AttributeError, KeyError) as error:
            raise InputError(f"{str(path)!r} is damaged ({error})") from None
    return sorted(models, key=lambda trained: trained.devices)
