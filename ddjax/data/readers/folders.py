"""Folders of images, recordings or texts, which are listed into a table with one row for each file."""

import os
from collections.abc import Collection, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from ddjax.data.assembly import assemble_dataset
from ddjax.data.dataset import Dataset
from ddjax.data.examples import Splits
from ddjax.data.labels import NEXT_TOKEN, join_names
from ddjax.data.readers import folder_levels as levels
from ddjax.data.readers.files import Parts, skipped_notes
from ddjax.data.readers.folder_levels import Folder
from ddjax.data.readers.formats import MEDIA, choose_medium, detect_format, find_medium, is_table_name, walk
from ddjax.data.readers.named_files import make_file_column
from ddjax.data.readers.tables import open_label_tables, open_tables
from ddjax.data.reading_rules import OLDEST_RULES
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions
from ddjax.data.tabular.table import Part, Table, parse_position
from ddjax.errors import InputError

_TARGET = "class"


class _Listing(NamedTuple):
    """The content of a folder.

    Attributes:
      path: the folder, as the user named it.
      root: the folder to which the files are relative.
      medium: a key of `MEDIA`.
      files: the files of this medium.
      other_files: all other files that are not hidden.
    """

    path: str
    root: Path
    medium: str
    files: list[Parts]
    other_files: list[Parts]


def read_folder(options: ReadOptions, path: str) -> Dataset:
    """Read a folder with a subfolder for each class, or with a table that names its files and their labels.

    Folders for splits, clients or domains may lie above the classes. `options.target_column` selects another level for
    the classes, counted from 1, or from −1 for the deepest. If `options.paths` is true, the inputs of images are their
    paths `[M]`.

    Raises:
      InputError: the files have no classes, or a file cannot be read.
    """
    return assemble_dataset(open_folder(options, path), options)


def open_folder(options: ReadOptions, path: str) -> Splits:
    """Return the splits of a folder; for prediction, all files form one split."""
    listing = _list_folder(path)
    if options.task == NEXT_TOKEN:
        return open_tables(options, path)
    if options.new and options.unlabeled:
        return _open_unlabelled(options, listing, listing.files)
    tables = [parts for parts in listing.other_files if is_table_name(parts)]
    names_column = options.input_key or (options.target_column and parse_position(options.target_column) is None)
    splits, level = _divide_files(options, listing)
    if tables and (level is None or names_column) and not options.unlabeled:
        return open_label_tables(options, path, tables)
    if level is not None:
        return _open_classes(options, listing, splits, level, tables)
    if options.unlabeled:
        return _open_unlabelled(options, listing, splits["train"])
    raise InputError(
        f"{path} has no folders for classes; put the files of each class in a separate folder, or add a table, such "
        "as labels.csv, with the name and the label of each file"
    )


def _list_folder(path: str) -> _Listing:
    root = Path(path).expanduser()
    everything = [*walk(root)] if root.is_dir() else [(root.name,)]
    media = {parts: find_medium(parts) for parts in everything}
    if not (medium := choose_medium(media.values())):
        raise InputError(
            f"{path} has no recordings, texts or images that Pillow can read (.png, .jpg, …), but "
            f"{join_names(['/'.join(parts) for parts in everything], 3)}"
        )
    files = [parts for parts in everything if media[parts] == medium]
    other_files = [parts for parts in everything if media[parts] != medium]
    return _Listing(path, root if root.is_dir() else root.parent, medium, files, other_files)


def _divide_files(options: ReadOptions, listing: _Listing) -> tuple[dict[str, list[Parts]], int | None]:
    """Return the files of each split, and the level of the classes in the training split, if it has any."""
    folders = {parts[:-1] for parts in listing.files}
    level: int | None = None
    if not options.rules.finds_class_level:
        split_of, level = levels.assign_top_splits(folders)
    else:
        split_of = levels.assign_splits(folders)
    splits: dict[str, list[Parts]] = {}
    for parts in listing.files:
        if split := split_of.get(parts[:-1]):
            splits.setdefault(split, []).append(parts)
    if "train" not in splits:
        return {"train": listing.files}, None
    if level is None:
        level = _choose_level(options, listing.path, [parts[:-1] for parts in splits["train"]])
    return splits, level


