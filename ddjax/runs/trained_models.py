"""Trained models of a run, which predict from new examples."""

import contextlib
import functools
import json
import operator
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

from ddjax.backend.commands import command_invocation, quote
from ddjax.data.labels import join_names
from ddjax.data.preprocessing.scaling import Scaling
from ddjax.errors import InputError, changed_parameters_message, unknown_name_error
from ddjax.experiments.construction import execution
from ddjax.experiments.construction.customization import Customization
from ddjax.experiments.construction.pretrained import use_recorded
from ddjax.learning import CLASSIFICATION, REGRESSION, Group, Population, supervised_learner
from ddjax.learning.tasks import OWN_TASK
from ddjax.models import MODELS, by_name, from_names
from ddjax.models.converted import LIBRARIES, ConvertedModule
from ddjax.models.flax.functional import FunctionalModule, arrange_variables
from ddjax.models.flax.split import SplitModule, make_abstract_module
from ddjax.models.frozen import FrozenParameters
from ddjax.models.modules import NetworkEntry, is_converted
from ddjax.models.views import FeatureView
from ddjax.registry import BoundSpec, NamedObject, bound_objects
from ddjax.runs.own_outputs import predict_outputs
from ddjax.settings.record import Record
from ddjax.simulation.blocks import map_in_blocks
from ddjax.storage.changes.trained_code import ModelGuard
from ddjax.storage.migration.results import restore_owners
from ddjax.storage.model_files import Contents, Trained, load_models
from ddjax.types import Device, Learner, PyTree


class UnknownDeviceError(InputError, KeyError):
    """A run has no trained model for the requested device; this is a `KeyError` so that `in` and `get` work."""

    __str__ = InputError.__str__  # without the quotes of a KeyError


class TrainedModel(NamedTuple):
    """Trained model of a device: a function of new examples.

    Attributes:
      device: name or number of the device, or `average` for the model with the mean parameters of all devices.
      predict: function that maps new examples to predictions.
    """

    device: str | int
    predict: Callable[[Any], np.ndarray]

    def __call__(self, data: Any) -> np.ndarray:
        """Return the `[M, K]` predictions for the `M` examples in `data`.

        The predictions are class probabilities, or regression values in the original units of the targets. With your
        own loss, they have the form of the model's outputs, such as `[M, H, W, K]` or a dictionary of arrays.
        """
        return self.predict(data)


