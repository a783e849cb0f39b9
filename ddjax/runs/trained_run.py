"""Access to the results and trained models of a run, whether they are in its output folder or still in memory."""

from __future__ import annotations  # so that `inspect.signature` needs none of the late imports

import base64
import contextlib
import dataclasses
import functools
import html
import io
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, cast

import numpy as np

from ddjax.backend.remote import as_url
from ddjax.data.dataset import INPUT_FIELDS
from ddjax.data.new_examples import NewExamples, read_new_examples
from ddjax.errors import InputError, warn_user
from ddjax.experiments import result_rows
from ddjax.experiments.construction import execution
from ddjax.experiments.construction.inputs import read_options
from ddjax.experiments.construction.pretrained import find_new_places, use_recorded
from ddjax.experiments.file_names import CONFIG
from ddjax.experiments.runner import Callback, RunState
from ddjax.models import MODELS
from ddjax.models.packing import Packing
from ddjax.models.recognition import is_pair
from ddjax.registry import BoundSpec, NamedObject, bound_objects
from ddjax.runs.checkpoint_models import read_checkpoint_models
from ddjax.runs.own_outputs import tabulate_outputs
from ddjax.runs.trained_models import TrainedModels, channels_first
from ddjax.settings.extensions import INCLUDING, pin_files
from ddjax.settings.objects import ObjectNames, bind_registered, identify_model
from ddjax.settings.record import Record, UsedSettings
from ddjax.simulation.checkpoint import list_steps
from ddjax.simulation.runner import evaluate_snapshot
from ddjax.simulation.summaries import find_main_metrics
from ddjax.storage import records
from ddjax.storage.changes.trained_code import ModelGuard, check_included_files, match_trained_model
from ddjax.storage.configs import NoRunError, holds_sweep, read_config
from ddjax.storage.files import align_columns, csv_text, find_newest
from ddjax.storage.migration.corrections import describe_errors, find_corrections
from ddjax.storage.migration.inputs import recover_metadata
from ddjax.storage.migration.origins import predates_corrections
from ddjax.storage.migration.runs import upgrade_config
from ddjax.storage.mirror import download_folder
from ddjax.storage.model_files import Contents, collect_models, load_models, select_models
from ddjax.storage.stored_settings import read_used_settings
from ddjax.text import format_count

if TYPE_CHECKING:
    import pandas as pd


