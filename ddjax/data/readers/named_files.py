"""Columns that name local files, as in Kaggle's `labels.csv` and Hugging Face's `metadata.csv`."""

import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from ddjax.data.limits import check_memory
from ddjax.data.preprocessing.parallel import map_files
from ddjax.data.readers.formats import find_medium, split_suffix
from ddjax.data.registry import ReadOptions
from ddjax.data.tabular.table import Table, is_string, match_ignoring_case, parse_column_names
from ddjax.errors import InputError
from ddjax.text_files import read_text

_SAMPLE = 20  # rows by which a column of names is recognized
_OMITTED_SUFFIXES = (".jpg", ".jpeg", ".png", ".tif", ".wav", ".flac", ".ogg", ".mp3")


def make_file_column(paths: Sequence[str], medium: str, encoding: str) -> Any:
    """Return an Arrow column with the content of text files, or with the paths of images or recordings."""
    import pyarrow as pa  # slow to import

    if medium != "texts":
        # The layout of Hugging Face's `Image` and `Audio`; a path need not be valid Unicode.
        fields = pa.nulls(len(paths), pa.binary()), pa.array([*map(os.fsencode, paths)], pa.binary())
        return pa.StructArray.from_arrays(fields, ["bytes", "path"])
    size = sum(os.path.getsize(path) for path in paths if os.path.exists(path))
    check_memory(f"a set of {len(paths):,} text files", 8 * size, "use fewer or shorter files")
    read = partial(read_text, kind=".txt", encoding=encoding)
    return pa.array([*map_files(read, paths, "reading texts", threads=1)], pa.large_string())


def open_named_files(table: Table, path: Path, options: ReadOptions) -> Table:
    """Replace the names of files in the table from the file `path` by these files, if they can be its input.

    Names are relative to the table, or to a folder beside it. They may lack their suffix if the table has only two
    columns, or if `options.input_key` selects their column.

    Raises:
      InputError: a file is missing.
    """
    roles = options.ignore_columns, options.target_column, options.owner_key
    reserved = {name for names in roles for name in parse_column_names(names, table.names)}
    chosen = match_ignoring_case(options.input_key, table.names)
    for name in table.names:
        if name in reserved or chosen not in ("", name) or not is_string(table.data[name].type):
            continue
        sample = [*map(_clean_name, table.data[name].drop_null()[:_SAMPLE].to_pylist())]
        if not sample or 2 * len({*sample}) <= len(sample):
            continue
        is_only_input = bool(chosen) or len({*table.names} - table.unnamed) <= 2
        has_suffixes = all(find_medium((text,)) for text in sample)
        if not (has_suffixes or is_only_input):
            continue
        place = _locate_files(path, sample, ("",) if has_suffixes else _OMITTED_SUFFIXES)
        if place or (has_suffixes and is_only_input):
            table = _open_column(table.without_empty_rows(), name, *(place or (path.parent, "")), options.encoding)
    return table


def _clean_name(text: str | None) -> str:
    return (text or "").strip().replace("\\", "/")


def _locate_files(table: Path, sample: Sequence[str], suffixes: Sequence[str]) -> tuple[Path, str] | None:
    """Return the folder and the suffix with which the most names exist; `None` if none does."""
    stem = split_suffix(table.name)[0].lower()
    split = "test" if "test" in stem else "train"
    beside = [Path(entry.path) for entry in os.scandir(table.parent) if entry.is_dir()]
    beside += [folder / folder.name for folder in beside if (folder / folder.name).is_dir()]  # as archives unpack
    counts = {
        (folder, suffix): sum(os.path.isfile(os.path.join(folder, name + suffix)) for name in sample)
        for folder in (table.parent, *sorted(beside))
        for suffix in suffixes
    }
    places = [place for place, count in counts.items() if count == max(counts.values()) > 0]
    if len(places) > 1 and places[0][0] != table.parent:
        places = [place for place in places if split in place[0].name.lower()] or places
        if len(places) > 1:
            first, second = (folder.relative_to(table.parent) / (sample[0] + suffix) for folder, suffix in places[:2])
            raise InputError(f"{table}: {sample[0]!r} may be {first} or {second}; write paths relative to the table")
    return places[0] if places else None


def _open_column(table: Table, name: str, folder: Path, suffix: str, encoding: str) -> Table:
    names = [*map(_clean_name, table.data[name].to_pylist())]
    paths = [os.path.join(folder, text + suffix) for text in names]
    if missing := [row for row, path in enumerate(paths) if not os.path.isfile(path)]:
        raise InputError(
            f"{table.path}: the file {names[missing[0]] + suffix!r} on {table.at(missing[0])} does not exist in "
            f"{str(folder)!r} (missing: {len(missing):,} of {len(paths):,}); paths must be local, and relative to the "
            "table"
        )
    column = make_file_column(paths, find_medium((names[0] + suffix,)), encoding)
    return table._replace(
        data=table.data.set_column(table.names.index(name), name, column),
        file_names={**table.file_names, name: names},
        notes=(*table.notes, f"column {name!r} names files, such as {paths[0]}"),
    )
