"""The serialized examples in the shards of a prepared dataset, with their checksums verified."""

import struct
from collections.abc import Callable, Iterator
from pathlib import Path

from ddjax.errors import InputError

_HEADER = struct.Struct("<QI")  # the length of a record, and the checksum of that length
_BATCH = 256  # records
_PARQUET_BATCH = 100  # after so many examples of a shard, the writer of TFDS 4.9.10 begins to skip some


def read_records(path: Path, count: int, file_format: str) -> Iterator[bytes]:
    """Yield the `count` records of a shard; raise `InputError` if it is missing or damaged."""
    if file_format not in _READERS:
        raise InputError(f"{path} has the format {file_format}; ddjax reads {', '.join(_READERS)}")
    remaining = count
    try:
        for record in _READERS[file_format](path):
            remaining -= 1
            yield record
    except ImportError as error:  # array_record has no build for Windows
        package = (error.name or file_format).partition(".")[0]
        raise InputError(f"{path} needs the package {package}; install it, or use another --data_dir") from None
    except PermissionError:
        raise InputError(f"you have no permission to read {path}") from None
    except (OSError, ValueError, KeyError, RuntimeError) as error:
        raise damaged_shard_error(path, " ".join(str(error).split())[:200]) from None
    if file_format == "parquet" and _PARQUET_BATCH <= count - remaining < count:
        raise InputError(
            f"the Parquet files in {path.parent} lack examples, which a fault of TFDS has left out; prepare the "
            "dataset as TFRecord or ArrayRecord"
        )
    if remaining:
        raise damaged_shard_error(path, f"it has {count - remaining:,} instead of {count:,} records")


def damaged_shard_error(path: Path, reason: str) -> InputError:
    """Make the error for a shard that cannot be read."""
    fault = f"damaged: {reason}" if path.exists() else "missing"
    return InputError(f"{path} is {fault}; copy it again, or remove its folder to prepare the dataset anew")


def _read_tfrecord(path: Path) -> Iterator[bytes]:
    from google_crc32c import value as crc32c

    def compute_checksum(content: bytes) -> int:
        crc = crc32c(content)
        return ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF  # the format's mask

    with path.open("rb") as file:
        while len(header := file.read(_HEADER.size)) == _HEADER.size:
            length, checksum = _HEADER.unpack(header)
            if checksum != compute_checksum(header[:8]):
                raise ValueError("the length of a record has a wrong checksum")
            record = file.read(length)
            if int.from_bytes(file.read(4), "little") != compute_checksum(record):
                raise ValueError("a record is truncated or has a wrong checksum")
            yield record


def _read_array_record(path: Path) -> Iterator[bytes]:
    from array_record.python.array_record_module import ArrayRecordReader

    reader = ArrayRecordReader(str(path))
    try:
        count = reader.num_records()
        for start in range(0, count, _BATCH):
            yield from reader.read(start, min(count, start + _BATCH))
    finally:
        reader.close()


def _read_parquet(path: Path) -> Iterator[bytes]:
    from pyarrow import parquet

    with path.open("rb") as file:
        for batch in parquet.ParquetFile(file, page_checksum_verification=True).iter_batches(_BATCH):
            yield from batch["data"].to_pylist()


_READERS: dict[str, Callable[[Path], Iterator[bytes]]] = {
    "tfrecord": _read_tfrecord,
    "array_record": _read_array_record,
    "parquet": _read_parquet,
}
