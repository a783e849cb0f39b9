"""Trained models in the folder of a run: one safetensors file of stacked parameters for each architecture.

Reading such a file executes no code. The file's metadata say which device each row of parameters belongs to.
"""

import functools
import json
import math
import re
import shutil
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save

from ddjax.backend import sharding
from ddjax.backend.checksums import find_damage, list_recorded_files
from ddjax.backend.mistakes import allow_rank_promotion
from ddjax.backend.processes import broadcast_from_first_process
from ddjax.errors import InputError
from ddjax.experiments import result_rows
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.inputs import DeviceGroup, device_groups
from ddjax.experiments.construction.weights import describe_schema
from ddjax.learning.proxy import Pair
from ddjax.models import ACTIVATIONS, MODELS, by_name
from ddjax.models.parameters import split_complex
from ddjax.models.views import FeatureView
from ddjax.settings.extensions import read_sources
from ddjax.stacked import stacked_bytes
from ddjax.storage.files import write_atomically
from ddjax.types import Algorithm, Device, DevicesState, Problem

_FOLDER = "models"
_COMPARED = 64  # test examples on which an algorithm's `predict` must agree with its models


class Trained(NamedTuple):
    """Trained models of one architecture.

    Attributes:
      model: name of the architecture in the registry `MODELS`.
      view: the input features that these models see.
      devices: indices of the `n` devices that own these models; empty if this is a server's global model.
      owners: for each of these devices, the names of the data owners (such as people or sites) whose examples it holds.
        A server's model lists the names for all devices. Empty if the dataset names no owners.
      included: whether the architecture is defined in a user's Python file, which is then needed to rebuild the models.
      params: mapping from each parameter's name to its stacked values `[n, …]`, with names as in `models.by_name`.
      schema: description of the models' inputs and outputs (see `describe_schema`); `None` if an earlier version of
        ddjax wrote the file.
      frozen: the parameters that the setting `frozen` has selected, by name. They have no axis for the devices, and are
        not among `params`.
    """

    model: str
    view: FeatureView
    devices: list[int]
    owners: list[str]
    included: bool
    params: dict[str, np.ndarray]
    schema: dict[str, Any] | None = None
    frozen: dict[str, np.ndarray] = {}  # noqa: RUF012 (never written to)


class Contents(NamedTuple):
    """In-memory equivalent of a run's output folder.

    It holds the contents of `config.json` and `summary.json`, the rows of `metrics.csv`, and the trained models.
    """

    config: dict[str, Any]
    summary: dict[str, Any]
    rows: list[dict[str, Any]]
    models: list[Trained]


class Selection(NamedTuple):
    """Devices whose trained models are saved.

    Attributes:
      devices: indices of these devices. If all devices share a server's model, the only index is 0.
      trained: number of trained models, excluding those of Byzantine devices; 0 if the algorithm has no model
        parameters, as with a closed-form solution.
      megabytes: total size of these trained models, whether saved or not.
      are_scored: false if the algorithm's own `predict` gives other predictions than these models.
    """

    devices: np.ndarray
    trained: int
    megabytes: float
    are_scored: bool = True

    def facts(self) -> dict[str, Any]:
        """Return the numbers of saved and of trained models, and the trained models' total MB, for `summary.json`."""
        facts = {"kept": len(self.devices), "trained": self.trained, "megabytes": round(self.megabytes, 3)}
        return facts if self.are_scored else facts | {"own_predict": True}

    def __str__(self) -> str:
        """Say how many models are kept and, if some are dropped, why."""
        if not self.trained:
            return "none, because this algorithm has none"
        text = f"{len(self.devices):,}"
        if len(self.devices) < self.trained:
            text += f" of {self.trained:,}, because all need {self.megabytes:,.0f} MB (--model_megabytes)"
        return text