def _choose_level(options: ReadOptions, path: str, files: Sequence[Folder]) -> int | None:
    if options.classes and (level := levels.find_matching_level({*files}, options.classes)) is not None:
        return level
    position = None if options.unlabeled else parse_position(options.target_column)
    varying = levels.list_varying_levels(files)
    if position is None or not varying:
        return levels.find_class_level(files)
    level = position - 1 if position > 0 else varying[-1] + 1 + position
    if level not in varying:
        raise _level_error(options, path, files)
    return level


def _level_error(options: ReadOptions, path: str, files: Sequence[Folder]) -> InputError:
    choices = " or ".join(_describe_level(files, level) for level in levels.list_varying_levels(files))
    return InputError(f"--target_column={options.target_column} is no level of folders in {path}; use {choices}")


def _describe_level(folders: Collection[Folder], level: int) -> str:
    return f"{level + 1} ({join_names(sorted(levels.list_names(folders, level)), 3)})"


def _open_unlabelled(options: ReadOptions, listing: _Listing, files: Sequence[Parts]) -> Splits:
    readers = {"train": partial(_make_table, options, listing, listing.path, files, None, ())}
    notes = skipped_notes(["/".join(parts) for parts in listing.other_files])
    return Splits(listing.path, readers, notes, options={"input_key": MEDIA[listing.medium], "ignore_columns": ""})


def _open_classes(
    options: ReadOptions, listing: _Listing, splits: dict[str, list[Parts]], level: int, tables: Sequence[Parts]
) -> Splits:
    """Return the splits of a folder whose training split has its classes on this level."""
    path = listing.path
    training = [parts[:-1] for parts in splits["train"] if len(parts) > level + 1]
    if not (options.new or options.unlabeled):
        _check_options(options, listing, training)
    classes = levels.list_names(training, level)
    varying = levels.list_varying_levels(training) if options.rules.finds_class_level else []
    owner_levels = _choose_owner_levels(options, training, varying, level)
    notes = [] if options.new else _describe_layout(listing, training, level, varying, owner_levels)
    readers = {}
    skipped = {*listing.files, *listing.other_files}
    for split, files in splits.items():
        own_level = level if split == "train" else _find_test_level([parts[:-1] for parts in files], classes)
        if own_level is None:
            notes.append(f"the files of the split {split!r} are in no folders of classes, so they are no test set")
            skipped -= {*files}
            continue
        labelled = [parts for parts in files if len(parts) > own_level + 1]
        skipped -= {*labelled}
        name = path if split == "train" else f"{path} ({split})"
        owners = owner_levels if split == "train" else ()
        readers[split] = partial(_make_table, options, listing, name, labelled, own_level, owners)
    if tables:
        notes.append(f"to take the labels from a table instead, set --dataset={os.path.join(path, *tables[0])}")
    chosen = {"input_key": MEDIA[listing.medium], "target_column": _TARGET, "owner_key": "", "ignore_columns": ""}
    # A reference set leaves out the files that a run on the same folder would draw for testing.
    task = "classification" if options.unlabeled else options.task or "classification"
    skipped_names = ["/".join(parts) for parts in sorted(skipped)]
    return Splits(
        path, readers, (*skipped_notes(skipped_names), *notes), options=chosen | {"task": task, "unlabeled": False}
    )


def _check_options(options: ReadOptions, listing: _Listing, training: Sequence[Folder]) -> None:
    """Refuse the options that have no effect on a folder of classes."""
    if options.target_column and parse_position(options.target_column) is None:
        raise _level_error(options, listing.path, training)
    own_option = {"texts": "encoding", "audio": "sample_rate"}.get(listing.medium)
    for name in _ENTRY.uses:
        if getattr(options, name) and name not in ("target_column", "task", own_option):
            raise InputError(f"--{name} is not used by {listing.path!r}, which is a folder of {listing.medium}")


