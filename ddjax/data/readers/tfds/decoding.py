"""Decoding of a split's records into one array for each feature."""

import io
import itertools
import math
import zlib
from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from pathlib import Path
from typing import Any

import numpy as np

from ddjax.data.examples import object_array
from ddjax.data.readers.tfds.metadata import Feature, Split
from ddjax.data.readers.tfds.records import damaged_shard_error, read_records

_CHUNK = 256  # examples that are parsed at a time


class _StoredFile(io.BytesIO):
    """An image or a recording in a shard, which `str` names for error messages."""

    shard: Path

    def __str__(self) -> str:
        return f"a file in {self.shard}"


def read_features(
    split: Split,
    file_format: str,
    features: Mapping[str, Feature],
    decode_files: Callable[[np.ndarray], np.ndarray] | None = None,
) -> dict[str, np.ndarray]:
    """Read these features of all `M` examples of a split.

    Args:
      split: the split.
      file_format: format of its shards.
      features: name → feature.
      decode_files: function that converts some files to an array, so that they need not all be kept.

    Returns:
      Name → array `[M, …]`. Files, and arrays whose shapes vary, are in an object array `[M]`.

    Raises:
      InputError: a shard is missing or damaged.
    """
    from google.protobuf.message import DecodeError
    from tensorflow_datasets.proto import tf_example_pb2  # slow to import
    from tqdm import tqdm

    parse = tf_example_pb2.Example.FromString
    parts: dict[str, list[np.ndarray]] = {name: [] for name in features}
    total = sum(count for _, count in split.shards)
    with tqdm(total=total, desc="reading", unit=" examples", leave=False, disable=None, delay=1) as bar:
        for shard, count in split.shards:
            records = read_records(shard, count, file_format)
            while chunk := [*itertools.islice(records, _CHUNK)]:
                try:
                    rows = [parse(record).features.feature for record in chunk]
                    arrays = {name: _decode_feature(rows, name, feature, shard) for name, feature in features.items()}
                except (DecodeError, ValueError, IndexError, zlib.error) as error:
                    raise damaged_shard_error(shard, f"a record does not match features.json ({error})") from None
                for name, array in arrays.items():
                    are_files = features[name].encoding == "file"
                    parts[name].append(decode_files(array) if decode_files and are_files else array)
                bar.update(len(chunk))
    return {name: np.concatenate(parts.pop(name)) for name in features}


def _decode_feature(rows: Sequence[Any], name: str, feature: Feature, shard: Path) -> np.ndarray:
    if feature.encoding == "file":
        files = [_StoredFile(row[name].bytes_list.value[0]) for row in rows]
        for file in files:
            file.shard = shard
        return object_array(files)
    if feature.dtype == "string":
        texts = [b" ".join(row[name].bytes_list.value).decode(errors="replace") for row in rows]
        return np.array(texts, np.dtypes.StringDType())
    dtype = np.dtype(feature.dtype)
    read_values = attrgetter("float_list.value" if "float" in feature.dtype else "int64_list.value")
    if feature.encoding != "none":
        unpack: Any = zlib.decompress if feature.encoding == "zlib" else bytes
        arrays = [np.frombuffer(unpack(row[name].bytes_list.value[0]), dtype) for row in rows]
    elif feature.shape:
        arrays = [np.array(read_values(row[name])).astype(dtype) for row in rows]
    else:
        return _decode_scalars(rows, name, dtype, read_values)
    arrays = [array.reshape(feature.shape) for array in arrays]
    return object_array(arrays) if -1 in feature.shape else np.stack(arrays)


def _decode_scalars(rows: Sequence[Any], name: str, dtype: np.dtype, read_values: Callable) -> np.ndarray:
    """Decode one number per row; an optional feature without a value becomes NaN."""
    # Merging features concatenates their values, which is faster than visiting each value in Python.
    merged = type(rows[0][name])()
    merge = merged.MergeFrom
    for row in rows:
        merge(row[name])
    if len(values := read_values(merged)) == len(rows):
        return np.array(values).astype(dtype)
    return np.array([next(iter(read_values(row[name])), math.nan) for row in rows])
