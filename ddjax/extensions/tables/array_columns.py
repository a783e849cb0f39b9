"""Conversion to arrays for tables whose input is a single column of images, audio or lists of numbers."""

import io
import os
from pathlib import Path
from typing import Any

import numpy as np

from ddjax.data.examples import Examples, object_array
from ddjax.data.limits import check_memory
from ddjax.data.preprocessing.arrays import compact_inputs
from ddjax.data.registry import ReadOptions
from ddjax.errors import InputError
from ddjax.extensions.media.audio_files import decode_audio
from ddjax.extensions.readers.formats import find_medium
from ddjax.extensions.readers.signal_files import read_signals
from ddjax.extensions.tables.roles import Roles
from ddjax.extensions.tables.table import Table, is_number, parse_column_names, storage_type


class _EmbeddedFile(io.BytesIO):
    """Content of a file stored in a table cell; `str` gives the cell's location, for error messages."""

    def __init__(self, content: bytes, table: Table, name: str, row: int):
        super().__init__(content)
        self._place = table, name, row

    def __str__(self) -> str:
        table, name, row = self._place
        return f"{table.path}: {table.at(row)} of {name!r}"


def to_examples(table: Table, roles: Roles, options: ReadOptions) -> Examples:
    """Return the input column and the target column of a table as arrays.

    Raises:
      InputError: a value is missing, lists differ in length, or audio cannot be read.
    """
    name, rate, kind = roles.input, options.sample_rate, "audio"
    notes: tuple[str, ...] = ()
    channels: list[str] = []
    if table.kind(name) == "files":
        x = _list_files(table, name)
        if name in table.file_names and find_medium((x[0].name,)) not in ("images", "audio"):
            options = options._replace(ignore_channels=options.ignore_channels or _list_foreign_columns(table, options))
            signals, channels, notes = read_signals([*x], table.path, options)
            x = object_array(signals)
            kind = "signals"
        elif _are_images(table, name, x):
            kind = "image_files"
        else:
            x, stored_rate, notes = decode_audio(x, table.path, rate)
            rate = rate or stored_rate
    elif rate:
        _check_present(table, name, table.data[name], 0)
        x = object_array([value.values.to_numpy(zero_copy_only=False) for value in table.data[name]])
    else:
        x = read_array(table, name, table.rows, compact=not options.new)
        kind = "arrays"
    y = None if options.unlabeled else read_array(table, roles.target, table.rows)
    source: Any = {"audio": {"sample_rate": rate}, "signals": {"signals": True, "channels": channels}}.get(kind, {})
    classes = table.classes.get(roles.target, ())
    return Examples(table.path, x, y, None, kind, table.by_row("file"), classes, source, notes)


def _list_foreign_columns(table: Table, options: ReadOptions) -> str:
    """Return the ignored columns that a table lacks, and that therefore belong to the files that it names."""
    names = parse_column_names(options.ignore_columns, table.names)
    return "+".join(name for name in names if name not in table.names)


def read_array(table: Table, name: str, rows: int, compact: bool = False) -> np.ndarray:
    """Return the first rows of a column as an array `[rows, …]`; values other than numbers become texts.

    Args:
      table: the table.
      name: name of the column.
      rows: number of rows.
      compact: whether to store the values in a smaller dtype where possible (see `compact_inputs`); use this only for
        inputs.

    Raises:
      InputError: a value is missing, or lists differ in length.
    """
    column = table.data[name][:rows]
    stored = storage_type(column.type)
    if table.kind(name) != "arrays" and not is_number(stored) and stored != "bool":
        texts = np.array(table.texts(name)[:rows])
        if (texts == "").any():
            raise _missing_value_error(table, name, int((texts == "").argmax()))
        return texts
    check_memory(table.path, column.nbytes)
    parts: list[np.ndarray] = []
    start = 0
    for chunk in filter(len, column.chunks):
        values = _to_array(table, name, chunk, start)
        if parts and values.shape[1:] != parts[0].shape[1:]:
            raise _unequal_lengths_error(table, name, parts[0].shape[1:], values.shape[1:], start)
        parts.append(compact_inputs(values) if compact else values)
        start += len(chunk)
    return np.concatenate(parts) if parts else np.zeros(0)


def _to_array(table: Table, name: str, chunk: Any, start: int) -> np.ndarray:
    """Convert one Arrow chunk of the column `name` to a NumPy array; `start` is the table row at which it begins."""
    import pyarrow as pa

    shape = tuple(chunk.type.shape) if isinstance(chunk.type, pa.FixedShapeTensorType) else ()
    values = getattr(chunk, "storage", chunk)
    lengths: list[int] = []
    while True:
        per_row = max(1, int(np.prod(lengths)))
        _check_present(table, name, values, start, per_row)
        if not hasattr(values.type, "value_type"):
            return values.to_numpy(zero_copy_only=False).reshape(len(chunk), *(shape or lengths))
        sizes = values.value_lengths().to_numpy(zero_copy_only=False)
        if len(sizes) and (unequal := np.flatnonzero(sizes != sizes[0])).size:
            row = start + int(unequal[0]) // per_row
            raise _unequal_lengths_error(table, name, [int(sizes[0])], [int(sizes[unequal[0]])], row)
        lengths.append(int(sizes[0]) if len(sizes) else 0)
        values = values.flatten()


def _check_present(table: Table, name: str, values: Any, start: int, per_row: int = 1) -> None:
    if values.null_count:
        raise _missing_value_error(table, name, start + int(np.argmax(np.asarray(values.is_null()))) // per_row)


def _missing_value_error(table: Table, name: str, row: int) -> InputError:
    return InputError(f"{table.path}: column {name!r} has no value in {table.at(row)}; fill it in, or remove the row")


def _unequal_lengths_error(table: Table, name: str, shape: Any, second: Any, row: int) -> InputError:
    sizes = [" × ".join(map(str, sizes)) for sizes in (shape, second)]
    return InputError(
        f"{table.path}: column {name!r} holds lists of different lengths, first {sizes[0]}, then {sizes[1]} in "
        f"{table.at(row)}; cut or pad them to the same length, or set --sample_rate for audio"
    )


def _list_files(table: Table, name: str) -> np.ndarray:
    """Return one file for each row of the column `name`: a stream if the table embeds the file, or else its path."""
    files: list[Any] = []
    for chunk in table.data[name].chunks:
        for value in getattr(chunk, "storage", chunk).to_pylist():
            content, path = (value.get("bytes"), value.get("path")) if isinstance(value, dict) else (value, "")
            if not content and not path:
                raise _missing_value_error(table, name, len(files))
            files.append(_EmbeddedFile(content, table, name, len(files)) if content else Path(os.fsdecode(path or "")))
    return object_array(files)


def _are_images(table: Table, name: str, files: np.ndarray) -> bool:
    from PIL import Image

    if isinstance(files[0], Path) and (medium := find_medium((files[0].name,))):
        return medium == "images"
    try:
        for file in files[:1]:
            with Image.open(file):
                pass
    except Image.UnidentifiedImageError:
        return False
    except (OSError, Image.DecompressionBombError) as error:
        raise InputError(f"{table.path}: the first file in the column {name!r} cannot be read: {error}") from None
    return True
