"""Extraction of features from raw texts, images and audio with a pretrained model."""

import io
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, NamedTuple

import numpy as np

from ddjax.data.dataset import Dataset
from ddjax.data.encoder_records import restore_origin
from ddjax.data.preprocessing.audio import full_scale
from ddjax.data.preprocessing.images import decode_images
from ddjax.data.preprocessing.scaling import white_level
from ddjax.data.rows import iterate_blocks
from ddjax.errors import InputError
from ddjax.models import MODELS
from ddjax.models.features import module_features
from ddjax.models.hub import Pretrained, is_pretrained
from ddjax.models.hub_files import Origin, pin_origins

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
    raw, scale = dataset.raw, 0.0
    train: Any = raw.train if raw else dataset.x_train
    if raw and raw.sample_rate:
        kind = "sounds"
        scale = full_scale(np.asarray(train))[1]
    elif raw:
        kind = "texts"
    elif "signals" in dataset.source:
        kind = "rows of numbers"
    elif train.dtype == object or train.ndim == 3 or (train.ndim == 4 and train.shape[3] in (1, 3)):
        kind = "images"
        scale = 0 if train.dtype == object else white_level(train)
    else:
        kind = "token ids" if dataset.tokens else "rows of numbers"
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


class FeatureExtractor(NamedTuple):
    """Record of how `ddjax features` computed a dataset's features, used to compute those of new examples.

    Attributes:
      model: name of a pretrained model, or of a PyTorch model in a Python file that was passed with `--include`.
      kind: type of the raw examples, such as `texts` or `images` (see `RawExamples`).
      scale: value of a white pixel, or the largest amplitude that the audio format can store.
      raw: metadata of the raw examples, with the keys `inputs`, `columns` and `outputs`.
      options: values of `ReadOptions` with which the raw examples were read.
      origin: fields of the `Origin` of a pretrained model; empty for a model from `--include`.
      include: names and digests of the Python files that were passed with `--include`.
      further: name and origin of each further model, whose features follow those of `model`.
      widths: number of features of each model.
      raw_bytes: mean size of a raw example; 0 if it is unknown.
    """

    model: str
    kind: str
    scale: float
    raw: Mapping[str, Any]
    options: Mapping[str, Any]
    origin: Sequence[Any] = ()
    include: str = ""
    further: Sequence[Sequence[Any]] = ()
    widths: Sequence[int] = ()
    raw_bytes: float = 0

    def split(self) -> list[FeatureExtractor]:
        """Return an extractor for each of the models."""
        models = (self.model, self.origin), *self.further
        return [self._replace(model=model, origin=origin, further=()) for model, origin in models]

    def load_model(self) -> Callable[[Sequence[Any]], np.ndarray]:
        """Return a function that computes the features `[B, D]` of `B` raw examples.

        Raises:
          InputError: the model cannot be loaded, or has changed.
        """
        inputs = self.raw["inputs"]
        if not is_pretrained(self.model):
            if self.model not in MODELS:
                files = " ".join(f"--include={name.partition(':')[0]}" for name in self.include.split(","))
                raise InputError(
                    f"the features come from model {self.model!r} of a Python file, which runs only if you name it: "
                    f"{files}"
                )
            return module_features(self.model, self.kind, tuple(inputs["shape"]), self.raw["outputs"])
        pretrained = _load_pinned(self.model, self.kind, restore_origin(self.origin))
        return lambda batch: pretrained.features(batch, inputs.get("sample_rate", 0))


def list_encoders(inputs: Mapping[str, Any]) -> dict[str, int]:
    """Return short name → number of features, if the inputs with this description stem from several models."""
    record = inputs.get("feature_extractor", {})
    if not record.get("further"):
        return {}
    models = [record["model"], *(model for model, _ in record["further"])]
    names = [os.path.basename(os.path.normpath(model)) for model in models]
    if sum(record["widths"]) != inputs["shape"][-1]:
        raise InputError("the columns do not match the array feature_extractor; compute the features again")
    return dict(zip(names if len({*names}) == len(names) else models, record["widths"], strict=True))


def measure_raw_bytes(kind: str, x: Any) -> float:
    """Return the mean size of raw examples: of texts in UTF-8, of files as stored, and of audio without its padding."""

    def measure(example: Any) -> int:
        if kind == "texts":
            return len(example if isinstance(example, bytes) else example.encode(errors="replace"))
        if isinstance(example, np.ndarray):
            return (np.trim_zeros(example, "b") if kind == "sounds" else example).nbytes
        return example.getbuffer().nbytes if isinstance(example, io.BytesIO) else os.path.getsize(example)

    return float(np.mean([measure(example) for _, batch in iterate_batches(x, kind) for example in batch]))


@lru_cache(maxsize=1)
def _load_pinned(name: str, kind: str, origin: Origin) -> Pretrained:
    with pin_origins({name: origin}):
        return Pretrained(name, kind)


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