class TrainedModels(Mapping[str | int, TrainedModel]):
    """Trained models of a run, by device.

    Devices are indexed by number. If each device holds the examples of a different data owner, such as a user, the
    owner's name can be the key too. The key `average` gives the model with the mean parameters of all devices.

    Args:
      folder: folder of the run.
      config: content of its `config.json`.
      read: function that converts new examples to model inputs.
      included: whether the user's Python files that define architectures have been imported.
      places: stored name → new folder or Hugging Face Hub name, for each pretrained model that has moved.
      objects: models that were passed to the run as Python objects instead of by name.
      contents: in-memory results of a run that has just ended, which are used instead of the folder's files.
      guards: name → the guard against changes, for each of the user's models.

    Raises:
      InputError: the run has no trained models.
    """

    def __init__(
        self,
        folder: Path,
        config: Mapping[str, Any],
        read: Callable[[Any], np.ndarray],
        included: bool,
        places: Mapping[str, str] | None = None,
        objects: Sequence[NamedObject] = (),
        contents: Contents | None = None,
        guards: Mapping[str, ModelGuard] | None = None,
    ):
        self._folder, self._config, self._read, self._included = folder, config, read, included
        self._new_places = places or {}
        self._contents = contents
        self._guards = guards or {}
        self._learners: dict[tuple, Learner] = {}
        self._functions: dict[str | int, TrainedModel] = {}
        if not (models := contents.models if contents else load_models(folder)):
            raise InputError("the run has kept no trained models" if contents else _explain_missing_models(folder))
        self._models = [trained._replace(model=BoundSpec(trained.model, objects)) for trained in models]
        self._owners = restore_owners(config, [owner for trained in models for owner in trained.owners])
        self._places = {
            number: (place, row) for place, trained in enumerate(models) for row, number in enumerate(trained.devices)
        } or dict.fromkeys(range(config["flags"]["devices"]), (0, 0))
        numbers = [*self._places]
        named = len({*self._owners}) == len(numbers)
        self._numbers = dict(zip(self._owners if named else map(str, numbers), numbers, strict=True))

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_learners": {}}

    def _recorded(self) -> contextlib.AbstractContextManager[None]:
        """Within the `with` block, make the names of pretrained models refer to the same models as during training."""
        return use_recorded(self._config, self._new_places)

    @property
    def absent(self) -> int:
        """Number of devices whose models were trained but not saved."""
        return self._counts["trained"] - self._counts["kept"]

    @functools.cached_property
    def _counts(self) -> dict[str, Any]:
        if self._contents:
            return self._contents.summary["models"]
        return json.loads((self._folder / "summary.json").read_text("utf-8"))["models"]

    def __len__(self) -> int:
        return len(self._numbers)

    def __iter__(self) -> Iterator[str]:
        return iter(self._numbers)

    def __getitem__(self, device: str | int) -> TrainedModel:
        try:
            self.weights(device)
        except InputError as error:
            raise UnknownDeviceError(*error.args) from None
        model = TrainedModel(device, functools.partial(self._predict_with_device, device))
        return self._functions.setdefault(device, model)

    def _predict_with_device(self, device: str | int, data: Any) -> PyTree:
        return jax.tree.map(operator.itemgetter(0), self.decisions(device, self._read(data)))

    def label(self, device: str | int) -> str | int:
        """Return the label by which tables identify `device`, which is normally `device` itself.

        If the device's number is ambiguous, the label is the name of the device's data owner. For example, the number 3
        is ambiguous if a user named `3` is on device 5.
        """
        if isinstance(device, str) or self._numbers.get(str(device), device) == device:
            return device
        return next((name for name, number in self._numbers.items() if number == device), device)

    def select(self, device: str | int) -> list[Trained]:
        """Return the stored model of `device` as a list of one item.

        If `device` is `each` or `mean`, the list instead has all stored models. For `average`, it has the model with
        the mean parameters of all devices. Each list item stacks the parameters of `n` devices along a leading axis,
        `[n, …]`.

        Raises:
          InputError: there is no such model.
        """
        if device in ("each", "mean"):
            return self._models
        if device == "average":
            return [self._average()]
        number = self._numbers.get(device) if isinstance(device, str) else None
        if number is None and (str(device).isdecimal() or (isinstance(device, float) and device % 1 == 0)):
            number = int(device)
        if number is not None and number in self._places:
            place, row = self._places[number]
            trained = self._models[place]
            return [trained._replace(params={name: array[row][None] for name, array in trained.params.items()})]
        if holders := [n for n, owner in zip(self._places, self._owners, strict=False) if owner == device]:
            raise InputError(f"{device!r} has examples on the devices {join_names([*map(str, holders)], 30)}; name one")
        raise unknown_name_error("device", str(device), self._numbers)

    def weights(self, device: str | int) -> dict[str, np.ndarray]:
        """Return name → parameters of the model of a device, or of the `average` model.

        Raises:
          InputError: there is no such model.
        """
        if device in ("each", "mean"):
            raise InputError(f"{device!r} stands for several models; name a device, or 'average'")
        (trained,) = self.select(device)
        return {name: array[0] for name, array in trained.params.items()} | trained.frozen

    def state_dict(self, device: str | int) -> dict[str, Any]:
        """Return the PyTorch `state_dict` of a device's model; see `TrainedRun.state_dict`."""
        import torch  # an optional extra

        flags = self._config["flags"]
        metadata = self._config["data"]
        weights = self.weights(device)
        trained = self.select(device)[0]
        with self._recorded():
            if not (self._can_construct(trained) or flags["adapters"]):
                return {name: torch.from_numpy(np.array(array)) for name, array in weights.items()}
            with execution.precision_scope(Record(precision=flags["precision"])):
                self._check(trained)
            shape = tuple(metadata["inputs"]["shape"])
            if not trained.view.is_whole:
                shape = trained.view.cut_shape(shape)
                weights = {name.removeprefix("model."): array for name, array in weights.items()}
            library = LIBRARIES[cast(NetworkEntry, MODELS[trained.model]).source.library]
            return library.export(
                trained.model, shape, metadata["outputs"], "next_token" in metadata["inputs"], weights
            )

    def variables(self, device: str | int) -> PyTree:
        """Return the variables of a device's JAX model; see `TrainedRun.variables`."""
        weights = self.weights(device)
        trained = self.select(device)[0]
        with execution.precision_scope(Record(precision=self._config["flags"]["precision"])), self._recorded():
            if self._can_construct(trained):
                raise InputError(f"{trained.model!r} is a PyTorch model, whose weights state_dict() returns")
            module: Any = make_abstract_module(self._constructor(trained.model, trained.view))
            self._check(trained)
            like = nnx.to_pure_dict(nnx.state(module, nnx.Not(nnx.RngState)))
            params = SplitModule(module).restore_types(from_names(weights, like))
        if not trained.view.is_whole:
            module = module.model
            params = params["model"]
        return arrange_variables(module, by_name(params)) if isinstance(module, FunctionalModule) else params

    def arrange_inputs(self, x: np.ndarray, device: str | int | None) -> np.ndarray:
        """Select and reshape inputs `[M, …]` into the layout that the PyTorch model of a device expects.

        If `device` is `None`, all input features are kept, even if devices see only some of them. The layout is then
        that of the run's first model.
        """
        trained = self._models[0] if device is None else self.select(device)[0]
        if device is not None:
            x = _select_view(x, trained.view)
        with execution.precision_scope(Record(precision=self._config["flags"]["precision"])), self._recorded():
            if self._can_construct(trained) and (device is not None or trained.view.is_whole):
                make = self._constructor(trained.model, trained.view)
                layers = nnx.iter_modules(nnx.eval_shape(lambda: make(nnx.Rngs(0))))
                (converted,) = (layer for _, layer in layers if isinstance(layer, ConvertedModule))
                if converted.example_shape:
                    return x.reshape(len(x), *converted.example_shape)
        return channels_first(x)

    def _reshape_for_jax(self, x: np.ndarray, device: str | int | None) -> np.ndarray:
        """Give inputs `[M, …]` the shape that the user's JAX model of a device got in training."""
        trained = self._models[0] if device is None else self.select(device)[0]
        if not trained.included or self._customization.interface or (device is None and not trained.view.is_whole):
            return x
        x = _select_view(x, trained.view)
        with execution.precision_scope(Record(precision=self._config["flags"]["precision"])), self._recorded():
            make: Any = None if self._can_construct(trained) else self._constructor(trained.model, trained.view)
        is_reshaped = (
            make and make.behavior and (make.behavior.layout != tuple(self._config["data"]["inputs"]["shape"]))
        )
        return x.reshape(len(x), *make.behavior.layout) if is_reshaped else x

    def _can_construct(self, trained: Trained) -> bool:
        """Return whether `trained` is a PyTorch model whose architecture can be rebuilt here.

        A user-defined architecture can be rebuilt only if the Python file that defines it has been imported.
        """
        entry = MODELS[trained.model] if self._included or not trained.included else None
        return entry is not None and is_converted(entry)

    def _check(self, trained: Trained) -> PyTree:
        """Return the shapes of a model's parameters; raise `InputError` if the model has changed since the run."""
        learner = self._learner(trained.model, trained.view)
        digests = self._config["data"].get("frozen", {})
        digest = digests.get(trained.view.label(trained.model)) or digests.get(trained.model)
        if digest and digest != learner.frozen:
            raise InputError(changed_parameters_message(trained.model))
        shapes = jax.eval_shape(learner.init, jax.random.key(0)).params
        stored = {name: array.shape[1:] for name, array in trained.params.items()}
        if {name: leaf.shape for name, leaf in by_name(shapes).items()} != stored:
            raise InputError(f"model {trained.model!r} has other parameters today than when it was trained")
        return shapes

    def _average(self) -> Trained:
        """Return the model with the mean parameters of all devices.

        The column `…_average_model` of `metrics.csv` holds the score of this model.
        """
        trained = self._models[0]
        if self._contents:
            head = ",".join(self._contents.rows[-1])
        else:
            head = (self._folder / "metrics.csv").read_text("utf-8").partition("\n")[0]
        if trained.devices and "_average_model" not in head:
            if len(self._models) == 1 and all((array == array[0]).all() for array in trained.params.values()):
                return trained._replace(params={name: array[:1] for name, array in trained.params.items()})
            raise InputError(
                "this run has no average model, because its devices did not average their parameters; name a device"
            )
        return trained._replace(
            params={name: array.mean(0, dtype=array.dtype, keepdims=True) for name, array in trained.params.items()}
        )

    def decisions(self, device: str | int, x: np.ndarray) -> np.ndarray:
        """Return the `[n, M, K]` predictions of `n` models for the inputs `x` `[M, …]`.

        The predictions are class probabilities, or regression values in the original units of the targets.

        With a user's own task, the result has the form of the models' outputs, with arrays `[n, M, …]`.
        `device` is as in `TrainedRun.predict`. `n` is the number of devices if `device` is `each`, and otherwise 1.
        """
        models = self.select(device)
        metadata = self._config["data"]
        with execution.precision_scope(Record(precision=self._config["flags"]["precision"])), self._recorded():
            self._check_computation(models, (device == "each", device == "mean", x.shape, x.dtype))
            if metadata["task"] == "own":
                return self._predict_outputs(device, models, x)
            groups = tuple(Group(self._learner(m.model, m.view), len(next(iter(m.params.values())))) for m in models)
            devices = tuple(Device(from_names(trained.params, self._check(trained)), ()) for trained in models)
            decisions = np.moveaxis(np.asarray(_soft_decisions(groups, device == "mean", devices, x)), 1, 2)
        if device == "each" and not models[0].devices:  # all have the model of a server
            decisions = np.repeat(decisions, len(self), 0)
        if metadata["task"] == "classification":
            return decisions
        scaling = Scaling.restored(metadata["standardized"]["targets"])
        return decisions * scaling.scale + scaling.offset

    def _predict_outputs(self, device: str | int, models: Sequence[Trained], x: np.ndarray) -> PyTree:
        """Return the result of `decisions` for models that were trained on a user's own task."""
        singles = []
        for trained in models:
            learner = self._learner(trained.model, trained.view)
            stacked = from_names(trained.params, self._check(trained))
            rows = range(len(trained.devices) or 1) if device in ("each", "mean") else [0]
            singles += [(learner, jax.tree.map(operator.itemgetter(row), stacked)) for row in rows]
        predictions = predict_outputs(singles, x, mean=device == "mean")
        if device == "each" and not models[0].devices:  # all have the model of a server
            return jax.tree.map(lambda leaf: np.repeat(leaf, len(self), 0), predictions)
        return predictions

    @functools.cached_property
    def _customization(self) -> Customization:
        """Return what the run has recorded of its inputs, its outputs and its frozen parameters."""
        frozen = {(model.model, model.view): FrozenParameters(model.frozen) for model in self._models if model.frozen}
        with execution.precision_scope(Record(precision=self._config["flags"]["precision"])):
            return Customization.from_metadata(self._config["data"])._replace(frozen=tuple(frozen.items()))

    def _learner(self, model: str, view: FeatureView) -> Learner:
        """Return the learner of an architecture; JAX reuses the programs that it has compiled for this object."""
        if (model, view) not in self._learners:
            self._learners[model, view] = self._make_learner(model, view)
        return self._learners[model, view]

    def _check_computation(self, models: Sequence[Trained], call: Hashable) -> None:
        """Raise `InputError` unless the models compute the predictions that the run has scored."""
        if self._counts.get("own_predict"):
            raise InputError(
                f"{self._config['flags']['algorithm']} was scored with its own function `predict`, which a run cannot "
                "save; apply it to the weights from variables(device), or keep the predicting models in state.devices"
            )
        for named in bound_objects(*(trained.model for trained in models)):
            if named.entry.name in self._guards and any(trained.model == named.entry.name for trained in models):
                self._guards[named.entry.name].check(named, call)

    def _make_learner(self, model: str, view: FeatureView) -> Learner:
        """Build a `Learner` for the architecture `model`, with the run's task, to make predictions."""
        tasks = {"classification": CLASSIFICATION, "regression": REGRESSION, "own": OWN_TASK}
        task = self._customization.adapt_task(tasks[self._config["data"]["task"]])
        return supervised_learner(self._constructor(model, view), optax.identity(), task=task)

    def _constructor(self, model: str, view: FeatureView) -> Callable[[nnx.Rngs], nnx.Module]:
        flags = self._config["flags"]
        metadata = self._config["data"]
        if not self._included and any(trained.included for trained in self._models if trained.model == model):
            if f",{model}:" in f",{self._config.get('objects')}":
                raise InputError(
                    f"model {model!r} was given as a Python object; use load_run(FOLDER, models={model}), "
                    "or include a file that defines it"
                )
            files = [name.partition(":")[0] for name in self._config["include"].split(",")]
            places = [str(self._folder / "models" / name) for name in files]
            raise InputError(
                f"model {model!r} comes from a Python file, which runs only if you name it: "
                + " ".join(f"--include={quote(place)}" for place in places)
                + f", or load_run({str(self._folder)!r}, include={places})"
            )
        inputs = metadata["inputs"]
        options = {
            "activation": flags["activation"],
            "adapters": flags.get("adapters", ""),
            "next_token": "next_token" in inputs,
        }
        shape = tuple(inputs["shape"])
        return self._customization.build_model((model, view), shape, metadata["outputs"], inputs["tokens"], options)


