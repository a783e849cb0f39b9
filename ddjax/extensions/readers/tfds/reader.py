"""Conversion of a prepared dataset's splits to the arrays and tables that `assemble_dataset` takes."""

import functools
import io
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from PIL import Image

from ddjax.backend.memo import compute_once
from ddjax.data.assembly import assemble_dataset
from ddjax.data.dataset import Dataset
from ddjax.data.examples import Examples, Splits, object_array
from ddjax.data.limits import check_memory
from ddjax.data.partitioning.partitions import index_file
from ddjax.data.preprocessing.resizing import SMALLER_IMAGES, resize_images
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions
from ddjax.errors import InputError, unknown_name_error
from ddjax.extensions.media.audio_files import decode_audio
from ddjax.extensions.media.images import decode_images
from ddjax.extensions.readers.formats import detect_format
from ddjax.extensions.readers.tfds.decoding import read_features
from ddjax.extensions.readers.tfds.keys import Keys, select_keys
from ddjax.extensions.readers.tfds.locations import locate_dataset
from ddjax.extensions.readers.tfds.metadata import Feature, PreparedDataset, read_metadata
from ddjax.extensions.tables.rearranging import describe_unlabelled
from ddjax.extensions.tables.settings import TABLE_USES
from ddjax.extensions.tables.table import Table, make_table
from ddjax.registry import Argument


class _Source(NamedTuple):
    """A prepared dataset, and what is read of it; `split` is empty unless the user has named one."""

    name: str
    folder: Path
    split: str
    dataset: PreparedDataset
    keys: Keys
    options: ReadOptions

    @property
    def inputs(self) -> dict[str, Feature]:
        return {key: self.dataset.features[key] for key in self.keys.inputs}

    @property
    def first_input(self) -> Feature:
        return self.dataset.features[self.keys.inputs[0]]

    @property
    def classes(self) -> tuple[str, ...]:
        return self.dataset.features[self.keys.target].classes if self.keys.target else ()

    @property
    def has_photos(self) -> bool:
        """Whether the inputs are grey or colour images of 8 bits; others, such as depth maps, stay as they are."""
        feature = self.first_input
        return feature.kind == "image" and feature.dtype == "uint8" and feature.shape[-1] in (1, 3, -1)


def read_tfds(request: ReadOptions, name: str) -> Dataset:
    """Read a dataset of TensorFlow Datasets from TFRecord, ArrayRecord or Parquet files; prepare it if it is missing.

    `request.input_key` and `request.target_key` name features, such as `attributes/Smiling`; see `select_keys`. Several
    input features become the columns of a table or, if all are texts, one text.

    Args:
      request: options for reading the dataset; `data_dir` is the folder of prepared datasets, by default
        `$TFDS_DATA_DIR` or `~/tensorflow_datasets`.
      name: `NAME[/CONFIG][:VERSION][:SPLIT]`, where `NAME` may be a path. A named split replaces `train`.

    Raises:
      InputError: the dataset cannot be prepared, a file is damaged, or a feature is unsuitable.
    """
    source = _open_source(request, name)
    dataset = assemble_dataset(_list_splits(source), request)
    channels = source.first_input.shape[-1:]
    if source.has_photos and dataset.x_train.ndim > 1 and channels != (-1,):  # a file may have other channels
        shape = dataset.x_train.shape[1:3] + channels
        x_train, x_test = (resize_images(x, shape, source.name) for x in (dataset.x_train, dataset.x_test))
        dataset = dataset._replace(x_train=x_train, x_test=x_test)
    return dataset


def _open_tfds(options: ReadOptions, name: str) -> Splits:
    return _list_splits(_open_source(options, name))


def _open_source(options: ReadOptions, spec: str) -> _Source:
    folder, split = locate_dataset(spec, options.data_dir)
    dataset = read_metadata(folder)
    name = f"tfds:{spec}"
    if split and split not in dataset.splits:
        raise unknown_name_error(f"split of {folder}", split, dataset.splits)
    return _Source(name, folder, split, dataset, select_keys(options, name, dataset), options)