class TrainedRun:
    """Results and trained models of a run.

    The methods accept new examples as an array, a tensor, a list of texts, or any dataset or path that `ddjax.train`
    takes. If a dataset has a test split, only this split is read. New examples need no targets, and get the
    preprocessing that was fitted to the training data. If the training data are features that the command
    `ddjax features` extracted, the same feature extractor is applied to new examples.

    Args:
      folder: output folder of `ddjax train`.
      include: the user's Python files that define the run's model architectures. The run's folder holds copies of these
        files, but the copies are never imported automatically, because a folder from someone else could then execute
        code.
      say: function that shows a note to the user, for example on how new examples were read. By default, it issues a
        warning.
      models: needed only if the files of pretrained models have moved since the run. Repeat the value of the run's
        `--models` flag, with the new paths.
      objects: the models that were passed to `ddjax.train` as Python objects instead of by name.
      contents: in-memory results of a run that has just ended, which are used instead of the folder's files.

    Attributes:
      path: path of the folder, or of a temporary copy of a folder at a URL; `None` if the run has neither.

    Raises:
      InputError: the folder holds no run, or a file in `include` differs from the file that was used in training.
    """

    def __init__(
        self,
        folder: Any,
        include: Sequence[str] = (),
        say: Callable[[str], None] = warn_user,
        *,
        models: str = "",
        objects: Sequence[NamedObject] = (),
        contents: Contents | None = None,
    ):
        self.path: Path = cast(Path, None) if folder is None else download_folder(folder, r"[^/]*|models/.*")
        self._say, self._contents = say, contents
        try:
            self._config = upgrade_config(contents.config) if contents else read_config(self.path)
        except NoRunError:
            is_sweep = self.path is not None and holds_sweep(self.path)
            reason = "it holds a sweep, whose runs are in cells/NAME" if is_sweep else f"no readable {CONFIG}"
            raise InputError(f"{as_url(folder) or str(self.path)!r} holds no run ({reason})") from None
        self._location = folder
        self._flags = self._config["flags"]
        self._included = bool(include or objects or contents)
        self._places = find_new_places(self._flags["models"], models) if models else {}
        recorded = dict(text.split(":") for text in self._config.get("objects", "").split(",") if text)
        objects = [named for named in objects if named.registry is MODELS]
        for named in () if contents else objects:
            if (name := named.entry.name) not in recorded:
                raise InputError(f"the run has no model {name!r}; its models are {self._flags['models']}")
        names = f"{self._flags['models']}+{self._flags.get('server_model', '')}"
        with INCLUDING:
            include = pin_files(include)
            objects = bound_objects(bind_registered(BoundSpec(names, objects), MODELS))
        compared = objects if self._included and not contents else []
        matches = [match_trained_model(model, self._config) for model in compared]
        if include:
            check_included_files(include, matches, self._config, self.path)
        objects = [named._replace(identity=identify_model(named.entry)) for named in objects]
        guarded = objects if self._included else []
        self._guards = {model.entry.name: ModelGuard(model, self._config, bool(contents)) for model in guarded}
        self._spec = BoundSpec(names, objects)  # which can be pickled, unlike its objects

    @functools.cached_property
    def _metadata(self) -> dict[str, Any]:
        if not self._config["data"]:
            self._config["data"] = recover_metadata(self._config, self._download_checkpoints())
        return self._config["data"]

    @property
    def settings(self) -> UsedSettings:
        """The value of each setting that the run used, as in `run.settings.learning_rate` or `dict(run.settings)`.

        `run.settings.decisions[name]` also has the `origin` of a value and, if ddjax chose it, the `reason`.
        """
        return read_used_settings(self._config)

    @property
    def classes(self) -> tuple[str, ...]:
        """Names of the classes; empty for regression."""
        return tuple(self._metadata["classes"] or ())

    def _download_checkpoints(self) -> Path:
        return download_folder(self._location, "checkpoints/.*") if as_url(self._location or "") else self.path

    def _read_checkpoint(self) -> Contents | None:
        """Return the models in the last checkpoint, if the run has no others, and this version may not continue it."""
        if self._has_models() or not predates_corrections(self._config):
            return None
        folder = self._download_checkpoints()
        if not list_steps(folder / "checkpoints"):
            return None
        names = BoundSpec(self._flags["models"], bound_objects(self._spec))
        round, models = read_checkpoint_models(folder, self._config | {"data": self._metadata}, names)
        if round < self._flags["rounds"]:
            self._say(f"these are the models of an unfinished run, after {round:,} of {self._flags['rounds']:,} rounds")
        count = sum(len(trained.devices) or 1 for trained in models)
        rows: Any = self.metrics.to_dict("records")
        return Contents(self._config, {"models": {"kept": count, "trained": count}}, rows, models) if models else None

    def _read_results(self) -> Self:
        """Read the results and the models of a finished run at once, because resuming the run replaces its files."""
        with contextlib.suppress(ValueError, OSError):  # which is raised again if the missing or damaged file is needed
            summary = self.summary
            rows: Any = self.metrics.to_dict("records")
            if models := load_models(self.path):
                self._contents = Contents(self._config, summary, rows, models)
        return self

    @functools.cached_property
    def metrics(self) -> pd.DataFrame:
        """The table of `metrics.csv`, which has one row for each evaluation during training."""
        import pandas as pd  # slow to import

        if not self._contents:
            return pd.read_csv(find_newest(self.path / "metrics.csv"))
        return pd.read_csv(io.StringIO(csv_text(align_columns(self._contents.rows))))

    @functools.cached_property
    def summary(self) -> dict[str, Any]:
        """The contents of `summary.json`: the results of the last evaluation.

        Raises `InputError` if the run in the folder has not finished.
        """
        if self._contents:
            return self._contents.summary
        try:
            return json.loads((self.path / "summary.json").read_text("utf-8"))
        except OSError, ValueError:
            raise InputError(f"{str(self.path)!r} has no readable summary.json; the run is not complete") from None

    @functools.cached_property
    def models(self) -> TrainedModels:
        """Mapping from each device to its trained model; see `TrainedModels`."""
        contents = self._contents or self._read_checkpoint()
        recorded = self._included, self._places, bound_objects(self._spec), contents, self._guards
        return TrainedModels(self.path, self._config, self._read_inputs, *recorded)

    def _has_models(self) -> bool:
        return bool(self._contents.models) if self._contents else any(self.path.glob("models/*"))

    def _headline(self) -> str:
        flags = self._flags
        last = self.metrics.iloc[-1]
        metric = find_main_metrics(self.metrics.columns)[0]
        return (
            f"{flags['algorithm']} on {flags['dataset']}, {format_count(flags['devices'], 'device')}, round "
            f"{int(last['round']):,}, {metric} {last[f'{metric}_mean']:.4g}"
        )

    def __repr__(self) -> str:
        return f"<TrainedRun: {self._headline()}>"

    def _repr_html_(self) -> str:
        """Return the HTML that a notebook shows: the main metrics of up to six evaluations, and the learning curves."""
        from ddjax.reports.figures import figure_style, line_figure, run_figures  # slow to import

        rows = np.unique(np.linspace(0, len(self.metrics) - 1, 6).round().astype(int))
        table = self.metrics.iloc[rows].filter(
            regex=r"^(round|(accuracy|mse|test_loss)_(mean|min|max)|loss|bytes_sent_per_device)$"
        )
        with figure_style.default_style():
            image = line_figure.figure_bytes(run_figures.learning_curves(self.metrics, self._config), format="png")
        return (
            f"<p><b>{html.escape(self._headline())}</b></p>"
            + table.to_html(index=False, na_rep="", float_format="{:.4g}".format)
            + f'<img src="data:image/png;base64,{base64.b64encode(image).decode()}" width="720" alt="learning curves">'
        )

    def examples(self, data: Any, device: str | int | None = None) -> Any:
        """Preprocess new examples into the array `[M, …]`, or the dictionary of arrays, that the models take as input.

        Preprocessing may, for instance, scale the values and move the channels to the last axis. If a user's JAX model
        needed another shape in training, such as `[M, H, W, 1]` for gray images, the result has that shape. The model
        is that of `device`, or else the run's first model. With `feature_views`, such a model of a `device` gets only
        its own columns.
        """
        x = self._read(data).x
        if fields := self._metadata["inputs"].get(INPUT_FIELDS):
            return Packing.from_json(fields).unpack(x)
        return self.models._reshape_for_jax(x, device) if self._included and self._has_models() else x

    def predict(self, data: Any, device: str | int = "mean") -> pd.DataFrame:
        """Predict the targets of new examples.

        Args:
          data: new examples.
          device: which model predicts. The name or number of a device selects that device's model. `mean` averages the
            predictions of all devices, and `each` returns them separately. `average` uses a single model whose
            parameters are the mean over all devices.

        Returns:
          A table with one row per example or, if `device` is `each`, one row per example and device. The column
          `example` has the index of the example, or the file name of an image, and `device` says which model predicted.
          In classification, further columns hold the predicted `class` and the probability of each class. Next-token
          prediction gives only the probability of the predicted token. In regression, the column `prediction` is in the
          unit of the training targets. If the examples come from a table other than a DataFrame, the columns that the
          model does not read, such as an identifier, are appended. If the examples come from a folder, the column
          `file` names the file of each example. With your own loss, an output that has several axes for each example
          becomes a column of arrays, and each of several outputs has columns with its name.

        Raises:
          InputError: the examples cannot be read, the run has no model for `device`, your model has changed since the
            run, or the algorithm's own `predict` does more than apply the models.
        """
        import pandas as pd  # slow to import

        examples = self._read(data)
        if device in ("mean", "average") and (absent := self.models.absent):
            self._say(
                f"the run did not keep the models of {format_count(absent, 'device')}; the {device} is over the others"
            )
        devices = [*self.models] if device == "each" else [self.models.label(device)]
        decisions = self.models.decisions(device, examples.x)
        count = len(examples.x)
        columns: dict[str, Any] = {
            "example": np.tile(examples.names or np.arange(count), len(devices)),
            "device": np.repeat(devices, count),
        }
        if self._metadata["task"] == "own":
            columns |= tabulate_outputs(decisions, self._metadata["own_loss"]["outputs"] == "logits")
        else:
            columns |= self._tabulate_decisions(decisions.reshape(-1, decisions.shape[-1]))
        if isinstance(data, pd.DataFrame | pd.Series):  # pandas aligns the predictions with the examples
            return pd.DataFrame(columns, np.tile(data.index, len(devices)))
        for name, texts in examples.identifiers.items():
            columns[f"input_{name}" if name in columns else name] = [*texts] * len(devices)
        return pd.DataFrame(columns)

    def _tabulate_decisions(self, decisions: np.ndarray) -> dict[str, np.ndarray]:
        """Return the columns of `predict` for class probabilities or predicted numbers `[M, K]`."""
        count = decisions.shape[1]
        if not self.classes:
            names = [f"prediction_{number}" for number in range(count)] if count > 1 else ["prediction"]
            return dict(zip(names, decisions.T, strict=True))
        classes = [*self.classes]
        is_numbered = classes == [*map(str, range(len(classes)))]
        # A model may have more outputs than the data have classes.
        classes += [str(number) if is_numbered else f"output_{number}" for number in range(len(classes), count)]
        integers = all(name.removeprefix("-").isdecimal() and str(int(name)) == name for name in classes)
        columns = {"class": np.array([int(name) if integers else name for name in classes])[decisions.argmax(1)]}
        if "next_token" in self._metadata["inputs"]:
            return columns | {"probability": decisions.max(1)}
        return columns | {f"probability_{name}": column for name, column in zip(classes, decisions.T, strict=True)}

    def state_dict(self, device: str | int = "average") -> dict[str, Any]:
        """Return the trained weights of a device as a PyTorch `state_dict`, for `load_state_dict`.

        The PyTorch model expects the scaled inputs that the method `tensor` returns, not the raw examples.

        The result has every key of the model, so strict loading works. Adapters are merged into their weights, a tied
        weight appears under all its names, and frozen parameters and constant buffers get their values from the model's
        constructor. If the model is defined in a Python file, pass that file to `load_run` in `include`. Without the
        file, the result has only the tensors that the run trained, each under one name.

        Raises:
          InputError: the run has no model for `device`; the model has adapters, but its Python file was not passed in
            `include`; or its frozen parameters have changed since training.
        """
        return self.models.state_dict(device)

    def variables(self, device: str | int = "average") -> Any:
        """Return the trained weights of a device's JAX model, in the form that the model itself takes.

        The model expects the scaled inputs that the method `examples` returns. The setting `weights` takes the result
        as initial weights.

        Args:
          device: name or number of a device, or `average` for the mean parameters of all devices.

        Returns:
          A pytree of NumPy arrays. For Linen, this is the dictionary of collections for `module.apply`. For NNX and
          for built-in models, it is the argument of `nnx.update(module, …)`. For a pair `(init, apply)`, it has the
          structure of the result of `init`.

        Raises:
          InputError: the run has no model for `device`; the model is a PyTorch model; or the user's model was not
            passed to `load_run`.
        """
        return self.models.variables(device)

    def tensor(self, data: Any, device: str | int | None = None) -> Any:
        """Convert new examples to the scaled inputs of a PyTorch model; images are `[M, channels, height, width]`.

        If the model is defined in a user's Python file, the axes are ordered as they were in training, such as
        `[M, channels, length]` for signals. If that file was not passed to `load_run` in `include`, inputs with several
        axes are treated as images.

        Args:
          data: new examples.
          device: name or number of the device whose model takes the examples. Needed only if devices differ in their
            architectures or input columns. If `None`, all columns are kept, in the layout of the run's first model.
        """
        import torch  # an optional extra

        x = self._read(data).x
        x = self.models.arrange_inputs(x, device) if self._has_models() else channels_first(x)
        return torch.from_numpy(np.ascontiguousarray(x, np.int64 if self._metadata["inputs"]["tokens"] else None))

    def _read_inputs(self, data: Any) -> np.ndarray:
        return self._read(data).x

    def _read(self, data: Any) -> NewExamples:
        with (
            execution.precision_scope(Record(precision=self._flags["precision"])),
            use_recorded(self._config, self._places),
        ):
            options = read_options(self._flags)
            examples = read_new_examples(data, self._metadata, options)
        errors = [correction.describe() for correction in find_corrections(self._config)]
        for note in (*examples.notes, *describe_errors(str(self.path), [errors])):
            self._say(note)
        if shift := self._flags["feature_shift"]:
            self._say(f"new inputs are taken as they are, without --feature_shift={shift} of the run")
        return examples