def select_models(experiment: Experiment, final_state: Any = None) -> Selection:
    """Select the devices whose models are saved: all of them, or every k-th device.

    If all models together exceed `--model_megabytes`, every k-th device is selected. If even a single model exceeds
    this limit, no device is selected. A Byzantine device is never selected.

    Args:
      experiment: the experiment.
      final_state: state of the algorithm at the last evaluation, with which `are_scored` is determined.
    """
    limit, state = experiment.record.model_megabytes, experiment.simulation.shapes.state
    state = jax.eval_shape(functools.partial(_view_predicting_models, experiment.algorithm), state)
    if not (stacked := jax.eval_shape(_stacked_parameters, state)):
        return Selection(np.arange(0), 0, 0.0)
    sizes = np.repeat(
        [stacked_bytes(params) / 1e6 for params in stacked], [_count_models(params) for params in stacked]
    )
    devices = np.arange(len(sizes))
    is_honest = experiment.algorithm.extras.get("scored")
    if is_honest is not None and hasattr(state, "devices"):
        devices = devices[np.asarray(is_honest)]
    total = float(sizes[devices].sum())
    shared = (
        sum(array.nbytes for _, frozen in experiment.customization.frozen for array in frozen.arrays.values()) / 1e6
    )
    room = limit - shared
    step = max(1, math.ceil(total / room)) if sizes.max() <= room else len(devices) + 1
    are_scored = final_state is None or _predicts_with_its_models(experiment, final_state)
    return Selection(devices[step - 1 :: step], len(devices), total + shared, are_scored)


def check_disk_space(folder: Path, selection: Selection) -> None:
    """Raise `InputError` if the disk of `folder` cannot hold the selected models; all processes must call this."""

    def check() -> str:
        needed = selection.megabytes * len(selection.devices) / max(selection.trained, 1)
        replaced = sum(path.stat().st_size for path in (folder / _FOLDER).glob("*.safetensors"))
        free = (shutil.disk_usage(folder).free + replaced) / 1e6
        if needed > free:
            raise InputError(
                f"the trained models need {needed:,.0f} MB, but the disk of {str(folder)!r} has {free:,.0f} MB free; "
                "choose another --output_dir, or keep fewer models with --model_megabytes"
            )
        return ""

    broadcast_from_first_process(check)


def _predicts_with_its_models(experiment: Experiment, state: Any) -> bool:
    """Return whether an algorithm's `predict` only applies the models that are saved, which a user's need not do."""
    algorithm = experiment.algorithm
    if str(getattr(algorithm.predict, "__module__", "")).startswith("ddjax."):
        return True

    def compare(state: Any, problem: Problem) -> jax.Array:
        x = problem.x_test[:_COMPARED]
        models = _view_predicting_models(algorithm, state)
        if hasattr(models, "devices"):
            saved = experiment.population.predict(tuple(Device(group.params, ()) for group in models.devices), x)
        else:
            saved = experiment.population.groups[0].learner.predict(Device(models.params, ()), x)
        return jnp.allclose(algorithm.predict(state, x), saved, rtol=1e-3, atol=1e-3, equal_nan=True)

    with jax.set_mesh(experiment.simulation.mesh), allow_rank_promotion():
        try:
            return bool(jax.jit(compare)(state, experiment.simulation.problem))
        except TypeError, ValueError:  # the state holds other things than the population's models
            return False


def _view_predicting_models(algorithm: Algorithm, state: Any) -> Any:
    """Return the state, or a substitute with the `devices` or the server's `params` that make the predictions."""
    if get_server_model := algorithm.server_model:
        return get_server_model(state)
    derive = algorithm.extras.get("devices")
    return DevicesState(state.round, derive(state)) if derive else state


def _stacked_parameters(state: Any) -> list[dict[str, jax.Array]]:
    """Extract the model parameters from an algorithm's `state`, as dictionaries from name to array `[n, …]`.

    There is one dictionary for each group of `n` devices with the same architecture, or one for a server's model.
    """
    if hasattr(state, "devices"):
        groups = [devices.params for devices in state.devices]
    else:
        groups = [jax.tree.map(lambda leaf: leaf[None], state.params)] if hasattr(state, "params") else []
    return [by_name(params.model if isinstance(params, Pair) else params) for params in groups]


def _count_models(params: dict[str, Any]) -> int:
    return next(iter(params.values())).shape[0]


