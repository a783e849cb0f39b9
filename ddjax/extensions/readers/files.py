"""Discovery of the files of a dataset, and of the split and the device to which each file belongs.

Files that do not belong to the dataset are reported to the user as skipped.
"""

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote

from ddjax.data.examples import SPLIT_WORDS, Splits, find_plain_split, find_split_word
from ddjax.data.labels import join_names
from ddjax.errors import InputError
from ddjax.extensions.readers.formats import (
    TABLE_SUFFIXES,
    find_medium,
    format_by_name,
    is_json_table,
    is_leaf,
    is_saved_dataset,
    split_suffix,
    walk,
)

Parts = tuple[str, ...]  # names of the folders below the root, and of the file

_SHARD = re.compile(r"(.*?)[-_.]?\d+-of-\d+.*")  # as the package `datasets` names them: train-00000-of-00002
_ANONYMOUS_SHARD = re.compile(r"part\W.*|[0-9a-f]{32}-\d+")  # as Spark, Dask and pandas name them
_SPLIT_AFFIX = re.compile(r"^(train|test)[-_. ]+|[-_. ]+(train|test)$", re.IGNORECASE)
_AMBIGUOUS = ("val", "dev", "eval")  # words for splits that may also name a device
_INDEXES = ("state.json", "dataset_info.json", "dataset_dict.json", "_SUCCESS")  # files that list other files


class DataFile(NamedTuple):
    """A file with examples.

    Attributes:
      path: path of the file.
      split: name of its split, such as `train`, `test` or `validation_matched`.
      device: name of the device that holds its examples; empty if the split is not divided among devices.
      name: path relative to the folder of the dataset; empty if the dataset consists of this file alone.
      constants: columns that have the same value in all rows of the file, as a mapping from column name to value. These
        columns come from parent folders named `column=value` (the Hive partitioning of Spark and pandas).
    """

    path: Path
    split: str = "train"
    device: str = ""
    name: str = ""
    constants: Mapping[str, str | None] = {}


def find_files(path: str, file_format: str, only: Sequence[Parts] = ()) -> tuple[list[DataFile], list[str]]:
    """Find the files of a dataset, and determine the split and the device to which each file belongs.

    A word such as `train` or `test` in the name of a folder or a file gives the split; without such a word, the split
    is `train`. Within a split, each file (or each folder of files) holds the examples of one device. Files that are
    named like shards, such as `train-00000-of-00002`, do not count as separate devices.

    Args:
      path: path of a file or a folder.
      file_format: format of the files, from `formats.detect_format`.
      only: the files of the folder that are considered; empty for all.

    Returns:
      The files of the dataset in sorted order, and the names of the skipped files (not counting hidden files).

    Raises:
      InputError: the folder mixes formats or datasets, or it is unclear what a file is for.
    """
    root = Path(path).expanduser()
    if not root.is_dir():
        return [DataFile(root)], []
    if (root / "_delta_log").is_dir():
        raise InputError(f"{path} is a Delta table, which also keeps deleted rows; export it as a Parquet file")
    everything = [*(only or walk(root))]
    members = _select_format(root, everything, file_format)
    if file_format == "idx":
        splits = {parts: "train" if "train" in parts[-1].lower() else "test" for parts in members}
    else:
        if file_format != "leaf" and not (_has_pair(members) or any(parts[-1] == "state.json" for parts in everything)):
            _check_one_format(path, everything, members)
        splits = _split_by_words(path, members)
    devices = {} if file_format == "idx" else _name_devices(splits, file_format)
    files = [
        DataFile(root.joinpath(*parts), split, devices.get(parts, ""), "/".join(parts), _read_constants(parts))
        for parts, split in splits.items()
    ]
    return files, ["/".join(parts) for parts in everything if parts not in splits and parts[-1] not in _INDEXES]


def open_files(
    path: str,
    file_format: str,
    read: Callable[[str, Sequence[DataFile]], Any],
    only: Sequence[Parts] = (),
) -> Splits:
    """Find the files of a dataset with `find_files`, and return its splits without reading them yet.

    When a split is needed, it is read by `read(name, files)`, where `name` identifies the split in errors.
    """
    files, skipped = find_files(path, file_format, only)
    readers = {}
    for split in dict.fromkeys(file.split for file in files):
        members = [file for file in files if file.split == split]
        name = path if split == "train" else f"{path} ({split})"
        readers[split] = partial(read, str(members[0].path) if members[0].name and not members[1:] else name, members)
    if not readers:
        raise InputError(f"{path} has no {file_format} file with examples")
    if any(find_medium((name,)) for name in skipped):  # only the table shows whether it names these files
        return Splits(path, {split: partial(_read_and_note, reader, skipped) for split, reader in readers.items()})
    return Splits(path, readers, skipped_notes(skipped))


def _read_and_note(read: Callable[[], Any], skipped: list[str]) -> Any:
    """Read a split, and add a note on the `skipped` files, apart from the kind of files that the split names."""
    examples = read()
    if getattr(examples, "file_names", None):
        skipped = [name for name in skipped if not find_medium((name,))]
    return examples._replace(notes=(*examples.notes, *skipped_notes(skipped)))


