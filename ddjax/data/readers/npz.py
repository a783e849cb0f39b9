"""NumPy archives."""

import contextlib
import json
import math
import struct
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import jax
import numpy as np

from ddjax.data.assembly import assemble_dataset
from ddjax.data.dataset import Dataset
from ddjax.data.examples import Examples, Splits
from ddjax.data.labels import NEXT_TOKEN
from ddjax.data.limits import check_memory
from ddjax.data.load import find_dataset
from ddjax.data.readers.memory import open_arrays
from ddjax.data.readers.plain_pickles import load_plain_pickle
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions
from ddjax.data.rows import Streamed
from ddjax.errors import InputError, missing_file_error, unknown_name_error

_BYTES = 2**20  # bytes per read of a streamed array; they fit into a processor's cache
_LARGE = 2**25  # bytes from which an array is worth streaming in a single process
_ATTRIBUTES = ("sample_rate", "vocabulary_size", "feature_extractor")  # optional arrays about the inputs
_MEDMNIST = {"train_images": "x_train", "train_labels": "y_train", "test_images": "x_test", "test_labels": "y_test"}


def read_npz(
    path: Any, task: str = "", sample_rate: int = 0, owner_key: str = "", seed: int = 0, *, streamed: bool = False
) -> Dataset:
    """Read a NumPy archive with the arrays `x_train, y_train, x_test, y_test`, or take these arrays from memory.

    Inputs are integers, Boolean values or finite floating-point numbers `[M, …]` of any shape, or texts `[M]`.
    `labels.read_targets` decides whether targets are classes or numbers. If images seem to have their channels first,
    the channels are moved to the last axis, and a note tells the user so. Texts become token ids (see
    `tokens.tokenize`). Audio clips `[M, samples]` become log-mel spectrograms (see `audio.log_mel`) if the archive or
    the caller gives a `sample_rate`. An optional array `owner` `[M]` contains the owner of each training example, as a
    number or a name. If the archive has an array `vocabulary_size`, integer inputs `[M, L]` are token ids, which must
    be smaller than `vocabulary_size`. MedMNIST's names, such as `train_images` and `test_labels`, are accepted too.

    Args:
      path: path of the file, or of a folder in PFLlib's layout, which has one archive with the arrays `x` and `y` for
        each device. Instead of a path, you can pass the arrays `(x_train, y_train, x_test, y_test)` or `(x, y)`. Given
        `(x, y)`, a fifth of the examples is drawn for testing. The arrays may also be SciPy sparse arrays or lists.
      task: `classification` or `regression`; if empty, it is inferred from the targets.
      sample_rate: sample rate of audio, in Hz; 0 to use the array `sample_rate` of the archive, if there is one.
      owner_key: name of the array of owners; empty for `owner`.
      seed: seed of the random split of `(x, y)`.
      streamed: whether large, uncompressed training inputs are read from disk on every access instead of being loaded.

    Raises:
      InputError: the file is missing or cannot be read, an array is missing, or a shape, dtype or value is wrong.

    Examples:
      >>> x, y = np.arange(24.0).reshape(6, 2, 2), np.array(["cat", "dog"] * 3)
      >>> np.savez(f"{folder}/mine.npz", x_train=x, y_train=y, x_test=x[:2], y_test=y[:2])
      >>> dataset = ddjax.data.read_npz(f"{folder}/mine.npz")
      >>> dataset.x_train.shape, dataset.y_train, dataset.classes
      ((6, 2, 2), array([0, 1, 0, 1, 0, 1], dtype=int32), ('cat', 'dog'))
    """
    options = ReadOptions(seed, task=task, owner_key=owner_key, sample_rate=sample_rate, streamed=streamed)
    is_folder = isinstance(path, str | Path) and Path(path).expanduser().is_dir()
    return find_dataset(path).build(options, str(path)) if is_folder else _build_dataset(options, path)


def _build_dataset(options: ReadOptions, path: Any) -> Dataset:
    return assemble_dataset(_open_npz(options, path), options)


def _is_single_input(options: ReadOptions, names: list[str]) -> bool:
    """Return whether an archive of unlabelled examples has one array, such as `arr_0`, that is not named as targets."""
    return options.unlabeled and len(names) == 1 and names[0].partition("_")[0] not in ("y", "label", "labels")


