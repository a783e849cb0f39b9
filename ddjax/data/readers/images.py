"""Folders of images, with one folder per class."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import numpy as np

from ddjax.data.assembly import assemble_dataset
from ddjax.data.dataset import Dataset
from ddjax.data.examples import SPLIT_WORDS, Examples, Splits, object_array
from ddjax.data.labels import join_names
from ddjax.data.readers.files import DataFile, open_files
from ddjax.data.readers.formats import detect_format
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions
from ddjax.errors import InputError


def read_images(request: ReadOptions, path: str) -> Dataset:
    """Read a dataset that has one folder of images per class.

    The class folders are either directly in `path`, or in its subfolders `train` and `test` (or `val`).

    All images must have the same size. They are read as greyscale if all of them are greyscale, and as RGB otherwise.
    Transparent parts become white. Files in formats that Pillow does not support are skipped, and a note lists them. If
    there is neither a `test` nor a `val` folder, a fifth of the training images is drawn for testing.

    If `request.paths` is true, the inputs are the paths `[M]` of the images, and the images may differ in size.

    Raises:
      InputError: there are too few images, an image cannot be read, or the images differ in size.
    """
    request = request._replace(task="classification", unlabeled=False)  # a reference set is drawn from training images
    return assemble_dataset(_open_images(request, path), request)


def _open_images(options: ReadOptions, path: str) -> Splits:
    """Return the splits of a folder; with `options.unlabeled`, all images form one split."""
    return open_files(path, "images", partial(_list_split, Path(path).expanduser(), options), options.unlabeled)


def _list_split(root: Path, options: ReadOptions, path: str, files: Sequence[DataFile]) -> Examples:
    """Return the paths and the classes of the images in one split.

    The class of an image is the name of the first folder in its path, not counting a split folder such as `train`.
    """
    x = object_array([file.path for file in files])
    names = [file.name or file.path.name for file in files]
    if options.unlabeled:
        return Examples(path, x, kind="image files", files=names)
    folders = [name.split("/")[:-1] for name in names]
    depth = int(len({tuple(parts[:1]) for parts in folders}) == 1 and "".join(folders[0][:1]).lower() in SPLIT_WORDS)
    loose = [name for name, parts in zip(names, folders, strict=True) if len(parts) <= depth]
    if len(loose) == len(names):
        raise InputError(f"{path} has no folder with images; put the images of each class in a separate folder")
    rows = [row for row, parts in enumerate(folders) if len(parts) > depth]
    y = np.array([folders[row][depth] for row in rows])
    notes = [f"images outside the folders of classes are not read: {join_names(loose)}"] if loose else []
    parent = root.joinpath(*folders[0][:depth])
    if empty := sorted({entry.name for entry in parent.glob("[!.]*") if entry.is_dir()} - {*y.tolist(), "__MACOSX"}):
        notes.append(f"folders without images do not count as classes: {join_names(empty)}")
    return Examples(path, x[rows], y, kind="image files", files=[names[row] for row in rows], notes=tuple(notes))


DATASETS.add(
    DatasetEntry(
        "images",
        read_images,
        form="FOLDER with one folder of images per class",
        recognize=lambda path: detect_format(path) == "images",
        read=_open_images,
    )
)