def load_run(folder: Any, include: Sequence[str] = (), *, models: Any = "") -> TrainedRun:
    """Load the results and the trained models of a run; those of a finished run are read into memory at once.

    Args:
      folder: path or fsspec URL of the `output_dir` of a run, or of the subfolder `cells/NAME` of a sweep.
      include: the user's Python files that define the run's model architectures.
      models: needed in two cases. If models were passed to `ddjax.train` as Python objects, pass the same object,
        or a list of them. If the files of pretrained models have moved since the run, repeat the value of
        the run's `models` setting, with the new paths.

    Raises:
      InputError: the folder holds no run, or a file in `include` differs from the file that was used in training.

    Examples:
      >>> import tempfile
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     _ = ddjax.train(models="linear", devices=4, rounds=0, output_dir=folder, verbose=False)
      ...     run = ddjax.load_run(folder)
      ...     run.models[2](ddjax.load_dataset("digits").x_test).shape  # the probabilities of ten digits
      (360, 10)
    """
    if isinstance(models, str):
        return TrainedRun(folder, include, models=models)._read_results()
    names = ObjectNames()
    for model in models if isinstance(models, list | tuple | dict) and not is_pair(models) else [models]:
        names.name("models", model)
    return TrainedRun(folder, include, objects=names.objects)._read_results()


