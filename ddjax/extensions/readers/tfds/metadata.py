"""The features and splits of a prepared folder.

Its JSON files are parsed here, because TFDS would import each module that they name, and TensorFlow for audio.
"""

import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from ddjax.errors import InputError

_TEMPLATE = "{DATASET}-{SPLIT}.{FILEFORMAT}-{SHARD_X_OF_Y}"
_KINDS = {"Image": "image", "Audio": "audio", "Text": "text", "ClassLabel": "label"}
_KINDS |= {"Tensor": "tensor", "Scalar": "tensor", "BBoxFeature": "tensor"}


class Feature(NamedTuple):
    """A feature without subfeatures.

    Attributes:
      kind: `image`, `audio`, `text`, `label` or `tensor`; the name of its class for a feature that cannot be read.
      dtype: name of the dtype, or `string`.
      shape: shape of one example, with −1 for a length that varies.
      encoding: `bytes` or `zlib` for an array that is stored as bytes, `file` for a file, and otherwise `none`.
      classes: names of the labels; empty if they have only numbers.
      sample_rate: sample rate of audio in Hz; 0 if it is unknown.
    """

    kind: str
    dtype: str = "string"
    shape: tuple[int, ...] = ()
    encoding: str = "none"
    classes: tuple[str, ...] = ()
    sample_rate: int = 0

    @property
    def is_readable(self) -> bool:
        """Whether ddjax can decode the feature."""
        return self.kind in _KINDS.values()


class Split(NamedTuple):
    """The file and the number of records of each shard of a split, and the size of all records in bytes."""

    shards: tuple[tuple[Path, int], ...]
    size: int


class PreparedDataset(NamedTuple):
    """What a prepared folder says about its dataset.

    Attributes:
      features: the features by their paths, such as `attributes/Smiling`.
      splits: the splits that have examples.
      file_format: `tfrecord`, `array_record` or `parquet`.
      inputs: the inputs among the `supervised_keys`; empty if there are none.
      target: the target among them, or an empty text.
    """

    features: dict[str, Feature]
    splits: dict[str, Split]
    file_format: str
    inputs: list[str]
    target: str


def read_metadata(folder: Path) -> PreparedDataset:
    """Read the metadata of one version of a dataset; raise `InputError` if a file is missing or damaged."""
    file = folder / "features.json"
    try:
        features = dict(_list_features(folder, "", json.loads(file.read_text("utf-8"))))
        file = folder / "dataset_info.json"
        info = json.loads(file.read_text("utf-8"))
        file_format = info.get("fileFormat", "tfrecord")
        filled = [split for split in info["splits"] if any(map(int, split.get("shardLengths", ())))]
        splits = {split["name"]: _read_split(folder, info["name"], file_format, split) for split in filled}
        return PreparedDataset(features, splits, file_format, *_read_supervised_keys(info.get("supervisedKeys", {})))
    except (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        fault = "missing" if isinstance(error, FileNotFoundError) else f"damaged ({error})"
        raise InputError(f"{file} is {fault}; copy the dataset again, or remove its folder") from None


def _list_features(folder: Path, path: str, record: Mapping[str, Any]) -> Iterator[tuple[str, Feature]]:
    """Yield the features below a record of `features.json`; before TFDS 4.6, a record had a `type` and a `content`."""
    name = (record.get("pythonClassName") or record["type"]).rpartition(".")[2]
    field, content = next(((key, value) for key, value in record.items() if isinstance(value, dict)), ("", {}))
    if name == "FeaturesDict" or field == "featuresDict":
        is_plain = field == "content" and "proto_cls" not in record
        for key, child in (content if is_plain else content["features"]).items():
            yield from _list_features(folder, f"{path}/{key}" if path else key, child)
    elif name == "Translation":
        yield from ((f"{path}/{language}".lstrip("/"), Feature("text")) for language in content["languages"])
    elif name == "Sequence":
        length = int(content.get("length") or -1)
        for key, item in _list_features(folder, path, content["feature"]):
            is_numeric = item.kind in ("tensor", "label") and item.encoding == "none" and item.dtype != "string"
            is_regular = is_numeric and -1 not in item.shape
            yield key, Feature("tensor", item.dtype, (length, *item.shape)) if is_regular else Feature(name)
    else:
        kind = _KINDS.get(name) or _KINDS.get(field[:1].upper() + field[1:], name)  # a subclass keeps the field
        yield path, _read_feature(folder, path, kind, content)


def _read_feature(folder: Path, path: str, kind: str, content: Mapping[str, Any]) -> Feature:
    content = {re.sub("[A-Z]", lambda match: f"_{match[0].lower()}", key): value for key, value in content.items()}
    if kind == "label":
        file = folder / f"{path.replace('/', '-')}.labels.txt"
        lines = file.read_text("utf-8").split("\n") if file.exists() else []
        return Feature(kind, "int64", classes=tuple(filter(None, map(str.strip, lines))))
    if "dtype" not in content:
        return Feature(kind)
    shape = content.get("shape", ())
    lengths = shape.get("dimensions", ()) if isinstance(shape, dict) else shape
    encoding = "file" if kind == "image" or content.get("lazy_decode") else content.get("encoding", "none").lower()
    shape = tuple(int(length or -1) for length in lengths)
    if shape.count(-1) > 1 and encoding != "file":
        return Feature("Tensor of several varying lengths")
    return Feature(kind, content["dtype"], shape, encoding, sample_rate=int(content.get("sample_rate") or 0))


def _read_split(folder: Path, name: str, file_format: str, record: Mapping[str, Any]) -> Split:
    lengths = [*map(int, record["shardLengths"])]
    fields = {"DATASET": name, "SPLIT": record["name"], "FILEFORMAT": file_format, "NUM_SHARDS": f"{len(lengths):05}"}
    shards = []
    for index, length in enumerate(lengths):
        fields |= {"SHARD_INDEX": f"{index:05}", "SHARD_X_OF_Y": f"{index:05}-of-{len(lengths):05}"}
        file = record.get("filepathTemplate", _TEMPLATE)
        for field, value in fields.items():
            file = file.replace(f"{{{field}}}", value)
        shards.append((folder / file, length))
    return Split(tuple(shards), int(record.get("numBytes", 0)))


def _read_supervised_keys(record: Mapping[str, Any]) -> tuple[list[str], str]:
    if "tuple" not in record:
        return [*filter(None, [record.get("input")])], record.get("output", "")
    inputs, targets, *_ = map(_list_keys, record["tuple"]["items"])
    return inputs, targets[0] if len(targets) == 1 else ""


def _list_keys(nest: Any) -> list[str]:
    if isinstance(nest, str):
        return [nest]
    return [key for child in (nest.values() if isinstance(nest, dict) else nest) for key in _list_keys(child)]