def _list_splits(source: _Source) -> Splits:
    options, keys = source.options, source.keys
    roles = {name: name for name in source.dataset.splits}
    if source.split and (options.new or options.unlabeled):
        roles = {"train": source.split}
    elif source.split:
        roles["train"] = roles.pop(source.split)
    notes = []
    if not options.new:
        target = f", and the target is {keys.target!r}" if keys.target else ""
        inputs = repr("+".join(keys.inputs)) if len(keys.inputs) < 4 else f"{len(keys.inputs)} features"
        notes.append(f"the data are read from {source.folder}; the input is {inputs}{target}")
        if index_file(options.partition):
            notes.append("TFDS shuffles its examples, so indices from torchvision or another source do not apply")
    chosen = {"target_column": keys.target, "input_key": "", "owner_key": keys.owner}
    if keys.target and "float" not in source.dataset.features[keys.target].dtype and not options.as_given:
        chosen["task"] = options.task or "classification"
    readers = {role: functools.partial(_read_split, source, split) for role, split in roles.items()}
    return Splits(source.name, readers, tuple(notes), options=chosen)


def _read_split(source: _Source, split: str) -> Examples | Table:
    path = source.name if split in ("train", source.split) else f"{source.name} ({split})"
    keys = source.keys
    arrays = _read_arrays(source, split, path)
    are_texts = all(feature.kind == "text" for feature in source.inputs.values())
    if len(keys.inputs) > 1 and not are_texts:
        return _make_table(source, path, arrays)
    notes: tuple[str, ...] = ()
    if keys.target and source.dataset.features[keys.target].kind == "label":
        is_labelled = _stack(path, keys.target, arrays[keys.target]) >= 0
        if is_labelled.ndim == 1 and is_labelled.any() and not is_labelled.all():
            arrays = {key: values[is_labelled] for key, values in arrays.items()}
            notes = (describe_unlabelled(path, is_labelled),)
    y, owner = (_stack(path, key, arrays[key]) if key else None for key in (keys.target, keys.owner))
    if y is not None and y.dtype.kind in "if" and (y == -1).all():  # the labels are hidden
        y = None
    examples = Examples(path, arrays[keys.inputs[0]], y, owner, "fixed", classes=source.classes, notes=notes)
    if are_texts:
        return examples._replace(x=functools.reduce(lambda a, b: a + " " + b, (arrays[key] for key in keys.inputs)))
    return _convert_input(source, examples)


