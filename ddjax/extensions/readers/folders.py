"""Folders of images, recordings or texts, which are listed into a table with one row for each file.

Tables already have targets, owners and splits, so no layout needs a reader of its own.
"""

import os
import re
from collections.abc import Collection, Sequence
from functools import partial

from ddjax.backend.text_files import first_lines
from ddjax.data.assembly import assemble_dataset
from ddjax.data.dataset import Dataset
from ddjax.data.examples import Splits, interpret_split
from ddjax.data.labels import NEXT_TOKEN, join_names
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions
from ddjax.errors import InputError
from ddjax.extensions.readers import folder_levels as levels
from ddjax.extensions.readers import folder_patterns as patterns
from ddjax.extensions.readers.files import Parts, skipped_notes
from ddjax.extensions.readers.folder_levels import Folder
from ddjax.extensions.readers.formats import MEDIA, detect_format, find_medium, is_table_name
from ddjax.extensions.readers.listings import (
    Listing,
    check_media_options,
    choose_file_input,
    describe_owners,
    list_folder,
    make_file_table,
)
from ddjax.extensions.readers.masks import find_masks
from ddjax.extensions.readers.tables import open_label_tables, open_tables
from ddjax.extensions.tables.settings import CSV_USES
from ddjax.extensions.tables.table import Table, parse_position

_TARGET = "class"
_MOST_LISTS = 20  # more text files than this belong to single examples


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
    listing = list_folder(options, path)
    if not listing.medium:
        raise InputError(
            f"{path} has no recordings, texts or images that Pillow can read (.png, .jpg, …), but "
            f"{join_names(['/'.join(parts) for parts in listing.other_files], 3)}"
        )
    if options.task == NEXT_TOKEN:
        return open_tables(options, path)
    if options.new and options.unlabeled:
        return _open_unlabelled(options, listing, listing.files)
    tables = [parts for parts in listing.other_files if is_table_name(parts)] or _find_lists(listing)
    if listing.medium == "signals" and not (tables or options.file_medium) and _are_client_tables(listing.files):
        return open_tables(options, path)
    names_column = options.input_key or (options.target_column and parse_position(options.target_column) is None)
    splits, level = _divide_files(options, listing)
    masks = find_masks(listing.root, listing.files) if listing.medium == "images" else []
    if tables and not options.unlabeled:
        if level is None or names_column:
            return open_label_tables(options, path, tables)
        if _prefers_table(options, listing, tables, splits["train"], level):
            return open_label_tables(options, path, tables)
    if masks:
        raise _masks_error(options, listing, masks)
    if level is not None:
        return _open_classes(options, listing, splits, level, tables)
    if options.unlabeled:
        return _open_unlabelled(options, listing, splits["train"])
    advice = patterns.suggest_labels_in_names(path, splits) or (
        "put the files of each class in a separate folder, or add a table, such as labels.csv, with the name and the "
        "label of each file"
    )
    raise InputError(f"{path} has no folders for classes; {advice}")


def _find_lists(listing: Listing) -> list[Parts]:
    """Find the text files, such as `train.txt`, that have the name of a file and a further value on each line."""

    def is_list(parts: Parts) -> bool:
        lines = first_lines(listing.root.joinpath(*parts)).strip().splitlines()
        words = re.split(r"[\s,;]+", lines[-1]) if lines else []
        return len(words) > 1 and any(find_medium((word,)) == listing.medium for word in words)

    texts = sorted((parts for parts in listing.other_files if find_medium(parts) == "texts"), key=len)
    return sorted(filter(is_list, texts[:_MOST_LISTS]))


def _are_client_tables(files: Sequence[Parts]) -> bool:
    """Return whether files of numbers hold the examples of a client or a split each, and not one example."""
    folders = {parts[:-1] for parts in files}
    names = {name for folder in folders for name in folder if not interpret_split(name)}
    stems = {os.path.splitext(parts[-1])[0] for parts in files}
    if all(map(interpret_split, stems)) or len(files) <= len(names):
        return True
    return levels.are_owner_names(names or stems)


