"""Decoding of audio files, in any format that libsndfile reads."""

import collections
import contextlib
import io
import re
from collections.abc import Iterator
from functools import partial
from typing import Any

import numpy as np

from ddjax.data.examples import object_array
from ddjax.data.limits import check_memory
from ddjax.data.preprocessing.parallel import map_files
from ddjax.errors import InputError

_UNKNOWN_SIZE = 2**31 - 2**16  # a program that writes a WAV file into a pipe announces at least this many bytes


def decode_audio(files: Any, path: str, sample_rate: int = 0) -> tuple[np.ndarray, int, tuple[str, ...]]:
    """Decode recordings into mono clips (the mean of the channels) with values from −1 to 1.

    Args:
      files: `M` paths or open files.
      path: source of the recordings, for use in error messages.
      sample_rate: rate in Hz to which all recordings are resampled; 0 for their most frequent rate.

    Returns:
      An object array of `M` clips, their sample rate, and notes for the user.

    Raises:
      InputError: a file is damaged or empty, or memory is too small.
    """
    headers = [*map_files(_read_header, files, "listing recordings")]
    rates = collections.Counter(rate for rate, _ in headers)
    sample_rate = sample_rate or rates.most_common(1)[0][0]
    samples = sum(seconds for _, seconds in headers) * sample_rate
    check_memory(path, int(8 * samples), "set a lower --sample_rate, or use fewer or shorter recordings")
    clips = object_array([*map_files(partial(_read_clip, sample_rate), files, "decoding recordings")])
    resampled = len(files) - rates[sample_rate]
    notes = (f"{resampled:,} of {len(files):,} recordings are resampled to {sample_rate:,} Hz",) if resampled else ()
    return clips, sample_rate, notes


@contextlib.contextmanager
def _open_recording(file: Any) -> Iterator[Any]:
    import soundfile  # loads a shared library

    try:
        with soundfile.SoundFile(io.BytesIO(file.getvalue()) if isinstance(file, io.BytesIO) else file) as recording:
            yield recording
    except (soundfile.SoundFileError, OSError) as error:
        reason = getattr(error, "error_string", error)
        raise InputError(f"{file} is neither a readable image nor readable audio: {reason}") from None


def _read_header(file: Any) -> tuple[int, float]:
    """Return the sample rate and the duration in seconds; libsndfile reports a truncation only in its log."""
    with _open_recording(file) as recording:
        sizes = re.search(r"^data : (\d+) \(should be (\d+)\)", recording.extra_info, re.MULTILINE)
        if sizes and int(sizes[2]) < 0.99 * int(sizes[1]) and int(sizes[1]) < _UNKNOWN_SIZE:
            raise InputError(f"{file} is truncated: it has {int(sizes[2]):,} of {int(sizes[1]):,} bytes of audio")
        if not 0 < recording.frames < 2**62:
            raise InputError(f"{file} is empty or truncated; remove or replace it")
        return recording.samplerate, recording.frames / recording.samplerate


def _read_clip(sample_rate: int, file: Any) -> np.ndarray:
    with _open_recording(file) as recording:
        clip = recording.read(dtype="float32", always_2d=True).mean(1)
    if recording.samplerate == sample_rate:
        return clip
    from scipy.signal import resample_poly  # slow to import

    return resample_poly(clip, sample_rate, recording.samplerate).astype(np.float32)
