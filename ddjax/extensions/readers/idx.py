"""Folders of IDX files, the format of MNIST and similar datasets."""

import math
from collections.abc import Sequence
from functools import partial

import numpy as np

from ddjax.backend.text_files import read_content
from ddjax.data.assembly import assemble_dataset
from ddjax.data.dataset import Dataset
from ddjax.data.examples import Examples, Splits
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions
from ddjax.errors import InputError
from ddjax.extensions.readers.files import DataFile, open_files
from ddjax.extensions.readers.formats import detect_format

_DTYPES = {8: "u1", 9: "i1", 11: ">i2", 12: ">i4", 13: ">f4", 14: ">f8"}


def read_idx(path: str) -> np.ndarray:
    """Read the array in an IDX file, which may be compressed.

    Raises:
      InputError: the file does not exist, or is not in the IDX format.
    """
    content = read_content(path, "IDX file")
    if len(content) < 4 or content[:2] != b"\0\0" or content[2] not in _DTYPES or not content[3]:
        begins = f"begins with the bytes {content[:4].hex(' ')}" if content else "is empty"
        raise InputError(f"{path} is not an IDX file: it {begins}")
    dtype = np.dtype(_DTYPES[content[2]])
    axes = content[3]
    start = 4 + 4 * axes
    shape = tuple(int.from_bytes(content[4 + 4 * axis : 8 + 4 * axis], "big") for axis in range(axes))
    if len(content) != start + math.prod(shape) * dtype.itemsize:
        raise InputError(
            f"{path} is not a complete IDX file: its header announces shape {list(shape)} with {dtype.itemsize} bytes "
            f"per number, but {len(content) - start} bytes follow"
        )
    return np.frombuffer(content, dtype, offset=start).reshape(shape).astype(dtype.newbyteorder("="), copy=False)


def read_idx_folder(request: ReadOptions, path: str) -> Dataset:
    """Read a folder of IDX files: training images, training labels, test images and test labels.

    Two words in each file name identify the content: `train` or `t10k` (or `test`) gives the split, and `images` or
    `labels` gives the type of data. If there is no test set, a fifth of the examples is drawn for testing. Each file
    may be in a subfolder of its own. A file may also be present both compressed and uncompressed, as is common after a
    download.

    Raises:
      InputError: a file is missing or malformed, two copies of the same data (such as the training images) differ, or
        images and labels do not match.
    """
    request = request._replace(unlabeled=False)  # a reference set is drawn from the training examples
    splits = _open_idx(request, path)
    if "train" not in splits.readers:
        raise InputError(f"{path} has no IDX file of train images")
    return assemble_dataset(splits, request)


def _open_idx(options: ReadOptions, path: str) -> Splits:
    return open_files(path, "idx", partial(_read_split, path, options.unlabeled))


def _read_split(path: str, unlabeled: bool, name: str, files: Sequence[DataFile]) -> Examples:
    """Read the images of a split and, unless `unlabeled`, its labels."""
    arrays = dict[str, np.ndarray]()
    sources = dict[str, DataFile]()
    for file in files:
        role = "labels" if "label" in file.path.name.lower() else "images"
        array = read_idx(str(file.path))
        first = sources.setdefault(role, file)
        if not np.array_equal(arrays.setdefault(role, array), array):
            raise InputError(
                f"{path} contains both {first.name} and {file.name} for {file.split} {role}; keep only one"
            )
    for role in ("images",) if unlabeled else ("images", "labels"):
        if role not in arrays:
            listing = ", ".join(file.path.name for file in files)
            raise InputError(f"{path} has no IDX file of {files[0].split} {role}, but only {listing}")
    x = arrays["images"]
    y = arrays.get("labels")
    if y is not None and (y.ndim != 1 or x.ndim < 2 or len(x) != len(y) or not len(y)):
        raise InputError(
            f"{sources['labels'].path} has shape {list(y.shape)}, which does not match the shape {list(x.shape)} of "
            "the images; one label per image is needed"
        )
    return Examples(path, x, y, kind="fixed")


DATASETS.add(
    DatasetEntry(
        "idx",
        read_idx_folder,
        uses=("task",),
        form="FOLDER of IDX files",
        recognize=lambda path: detect_format(path) == "idx",
        read=_open_idx,
    )
)
