"""How the names of the files in a bucket show which runs and checkpoints are complete.

A bucket replaces single files atomically, but not folders. Two kinds of folders, the *units*, must nevertheless appear
whole or not at all:

- A run of a sweep, `cells/NAME`, is complete once it has `summary.json`, which is uploaded last. No upload can
  therefore hide a finished run.
- A checkpoint, `checkpoints/NUMBER`, holds the file `.incomplete` while it is uploaded or deleted.
"""

import re
import uuid
from collections.abc import Collection, Iterable

MARKER = ".incomplete"
SUMMARY = "summary.json"
DAMAGED = "damaged"  # the subfolder to which damaged files are moved
_UNIT = re.compile(r"(cells/[^/]+|(?:unfinished/[^/]+/)?checkpoints/\d+)/")


def find_unit(name: str) -> str:
    """Return the unit to which a file belongs; empty if it belongs to none."""
    match = _UNIT.match(name)
    return match[1] if match else ""


def is_run(unit: str) -> bool:
    """Return whether a unit is a run of a sweep."""
    return unit.startswith("cells/")


def name_damaged(name: str) -> str:
    """Return a new path within a folder for one of its files or units that is damaged."""
    return f"{DAMAGED}/{name.replace('/', '-')}-{uuid.uuid4().hex[:6]}"


def is_hidden(name: str) -> bool:
    """Return whether a file is a lock, a marker or unfinished; this also holds for a name that leaves its folder."""
    return any(part[:1] in (".", "") or "\\" in part for part in name.split("/"))


def is_complete(unit: str, names: Collection[str]) -> bool:
    """Return whether a unit that has files among `names` is complete."""
    if f"{unit}/{MARKER}" in names:
        return False
    return not is_run(unit) or f"{unit}/{SUMMARY}" in names


def select_complete(names: Collection[str]) -> list[str]:
    """Return the files that may be read: those that are not hidden, damaged or part of an incomplete unit."""
    visible = [name for name in names if not is_hidden(name) and not name.startswith(f"{DAMAGED}/")]
    return [name for name in visible if not find_unit(name) or is_complete(find_unit(name), names)]


def group_by_unit(names: Iterable[str]) -> dict[str, list[str]]:
    """Return unit → its files; the files that belong to no unit are under the empty name."""
    groups: dict[str, list[str]] = {}
    for name in names:
        groups.setdefault(find_unit(name), []).append(name)
    return groups


def list_outdated_checkpoints(names: Collection[str]) -> list[str]:
    """Return the checkpoints of a run or a batch that precede the newest complete one, except the last complete one."""
    units = [unit for unit in group_by_unit(names) if unit.startswith("checkpoints/")]
    units.sort(key=lambda unit: int(unit.rpartition("/")[2]))
    newest = [unit for unit in units if is_complete(unit, names)][-2:]
    if not newest:
        return []
    return [unit for unit in units[: units.index(newest[-1])] if unit not in newest]
