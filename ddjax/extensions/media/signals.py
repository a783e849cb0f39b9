"""Signals `[time, channels]`, such as the recordings of sensors."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ddjax.data.limits import check_memory
from ddjax.errors import InputError


def check_channels(path: str | Path, names: Sequence[str], expected: Sequence[str]) -> None:
    """Raise `InputError` if two headers name different channels, or name them in another order."""
    if names and expected and [*names] != [*expected]:
        raise InputError(f"{path} has the columns {', '.join(names)}, but other signals have {', '.join(expected)}")


def fit_signals(signals: Sequence[np.ndarray], length: int) -> tuple[np.ndarray, tuple[str, ...]]:
    """Cut or pad signals to an array `[M, length, C]`; also return a note if any is cut.

    A signal is padded with its mean. Like silence in audio, this value does not distort the scale of the channels.
    """
    shape = len(signals), length, signals[0].shape[1]
    check_memory(f"an array of {len(signals):,} signals", 8 * int(np.prod(shape)), "use fewer or shorter recordings")
    array = np.empty(shape)
    for row, signal in zip(array, signals, strict=True):
        row[: len(signal)] = signal[:length]
        row[len(signal) :] = signal.mean(0)
    cut = sum(len(signal) > length for signal in signals)
    return array, (f"{cut:,} of {len(signals):,} signals are longer than {length:,} steps and are cut",) if cut else ()