def collect_models(experiment: Experiment, state: Any, selection: Selection) -> list[Trained]:
    """Copy the selected models to host memory. In a multi-process run, every process must call this function."""
    state = _view_predicting_models(experiment.algorithm, state)
    settings = experiment.record
    groups = device_groups(experiment.record, experiment.facts)
    if experiment.algorithm.server_model:
        groups = [DeviceGroup(settings.server_model, 1)]
    owners = result_rows.device_owners(experiment)
    server = not hasattr(state, "devices")
    if server and hasattr(state, "params"):  # on the host, adding an axis compiles nothing
        state = SimpleNamespace(params=jax.tree.map(sharding.to_host, state.params))
    models, start = [], 0
    for group, params in zip(groups, _stacked_parameters(state), strict=False):
        stop = start + _count_models(params)
        numbers = selection.devices[(selection.devices >= start) & (selection.devices < stop)]
        if len(numbers) < stop - start:
            params = {name: leaf[numbers - start] for name, leaf in params.items()}
        frozen = dict(experiment.customization.frozen).get((group.model, group.view))
        if len(numbers):
            models.append(
                Trained(
                    str(group.model),
                    group.view,
                    devices=[] if server else numbers.tolist(),
                    owners=owners if server or not owners else [owners[number] for number in numbers],
                    included=not (MODELS.is_builtin(group.model) and ACTIVATIONS.is_builtin(settings.activation)),
                    params={name: sharding.to_host(leaf) for name, leaf in params.items()},
                    schema=describe_schema(experiment.facts),
                    frozen=frozen.arrays if frozen else {},
                )
            )
        start = stop
    return models


def save_models(folder: Path, models: Sequence[Trained], include: Sequence[str]) -> None:
    """Write models into the folder of a run, with the user's files that define architectures."""
    remove_models(folder)
    for name, content in format_model_files(models, include):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        write_atomically(folder / name, content)


def format_model_files(models: Sequence[Trained], include: Sequence[str]) -> Iterator[tuple[str, str | bytes]]:
    """Yield the name within the folder of a run and the content, for each file that `save_models` writes."""
    names = [re.sub(r'[<>:"/\\|?*]', "_", trained.model) for trained in models]
    repeats = Counter(map(str.casefold, names))  # the disks of Windows and macOS ignore letter case
    for number, (name, trained) in enumerate(zip(names, models, strict=True)):
        name = name if repeats[name.casefold()] == 1 else f"{name}_{number}"
        fields = {field: value for field, value in trained._asdict().items() if field not in ("params", "frozen")}
        if trained.frozen:
            fields["frozen"] = [*trained.frozen]
        fields["view"] = trained.view.to_numbers()
        about = {field: json.dumps(value) for field, value in fields.items()}
        stacked = trained.params | {name: array[None] for name, array in trained.frozen.items()}
        arrays = {name: np.ascontiguousarray(array) for name, array in stacked.items()}
        yield f"{_FOLDER}/{name}.safetensors", _sort_safetensors_header(save(arrays, about))
    if any(trained.included for trained in models):
        yield from ((f"{_FOLDER}/{name}", content) for name, content in read_sources(include).items())


def _sort_safetensors_header(content: bytes) -> bytes:
    """Sort the header of a .safetensors file, so that the order of its metadata is the same on every save."""
    start = 8 + int.from_bytes(content[:8], "little")
    header = json.dumps(json.loads(content[8:start]), sort_keys=True, ensure_ascii=False).encode()
    header += b" " * (-len(header) % 8)
    return b"".join([len(header).to_bytes(8, "little"), header, memoryview(content)[start:]])


def remove_models(folder: Path) -> None:
    """Delete the saved model parameters from a run's folder, for example when the run is resumed.

    The saved copies of the user's Python files stay, because `--include` may point to them.
    """
    for path in (folder / _FOLDER).glob("*.safetensors"):
        path.unlink()


def load_models(folder: Path) -> list[Trained]:
    """Read the models of a run, in the order of the devices.

    Raises:
      InputError: a model file is damaged or has been deleted.
    """
    for name in list_recorded_files(folder):
        if name.endswith(".safetensors") and not (folder / name).exists():
            raise InputError(f"the run's {name} has been deleted; move its folder away, and its sweep will repeat it")
    models = []
    for path in (folder / _FOLDER).glob("*.safetensors"):
        if damage := find_damage(folder, [f"{_FOLDER}/{path.name}"]):
            raise InputError(f"the run is damaged ({damage}); move its folder away, and its sweep will repeat it")
        try:
            with safe_open(path, "numpy") as file:
                about: Any = {name: json.loads(text) for name, text in file.metadata().items()}
                names = file.keys()
                arrays = {name: split_complex(file.get_tensor(name)) for name in names}  # 0.14 stored complex arrays
            frozen = {name: arrays.pop(name)[0] for name in about.get("frozen", ())}
            models.append(
                Trained(**about | {"view": FeatureView.from_numbers(about["view"]), "frozen": frozen}, params=arrays)
            )
        except (OSError, SafetensorError, ValueError, TypeError, AttributeError, KeyError) as error:
            raise InputError(f"{str(path)!r} is damaged ({error})") from None
    return sorted(models, key=lambda trained: trained.devices)