def _prefers_table(
    options: ReadOptions, listing: Listing, tables: Sequence[Parts], training: Sequence[Parts], level: int
) -> bool:
    """Return whether a table has the labels of the files, although the folders on this level may be classes."""
    if options.target_column:
        return False
    folders = levels.list_names({parts[:-1] for parts in training}, level)
    are_parts = levels.are_part_names(folders) or levels.are_owner_names(folders)
    try:
        splits = open_label_tables(options, listing.path, tables)
        table = splits.readers[splits.training_split()]()
    except InputError:
        return are_parts  # then the user gets the error
    assert isinstance(table, Table)
    if are_parts or not table.file_names or "label" not in table.names or table.kind("label") != "values":
        return are_parts and bool(table.file_names)
    return 2 * table.rows >= len(training) and len({*table.texts("label")}) != len(folders)


def _masks_error(options: ReadOptions, listing: Listing, masks: Sequence[Parts]) -> InputError:
    """Make the refusal of a folder with masks, with a pattern that leaves them out if there is one."""
    images = sorted({*listing.files}.difference(masks))
    splits, level = _divide_files(options._replace(target_column=""), listing._replace(files=images))
    start = f"{listing.path} seems to hold segmentation masks, such as {'/'.join(masks[0])}"
    if level is None and not options.unlabeled:
        return InputError(f"{start}, but no classes; to predict masks, give arrays and your own --loss")
    if level is not None:  # a picture beside the folders of classes, such as an overview, is no example
        splits["train"] = [parts for parts in splits["train"] if len(parts) > level + 1]
    stems = [os.path.splitext(parts[-1])[0] for files in splits.values() for parts in files]
    beginning = os.path.commonprefix(stems)  # noqa: RUF071 (of letters, not of folders)
    ending = os.path.commonprefix([stem[::-1] for stem in stems])[::-1]  # noqa: RUF071
    for name in ("*", f"*{ending}", f"{beginning}*"):
        pattern = patterns.write_dataset_pattern(splits, {} if level is None else {level: "label"}, name)
        if not patterns.select_matches(pattern, masks):
            return InputError(f"{start}; to read only the images, use {patterns.format_flag(listing.path, pattern)}")
    return InputError(f"{start}; move them out of the folder")


def _divide_files(options: ReadOptions, listing: Listing) -> tuple[dict[str, list[Parts]], int | None]:
    """Return the files of each split, and the level of the classes in the training split, if it has any."""
    folders = {parts[:-1] for parts in listing.files}
    split_of = levels.assign_splits(folders)
    splits: dict[str, list[Parts]] = {}
    for parts in listing.files:
        if split := split_of.get(parts[:-1]):
            splits.setdefault(split, []).append(parts)
    if "train" not in splits:
        return {"train": listing.files}, None
    return splits, _choose_level(options, listing.path, [parts[:-1] for parts in splits["train"]])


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


def _open_unlabelled(options: ReadOptions, listing: Listing, files: Sequence[Parts]) -> Splits:
    readers = {"train": partial(_make_table, options, listing, listing.path, files, None, ())}
    notes = skipped_notes(["/".join(parts) for parts in listing.other_files])
    return Splits(listing.path, readers, notes, options=choose_file_input(options, listing))


def _open_classes(
    options: ReadOptions, listing: Listing, splits: dict[str, list[Parts]], level: int, tables: Sequence[Parts]
) -> Splits:
    """Return the splits of a folder whose training split has its classes on this level."""
    path = listing.path
    training = [parts[:-1] for parts in splits["train"] if len(parts) > level + 1]
    if not (options.new or options.unlabeled):
        _check_options(options, listing, training)
    classes = levels.list_names(training, level)
    varying = levels.list_varying_levels(training)
    owner_levels = _choose_owner_levels(options, training, varying, level)
    notes = [] if options.new else _describe_layout(listing, training, level, owner_levels)
    readers = {}
    examples = {}
    skipped = {*listing.files, *listing.other_files}
    for split, files in splits.items():
        own_level = level if split == "train" else _find_test_level([parts[:-1] for parts in files], classes)
        if own_level is None:
            notes.append(f"the files of the split {split!r} are in no folders of classes, so they are no test set")
            skipped -= {*files}
            continue
        labelled = [parts for parts in files if len(parts) > own_level + 1]
        skipped -= {*labelled}
        examples[split] = labelled
        name = path if split == "train" else f"{path} ({split})"
        owners = owner_levels if split == "train" else ()
        readers[split] = partial(_make_table, options, listing, name, labelled, own_level, owners)
    if not (options.new or options.unlabeled):
        notes[1:1] = _describe_readings(options, listing, examples, level, owner_levels)
    if tables:
        notes.append(f"to take the labels from a table instead, set --dataset={os.path.join(path, *tables[0])}")
    chosen = choose_file_input(options, listing) | {"target_column": _TARGET, "owner_key": ""}
    # A reference set leaves out the files that a run on the same folder would draw for testing.
    task = "classification" if options.unlabeled else options.task or "classification"
    skipped_names = ["/".join(parts) for parts in sorted(skipped)]
    return Splits(
        path, readers, (*skipped_notes(skipped_names), *notes), options=chosen | {"task": task, "unlabeled": False}
    )