def skipped_notes(names: list[str]) -> tuple[str, ...]:
    """Return a note that names the files which are not read, if there are any."""
    return (f"files that are not read ({len(names):,}): {join_names(names)}",) if names else ()


def devices_notes(files: Sequence[DataFile]) -> tuple[str, ...]:
    """If the files hold the training data of several devices, return a note that tells the user so."""
    count = len({file.device for file in files})
    if count < 2 or SPLIT_WORDS.get(find_split_word(files[0].split)) != "train":
        return ()
    return (f"the files are those of {count} devices; only --partition=natural keeps the examples of each together",)


def _select_format(root: Path, everything: Sequence[Parts], file_format: str) -> list[Parts]:
    """Select from the paths `everything` the files that have the format `file_format`.

    In a folder saved by Hugging Face `datasets`, only the files that `state.json` lists are selected.
    """
    members = [parts for parts in everything if format_by_name(parts) == file_format.replace("leaf", "json")]
    if holds_examples := {"leaf": is_leaf, "json": is_json_table}.get(file_format):
        return [parts for parts in members if holds_examples(root.joinpath(*parts))]
    saved: list[Parts] = []
    for parts in everything if file_format == "arrow" else ():
        if parts[-1] == "state.json" and is_saved_dataset((state := root.joinpath(*parts)).parent):
            try:
                saved += [
                    (*parts[:-1], file["filename"]) for file in json.loads(state.read_text("utf-8"))["_data_files"]
                ]
            except ValueError, KeyError, TypeError, RecursionError:
                raise InputError(f"{state} does not name the files of the dataset; save it again") from None
    return saved or members


def _check_one_format(path: str, everything: Sequence[Parts], members: Sequence[Parts]) -> None:
    """Raise `InputError` if a folder with dataset files (`members`) also holds a table in another format.

    A copy of a dataset file is allowed, such as `a.csv` beside `a.parquet`.
    """
    stems = {(parts[:-1], split_suffix(parts[-1])[0]) for parts in members}
    folders = {folder for folder, _ in stems}
    for parts in everything:
        stem, suffix = split_suffix(parts[-1])
        if (
            suffix in TABLE_SUFFIXES
            and parts[:-1] in folders
            and (parts[:-1], stem) not in stems
            and format_by_name(parts)
        ):
            raise InputError(
                f"{path} holds tables of several formats, such as {members[0][-1]} and {parts[-1]}; save all in one "
                "format, or move one of them away"
            )


def _has_pair(files: Iterable[Parts]) -> bool:
    """Return whether replacing `train` by `test` in the path of one file gives the path of another file."""
    names = {"/".join(parts).lower() for parts in files}
    return any("train" in name and name.replace("train", "test") in names for name in names)


class _Mark(NamedTuple):
    """Word in the path of a file that indicates the file's split.

    Attributes:
      word: a key of `SPLIT_WORDS`; empty if the file has none.
      name: name of the folder or the file that contains the word, without suffix and shard number.
      prefix: folders in the file's path, up to and including the folder with the word (all folders if the word is in
        the file name). Folders named `column=value` are left out.
      names_split: whether `name` as a whole is the name of the split. This holds for folders and for shards such as
        `train-00000-of-00002`, but not for other files, whose names may also include a device name.
    """

    word: str = ""
    name: str = ""
    prefix: Parts = ()
    names_split: bool = False


def _find_mark(parts: Parts, members: set[str], split_keys: set[str]) -> _Mark:
    """Find the word, such as `train` or `test`, that indicates the split in the path `parts`.

    If the path has several such words, one that is a whole folder name or file name takes precedence.
    """
    folders = _plain_folders(parts)
    stem = split_suffix(parts[-1])[0]
    shard = _SHARD.fullmatch(stem)
    marks = [_Mark(name=value or "") for key, value in _read_constants(parts).items() if key in split_keys]
    marks += [_Mark("", folder, folders[: depth + 1], True) for depth, folder in enumerate(folders)]
    marks += [_Mark("", shard[1] if shard else stem, folders, bool(shard))]
    marks = [mark._replace(word=word) for mark in marks if (word := find_split_word(mark.name))]
    for word, opposite in (("train", "test"), ("test", "train")):  # as in traindata.csv and testdata.csv
        if word in stem.lower() and "/".join(parts).lower().replace(word, opposite) in members:
            marks.append(_Mark(word, stem, folders))
    return min(marks, key=lambda mark: (mark.name.lower() != mark.word, mark.word in _AMBIGUOUS), default=_Mark())


def _find_joined_mark(parts: Parts) -> _Mark:
    """Find a folder such as `trainset` in the path `parts`."""
    for depth, folder in enumerate(parts[:-1]):
        if split := find_plain_split(folder):
            return _Mark(split, split, parts[: depth + 1], True)
    return _Mark()