def _open_npz(options: ReadOptions, path: Any) -> Splits:
    """Return the splits of an archive, or of arrays."""
    if not isinstance(path, str | Path):
        return open_arrays(path)
    path = str(path)
    with _report_errors(path), zipfile.ZipFile(Path(path).expanduser()) as archive:
        names = [*_list_arrays(archive)]
    if options.new:
        suffixes = {"test": "_test" if "x_test" in names else ""}
    elif "x_train" not in names and ("x" in names or names == ["data"] or _is_single_input(options, names)):
        suffixes = {"train": ""}
    else:
        suffixes = {"train": "_train", **({} if options.unlabeled or not options.needs_test_set else {"test": "_test"})}
        _check_names(
            path, [name for suffix in suffixes.values() for name in _required_array_names(options, suffix)], names
        )
    readers = {split: partial(read_examples, options, path, suffix) for split, suffix in suffixes.items()}
    return Splits(path, readers, ("val_images and val_labels are not read",) if "val_images" in names else ())


def _list_arrays(archive: zipfile.ZipFile) -> dict[str, zipfile.ZipInfo]:
    members = {member.filename.removesuffix(".npy"): member for member in archive.infolist()}
    if members.keys() & {"x", "x_train", "x_test"}:
        return members
    return {_MEDMNIST.get(name, name): member for name, member in members.items()}


def _required_array_names(options: ReadOptions, suffix: str) -> list[str]:
    return [f"x{suffix}"] if options.unlabeled or options.task == NEXT_TOKEN else [f"x{suffix}", f"y{suffix}"]


def _check_names(path: str, required: Sequence[str], names: Sequence[str]) -> None:
    if missing := sorted(set(required) - set(names)):
        raise InputError(f"{path}: missing {', '.join(missing)}; the archive contains {', '.join(names) or 'nothing'}")


def read_examples(options: ReadOptions, path: str, suffix: str) -> Examples:
    """Read the arrays `x{suffix}` and `y{suffix}`, such as `x_train`, along with the archive's owners and metadata."""
    required = _required_array_names(options, suffix)
    arrays = dict[str, Any]()
    owner = "" if options.unlabeled or options.new or suffix == "_test" else options.owner_key or "owner"
    with _report_errors(path), zipfile.ZipFile(Path(path).expanduser()) as archive:
        members = _list_arrays(archive)
        if [*members] == ["data"]:
            check_memory(path, 2 * members["data"].file_size)
            arrays = _read_pickled_dictionary(path, archive.open(members.pop("data")))
        elif _is_single_input(options, [*members]):
            members = {f"x{suffix}": next(iter(members.values()))}
        names = [*members, *arrays]
        _check_names(path, required, names)
        if owner and options.owner_key and owner not in names:
            raise unknown_name_error(f"array of {path}", owner, names)
        for name in sorted({*required, *_ATTRIBUTES, owner} & members.keys()):
            large = members[name].file_size >= _LARGE and members[name].compress_type == zipfile.ZIP_STORED
            again = name == "x_train" and (_is_multiprocess() or options.image_size or (options.streamed and large))
            arrays[name] = _stream_array(path, name) if again else None
            if arrays[name] is None:
                check_memory(path, members[name].file_size)
                with _report_errors(path, name), archive.open(members[name]) as stream:
                    arrays[name] = np.lib.format.read_array(stream, allow_pickle=False)
    x = arrays[f"x{suffix}"]
    y = arrays.get(f"y{suffix}")
    owners = arrays.get(owner)
    if owners is not None and x.ndim and (owners.shape != (len(x),) or owners.dtype.kind not in "iubfUS"):
        raise InputError(
            f"{path}: {owner} must hold one number or name for each of the {len(x)} training examples, got "
            f"{owners.dtype} {list(owners.shape)}"
        )
    if not suffix and y is not None and x.shape[:1] != y.shape[:1]:
        raise InputError(f"{path}: x has shape {list(x.shape)}, but y has {list(y.shape)}; both need a row per example")
    return Examples(path, x, y, owners, source=_read_attributes(path, arrays))


def _read_pickled_dictionary(path: str, stream: Any) -> dict[str, np.ndarray]:
    """Read the pickled dictionary of arrays that PFLlib stores in an `.npz` file, without running code from it."""
    shape, _, dtype = _read_header(stream)
    content = load_plain_pickle(stream, path) if dtype.hasobject and not shape else None
    content = content.item() if isinstance(content, np.ndarray) and content.size == 1 else content
    if not isinstance(content, dict) or not all(
        isinstance(array, np.ndarray) and not array.dtype.hasobject for array in content.values()
    ):
        raise InputError(f"{path}: data is not a dictionary of arrays of numbers; save them with np.savez(…, x=x, y=y)")
    return {str(name): array for name, array in content.items()}


