"""The meaning of each level of folders above a dataset's files: splits, owners or classes."""

import collections
import re
from collections.abc import Collection, Mapping, Sequence

from ddjax.data.examples import SPLIT_WORDS, find_plain_split, find_split_word

Folder = tuple[str, ...]  # names of a folder and of its parents, from the top

_OWNER = re.compile(r"(client|site|device|node|worker|party|silo|hospital|cent(er|re)|domain)(\d+|[\W_]\w+)", re.I)
_PART = re.compile(r".*(fold|part|batch|chunk|shard|images|audio|data|set|split)[\W_]*\d+", re.I)
_CLASS_STEMS = {"", "c", "n", "class", "label", "category", "digit", "grade"}
_UNLABELLED = {"unsup", "unlabeled", "unlabelled"}  # as in the reviews of IMDb


def assign_splits(folders: Collection[Folder]) -> dict[Folder, str]:
    """Return the split of each folder; a folder that lies beside the splits, or holds unlabelled files, is left out.

    Folders such as `trainset` and `Test Data` are splits, too.
    """
    children: dict[Folder, set[str]] = collections.defaultdict(set)
    for folder in folders:
        for depth, name in enumerate(folder):
            children[folder[:depth]].add(name)
    marks = {parent: _mark_splits(parent, children) for parent in children}
    for parent, names in children.items():
        plain = {name: find_plain_split(name) for name in names}
        if _has_test_split(plain) and not _has_test_split(marks[parent]):
            marks[parent] = plain
    splits = {}
    for folder in folders:
        words = (marks[folder[:depth]].get(name) for depth, name in enumerate(folder))
        split = next((word for word in words if word is not None), "train")
        if split and _UNLABELLED.isdisjoint(folder):
            splits[folder] = split
    return splits


def _has_test_split(marks: Mapping[str, str]) -> bool:
    return {*marks.values()} - {""} > {"train"}


def _mark_splits(parent: Folder, children: Mapping[Folder, set[str]]) -> dict[str, str]:
    """Return subfolder → split, or → an empty text if it is skipped; `train` or `test_tube` may also be a class."""
    names = children[parent]
    nested = {name for name in names if _may_be_classes(children.get((*parent, name), ()))}
    by_pattern: dict[str, dict[str, str]] = collections.defaultdict(dict)
    for name in sorted(names):
        if word := find_split_word(name):
            by_pattern[name.lower().replace(word, "*")][name] = SPLIT_WORDS[word]
    marks: dict[str, str] = {}
    for pattern, splits in by_pattern.items():
        has_pair = len({*splits.values()}) > 1
        if "train" in splits.values() and (has_pair or (pattern == "*" and splits.keys() <= nested)):
            marks |= splits
    if marks:
        return dict.fromkeys(names, "") | marks
    shared_tests = by_pattern["*"]  # beside the folders of clients
    return shared_tests if shared_tests.keys() < nested else {}


def _may_be_classes(names: Collection[str]) -> bool:
    """Return whether subfolders may be classes or their owners, and not the splits of one class."""
    are_splits = len(names) > 1 and all(name.lower() in SPLIT_WORDS for name in names)
    return bool(names) and not are_splits


def list_names(folders: Collection[Folder], level: int) -> set[str]:
    """Return the names on a level, which is counted from 0."""
    return {folder[level] for folder in folders if len(folder) > level}


def list_varying_levels(files: Sequence[Folder]) -> list[int]:
    """List the levels that have several names, and that most files reach; `files` has the folder of each file."""
    depth = sorted(map(len, files))[(len(files) - 1) // 2]
    folders = {*files}
    return [level for level in range(max(depth, 1)) if len(list_names(folders, level)) > 1]


def find_class_level(files: Sequence[Folder]) -> int | None:
    """Return the highest level that holds no clients or domains; `None` if all files are in one folder."""
    levels = list_varying_levels(files)
    while len(levels) > 1 and _holds_owners({*files}, *levels[:2]):
        del levels[0]
    return levels[0] if levels else None


def are_owner_names(names: Collection[str]) -> bool:
    """Return whether all names are like `client_1` or `site-b`."""
    return all(map(_OWNER.fullmatch, names))


def are_part_names(names: Collection[str]) -> bool:
    """Return whether all names are like `fold1` or `images_part_2`."""
    return all(map(_PART.fullmatch, names))


def _holds_owners(folders: Collection[Folder], upper: int, lower: int) -> bool:
    """Return whether the `upper` level holds owners; their subfolders recur, unlike those of a class."""
    upper_names = list_names(folders, upper)
    lower_names = list_names(folders, lower)
    if are_owner_names(upper_names):
        return True
    if are_owner_names(lower_names) or (_are_numbered(lower_names) and not _are_numbered(upper_names)):
        return False
    pairs = {(folder[upper], folder[lower]) for folder in folders if len(folder) > lower}
    parents = collections.Counter(name for _, name in pairs)
    return 2 * sum(count for count in parents.values() if count > 1) >= len(pairs)


def _are_numbered(names: Collection[str]) -> bool:
    """Return whether names are like `batch_1` and `batch_2`, but not like `class_1` or `7`."""
    stems = {re.sub(r"[\W_\d]", "", name).lower() for name in names}
    return len(stems) == 1 and not stems <= _CLASS_STEMS


def find_matching_level(folders: Collection[Folder], classes: Collection[str]) -> int | None:
    """Return the deepest level that has the most of these classes; `None` if no level has any."""
    levels = reversed(range(max(map(len, folders))))
    matches = {level: len(list_names(folders, level).intersection(classes)) for level in levels}
    return max((level for level in matches if matches[level]), key=matches.__getitem__, default=None)
