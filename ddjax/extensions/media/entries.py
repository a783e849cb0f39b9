"""The registry entries through which images, audio and signals become the inputs of models."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from ddjax.backend.memo import compute_once
from ddjax.data.dataset import Dataset
from ddjax.data.examples import Examples
from ddjax.data.partitioning.clients import draw_test_rows
from ddjax.data.registry import MEDIA, MediumEntry, ReadOptions
from ddjax.errors import InputError
from ddjax.extensions.media.audio import audio_attributes, choose_length, equalize_lengths, log_mel_as_trained
from ddjax.extensions.media.images import decode_images
from ddjax.extensions.media.signals import check_channels, fit_signals
from ddjax.text import format_count

_Fitted = tuple[Examples, Examples | None, tuple[str, ...]]


def _fit_images(path: str, train: Examples, test: Examples | None, options: ReadOptions) -> _Fitted:
    if options.paths and not options.image_size:
        return train, test, ()
    files = (*train.x, *(test.x if test else ()))
    decode = partial(decode_images, files, path, "", options.image_sides, options.default_image_size)
    # The seeds of a sweep draw different test sets from the same images.
    x, notes = decode() if test else compute_once((decode.func, decode.args), decode)
    return *_divide_inputs(x, train, test), notes


def _encode_images(examples: Examples, inputs: Mapping[str, Any]) -> tuple[np.ndarray, Sequence[str]]:
    shape = tuple(inputs["shape"])
    if len(shape) < 2 or inputs.keys() & {"sample_rate", "signals"}:
        raise InputError(f"{examples.path} holds images, but the models learned from other inputs")
    mode = "RGB" if shape[2:] == (3,) else "L"
    aligns = "keeps_jpeg_padding" not in inputs
    x, notes = decode_images(examples.x, examples.path, mode, shape[:2], aligns=aligns, dtype=inputs["dtype"])
    return x[..., None] if shape[2:] == (1,) else x, notes


def _fit_audio(path: str, train: Examples, test: Examples | None, options: ReadOptions) -> _Fitted:
    length = _choose_recording_length(path, train, test, options)
    sample_rate = options.sample_rate or train.source["sample_rate"]
    x, x_test, notes = equalize_lengths(train.x, (test or train).x, length, sample_rate)
    return train._replace(x=x), test and test._replace(x=x_test), notes


def _convert_audio(dataset: Dataset, source: Mapping[str, Any]) -> Dataset:
    return dataset._replace(**audio_attributes(np.asarray(dataset.x_train), dataset.x_test, source["sample_rate"]))


def _encode_audio(examples: Examples, inputs: Mapping[str, Any]) -> tuple[np.ndarray, Sequence[str]]:
    check_sample_rate(examples, inputs)
    return log_mel_as_trained(examples.x, inputs), ()


def check_sample_rate(examples: Examples, inputs: Mapping[str, Any]) -> None:
    """Raise `InputError` if new audio has another sample rate than the training `inputs`."""
    trained = inputs["sample_rate"]
    if (rate := examples.source.get("sample_rate", trained)) != trained:
        raise InputError(f"{examples.path}: the sample rate is {rate} Hz, but {trained} Hz in training")


def _fit_signals(path: str, train: Examples, test: Examples | None, options: ReadOptions) -> _Fitted:
    if test:
        check_channels(test.path, test.source.get("channels", ()), train.source["channels"])
    length = _choose_recording_length(path, train, test, options)
    x, notes = fit_signals([*train.x, *(test.x if test else ())], length)
    form = f"each file is a signal with {format_count(x.shape[2], 'channel')}, cut or padded to {x.shape[1]:,} steps"
    return *_divide_inputs(x, train, test), (form, *notes)


def _encode_signals(examples: Examples, inputs: Mapping[str, Any]) -> tuple[np.ndarray, Sequence[str]]:
    check_channels(examples.path, examples.source.get("channels", ()), inputs.get("channels", ()))
    return fit_signals(examples.x, inputs["shape"][0])


def _divide_inputs(x: np.ndarray, train: Examples, test: Examples | None) -> tuple[Examples, Examples | None]:
    rows = len(train.x)
    return train._replace(x=x[:rows]), test and test._replace(x=x[rows:])


def _choose_recording_length(path: str, train: Examples, test: Examples | None, options: ReadOptions) -> int:
    """Return the length to which recordings are cut or padded; with differential privacy, test examples give it."""
    if not options.is_private or len({*map(len, train.x)}) == 1:
        return choose_length(train.x)
    if (test or train).owner is not None or not options.needs_test_set:
        raise InputError(
            f"{path}: the recordings differ in length, and differential privacy takes their common length from public "
            "examples; give a test set that has no owners, or cut all recordings to one length"
        )
    if test:
        return choose_length(test.x)
    _, test_rows, _, _ = draw_test_rows(len(train.x), path, options)
    return choose_length([train.x[row] for row in test_rows])


MEDIA.add(MediumEntry("image_files", _fit_images, encode=_encode_images))
MEDIA.add(MediumEntry("audio", _fit_audio, encode=_encode_audio, convert=_convert_audio))
MEDIA.add(MediumEntry("signals", _fit_signals, encode=_encode_signals))