def _read_arrays(source: _Source, split: str, path: str) -> dict[str, np.ndarray]:
    """Read the features of a split, once for all runs of a sweep; photos of a given size are shrunk at once."""
    options, dataset = source.options, source.dataset
    names = filter(None, (*source.keys.inputs, source.keys.target, source.keys.owner))
    features = {name: dataset.features[name] for name in names}
    stored = dataset.splits[split]
    size = options.image_sides if source.has_photos else ()
    mode = "L" if source.first_input.shape[-1:] == (1,) else "RGB"

    def read() -> dict[str, np.ndarray]:
        count = sum(length for _, length in stored.shards)
        if size:
            check_memory(path, 2 * count * size[0] * size[1] * len(mode), SMALLER_IMAGES)
        elif source.has_photos:
            check_memory(path, stored.size, "set --image_size")
        else:
            check_memory(path, stored.size // 2, "choose a smaller configuration or split")
        shrink = (lambda files: decode_images(files, path, mode, size)[0]) if size else None
        return read_features(stored, dataset.file_format, features, shrink)

    return compute_once((read_features, stored, *features, size), read)


def _convert_input(source: _Source, examples: Examples) -> Examples:
    """Give examples with one input feature their kind, such as `audio`."""
    (key,), feature = source.keys.inputs, source.first_input
    path, x = examples.path, examples.x
    rate = source.options.sample_rate or feature.sample_rate
    if source.has_photos:
        return examples._replace(kind="image_files") if x.dtype == object else examples
    if feature.kind == "image":
        x = object_array([_decode_raw_image(file, feature) for file in x])
    elif feature.encoding == "file":
        x, rate, notes = decode_audio(x, path, rate)
        return examples._replace(x=x, kind="audio", source={"sample_rate": rate}, notes=examples.notes + notes)
    elif feature.dtype == "string":
        return examples
    elif feature.kind == "audio" and not rate:
        raise InputError(f"{path} does not state the sample rate of {key!r}; set --sample_rate in hertz")
    elif rate:
        clips = [clip if clip.ndim == 1 else clip.mean(1).astype(clip.dtype) for clip in x]
        return examples._replace(x=object_array(clips), kind="audio", source={"sample_rate": rate})
    x = _stack(path, key, x)
    return examples._replace(x=x if x.ndim > 1 else x[:, None])


def _decode_raw_image(file: io.BytesIO, feature: Feature) -> np.ndarray:
    try:
        with Image.open(io.BytesIO(file.getvalue())) as image:
            pixels = np.atleast_3d(np.asarray(image.convert("RGBA") if feature.shape[-1] == 4 else image))
    except (OSError, ValueError, SyntaxError) as error:
        raise InputError(f"{file} is not a readable image: {error}") from None
    # TFDS stores the four bytes of a float32 as the channels of a PNG file.
    return pixels.view(np.float32) if feature.dtype == "float32" else pixels.astype(feature.dtype)


def _stack(path: str, key: str, values: np.ndarray) -> np.ndarray:
    """Return an array of a fixed shape and width; raise `InputError` if the examples differ in shape."""
    if values.dtype != object:
        return np.array(values.tolist()) if values.dtype.kind == "T" else values
    for row, value in enumerate(values):
        if value.shape != values[0].shape:
            raise InputError(
                f"{path}: {key!r} has shape {list(values[0].shape)} in example 0 and {list(value.shape)} in example "
                f"{row}; all examples must have the same shape"
            )
    return np.stack([*values])


def _make_table(source: _Source, path: str, arrays: Mapping[str, np.ndarray]) -> Table:
    """Make a table with a column for each text or number of an example."""
    import pyarrow as pa  # slow to import

    columns: dict[str, Any] = dict.fromkeys(filter(None, source.options.ignore_columns.split("+")))
    for key, values in arrays.items():
        if values.dtype.kind == "T":
            columns[key] = pa.array(values.tolist(), pa.large_string())
            continue
        values = _stack(path, key, values)
        if values.dtype.kind == "f" or (values.dtype == bool and key in source.inputs):
            values = values.astype(float)
        if values.ndim == 1:
            columns[key] = values
        elif key in source.inputs:
            columns |= {f"{key}[{n}]": column for n, column in enumerate(values.reshape(len(values), -1).T)}
        else:
            raise InputError(f"{path}: with several input features, {key!r} must be one number or text per example")
    rows = len(arrays[source.keys.inputs[0]])
    data = pa.table({key: pa.nulls(rows) if column is None else column for key, column in columns.items()})
    classes = {key: names for key in arrays if (names := source.dataset.features[key].classes)}
    return make_table(path, data)._replace(classes=classes)


def _as_spec(path: str) -> str:
    return os.path.join(".", os.path.expanduser(path))


_USES = (*TABLE_USES, "target_key")
DATASETS.add(
    DatasetEntry(
        "tfds", read_tfds, (Argument("NAME[/CONFIG][:VERSION][:SPLIT]"),), uses=(*_USES, "data_dir"), read=_open_tfds
    )
)
DATASETS.add(
    DatasetEntry(
        "tfds_folder",
        lambda options, path: read_tfds(options, _as_spec(path)),
        uses=_USES,
        form="FOLDER that TensorFlow Datasets has prepared",
        recognize=lambda path: detect_format(path) == "tfds_folder",
        read=lambda options, path: _open_tfds(options, _as_spec(path)),
    )
)
