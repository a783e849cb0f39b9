"""Signals `[time, channels]`, such as the recordings of sensors, from text files with a row for each time step."""

import os
import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import numpy as np

from ddjax.data.limits import check_memory
from ddjax.data.preprocessing.parallel import map_files
from ddjax.errors import InputError
from ddjax.text_files import first_lines, read_text

_NUMBER = re.compile(r"[-+]?(\d+[.,]?\d*|\.\d+)(e[-+]?\d+)?", re.IGNORECASE)
_PROBED_FILES = 5
_PROBED_LINES = 10


def are_signals(files: Sequence[str | Path]) -> bool:
    """Return whether most of a few evenly spaced files begin with rows of numbers, which may follow a header."""
    probed = files[:: len(files) // _PROBED_FILES + 1]
    return 2 * sum(map(_holds_numbers, probed)) > len(probed)


def _holds_numbers(file: str | Path) -> bool:
    rows = [*_split_rows(first_lines(Path(file), 2**20).splitlines()[:_PROBED_LINES]).values()]
    cells = [cell for row in rows[1:] or rows for cell in row]
    return len(cells) > 2 and sum(bool(_NUMBER.fullmatch(cell.strip())) for cell in cells) > 0.9 * len(cells)


def _split_rows(lines: Sequence[str]) -> dict[int, list[str]]:
    """Return line number → cells, without empty lines and comments."""
    filled = {number: text for number, line in enumerate(lines, 1) if (text := line.strip()) and text[0] != "#"}
    last = next(reversed(filled.values()), "").rstrip(";")
    separator = next((sign for sign in ";\t," if sign in last), None)
    if separator == "," and re.search(r"\d +[-+]?\d", last):  # these are decimal commas
        separator = None
    decimal = "." if separator == "," else ","
    return {n: text.rstrip(",;").replace('"', "").replace(decimal, ".").split(separator) for n, text in filled.items()}


def read_signals(files: Sequence[Path], path: str, encoding: str) -> tuple[list[np.ndarray], list[str]]:
    """Read a signal `[T, C]` from each file of the dataset `path`; a file with a single row has one channel.

    Also return the names of the channels, if a file has a header.

    Raises:
      InputError: a file has other content than finite numbers, the files have different channels, or memory is too
        small.
    """
    size = sum(os.path.getsize(file) for file in files if os.path.exists(file))
    check_memory(path, 4 * size, "use fewer or shorter recordings")
    results = [*map_files(partial(_read_signal, encoding), files, "reading signals", threads=1)]
    first = results[0][0]
    names = next((header for _, header in results if header), [])
    for file, (signal, header) in zip(files, results, strict=True):
        if signal.shape[1] != first.shape[1]:
            raise InputError(f"{file} has {signal.shape[1]} numbers in a row, but {files[0]} has {first.shape[1]}")
        check_channels(file, header, names)
    return [signal for signal, _ in results], names


def check_channels(path: str | Path, names: Sequence[str], expected: Sequence[str]) -> None:
    """Raise `InputError` if two headers name different channels, or name them in another order."""
    if names and expected and [*names] != [*expected]:
        raise InputError(f"{path} has the columns {', '.join(names)}, but other signals have {', '.join(expected)}")


def _read_signal(encoding: str, file: Path) -> tuple[np.ndarray, list[str]]:
    """Return the numbers in a file, and the names in its header, if it has one."""
    rows = _split_rows(read_text(str(file), ".txt", encoding).splitlines())
    header = [cell.strip() for cell in next(iter(rows.values()), ())]
    if any(map(_NUMBER.fullmatch, header)):
        header = []
    elif rows:
        del rows[min(rows)]
    try:
        signal = np.array([*rows.values()], float)
    except ValueError:
        raise _explain_malformed(file, rows) from None
    if not (rows and np.isfinite(signal).all()):
        raise _explain_malformed(file, rows)
    return signal.T if len(signal) == 1 and not header else signal, header


def _explain_malformed(file: Path, rows: dict[int, list[str]]) -> InputError:
    width = len(next(iter(rows.values()), ()))
    for line, cells in rows.items():
        if strange := [cell for cell in cells if not _NUMBER.fullmatch(cell.strip())]:
            return InputError(f"{file}: line {line} has {strange[0][:30]!r}, but a signal must consist of numbers")
        if len(cells) != width:
            return InputError(f"{file}: line {line} has {len(cells)} numbers, but the first row has {width}")
    return InputError(f"{file} has no finite numbers; remove or replace it")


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
