"""Log-mel spectrograms of audio, computed in JAX."""

from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.data.dataset import Raw
from ddjax.data.limits import check_memory
from ddjax.errors import InputError
from ddjax.types import working_dtype

BANDS = 32
_WINDOW, _HOP = 0.032, 0.016  # seconds
_FLOOR = 1e-6  # added to each power; far below the power of a full-scale tone, and above the rounding noise of 16 bits
_CUT = 0.95  # share of the training clips that are not cut
_AT_A_TIME = 256  # audio clips per step, to save memory
_SAMPLES_AT_A_TIME = 2**24


def log_mel(clips: np.ndarray, sample_rate: int, training: np.ndarray | None = None) -> np.ndarray:
    """Compute log-mel spectrograms: the logarithm of the power in 32 bands that the ear perceives as equally wide.

    A Hann window of 32 ms is placed every 16 ms. The bands are triangles on the mel scale of O'Shaughnessy (1987), from
    0 to half the sample rate.

    Args:
      clips: audio clips `[M, S]`: floating-point numbers from −1 to 1, or integers. 8-bit and 16-bit integers are
        assumed to use the full range of their dtype. Wider integers are assumed to be 16-bit, 24-bit or 32-bit audio;
        the smallest of these bit depths that can hold the training clips is chosen.
      sample_rate: sample rate in Hz.
      training: training clips `[M, S]`; `None` if `clips` are the training clips.

    Returns:
      Spectrograms `[M, T, 32]` with `T` windows per clip, in the floating-point dtype used for training.

    Raises:
      InputError: the shape is not `[M, S]`, the sample rate is below 1,000 Hz, the audio clips are shorter than a
        window, or the training clips are silent.
    """
    if clips.ndim == 3 and clips.shape[-1] == 1:
        clips = clips[..., 0]
    if clips.ndim != 2:
        raise InputError(
            f"audio must be [examples, samples] with one channel, got {list(clips.shape)}; leave out the sample rate "
            "if the inputs are not audio"
        )
    size = round(_WINDOW * sample_rate)
    hop = round(_HOP * sample_rate)
    if sample_rate < 1000 or clips.shape[1] < size:
        raise InputError(
            f"audio clips of {clips.shape[1]} samples at {sample_rate} Hz are too short or sampled too slowly; at "
            f"least 1000 Hz and {_WINDOW:g} seconds are needed"
        )
    middle, scale = full_scale(clips if training is None else training)
    bands = _mel_filterbank(sample_rate, size)
    places = np.arange(0, clips.shape[1] - size + 1, hop)[:, None] + np.arange(size)
    window = np.hanning(size + 1)[:-1]

    @jax.jit
    def features(x: jax.Array) -> jax.Array:
        frames = ((x.astype(working_dtype()) - middle) / scale)[:, places] * window
        power = jnp.abs(jnp.fft.rfft(frames)) ** 2 / size
        return jnp.log(power @ bands + _FLOOR)

    step = min(_AT_A_TIME, _SAMPLES_AT_A_TIME // clips.shape[1] + 1)
    parts = [clips[start : start + step] for start in range(0, max(1, len(clips)), step)]
    spectrograms = np.concatenate([np.asarray(features(jnp.asarray(part))) for part in parts]).astype(working_dtype())
    if training is None and np.ptp(spectrograms) == 0:
        raise InputError("the audio is silent: all of its log-mel features are equal")
    return spectrograms


def audio_attributes(train: np.ndarray, test: np.ndarray, sample_rate: int) -> dict[str, Any]:
    """Convert training and test clips to log-mel spectrograms, and return them as keyword arguments for `Dataset`."""
    x_train = log_mel(train, sample_rate)
    x_test = log_mel(test, sample_rate, train)
    raw = Raw(train, test, sample_rate)
    return {"x_train": x_train, "x_test": x_test, "source": describe_audio(train, sample_rate), "raw": raw}


def describe_audio(clips: np.ndarray, sample_rate: int) -> dict[str, int]:
    """Return the sample rate, length and amplitude range of the training clips `[M, S]`.

    `log_mel_as_trained` needs these values to preprocess new clips in the same way.
    """
    return {"sample_rate": sample_rate, "samples": clips.shape[1], "full_scale": int(full_scale(clips)[1])}


def log_mel_as_trained(clips: np.ndarray, source: Mapping[str, Any]) -> np.ndarray:
    """Compute spectrograms of new audio clips `[M, S]`, cut or padded to the length of the training clips.

    Args:
      clips: new audio clips.
      source: what `describe_audio` returned for the training clips.
    """
    if clips.dtype == object or (clips.ndim == 2 and clips.shape[1] != source["samples"]):
        clips = pad_audio([*clips], source["samples"])
    wide = clips.dtype.kind in "iu" and clips.dtype.itemsize > 2
    return log_mel(clips, source["sample_rate"], np.array([[source["full_scale"]]]) if wide else clips)


def full_scale(clips: np.ndarray) -> tuple[float, float]:
    """Return the sample value that represents silence, and the largest possible amplitude around that value."""
    if clips.dtype.kind == "f":
        return 0.0, 1.0
    if clips.dtype.itemsize <= 2:
        scale = 2.0 ** (8 * clips.dtype.itemsize - 1)
        return (scale if clips.dtype.kind == "u" else 0.0), scale
    peak = max(-float(clips.min()), float(clips.max()))
    return 0.0, next((scale for scale in (2.0**15, 2.0**23) if peak <= scale), 2.0**31)


def _mel_filterbank(sample_rate: int, size: int) -> np.ndarray:
    """Compute the weight of each frequency in each band, `[size // 2 + 1, 32]`."""

    def mel(hertz: np.ndarray) -> np.ndarray:
        return 2595 * np.log10(1 + hertz / 700)

    frequencies = mel(np.fft.rfftfreq(size, 1 / sample_rate))
    edges = np.linspace(0, mel(np.array(sample_rate / 2)), BANDS + 2)
    lower = edges[:-2]
    middle = edges[1:-1]
    upper = edges[2:]
    at = frequencies[:, None]
    return np.maximum(0, np.minimum((at - lower) / (middle - lower), (upper - at) / (upper - middle)))


def pad_audio(clips: Sequence[np.ndarray], length: int) -> np.ndarray:
    """Cut audio clips to `length` samples, or pad them with zeros; return an array `[M, length]`."""
    size = len(clips) * length * clips[0].itemsize
    check_memory(f"an array of {len(clips):,} audio clips", size, "use fewer or shorter recordings")
    array = np.zeros((len(clips), length), clips[0].dtype)
    for row, clip in zip(array, clips, strict=True):
        row[: len(clip)] = clip[:length]
    return array


def choose_length(recordings: Sequence[np.ndarray]) -> int:
    """Return the 95th percentile of the lengths of recordings."""
    return int(np.quantile([*map(len, recordings)], _CUT, method="higher"))


def equalize_lengths(
    train: Sequence[np.ndarray], test: Sequence[np.ndarray], length: int, sample_rate: int
) -> tuple[np.ndarray, np.ndarray, tuple[str, ...]]:
    """Cut or pad all audio clips to `length` samples.

    Return the training clips, the test clips, and a message for the user if any training clips were cut.
    """
    notes: tuple[str, ...] = ()
    if long_clips := sum(len(clip) > length for clip in train):
        notes = (f"{long_clips:,} of {len(train):,} clips are longer than {length / sample_rate:.2f} s and are cut",)
    return pad_audio(train, length), pad_audio(test, length), notes
