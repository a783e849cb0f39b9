"""Text files that hold one signal `[time, channels]` each, as a table with a row for each time step."""

import itertools
import os
import re
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from ddjax.backend.commands import quote
from ddjax.backend.text_files import first_lines, read_text
from ddjax.data.labels import join_names
from ddjax.data.limits import check_memory
from ddjax.data.preprocessing.parallel import map_files
from ddjax.data.registry import ReadOptions
from ddjax.data.texts import clean_text, no_text, quote_text, read_numbers
from ddjax.errors import InputError, unknown_name_error
from ddjax.extensions.media.signals import check_channels
from ddjax.extensions.readers.csv_files import split_cells
from ddjax.extensions.readers.csv_layouts import find_layout, list_first_rows
from ddjax.extensions.readers.plain_signals import holds_only_numbers, parse_plain_signal
from ddjax.extensions.tables.table import is_unnamed, name_by_position, parse_column_names
from ddjax.text import format_count

_PROBED_FILES = 5
_COMMENT = re.compile(r"^[ \t]*#(?!N/A|NV\b|[A-Z/0]+[!?]).*", re.MULTILINE)  # but no error of a spreadsheet
_WORD = re.compile(r"[^\W\d_]{2}")


class _Signal(NamedTuple):
    """The content of one file.

    Attributes:
      values: numbers `[T, C]`.
      channels: names of the channels; empty if the file has no header.
      ignored: the columns that the user has left out.
      gaps: number of missing values.
      notes: remarks on the layout of the file.
    """

    values: np.ndarray
    channels: list[str]
    ignored: Sequence[str] = ()
    gaps: int = 0
    notes: Sequence[str] = ()


