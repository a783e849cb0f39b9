"""Decoding of a split's records into one array for each feature.

TFDS's records are parsed with its protocol buffers, not read through `tfds.data_source`. That function cannot read
TFRecord, and decodes each example several times as slowly.
"""

import io
import itertools
import math
import zlib
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from operator import attrgetter
from pathlib import Path
from typing import Any

import numpy as np

from ddjax.data.examples import object_array
from ddjax.extensions.readers.tfds.metadata import Feature, Split
from ddjax.extensions.readers.tfds.records import damaged_shard_error, read_records

_CHUNK = 256  # examples that are parsed at a time


class _StoredFile(io.BytesIO):
    """An image or a recording in a shard, which `str` names for error messages."""

    shard: Path

    def __str__(self) -> str:
        return f"a file in {self.shard}"


class _Chunk:
    """Some records, which are parsed on demand, by row or by column."""

    def __init__(self, records: Sequence[bytes]) -> None:
        self.records = records

    @cached_property
    def rows(self) -> list[Any]:
        """For each record, name → `Feature` message."""
        from tensorflow_datasets.proto import tf_example_pb2  # slow to import

        return [tf_example_pb2.Example.FromString(record).features.feature for record in self.records]

    @cached_property
    def columns(self) -> dict[str, Any]:
        """Name → one `Feature` message with the values of all records, which spares a Python object per value.

        Protocol buffers merge concatenated messages. An `Example` has the wire format of a `Feature` that lists bytes,
        namely the entries of the example's map. Each entry begins with a tag, the length of its name, and the name.
        """
        from tensorflow_datasets.proto import tf_feature_pb2

        groups = defaultdict(list)
        for entry in tf_feature_pb2.Feature.FromString(b"".join(self.records)).bytes_list.value:
            groups[entry[: 2 + entry[1]]].append(entry)
        merged = [tf_feature_pb2.Features.FeatureEntry.FromString(b"".join(group)) for group in groups.values()]
        return defaultdict(tf_feature_pb2.Feature, {entry.key: entry.value for entry in merged})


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

    from ddjax.backend.bars import Bar

    parts: dict[str, list[np.ndarray]] = {name: [] for name in features}
    total = sum(count for _, count in split.shards)
    with Bar(total=total, desc="reading", unit=" examples", leave=False, disable=None, delay=1) as bar:
        for shard, count in split.shards:
            records = read_records(shard, count, file_format)
            while batch := [*itertools.islice(records, _CHUNK)]:
                chunk = _Chunk(batch)
                try:
                    arrays = {name: _decode_feature(chunk, name, feature, shard) for name, feature in features.items()}
                except (DecodeError, ValueError, IndexError, zlib.error) as error:
                    raise damaged_shard_error(shard, f"a record does not match features.json ({error})") from None
                for name, array in arrays.items():
                    are_files = features[name].encoding == "file"
                    parts[name].append(decode_files(array) if decode_files and are_files else array)
                bar.update(len(batch))
    return {name: np.concatenate(parts.pop(name)) for name in features}


def _decode_feature(chunk: _Chunk, name: str, feature: Feature, shard: Path) -> np.ndarray:
    if feature.encoding == "file":
        files = [_StoredFile(row[name].bytes_list.value[0]) for row in chunk.rows]
        for file in files:
            file.shard = shard
        return object_array(files)
    if feature.dtype == "string":
        texts = [b" ".join(row[name].bytes_list.value).decode(errors="replace") for row in chunk.rows]
        return np.array(texts, np.dtypes.StringDType())
    dtype = np.dtype(feature.dtype)
    read_values = attrgetter("float_list.value" if "float" in feature.dtype else "int64_list.value")
    if feature.encoding != "none":
        unpack: Any = zlib.decompress if feature.encoding == "zlib" else bytes
        arrays = [np.frombuffer(unpack(row[name].bytes_list.value[0]), dtype) for row in chunk.rows]
    elif feature.shape:
        arrays = [np.array(read_values(row[name])).astype(dtype) for row in chunk.rows]
    else:
        return _decode_scalars(chunk, name, dtype, read_values)
    arrays = [array.reshape(feature.shape) for array in arrays]
    return object_array(arrays) if -1 in feature.shape else np.stack(arrays)


def _decode_scalars(chunk: _Chunk, name: str, dtype: np.dtype, read_values: Callable) -> np.ndarray:
    """Decode one number per row; an optional feature without a value becomes NaN."""
    if len(values := read_values(chunk.columns[name])) == len(chunk.records):
        return np.array(values).astype(dtype)
    return np.array([next(iter(read_values(row[name])), math.nan) for row in chunk.rows])
