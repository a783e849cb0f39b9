"""Reader of datasets that TensorFlow Datasets has prepared; the reader does not need TensorFlow."""

import contextlib
import importlib.util
import json
import os
import shlex
import sys
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ddjax.backend.muting import mute
from ddjax.data.dataset import Column, Dataset, unlabeled_dataset
from ddjax.data.labels import join_names, read_targets
from ddjax.data.partitioning.clients import draw_test_rows
from ddjax.data.preprocessing.audio import audio_attributes, equalize_lengths
from ddjax.data.preprocessing.tokens import text_attributes
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions
from ddjax.errors import InputError, unknown_name_error
from ddjax.phrases import install_hint
from ddjax.registry import Argument

_HELD_OUT = ("test", "validation", "val", "dev")


class _Examples(NamedTuple):
    """Examples of one split.

    Attributes:
      inputs: name of each input feature → its values.
      targets: target of each example; empty if no target was requested.
      owners: owner of each example; empty if no owner was requested.
    """

    inputs: dict[str, list[Any]]
    targets: list[Any]
    owners: list[Any]


def read_tfds(request: ReadOptions, name: str) -> Dataset:
    """Read a dataset that TensorFlow Datasets has prepared in a format with random access (ArrayRecord).

    `request.input_key` and `request.target_key` name the input and target features; by default, the dataset's
    `supervised_keys` are used. If `input_key` joins several numeric features by `+`, they become the columns of a
    table. The splits `test`, `validation`, `val` and `dev` are tried in this order, and the first one whose labels are
    not hidden (set to −1) becomes the test set. If there is no such split, a fifth of `train` is drawn for testing.

    All images must have the same size. Texts become token ids (see `tokens.tokenize`). Audio clips are cut or padded to
    the 95th percentile of the lengths of the training clips, and then become log-mel spectrograms (see
    `audio.log_mel`).

    Args:
      request: options for reading the dataset; `data_dir` is the folder of prepared datasets, by default
        `~/tensorflow_datasets`.
      name: name of the dataset, `NAME[/CONFIG][:VERSION]`.

    Raises:
      InputError: the dataset is not prepared (the message says how to prepare it), or a feature is unsuitable.
    """
    builder = _load_builder(request, name)
    info = builder.info
    inputs, target = _select_keys(request, name, info)
    features = info.features
    splits = list(info.splits)
    train = "train" if "train" in splits else splits[0]
    if train != "train" and len(splits) > 1:
        raise InputError(f"tfds:{name} has no split 'train'; it has {', '.join(splits)}")
    if request.unlabeled:
        feature_values = _read_split(builder, train, inputs, "", "").inputs
        dataset = _make_input_dataset(
            request, name, features, feature_values, {key: values[:1] for key, values in feature_values.items()}
        )
        return unlabeled_dataset(dataset.x_train, tokens=dataset.tokens, columns=dataset.columns, notes=dataset.notes)
    keys = (inputs, target, request.owner_key)
    if request.owner_key and request.owner_key not in features:
        raise unknown_name_error(f"feature of tfds:{name}", request.owner_key, features)
    training = _read_split(builder, train, *keys)
    notes: tuple[str, ...] = ()
    held_out = positions = None
    for split_name in filter(splits.__contains__, _HELD_OUT):
        read = _read_split(builder, split_name, *keys)
        if not all(np.array_equal(target, -1) for target in read.targets):
            notes += (f"the test set is split {split_name!r}",) if split_name != "test" else ()
            held_out = read
            break
        if read.targets:
            notes += (f"the labels of split {split_name!r} are hidden (−1)",)
    if held_out is None:
        holders = np.array([*map(_decode_bytes, training.owners)]) if request.owner_key else None
        rows, tests, split_notes, positions = draw_test_rows(len(training.targets), f"tfds:{name}", request, holders)
        notes += split_notes
        held_out = _select_rows(training, tests)
        training = _select_rows(training, rows)
    if not training.targets or not held_out.targets:
        raise InputError(
            f"tfds:{name} has {len(training.targets)} training examples and {len(held_out.targets)} test examples; at "
            "least one of each is needed"
        )
    class_names = getattr(features[target], "names", None)
    for part, examples in ((train, training), ("the test split", held_out)):
        if class_names and (without := sum(int(label) < 0 for label in examples.targets)):
            raise InputError(
                f"tfds:{name}: {without} of {len(examples.targets)} examples of {part} have no label (−1); use a "
                "configuration in which all examples have labels"
            )

    def named(values: list[Any]) -> np.ndarray:
        return np.array([_decode_bytes(class_names[value] if class_names else value) for value in values])

    y, y_test, outputs, classes, target_notes = read_targets(
        named(training.targets), named(held_out.targets),
        (f"tfds:{name}, {target!r} of {train}", f"{target!r} of test"),
        request.task,
    )  # fmt: skip
    if class_names and set(classes) == set(class_names):  # keep the order of the classes in the dataset
        labels = {name: label for label, name in enumerate(class_names)}
        place = np.array([labels[name] for name in classes], np.int32)
        y = place[y]
        y_test = place[y_test]
        classes = tuple(class_names)
    owner: np.ndarray | None = None
    owners: tuple[str, ...] = ()
    if request.owner_key:
        names, owner = np.unique([_decode_bytes(owner) for owner in training.owners], return_inverse=True)
        owners = tuple(map(str, names))
    dataset = _make_input_dataset(request, name, features, training.inputs, held_out.inputs)
    return dataset._replace(
        y_train=y, y_test=y_test, outputs=outputs, classes=classes, owner=owner, owners=owners,
        notes=(*notes, *dataset.notes, *target_notes), rows=positions,
    )  # fmt: skip