def _choose_owner_levels(
    options: ReadOptions, training: Sequence[Folder], varying: Sequence[int], class_level: int
) -> list[int]:
    """Return the level that `natural:LEVEL` names, or else all levels above the classes."""
    if not options.owner_key or options.new or options.unlabeled:
        return [level for level in varying if level < class_level]
    if options.owner_key not in [str(level + 1) for level in varying]:
        choices = " or ".join(_describe_level(training, level) for level in varying)
        raise InputError(f"the owner {options.owner_key!r} is no level of folders; use {choices}")
    return [int(options.owner_key) - 1]


def _find_test_level(files: Sequence[Folder], classes: Collection[str]) -> int | None:
    """Return the level of the classes in a test split; classes that are spelled differently are refused later."""
    level = levels.find_matching_level({*files}, classes)
    if level is None:
        level = levels.find_class_level(files)
        if level is not None and any("test" in folder[level + 1 :] for folder in {*files}):  # these are clients
            return None
    return level


def _describe_layout(
    listing: _Listing, training: Sequence[Folder], level: int, varying: Sequence[int], owner_levels: Sequence[int]
) -> list[str]:
    notes = [f"the classes are the folders on level {_describe_level(training, level)}"]
    if len(varying) > 1:
        notes[0] += "; --target_column takes the number of another level"
    if owner_levels:
        owners = {_name_owner(folder, owner_levels) for folder in {*training}}
        notes.append(
            f"the files belong to {len(owners):,} owners ({join_names(sorted(owners), 3)}); --partition=natural "
            f"--devices={len(owners)} makes each a device"
        )
    parent = listing.root.joinpath(*training[0][:level])
    occupied = levels.list_names({parts[:-1] for parts in listing.files}, level)
    if empty := sorted({entry.name for entry in parent.glob("[!._]*") if entry.is_dir()} - occupied):
        notes.append(f"folders without {listing.medium} do not count as classes: {join_names(empty)}")
    return notes


def _name_owner(folder: Folder, owner_levels: Sequence[int]) -> str:
    return "/".join(folder[min(level, len(folder) - 1)] for level in owner_levels)


def _make_table(
    options: ReadOptions,
    listing: _Listing,
    path: str,
    files: Sequence[Parts],
    level: int | None,
    owner_levels: Sequence[int],
) -> Table:
    import pyarrow as pa  # slow to import

    names = ["/".join(parts) for parts in files]
    paths = [os.path.join(listing.root, name) for name in names]
    column = MEDIA[listing.medium]
    columns = {column: make_file_column(paths, listing.medium, options.encoding)}
    if level is not None:
        columns[_TARGET] = pa.array([parts[level].encode(errors="replace").decode() for parts in files])
    line = np.zeros(1, int)
    rows = zip(files, names, paths, strict=True)
    parts = [Part(file, line, device=_name_owner(parts[:-1], owner_levels), file=name) for parts, name, file in rows]
    return Table(path, pa.table(columns), tuple(parts), file_names={column: names})


def find_misread_classes(path: str) -> set[str]:
    """Return the clients, domains or splits that ddjax 0.5 took for the classes of a folder of images."""
    listing = _list_folder(path)
    names = []
    for options in (ReadOptions(rules=OLDEST_RULES), ReadOptions()):
        splits, level = _divide_files(options, listing)
        names.append(levels.list_names([parts[:-1] for parts in splits["train"]], level or 0))
    return names[0] if names[0].isdisjoint(names[1]) else set()


_ENTRY = DatasetEntry(
    "images",
    read_folder,
    uses=DATASETS["csv"].uses,
    form="FOLDER of images, recordings or texts",
    recognize=lambda path: detect_format(path) in MEDIA,
    read=open_folder,
)
DATASETS.add(_ENTRY)
