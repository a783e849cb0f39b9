"""Patterns that tell a user how a plain folder was read, or how it can be read."""

import collections
import os
import re
from collections.abc import Mapping, Sequence

from ddjax.backend.commands import quote
from ddjax.data.labels import join_names
from ddjax.data.patterns import compile_pattern
from ddjax.extensions.readers.files import Parts

_SEPARATOR = re.compile(r"([-_. ]+)")


def format_flag(folder: str, pattern: str) -> str:
    """Return the flag for a pattern that is relative to `folder`, ready to be copied into a shell."""
    return f"--dataset={quote(os.path.join(folder, pattern))}"


def write_pattern(files: Sequence[Parts], fields: Mapping[int, str], name: str = "") -> str:
    """Write a pattern for these files, given level of folders → field, and perhaps the pattern of a file's `name`."""
    folders = {parts[:-1] for parts in files}
    depth = min(map(len, folders))
    pieces = []
    for level in range(depth):
        first, *further = {folder[level] for folder in folders}
        if level in fields:
            pieces.append(f"{{{fields[level]}}}")
        else:
            pieces.append("*" if further else first)
    if max(map(len, folders)) > depth:
        pieces.append("**")
    suffixes = {os.path.splitext(parts[-1])[1] for parts in files}
    return "/".join([*pieces, (name or "*") + (suffixes.pop() if len(suffixes) == 1 else "")])


def write_dataset_pattern(splits: Mapping[str, Sequence[Parts]], fields: Mapping[int, str], name: str = "") -> str:
    """Write a pattern with the field `split`, if the splits have the same levels, and otherwise one for training."""
    folders = {split: {parts[:-1] for parts in files} for split, files in splits.items()}
    depths = {min(map(len, group)) for group in folders.values()}
    for level in range(min(depths)) if len(splits) > len(depths) == 1 else ():
        names = [name for group in folders.values() for name in {folder[level] for folder in group}]
        if level not in fields and len(names) == len({*names}) == len(splits):
            return write_pattern(
                [file for files in splits.values() for file in files], {**fields, level: "split"}, name
            )
    return write_pattern(splits["train"], fields, name)


def select_matches(pattern: str, files: Sequence[Parts]) -> list[Parts]:
    """Return those of the files that match a relative pattern."""
    match = compile_pattern(pattern).fullmatch
    return [parts for parts in files if match("/".join(parts))]


def describe_pattern(
    folder: str, splits: Mapping[str, Sequence[Parts]], fields: Mapping[int, str], skipped: Sequence[Parts]
) -> str:
    """Return the flag that reads these splits of a folder, and say if it differs from the folder's reading."""
    pattern = write_dataset_pattern(splits, fields)
    if select_matches(pattern, skipped):
        pattern = write_pattern(splits["train"], fields)
    text = format_flag(folder, pattern)
    if len(splits) > 1 and "{split}" not in pattern:
        text += " for training"
    if extra := select_matches(pattern, skipped):
        text += f", except for files such as {'/'.join(extra[0])}"
    return text


def suggest_labels_in_names(folder: str, splits: Mapping[str, Sequence[Parts]]) -> str:
    """Return advice with a pattern, if a word in the names of the files may be their label; otherwise an empty text."""
    names = [_SEPARATOR.split(os.path.splitext(parts[-1])[0]) for parts in splits["train"]]
    separators, count = collections.Counter(tuple(pieces[1::2]) for pieces in names).most_common(1)[0]
    if count < 0.99 * len(names):  # a field would cut off labels of several words
        return ""
    regular = [pieces[::2] for pieces in names if tuple(pieces[1::2]) == separators]
    for place, words in enumerate(zip(*regular, strict=True)):
        if 1 < len({*words}) <= len(words) / 3:
            pieces = ["{label}" if number == place else "*" for number in range(len(separators) + 1)]
            name = "".join(piece + separator for piece, separator in zip(pieces, (*separators, ""), strict=True))
            if len({os.path.splitext(parts[-1])[1] for files in splits.values() for parts in files}) > 1:
                name += ".*"
            labelled = {
                split: files for split, files in splits.items() if select_matches(write_pattern(files, {}, name), files)
            }
            flag = format_flag(folder, write_dataset_pattern(labelled | {"train": splits["train"]}, {}, name))
            return f"if the labels are {join_names(sorted({*words}), 3)}, use {flag}"
    return ""