def _load_builder(request: ReadOptions, name: str) -> Any:
    """Return the `DatasetBuilder` of a dataset that TensorFlow Datasets has already prepared on disk."""
    with mute("stdout", "stderr", "logging"):
        import tensorflow_datasets as tfds

        plain, _, version = name.partition(":")
        folder = os.path.expanduser(request.data_dir) or str(tfds.core.constants.DATA_DIR)
        has_reader = importlib.util.find_spec("array_record") is not None  # it has no build for Windows
        command = f"tfds build {plain} --file_format={(file_format := 'array_record' if has_reader else 'parquet')}"
        prepare = f"{command} --data_dir={shlex.quote(folder)}"
        remedy = f"prepare it with `{prepare}`, which needs the network and TensorFlow ({install_hint('tfds-prepare')})"
        _check_feature_classes(Path(folder).expanduser() / plain)
        try:
            builder = tfds.builder(name, data_dir=folder if request.data_dir else None)
        except tfds.core.DatasetNotFoundError:
            raise InputError(
                f"tfds:{name} is not in {folder}, and TensorFlow Datasets does not know "
                f"{'this version of it' if version else 'it'} either; check its name and --data_dir"
            ) from None
        except ImportError as error:
            raise InputError(f"tfds:{name} cannot be read without another package: {error}; {remedy}") from None
        except Exception as error:  # datasets raise many types of exceptions
            raise InputError(f"tfds:{name} cannot be read: {_summarize_error(error)}") from None
        if not builder.info.splits:
            manual = getattr(builder, "MANUAL_DOWNLOAD_INSTRUCTIONS", None)
            by_hand = f"; some files must be downloaded by hand: {' '.join(manual.split())}" if manual else ""
            raise InputError(f"tfds:{name} is not prepared in {folder}; {remedy}{by_hand}")
        if builder.info.file_format is tfds.core.FileFormat.ARRAY_RECORD and not has_reader:
            raise InputError(
                f"tfds:{name} needs the package array_record; install it or, on Windows, prepare the dataset in "
                f"another --data_dir with `{command}`"
            )
        try:
            builder.as_data_source(split=next(iter(builder.info.splits)))
        except NotImplementedError:
            # `tfds build` does nothing in a folder that already has the dataset.
            elsewhere = f"--data_dir={shlex.quote(f'{os.path.abspath(folder)}_{file_format}')}"
            raise InputError(
                f"tfds:{name} is prepared in {builder.data_path} as {builder.info.file_format.value}, which does not "
                f"allow random access; prepare the dataset in another folder with `{command} {elsewhere}`, and then "
                f"set {elsewhere}"
            ) from None
        except Exception as error:
            raise InputError(f"tfds:{name} cannot be read: {_summarize_error(error)}") from None
    return builder


def _check_feature_classes(folder: Path) -> None:
    """Raise `InputError` if a dataset's metadata name a Python module, which TensorFlow Datasets would import."""

    def check(feature: dict[str, Any]) -> dict[str, Any]:
        for key in ("pythonClassName", "python_class_name", "type"):
            module = feature[key].rpartition(".")[0] if isinstance(feature.get(key), str) else ""
            if module and module not in sys.modules and not module.startswith("tensorflow_datasets."):
                raise InputError(
                    f"the dataset in {str(folder)!r} needs the Python module {module!r}, which ddjax executes only if "
                    "you name it; if you trust it, import it in a file that --include names"
                )
        return feature

    for path in folder.rglob("features.json"):
        with contextlib.suppress(json.JSONDecodeError, UnicodeError):  # the builder reports a damaged file
            json.loads(path.read_text(encoding="utf-8"), object_hook=check)


def _summarize_error(error: Exception) -> str:
    return " ".join(str(error).split())[:300] or type(error).__name__


