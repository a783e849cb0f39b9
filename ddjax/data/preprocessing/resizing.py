"""Resizing of images that are already arrays, and conversion between grey and colour."""

import math
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
from PIL import Image

from ddjax.data.dataset import Dataset
from ddjax.data.limits import check_memory
from ddjax.data.preprocessing.parallel import map_files
from ddjax.data.rows import iterate_blocks
from ddjax.errors import InputError

SMALLER_IMAGES = "set a smaller --image_size, or use fewer images"
_MOST_CHANNELS = 4  # a shorter axis is no side of an image


def is_image_shape(shape: Sequence[int]) -> bool:
    """Return whether one example may be a grey or a colour image with its channels last."""
    return len(shape) > 1 and tuple(shape[2:]) in ((), (1,), (3,)) and min(shape[:2]) > _MOST_CHANNELS


def resize_dataset(dataset: Dataset, size: int, source: str) -> Dataset:
    """Give all images `size` × `size` pixels; raise `InputError` if the dataset `source` has no such images."""
    shape = dataset.x_train.shape[1:]
    if len(shape) not in (2, 3) or dataset.source.keys() & {"sample_rate", "signals"}:
        raise InputError(f"--image_size is for images, but {source} has other inputs")
    dataset = dataset._replace(source={**dataset.source, "resized": True})
    if shape[:2] == (size, size):
        return dataset
    if len(shape) == 3 and shape[0] <= _MOST_CHANNELS < shape[2]:
        raise InputError(f"--image_size needs images with their channels last, but {source} has {list(shape)}")
    if dataset.y_train.ndim > 2 or dataset.y_train.dtype.names:
        raise InputError("--image_size cannot resize targets such as masks; resize the images and the targets yourself")
    x_train, x_test = (resize_images(x, (size, size, *shape[2:]), source) for x in (dataset.x_train, dataset.x_test))
    note = f"the images are resized from {shape[1]}×{shape[0]} to {size}×{size} pixels"
    return dataset._replace(x_train=x_train, x_test=x_test, notes=(*dataset.notes, note))


def resize_images(x: Any, shape: tuple[int, ...], source: str) -> np.ndarray:
    """Give images `[M, H, W]` or `[M, H, W, C]` this shape; `C` can change only between 1 and 3."""
    if x.shape[1:3] == shape[:2] and math.prod(x.shape[1:]) == math.prod(shape):
        return np.reshape(np.asarray(x), (len(x), *shape))
    check_memory(source, len(x) * math.prod(shape) * x.dtype.itemsize, SMALLER_IMAGES)
    resize = partial(_resize_image, shape)
    images = (image for block in iterate_blocks(x) for image in map_files(resize, block, "resizing images", threads=1))
    return np.fromiter(images, np.dtype((x.dtype, shape)), len(x))


def _resize_image(shape: tuple[int, ...], pixels: np.ndarray) -> np.ndarray:

    def resize(plane: np.ndarray) -> np.ndarray:
        plane = plane if plane.dtype == np.uint8 else plane.astype(np.float32)
        return np.asarray(Image.fromarray(plane).resize((shape[1], shape[0]), Image.Resampling.BILINEAR))

    channels = math.prod(shape[2:])
    planes = np.stack([*map(resize, np.moveaxis(np.atleast_3d(pixels), -1, 0))], -1)
    if planes.shape[2] > channels:
        planes = planes @ np.array([[0.299], [0.587], [0.114]])  # the luma of ITU-R 601, as in Pillow
    if pixels.dtype.kind != "f":
        planes = planes.round()
    return np.broadcast_to(planes, (*shape[:2], channels)).reshape(shape)
