"""The features of new examples, computed as `ddjax features` has computed those of the training examples."""

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from ddjax.data.encoder_records import FeatureExtractor, restore_origin
from ddjax.data.preprocessing.arrays import channels_first
from ddjax.data.preprocessing.transform import Encoded, Preprocessing, select_arrays
from ddjax.data.registry import EXTRACTORS, ReadOptions
from ddjax.data.texts import decode_utf8
from ddjax.errors import InputError
from ddjax.extensions.media.audio import pad_audio
from ddjax.extensions.media.entries import check_sample_rate
from ddjax.extensions.pretrained.features import compute_features, measure_raw_bytes
from ddjax.extensions.pretrained.hub import Pretrained
from ddjax.extensions.pretrained.module_features import module_features
from ddjax.models import MODELS
from ddjax.models.origins import Origin, is_pretrained, pin_origins
from ddjax.registry import Entry


class _Extraction(NamedTuple):
    fitted: Preprocessing
    extractor: FeatureExtractor

    def encode(self, examples: Any, options: ReadOptions) -> Encoded:
        """Compute the features of raw texts, images, audio or rows of numbers."""
        from ddjax.backend.bars import Bar

        fitted, extractor = self
        raw = fitted.raw
        kind = extractor.kind
        encoders = extractor.split()
        takes_any_size = "resized" not in raw.inputs and all(encoder.origin for encoder in encoders)
        if kind in ("token ids", "rows of numbers") or (kind == "images" and not takes_any_size):
            x, notes, used, _ = raw.encode(examples, options)
        else:  # a pretrained model takes images of any size
            arrays, used = select_arrays(examples, raw, options)
            x, notes = arrays.x, ()
            texts = x.dtype.kind in "UST" and x.ndim == 1
            audio = arrays.kind == "audio" or (x.ndim == 2 and x.dtype.kind in "iuf")
            images = arrays.kind == "image_files" or (x.ndim in (3, 4) and x.dtype.kind in "iuf")
            if not {"texts": texts, "sounds": audio, "images": images}[kind]:
                raise InputError(
                    f"{arrays.path}: the models take {kind.replace('sounds', 'audio')}, or their features [examples, "
                    f"{fitted.inputs['shape'][0]}], but got {list(x.shape)} ({x.dtype})"
                )
            if kind == "sounds":
                check_sample_rate(arrays, raw.inputs)
                x = pad_audio([*x], raw.inputs["samples"])
            if texts:
                x = decode_utf8(x, arrays.path).tolist()
            elif channels_first(x.shape):
                x = np.moveaxis(x, 1, -1)
        with Bar(total=len(encoders) * len(x), desc="features", unit=" examples", delay=5, leave=False) as bar:
            parts = [
                compute_features(load_extractor(encoder), kind, encoder.scale, x, bar.update) for encoder in encoders
            ]
        return Encoded(np.hstack(parts), notes, used)

    def measure_raw(self, examples: Any, options: ReadOptions) -> float:
        """Return the mean size in bytes of the raw examples from which `encode` gets features; 0 if it is unknown."""
        fitted, extractor = self
        if not extractor.raw_bytes:
            return 0
        if fitted.are_features(examples):
            return examples.source.get("feature_extractor", {}).get("raw_bytes", 0)
        if extractor.kind in ("token ids", "rows of numbers"):
            return extractor.raw_bytes
        return measure_raw_bytes(extractor.kind, select_arrays(examples, fitted.raw, options)[0].x)


def load_extractor(extractor: FeatureExtractor) -> Callable[[Sequence[Any]], np.ndarray]:
    """Return a function that computes the features `[B, D]` of `B` raw examples.

    Raises:
      InputError: the model cannot be loaded, or has changed.
    """
    inputs = extractor.raw["inputs"]
    if not is_pretrained(extractor.model):
        if extractor.model not in MODELS:
            files = " ".join(f"--include={name.partition(':')[0]}" for name in extractor.include.split(","))
            raise InputError(
                f"the features come from model {extractor.model!r} of a Python file, which runs only if you name it: "
                f"{files}"
            )
        return module_features(extractor.model, extractor.kind, tuple(inputs["shape"]), extractor.raw["outputs"])
    pretrained = _load_pinned(extractor.model, extractor.kind, restore_origin(extractor.origin))
    return lambda batch: pretrained.features(batch, inputs.get("sample_rate", 0))


@lru_cache(maxsize=1)
def _load_pinned(name: str, kind: str, origin: Origin) -> Pretrained:
    with pin_origins({name: origin}):
        return Pretrained(name, kind)


EXTRACTORS.add(Entry("pretrained", lambda fitted: _Extraction(fitted, fitted.extractor)))