def _select_keys(request: ReadOptions, name: str, info: Any) -> tuple[list[str], str]:
    """Return the names of the input features and of the target."""
    features, supervised = info.features, info.supervised_keys
    inputs = [feature for feature in request.input_key.split("+") if feature]
    target = request.target_key
    if supervised and len(supervised) >= 2:
        if not inputs:
            first = supervised[0]
            inputs = list(first) if isinstance(first, dict | list | tuple) else [first]
        target = target or (supervised[1] if isinstance(supervised[1], str) else "")
    listing = (
        f"its features are {join_names([f'{key} ({type(feature).__name__})' for key, feature in features.items()], 30)}"
    )
    for role, names in (("input", inputs), ("target", target)):
        if not names:
            raise InputError(
                f"tfds:{name} does not say which feature is the {role}; name one with --{role}_key; {listing}"
            )
    for key in [*inputs, target]:
        if key not in features:
            raise InputError(f"tfds:{name} has no feature {key!r}; {listing}")
    if target in inputs:
        raise InputError(f"tfds:{name}: {target!r} is both an input and the target; choose another --input_key")
    return inputs, target


def _read_split(builder: Any, split: str, inputs: list[str], target: str, owner: str) -> _Examples:
    examples = _Examples({key: [] for key in inputs}, [], [])
    with mute("stdout", "stderr", "logging"):
        try:
            for example in builder.as_data_source(split=split):
                for key in inputs:
                    examples.inputs[key].append(example[key])
                if target:
                    examples.targets.append(example[target])
                if owner:
                    examples.owners.append(example[owner])
        except Exception as error:  # each decoder raises its own types of exceptions
            raise InputError(
                f"{builder.info.full_name} cannot be read: example {len(examples.inputs[inputs[0]])} of {split!r}: "
                f"{_summarize_error(error)}"
            ) from None
    return examples


def _select_rows(examples: _Examples, rows: np.ndarray) -> _Examples:
    def pick(values: list[Any]) -> list[Any]:
        return [values[row] for row in rows] if values else []

    inputs = {key: pick(values) for key, values in examples.inputs.items()}
    return _Examples(inputs, pick(examples.targets), pick(examples.owners))


def _decode_bytes(value: Any) -> Any:
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else value


def _make_input_dataset(request: ReadOptions, name: str, features: Any, train: dict, test: dict) -> Dataset:
    """Convert the input features `train` and `test` to a `Dataset` whose targets are still empty."""
    no_targets = np.empty(0)

    def make(x_train: np.ndarray, x_test: np.ndarray, **attributes: Any) -> Dataset:
        return Dataset(x_train, no_targets, x_test, no_targets, 0, **attributes)

    if len(train) > 1:
        columns = []
        parts: tuple[list, list] = ([], [])
        for key in train:
            categories = tuple(getattr(features[key], "names", ()))
            columns.append(Column(key, "category" if categories else "number", categories=categories))
            for side, values in zip(parts, (train[key], test[key]), strict=True):
                side.append(_feature_columns(name, key, features[key], values))
        return make(*(np.concatenate(side, 1) for side in parts), columns=tuple(columns))
    ((key, values),) = train.items()
    tests = test[key]
    if isinstance(values[0], bytes):
        return make(**text_attributes([*map(_decode_bytes, values)], [*map(_decode_bytes, tests)], request))
    rate = request.sample_rate or getattr(features[key], "sample_rate", None) or 0
    if type(features[key]).__name__ == "Audio" and not rate:
        raise InputError(f"tfds:{name} does not state the sample rate of {key!r}; set --sample_rate in hertz")
    if rate:
        clips, test_clips, notes = equalize_lengths(values, tests, rate)
        return make(**audio_attributes(clips, test_clips, rate), notes=notes)
    return make(*(_stack_arrays(name, key, side) for side in (values, tests)))


def _feature_columns(name: str, key: str, feature: Any, values: list[Any]) -> np.ndarray:
    """Return one feature as input columns `[M, …]`; a feature with class names is one-hot encoded."""
    if names := getattr(feature, "names", None):
        return np.eye(len(names))[np.array(values)]
    if isinstance(values[0], bytes):
        raise InputError(f"tfds:{name}: {key!r} holds texts, not numbers; leave it out of --input_key")
    return _stack_arrays(name, key, values).reshape(len(values), -1).astype(float)


def _stack_arrays(name: str, key: str, values: list[Any]) -> np.ndarray:
    """Stack arrays of the same shape into one array `[M, …]`."""
    first = np.asarray(values[0])
    for row, value in enumerate(values):
        if np.shape(value) != first.shape:
            raise InputError(
                f"tfds:{name}: {key!r} has shape {list(first.shape)} in example 0 and {list(np.shape(value))} in "
                f"example {row}; all examples must have the same shape"
            )
    if first.dtype.kind not in "biuf":
        raise InputError(
            f"tfds:{name}: {key!r} holds {first.dtype}, which cannot be an input; name another feature with --input_key"
        )
    return np.stack(values) if first.ndim else np.array(values)[:, None]


DATASETS.add(
    DatasetEntry(
        "tfds",
        read_tfds,
        (Argument("NAME[/CONFIG][:VERSION]"),),
        uses=("input_key", "target_key", "data_dir", "sample_rate", "task"),
    )
)
