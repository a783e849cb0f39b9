"""Columns that name local files, as in Kaggle's `labels.csv` and Hugging Face's `metadata.csv`."""

import os
import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from ddjax.backend.text_files import read_text
from ddjax.data.examples import interpret_split
from ddjax.data.limits import check_memory
from ddjax.data.preprocessing.parallel import map_files
from ddjax.data.registry import ReadOptions
from ddjax.errors import InputError
from ddjax.extensions.readers.file_index import FileIndex
from ddjax.extensions.readers.folder_levels import assign_splits
from ddjax.extensions.readers.formats import find_medium, split_suffix
from ddjax.extensions.readers.signal_files import are_signals
from ddjax.extensions.tables.rearranging import find_split_column, list_reserved_columns, merge_one_hot_labels
from ddjax.extensions.tables.table import Table, is_string, match_ignoring_case

_SAMPLE = 20  # rows by which a column of names is recognized
_TABLE_FOLDER = re.compile(r"meta.*|annotations?|labels?|lists?|splits?|csvs?|tables?", re.IGNORECASE)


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


def open_named_files(table: Table, path: Path, options: ReadOptions, index: FileIndex | None = None) -> Table:
    """Replace the names of files in the table from the file `path` by these files, if they can be its input.

    Names are relative to the table, or are looked up in an index. They may lack their suffix if the table has only two
    columns, if `options.input_key` selects their column, or if the dataset is a folder of such files with this `index`.

    Raises:
      InputError: a file is missing, or a name is ambiguous.
    """
    reserved = list_reserved_columns(table, options)
    chosen = match_ignoring_case(options.input_key, table.names)
    is_only_input = bool(chosen) or len({*table.names} - table.unnamed) <= 2
    samples = {name: _draw_names(table, name) for name in table.names if name not in reserved and chosen in ("", name)}
    with_suffixes = [name for name, sample in samples.items() if sample and all(find_medium((x,)) for x in sample)]
    may_have_ids = is_only_input or index
    for name in with_suffixes or [name for name, sample in samples.items() if sample and may_have_ids]:
        filled = table.without_empty_rows()
        names = [*map(_clean_name, filled.data[name].to_pylist())]
        search = index or _index_surroundings(path, bool(with_suffixes))
        paths = _locate_files(filled, path, names, search, options)
        if with_suffixes:
            is_input = is_only_input or any(paths)
        else:  # a few numbers or words may be the names of files by chance
            is_input = sum(map(bool, paths)) > (0.5 if is_only_input else 0.9) * len(paths)
        if is_input:
            table = _open_column(filled, name, names, paths, options)
    return merge_one_hot_labels(table, options) if table.file_names and not options.unlabeled else table


def _draw_names(table: Table, name: str) -> list[str]:
    """Return the first values of a column; none if they repeat, or if they are no texts that may be paths."""
    if not is_string(table.data[name].type):
        return []
    sample = [*map(_clean_name, table.data[name].drop_null()[:_SAMPLE].to_pylist())]
    are_sentences = all(text.count(" ") > 5 and not find_medium((text,)) for text in sample)
    return [] if are_sentences or 2 * len({*sample}) <= len(sample) else sample


def _clean_name(text: str | None) -> str:
    return (text or "").strip().replace("\\", "/")


def _index_surroundings(table: Path, is_certain: bool) -> FileIndex:
    """Make the index for a table that the user has named alone; unless it surely names files, the search is shallow."""
    folder = table.parent
    if _TABLE_FOLDER.fullmatch(folder.absolute().name):
        folder = Path(os.path.normpath(folder / ".."))
    return FileIndex(folder, None if is_certain else 2)


def _locate_files(table: Table, path: Path, names: Sequence[str], index: FileIndex, options: ReadOptions) -> list[str]:
    """Return the path of each name, or an empty text if it has no file."""
    if not any(_find_file(path.parent, name) or index.find(name) for name in names[:_SAMPLE]):
        return [""] * len(names)
    paths = [_find_file(path.parent, name) for name in names]
    if all(paths):
        return paths
    if column := find_split_column(table, options):
        splits = [*map(interpret_split, table.texts(column))]
    else:
        stem = split_suffix(path.name)[0].lower()
        # A table with repeated names may cover several splits, and then says nothing about its files.
        default = "train" if len({*names}) == len(names) else "unknown"
        splits = [interpret_split(stem) or ("test" if "test" in stem else default)] * len(names)
    return [direct or indexed for direct, indexed in zip(paths, index.locate(path, names, splits), strict=True)]


def _find_file(folder: Path, name: str) -> str:
    path = os.path.join(folder, name)
    return path if find_medium((name,)) and os.path.isfile(path) else ""


def _open_column(table: Table, name: str, names: Sequence[str], paths: Sequence[str], options: ReadOptions) -> Table:
    if missing := [row for row, path in enumerate(paths) if not path]:
        suffix = "" if find_medium((names[missing[0]],)) else os.path.splitext(max(paths))[1]
        raise InputError(
            f"{table.path}: the file {names[missing[0]] + suffix!r} on {table.at(missing[0])} does not exist "
            f"(missing: {len(missing):,} of {len(paths):,}); remove these rows, or set --dataset to the folder that "
            "holds both the table and its files"
        )
    medium = find_medium((os.path.basename(paths[0]),))
    if medium == "texts" != options.file_medium and are_signals(paths, options._replace(input_key="")):
        medium = "signals"
    return table._replace(
        data=table.data.set_column(table.names.index(name), name, make_file_column(paths, medium, options.encoding)),
        file_names={**table.file_names, name: names},
        file_splits=_list_file_splits(paths),
        notes=(*table.notes, f"column {name!r} names files, such as {paths[0]}"),
    )


def _list_file_splits(paths: Sequence[str]) -> list[str]:
    """Return the split of each file, if the files lie in folders for training and for testing; otherwise nothing."""
    folders = [tuple(path.split(os.sep)[:-1]) for path in paths]
    common = len(os.path.commonprefix(folders))  # noqa: RUF071 (of tuples of names)
    split_of = assign_splits({folder[common:] for folder in folders})
    return [split_of.get(folder[common:], "train") for folder in folders] if len({*split_of.values()}) > 1 else []
