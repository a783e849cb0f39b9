"""Paths with wildcards and named fields, such as `scans/{split}/{label}/*.png`, as in Snakemake and Intake."""

import operator
import os
import re
from pathlib import Path
from typing import Any, NamedTuple

from ddjax.errors import InputError

_WILDCARD = re.compile(r"(\*+|\{[^\W\d]\w*\})")


class Matches(NamedTuple):
    """The files below the fixed beginning of a pattern, without hidden files.

    Attributes:
      root: the folder in which the pattern begins.
      fields: relative path → the values of the fields, for each file that matches, in sorted order.
      unmatched: relative paths of the remaining files.
    """

    root: Path
    fields: dict[str, re.Match[str]]
    unmatched: list[str]


def is_pattern(spec: Any) -> bool:
    """Return whether a value is a local path with a wildcard or a field; a path that exists is never a pattern."""
    if not isinstance(spec, str | Path) or "://" in str(spec):
        return False
    return bool(_WILDCARD.search(str(spec))) and not os.path.lexists(os.path.expanduser(spec))


def split_pattern(pattern: str | Path) -> tuple[Path, str]:
    """Return the folder in which a pattern begins, and the rest of the pattern."""
    parts = Path(os.path.expanduser(pattern)).parts
    depth = 0
    while depth < len(parts) - 1 and not is_pattern(Path(*parts[: depth + 1])):
        depth += 1
    return Path(*parts[:depth]), "/".join(parts[depth:])


def compile_pattern(pattern: str) -> re.Pattern[str]:
    """Translate a relative pattern into a regular expression; a repeated field must have the same value again."""
    seen = set()

    def translate(piece: str) -> str:
        if not _WILDCARD.fullmatch(piece):
            return re.escape(piece)
        if piece.startswith("*"):
            return "[^/]*"
        if piece in seen:
            return f"(?P={piece[1:-1]})"
        seen.add(piece)
        return f"(?P<{piece[1:-1]}>[^/]+?)"

    names = pattern.split("/")
    if names[-1] == "**":
        names.append("*")
    levels = ["(?:[^/]+/)*" if name == "**" else "".join(map(translate, _WILDCARD.split(name))) + "/" for name in names]
    return re.compile("".join(levels).removesuffix("/"))


def match_files(pattern: str | Path) -> Matches:
    """List the files that match a pattern; raise `InputError` if none does."""
    root, rest = split_pattern(pattern)
    if not root.is_dir():
        raise InputError(f"no file matches {str(pattern)!r}, because there is no folder {str(root)!r}")
    match = compile_pattern(rest).fullmatch
    names = list_names(root)
    fields = {result.string: result for result in map(match, names) if result}
    if not names:
        raise InputError(f"no file matches {str(pattern)!r}, because the folder {str(root)!r} has no files")
    if not fields and re.search(r"[{}\[?]", _WILDCARD.sub("", rest)):
        raise InputError(
            f"no file matches {rest!r} in {str(root)!r}; only *, ** and fields such as {{label}} are wildcards"
        )
    if not fields:
        similar = [name for name in names if name.lower().endswith(os.path.splitext(rest)[1].lower())] or names
        raise InputError(
            f"no file matches {str(pattern)!r}; one of the files is {str(root / similar[len(similar) // 2])!r}"
        )
    return Matches(root, fields, [name for name in names if name not in fields] if len(fields) < len(names) else [])


def list_names(root: Path, depth: int | None = None) -> list[str]:
    """List the paths, relative to `root`, of all files that are not hidden, in sorted order; links are followed.

    A folder that cannot be read counts as a file, with a slash at its end. `depth` limits the levels of subfolders.
    """
    names = []

    def add_folder(path: str, prefix: str, ancestors: tuple[str, ...]) -> None:
        with os.scandir(path) as listing:
            entries = sorted(listing, key=operator.attrgetter("name"))
        for entry in entries:
            name = entry.name
            if name[0] == "." or name == "__MACOSX":
                continue
            if not entry.is_dir():
                names.append(prefix + name)
            elif not os.access(entry.path, os.R_OK):
                names.append(f"{prefix}{name}/")
            elif depth is None or len(ancestors) <= depth:
                real = os.path.realpath(entry.path) if entry.is_symlink() else os.path.join(ancestors[-1], name)
                if real not in ancestors:
                    add_folder(entry.path, f"{prefix}{name}/", (*ancestors, real))

    add_folder(str(root), "", (os.path.realpath(root),))
    return names