def _read_attributes(path: str, arrays: Mapping[str, np.ndarray]) -> dict[str, Any]:
    """Return the sample rate, the size of the vocabulary and the feature extractor, if the archive has them."""
    source: dict[str, Any] = {}
    rate = arrays.get("sample_rate", np.array(0))
    if rate.size != 1 or rate.dtype.kind not in "iuf" or not 0 <= rate.item() < 1e9:
        raise InputError(f"{path}: sample_rate must be one number in hertz, got {rate.dtype} {list(rate.shape)}")
    if int(rate.item()):
        source["sample_rate"] = int(rate.item())
    if (size := arrays.get("vocabulary_size")) is not None:
        if size.size != 1 or size.dtype.kind not in "iu" or not 0 < size.item() < 2**31:
            raise InputError(f"{path}: vocabulary_size must be one positive integer, got {size.dtype} {size}")
        source["vocabulary_size"] = size.item()
    if "feature_extractor" in arrays:
        with _report_errors(path):
            source["feature_extractor"] = json.loads(arrays["feature_extractor"].item())
    return source


@contextlib.contextmanager
def _report_errors(path: str, name: str = "") -> Iterator[None]:
    """Turn the errors of reading an archive, or its array `name`, into an `InputError`."""
    try:
        yield
    except FileNotFoundError:
        raise missing_file_error(path) from None
    except InputError, MemoryError:
        raise
    except Exception as error:  # NumPy and zipfile raise many types of exception for a damaged file
        if "Object arrays" in str(error):
            raise InputError(
                f"{path}: {name} holds Python objects; save it as an array of numbers or texts, for example with "
                f"np.array({name}.tolist()), or with {name}.toarray() if it is sparse"
            ) from None
        raise InputError(f"{path} is not a readable .npz archive: {error or type(error).__name__}") from None


def _is_multiprocess() -> bool:
    """Return whether there are several processes; do not start JAX's backend if there is only one process."""
    return jax.distributed.is_initialized() and jax.process_count() > 1


def _read_header(stream: Any) -> tuple[tuple[int, ...], bool, np.dtype]:
    """Read the shape of an array, whether it is stored in column-major order, and its dtype."""
    version = np.lib.format.read_magic(stream)
    return (np.lib.format.read_array_header_1_0 if version == (1, 0) else np.lib.format.read_array_header_2_0)(stream)


def _stream_array(path: str, name: str) -> Streamed | None:
    """Return a `Streamed` that reads the array `name` from an archive block by block.

    The array is read once in advance, to check that it is intact.

    The result is `None` if the array is stored in column-major order, has only one axis, is empty, or does not contain
    numbers.
    """

    def member(checked: bool = True) -> Any:
        """Open the array's file in the archive as a binary stream.

        If `checked` is true, an uncompressed array is read directly from disk, without verifying its checksum.
        """
        archive = zipfile.ZipFile(Path(path).expanduser())
        place = _list_arrays(archive)[name]
        if not checked or place.compress_type != zipfile.ZIP_STORED:
            return archive.open(place)
        file = Path(path).expanduser().open("rb")
        file.seek(place.header_offset + 26)  # where a member's header has the lengths of its last two fields
        file.seek(sum(struct.unpack("<HH", file.read(4))), 1)
        return file

    with member() as stream:
        shape, by_column, dtype = _read_header(stream)
    if by_column or len(shape) < 2 or dtype.kind not in "biuf" or not math.prod(shape):
        return None
    size = math.prod(shape[1:]) * dtype.itemsize
    rows = max(1, _BYTES // size)

    def make() -> Iterator[np.ndarray]:
        with member() as stream:
            _read_header(stream)
            for start in range(0, shape[0], rows):
                part = min(rows, shape[0] - start)
                yield np.frombuffer(stream.read(part * size), dtype).reshape(part, *shape[1:])

    with member(checked=False) as stream:
        while stream.read(_BYTES):
            pass
    return Streamed(shape, dtype, make)


DATASETS.add(
    DatasetEntry(
        "npz",
        _build_dataset,
        uses=("task", "sample_rate"),
        form="FILE.npz",
        suffixes=(".npz",),
        recognize=lambda path: not path.is_dir(),
        read=_open_npz,
    )
)