class RunCollector(Callback):
    """Callback that keeps the results and the models of a run in memory.

    Attributes:
      run: the results, once the run has ended or was interrupted.
    """

    run: TrainedRun

    def on_end(self, run: RunState) -> None:
        """Copy the results and the trained models to host memory, and store them in `self.run`."""
        selection = select_models(run.experiment, run.snapshot.state)
        models = collect_models(run.experiment, run.snapshot.state, selection)
        records_as_stored = json.dumps(
            [
                records.build_full_config(run.experiment, is_stored=bool(run.folder)),
                run.summary | {"models": selection.facts()},
            ]
        )
        config, summary = json.loads(records_as_stored)
        objects = bound_objects(run.experiment.record.models, run.experiment.record.server_model)
        self.run = TrainedRun(run.folder, objects=objects, contents=Contents(config, summary, run.rows, models))

    def on_interrupt(self, run: RunState) -> None:
        """Keep the results and the models of an interrupted run.

        The models are evaluated first, because they may have been trained further since the last evaluation.
        """
        if run.summary:  # an error after the last round, which reaches the caller
            return
        experiment = run.experiment
        last = evaluate_snapshot(experiment.simulation, run.snapshot, run.evaluation)
        rows = run.rows if last is run.evaluation else [*run.rows, result_rows.tabulate_evaluation(experiment, last)]
        compiling = run.progress.seconds_compile
        summary = result_rows.build_summary(experiment, last, run.snapshot.state, compiling, rows)
        self.on_end(dataclasses.replace(run, evaluation=last, rows=rows, summary=summary | {"interrupted": True}))