def _split_by_words(path: str, members: Sequence[Parts]) -> dict[Parts, str]:
    """Assign files to splits by words such as `train` in their paths; files that are to be skipped get no split."""
    constants = [pair for parts in members for pair in _read_constants(parts).items()]
    split_keys = {key for key, _ in constants} - {
        key for key, text in constants if str(text).lower() not in SPLIT_WORDS
    }
    names = {"/".join(parts).lower() for parts in members}
    marks = {parts: _find_mark(parts, names, split_keys) for parts in members}
    marks |= {parts: _find_joined_mark(parts) for parts, mark in marks.items() if not mark.word}
    training = [parts for parts, mark in marks.items() if SPLIT_WORDS.get(mark.word) == "train"]
    unmarked = [parts for parts, mark in marks.items() if not mark.word]
    if not training:
        several = len({_device_stem(parts) for parts in unmarked}) > 1
        for parts, mark in marks.items():
            if mark.word in _AMBIGUOUS and (several or mark.name.lower() != mark.word):
                marks[parts] = _Mark()
        return _name_splits(path, marks)
    folders = {parts[:-1] for parts in training}
    unclear = [parts for parts in unmarked if parts[:-1] in folders and not _SHARD.fullmatch(parts[-1])]
    if unclear and not _has_pair(members):
        raise InputError(
            f"{path} has {training[0][-1]} for training, but also {unclear[0][-1]}, whose name does not say what it "
            "is for; rename one, or move it away"
        )
    marks = {parts: mark for parts, mark in marks.items() if mark.word}
    # Beside train.csv and test.csv, train_labels.csv is no device, but train_2.csv is.
    endings = {parts: mark.name.lower().rpartition(mark.word)[2] for parts, mark in marks.items()}
    plain = [parts for parts, ending in endings.items() if not ending and not marks[parts].names_split]
    if _has_pair(plain):
        marks = {
            parts: mark
            for parts, mark in marks.items()
            if parts[:-1] not in folders or not re.search("[a-z]", endings[parts])
        }
    return _name_splits(path, marks)


def _name_splits(path: str, marks: Mapping[Parts, _Mark]) -> dict[Parts, str]:
    """Return the name of the split of each file.

    Raise `InputError` if one split occurs in several folders, unless the folder names differ only in their numbers, as
    `device_1` and `device_2` do.
    """
    splits = {}
    prefixes = dict[str, dict[str, str]]()
    for parts, mark in marks.items():
        name = re.sub(r"[\W_]*\d+", "", mark.name)
        split = name if mark.names_split and name.lower() != mark.word else SPLIT_WORDS.get(mark.word, "train")
        splits[parts] = split
        prefix = "/".join(mark.prefix)
        prefixes.setdefault(split, {}).setdefault(re.sub(r"\d+", "", prefix), str(Path(path, prefix)))
    for split, folders in prefixes.items():
        if len(folders) > 1:
            raise InputError(
                f"{path} has examples of the split {split!r} in several folders: {join_names([*folders.values()])}; "
                "name one of them or, if they belong to devices, call them device_1, device_2, …"
            )
    return splits


def _name_devices(splits: Mapping[Parts, str], file_format: str) -> dict[Parts, str]:
    """Return the name of the device to which each file belongs.

    A device is named after the file's folder, the file's stem, or both: whichever tells the files of a split apart.
    """
    devices = {}
    for split in set(splits.values()):
        stems = {parts: _device_stem(parts) for parts in splits if splits[parts] == split}
        shorter = {parts: _SPLIT_AFFIX.sub("", stem) for parts, stem in stems.items()}  # "St. Anne train" is "St. Anne"
        if all(re.search(r"[^\W\d_]", stem) for stem in shorter.values()) and len({*shorter.values()}) == len(stems):
            stems = shorter
        anonymous = "0000" in stems.values() or any(map(_ANONYMOUS_SHARD.fullmatch, stems.values()))
        if anonymous and file_format not in ("csv", "npz"):
            stems = dict.fromkeys(stems, "")
        pairs = {parts: (_plain_folders(parts), stem) for parts, stem in stems.items()}
        folders = {folder for folder, _ in pairs.values()}
        by_folder = len(folders) > 1
        by_stem = len(set(pairs.values())) > len(folders)
        for parts, (folder, stem) in pairs.items():
            words = []
            if by_folder:
                words += [name for name in folder if name.lower() not in SPLIT_WORDS]
            if by_stem:
                words.append(stem)
            devices[parts] = "/".join(filter(None, words)) or (stem or "." if by_folder or by_stem else "")
    return devices


def _device_stem(parts: Parts) -> str:
    stem = split_suffix(parts[-1])[0]
    return shard[1] if (shard := _SHARD.fullmatch(stem)) else stem


def _plain_folders(parts: Parts) -> Parts:
    return tuple(folder for folder in parts[:-1] if "=" not in folder)


def _read_constants(parts: Parts) -> dict[str, str | None]:
    pairs = (map(unquote, folder.split("=", 1)) for folder in parts[:-1] if "=" in folder)
    return {key: None if value == "__HIVE_DEFAULT_PARTITION__" else value for key, value in pairs}