def channels_first(x: np.ndarray) -> np.ndarray:
    """Turn images `[M, H, W]` or `[M, H, W, C]` into `[M, C, H, W]`; return other inputs as they are."""
    if x.ndim == 3:
        return x[:, None]
    if x.ndim == 4:
        return np.moveaxis(x, -1, 1)
    return x


@functools.partial(jax.jit, static_argnums=(0, 1))
def _soft_decisions(groups: tuple[Group, ...], mean: bool, devices: tuple[Device, ...], x: jax.Array) -> jax.Array:
    """Compute the soft decisions of `n` devices on `M` inputs, `[n, K, M]`; with `mean`, their average, `[1, K, M]`."""
    population = Population(groups, batch_size=1)

    def predict(x: jax.Array) -> jax.Array:
        s = population.predict(devices, x)
        return jnp.moveaxis(s.mean(0, keepdims=True) if mean else s, 1, 2)

    return map_in_blocks(predict, population.size, x)


def _explain_missing_models(folder: Path) -> str:
    """Say why a run has no trained models."""
    start = f"{str(folder)!r} holds no trained models, because"
    path = quote(str(folder))
    resume = f"{command_invocation('train')} --resume --output_dir={path}"
    try:
        summary = json.loads((folder / "summary.json").read_text("utf-8"))
    except OSError, ValueError:
        return f"{start} the run is not complete; continue with {resume}"
    if summary.get("status") == "diverged":
        return f"{start} the run diverged"
    if (counts := summary.get("models")) is None and "status" in summary:
        return f"{start} a sweep keeps them only with --model_megabytes; repeat it with that flag in a new folder"
    if counts is None:
        return f"{start} the run has kept neither them nor a checkpoint"
    if not counts["trained"]:
        return f"{start} its algorithm has none"
    return f"{start} they need {counts['megabytes']:,} MB; train again with a larger --model_megabytes"


def _select_view(x: np.ndarray, view: FeatureView) -> np.ndarray:
    """Return the columns of inputs `[M, …]` that a device with this view sees."""
    return x if view.is_whole else x.take(range(*view.find_range(x.shape[1:])), 1 if x.ndim == 2 else 2)
