"""Extraction of features from raw texts, images and audio with a pretrained model."""

import io
import os
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from ddjax.data.dataset import Dataset, find_medium
from ddjax.data.preprocessing.scaling import white_level
from ddjax.data.rows import iterate_blocks
from ddjax.extensions.media.audio import full_scale
from ddjax.extensions.media.images import decode_images

_BATCH = 32


class RawExamples(NamedTuple):
    """Examples of a dataset before preprocessing.

    Attributes:
      kind: `texts`, `images`, `sounds` (audio), `token ids` or `rows of numbers`.
      train: training examples as the dataset holds them.
      test: test examples as the dataset holds them.
      read: function that converts a batch of these examples to the input format of a pretrained model. The function
        returns strings, uint8 images `[height, width, channels]`, audio clips `[S]` with values from −1 to 1, or rows
        of numbers.
      sample_rate: sample rate of the audio, in Hz.
      scale: value of a white pixel, or the largest amplitude that the audio format can store; 0 if the examples are
        neither pixel arrays nor audio.
    """

    kind: str
    train: Any
    test: Any
    read: Callable[[Any], Sequence[Any]]
    sample_rate: int = 0
    scale: float = 0


def raw_examples(dataset: Dataset) -> RawExamples:
    """Return the examples of a dataset as they were before preprocessing.

    Raises:
      InputError: the dataset has images, but a pixel is negative or larger than 65,535.
    """
    raw = dataset.raw
    kind = find_medium(dataset)
    scale = 0.0
    train: Any = raw.train if raw else dataset.x_train
    if kind == "sounds":
        scale = full_scale(np.asarray(train))[1]
    elif kind == "images" and train.dtype != object:
        scale = white_level(train)
    test, rate = (raw.test, raw.sample_rate) if raw else (dataset.x_test, 0)
    return RawExamples(kind, train, test, partial(read_raw, kind, scale), rate, scale)


def read_raw(kind: str, scale: float, x: Any) -> list[Any]:
    """Convert a batch `x` of raw examples to the input format of a pretrained model.

    Images become uint8 arrays `[height, width, channels]`, and audio is scaled to values from −1 to 1. `kind` and
    `scale` are as in `RawExamples`.
    """
    if kind == "sounds":
        middle, stored_scale = full_scale(x)
        return [*((x - middle) / (scale if x.dtype.kind in "iu" and x.dtype.itemsize > 2 else stored_scale))]
    if kind != "images":
        return list(x)
    if x.dtype == object:
        return [decode_images([file], str(file), "RGB", dtype="uint8")[0][0] for file in x]
    images = x[..., None] if x.ndim == 3 else x
    if images.dtype == np.uint8:
        return [*images]
    return [*np.clip(np.round(images * (255 / (scale or white_level(images)))), 0, 255).astype(np.uint8)]


def measure_raw_bytes(kind: str, x: Any) -> float:
    """Return the mean size of raw examples: of texts in UTF-8, of files as stored, and of audio without its padding."""

    def measure(example: Any) -> int:
        if kind == "texts":
            return len(example if isinstance(example, bytes) else example.encode(errors="replace"))
        if isinstance(example, np.ndarray):
            return (np.trim_zeros(example, "b") if kind == "sounds" else example).nbytes
        return example.getbuffer().nbytes if isinstance(example, io.BytesIO) else os.path.getsize(example)

    return float(np.mean([measure(example) for _, batch in iterate_batches(x, kind) for example in batch]))


def compute_features(
    model: Callable[[Sequence[Any]], np.ndarray], kind: str, scale: float, x: Any, on_progress: Callable[[int], Any]
) -> np.ndarray:
    """Compute the features `[M, D]` of raw examples; `on_progress` is called with the size of each finished batch."""
    features = np.zeros((0, 0), np.float32)
    for rows, batch in iterate_batches(x, kind):
        values = model(read_raw(kind, scale, batch))
        if not len(features):
            features = np.empty((len(x), values.shape[1]), np.float32)
        features[rows] = values
        on_progress(len(rows))
    return features


def iterate_batches(x: Any, kind: str) -> Iterator[tuple[np.ndarray, Any]]:
    """Yield batches as `(row numbers, examples)`; texts of similar length are batched together."""
    if kind == "texts":
        order = np.argsort([-len(text) for text in x], kind="stable")
        for start in range(0, len(x), _BATCH):
            rows = order[start : start + _BATCH]
            yield rows, [x[row] for row in rows]
        return
    first = 0
    for block in iterate_blocks(x):
        for start in range(0, len(block), _BATCH):
            batch = block[start : start + _BATCH]
            yield first + start + np.arange(len(batch)), batch
        first += len(block)