def _check_options(options: ReadOptions, listing: Listing, training: Sequence[Folder]) -> None:
    """Refuse the options that have no effect on a folder of classes."""
    if options.target_column and parse_position(options.target_column) is None:
        raise _level_error(options, listing.path, training)
    check_media_options(options, listing)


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
    listing: Listing, training: Sequence[Folder], level: int, owner_levels: Sequence[int]
) -> list[str]:
    notes = [f"the classes are the folders on level {_describe_level(training, level)}"]
    if owner_levels:
        notes.append(describe_owners({_name_owner(folder, owner_levels) for folder in {*training}}))
    parent = listing.root.joinpath(*training[0][:level])
    occupied = levels.list_names({parts[:-1] for parts in listing.files}, level)
    if empty := sorted({entry.name for entry in parent.glob("[!._]*") if entry.is_dir()} - occupied):
        notes.append(f"folders without {listing.medium} do not count as classes: {join_names(empty)}")
    return notes


def _describe_readings(
    options: ReadOptions, listing: Listing, examples: dict[str, list[Parts]], level: int, owner_levels: Sequence[int]
) -> list[str]:
    """Return a note with the pattern that was assumed; raise `InputError` if the level of the classes is unclear."""
    skipped = sorted({*listing.files}.difference(*examples.values()))
    describe = partial(patterns.describe_pattern, listing.path, examples, skipped=skipped)
    assumed = describe(dict.fromkeys(owner_levels[:1], "owner") | {level: "label"})
    training = [parts[:-1] for parts in examples["train"]]
    has_owners = options.partition.startswith("natural") and owner_levels
    is_chosen = options.target_column or options.classes or has_owners
    for rival in () if is_chosen else levels.list_varying_levels(training):
        names = levels.list_names({*training}, rival)
        if rival != level and not (levels.are_owner_names(names) or levels.are_part_names(names)):
            choices = (f"--target_column={_describe_level(training, choice)}" for choice in sorted((level, rival)))
            raise InputError(
                f"{listing.path} has two levels of folders that may be the classes; set {' or '.join(choices)}"
            )
    classes = levels.list_names({*training}, level)
    are_doubtful = levels.are_part_names(classes) or levels.are_owner_names(classes)
    if (
        are_doubtful
        and not options.target_column
        and (advice := patterns.suggest_labels_in_names(listing.path, examples))
    ):
        raise InputError(
            f"the folders in {listing.path} may be no classes; {advice}, and otherwise "
            f"--target_column={_describe_level(training, level)}"
        )
    return [f"the folder is read as {assumed}"]


def _name_owner(folder: Folder, owner_levels: Sequence[int]) -> str:
    return "/".join(folder[min(level, len(folder) - 1)] for level in owner_levels)


def _make_table(
    options: ReadOptions,
    listing: Listing,
    path: str,
    files: Sequence[Parts],
    level: int | None,
    owner_levels: Sequence[int],
) -> Table:
    fields = {} if level is None else {_TARGET: [parts[level] for parts in files]}
    owners = [_name_owner(parts[:-1], owner_levels) for parts in files] if owner_levels else []
    return make_file_table(options, listing, path, files, fields, owners)


_ENTRY = DatasetEntry(
    "images",
    read_folder,
    uses=CSV_USES,
    form="FOLDER of images, recordings or texts",
    recognize=lambda path: detect_format(path) in MEDIA,
    read=open_folder,
)
DATASETS.add(_ENTRY)