def are_signals(files: Sequence[str | Path], options: ReadOptions) -> bool:
    """Return whether most of a few evenly spaced files are tables of mostly numbers.

    A malformed file counts too, so that it is refused, and not read as something else.
    """
    probed = files[:: len(files) // _PROBED_FILES + 1]
    matches = [holds_only_numbers(file) for file in probed]
    if not options.input_key:
        matches = [match or _has_channels(Path(file), options) for match, file in zip(matches, probed, strict=True)]
    return 2 * sum(matches) > len(probed)


def _has_channels(file: Path, options: ReadOptions) -> bool:
    """Return whether a file has more columns of numbers than of words; a constant, such as a place, does not count."""
    text = _clean_lines(first_lines(file), options.comment)
    separator, _ = find_layout(text, _find_separator(text))
    rows = list_first_rows(text, separator)
    width = len(rows[len(rows) // 2]) if rows else 0
    table = [[*map(clean_text, row)] for row in rows if len(row) == width]
    if len(table) < max(3, len(rows) / 2):
        return False
    head, *body = table
    ignored = parse_column_names(options.ignore_columns, head)
    numeric = 0
    verbal = 0
    for position, (name, *cells) in enumerate(zip(head, *body, strict=True), 1):
        if name in ignored or str(position) in ignored:
            continue
        if read_numbers(cells).mostly:
            numeric += 1
        elif len({*cells[len(cells) // 3 :]}) > 1 and any(map(_WORD.search, cells[-2:])):
            verbal += 1
    return numeric > verbal


def read_signals(
    files: Sequence[Path], path: str, options: ReadOptions
) -> tuple[list[np.ndarray], list[str], tuple[str, ...]]:
    """Read a signal `[T, C]` from each file of the dataset `path`; a file with a single row has one channel.

    Returns:
      The signals, the names of the channels if a file has a header, and notes for the user.

    Raises:
      InputError: a channel has other content than finite numbers, the files have different channels, or memory is too
        small.
    """
    size = sum(os.path.getsize(file) for file in files if os.path.exists(file))
    check_memory(path, 4 * size, "use fewer or shorter recordings")
    signals = [*map_files(partial(_read_signal, options), files, "reading signals", threads=1)]
    width = signals[0].values.shape[1]
    names = next((signal.channels for signal in signals if signal.channels), [])
    for file, signal in zip(files, signals, strict=True):
        if signal.values.shape[1] != width:
            raise InputError(f"{file} has {signal.values.shape[1]} numbers in a row, but {files[0]} has {width}")
        check_channels(file, signal.channels, names)
    if not (options.new or options.unlabeled):
        ignored = {name for signal in signals for name in signal.ignored}
        for name in parse_column_names(options.ignore_channels, ignored):
            if name not in ignored:
                raise unknown_name_error("column to ignore", name, names or map(str, range(1, width + 1)))
    return [signal.values for signal in signals], names, tuple(_summarize_notes(files, signals))


def _summarize_notes(files: Sequence[Path], signals: Sequence[_Signal]) -> Iterator[str]:
    if signals[0].channels:
        yield f"the channels are {join_names(signals[0].channels, 12)}"
    first_notes: dict[str, str] = {}
    for file, signal in zip(files, signals, strict=True):
        for note in signal.notes:
            kind = re.split(r"[\d(]", note)[0]
            first_notes.setdefault(kind, f"in files such as {file}, {note}")
    yield from first_notes.values()
    if incomplete := [file for file, signal in zip(files, signals, strict=True) if signal.gaps]:
        count = format_count(sum(signal.gaps for signal in signals), "missing value")
        yield f"interpolated {count} in {format_count(len(incomplete), 'signal')} (the first is {incomplete[0]})"


def _read_signal(options: ReadOptions, file: Path) -> _Signal:
    text = read_text(str(file), ".txt", options.encoding)
    text = _clean_lines(text, options.comment)
    signal = _parse_plain(file, text, options.ignore_channels) or _parse_table(file, text, options.ignore_channels)
    first, later = np.split(signal.values, [1])
    is_numbered = first.size > 1 and (first == np.arange(first.size)).all()
    if is_numbered and not signal.channels and (later % 1).any(0).all():  # the header that pandas gives to an array
        return signal._replace(values=later, notes=[*signal.notes, "the first row numbers the columns"])
    return signal


def _parse_plain(file: Path, text: str, ignore_columns: str) -> _Signal | None:
    """Parse a file that has only numbers below its header, several times as quickly as a table; otherwise `None`."""
    if "\n#" in text or re.search(r'"[-+]?\d+,\d', text):  # errors of a spreadsheet, or commas in quoted numbers
        return None
    try:
        values, header = parse_plain_signal(file, text)
    except InputError:
        return None
    width = values.shape[1]
    if len(header) not in (0, width):
        if re.search("[,;]", text):
            return None
        signal = _parse_plain(file, text.lstrip().partition("\n")[2], ignore_columns)  # names may contain spaces
        return signal and signal._replace(notes=["the first line does not name the columns, and is not read"])
    places, ignored, notes = _select_columns(file, header or name_by_position(width), ignore_columns)
    return _Signal(values[:, places], [header[place] for place in places if header], ignored, 0, notes)


def _parse_table(file: Path, text: str, ignore_columns: str) -> _Signal:
    data, numbers, has_header, layout_notes = split_cells(str(file), text.encode(), "", "", _find_separator(text))
    head = data.column_names
    rows = [*zip(*(column.fill_null("").to_pylist() for column in data.columns), strict=True)]
    lines = numbers.tolist()
    if has_header and all(map(str.isdecimal, head)):  # 0, 1, … may as well be the first time step
        rows.insert(0, tuple(head))
        lines.insert(0, 1)
        head = name_by_position(len(head))
        has_header = False
        layout_notes = ()
    places, ignored, notes = _select_columns(file, head, ignore_columns)
    notes += layout_notes
    if not all(map(any, rows)):
        notes.append("rows without any value are left out")
    names = [head[place] for place in places]
    lines = [*itertools.compress(lines, map(any, rows))]
    rows = [tuple(row[place] for place in places) for row in rows if any(row)]
    if has_header and rows and _is_row_of_units(rows[0]):
        notes.append(f"line {lines[0]} has no numbers, and is not read")
        del rows[0], lines[0]
    if not rows:
        raise InputError(f"{file} has no numbers; remove or replace it")
    values = _parse_values(file, names, rows, lines)
    if len(values) == 1 and not has_header:
        values = values.T
    gaps = _interpolate_gaps(file, names, values)
    return _Signal(values, names if has_header else [], ignored, gaps, notes)


def _select_columns(file: Path, head: Sequence[str], ignore_columns: str) -> tuple[list[int], list[str], list[str]]:
    """Return the positions of the channels, the names of the columns that the user ignores, and notes."""
    ignored = [name for name in parse_column_names(ignore_columns, head) if name in head]
    places = [place for place, name in enumerate(head) if name not in ignored and not is_unnamed(name)]
    if not places:
        raise InputError(f"{file} has no column that can be a channel (ignored: {join_names(ignored)})")
    note = "a column without a name, like the row numbers that pandas writes, is left out"
    return places, ignored, [note] if any(map(is_unnamed, head)) else []


def _clean_lines(text: str, comment: str) -> str:
    """Replace comments by empty lines, and remove the signs that would hide the separator of a table of numbers."""
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    if comment:
        text = re.sub(rf"(?m)^[ \t]*{re.escape(comment)}.*", "", text)
    if "#" in text:
        text = _COMMENT.sub("", text)
    last = _find_last_line(text)
    if last.endswith(";") and not re.search(r";[ \t]*\S", text):
        return text.replace(";", "")  # as WISDM ends its rows
    if re.fullmatch(r"[-+−]?\d+,\d+( +[-+−]?\d+,\d+)+", last):  # decimal commas
        return text.replace(",", ".")
    return text


def _find_last_line(text: str) -> str:
    return text.rstrip().rpartition("\n")[2].strip()


def _find_separator(text: str) -> str:
    """Return a semicolon or a tab if the last row has one, because commas are then decimal; otherwise nothing."""
    last = _find_last_line(text)
    return next((sign for sign in ";\t" if sign in last), "")


def _is_row_of_units(row: Sequence[str]) -> bool:
    """Return whether a row has no number, but units or dashes."""
    texts = [*map(clean_text, row)]
    return bool(np.isnan(read_numbers(texts).values).all() and not no_text(texts).all())


def _parse_values(file: Path, names: Sequence[str], rows: Sequence[Sequence[str]], lines: Sequence[int]) -> np.ndarray:
    """Return the numbers `[T, C]` of these rows, with NaN for missing values."""
    texts = [cell.strip() if cell.isascii() else clean_text(cell) for row in rows for cell in row]
    numbers = read_numbers(texts)
    if numbers.strange.any() and all("," in text for text in itertools.compress(texts, ~numbers.missing)):
        numbers = read_numbers(texts, ",")  # a sensor does not measure only thousands
    values = numbers.values.reshape(len(rows), len(names))
    is_wrong = (numbers.strange | np.isinf(numbers.values)).reshape(values.shape)
    if len(rows) > 1 and (textual := [*itertools.compress(names, is_wrong.mean(0) > 0.5)]):
        sample = quote_text(rows[-1][names.index(textual[0])])
        raise InputError(
            f"{file} is read as one signal, but its column {textual[0]!r} holds {sample}, not plain numbers; use "
            f"--ignore_columns={quote('+'.join(textual))}; if each row is an example instead, name the folders "
            "of the classes label=CLASS, and give their parent folder with --target_column=label"
        )
    if is_wrong.any():
        place = int(is_wrong.argmax())
        line = lines[place // len(names)]
        raise InputError(f"{file}: line {line} has {quote_text(texts[place])}, but a signal must consist of numbers")
    return values


def _interpolate_gaps(file: Path, names: Sequence[str], values: np.ndarray) -> int:
    """Replace each NaN in `values` `[T, C]` by linear interpolation in time, and return their number."""
    missing = np.isnan(values)
    for place in np.flatnonzero(missing.any(0)).tolist():
        gaps = np.flatnonzero(missing[:, place])
        steps = np.flatnonzero(~missing[:, place])
        if not len(steps):
            name = names[place]
            raise InputError(
                f"{file} has no value in its column {name!r}; remove the file, or use --ignore_columns={quote(name)}"
            )
        values[gaps, place] = np.interp(gaps, steps, values[steps, place])
    return int(missing.sum())
