"""Sizes and checksums of the files of a checkpoint or of a finished run, by which damage is noticed."""

import contextlib
import hashlib
import json
import os
import uuid
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

CHECKSUMS = "checksums.json"
_TEXTS = (".csv", ".json", ".py")  # whose line ends git may convert


def write_checksums(folder: Path) -> None:
    """Record the size in bytes and the SHA-256 of each file below a folder."""
    paths = sorted(path for path in folder.rglob("*") if path.is_file() and path.name != CHECKSUMS)
    records = {path.relative_to(folder).as_posix(): _describe_file(path) for path in paths}
    temporary = folder / f".{uuid.uuid4().hex}"
    with temporary.open("w", encoding="utf-8") as file:
        json.dump(records, file, indent=1)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(folder / CHECKSUMS)


def format_checksums(contents: Mapping[str, str | bytes]) -> str:
    """Return the text that `write_checksums` would write for files with these names and contents."""
    records = {}
    for name, content in contents.items():
        data = content.encode() if isinstance(content, str) else content
        records[name] = {"size": len(data), "sha256": hashlib.sha256(data).hexdigest()}
    return json.dumps(records, indent=1)


def find_damage(
    folder: Path,
    names: Collection[str] | None = None,
    sizes: Mapping[str, int | None] | None = None,
    optional: tuple[str, ...] = (),
) -> str:
    """Say which file of a folder differs from its record; empty if none does, or if the folder has no checksums.

    A text may have other line ends than it was written with.

    Args:
      folder: the folder, or a copy of some of its files.
      names: the files whose contents are checked; by default, all.
      sizes: name → bytes, or `None` if unknown, for all files that the folder has; without them, only `names` count.
      optional: beginnings of the names of files that may be missing.
    """
    try:
        content = json.loads((folder / CHECKSUMS).read_text("utf-8"))
        records = {name: (int(record["size"]), record["sha256"]) for name, record in content.items()}
    except FileNotFoundError:
        return ""
    except ValueError, KeyError, TypeError, AttributeError:
        return f"{CHECKSUMS} cannot be read"
    names = records.keys() if names is None else names
    if sizes is None:
        records = {name: record for name, record in records.items() if name in names}
        sizes = list_sizes(folder)
    for name, (size, checksum) in records.items():
        try:
            if damage := _find_file_damage(folder / name, sizes[name], size, checksum if name in names else ""):
                return f"{name} {damage}"
        except KeyError, FileNotFoundError:
            if not name.startswith(optional):
                return f"{name} is missing"
    return ""


def _find_file_damage(path: Path, size: int | None, recorded_size: int, checksum: str) -> str:
    """Say how a file differs from its record; without a `checksum`, the file is not read."""
    if size not in (None, recorded_size):
        damage = f"has {size:,} bytes instead of {recorded_size:,}"
    elif checksum and _describe_file(path)["sha256"] != checksum:
        damage = "does not match its checksum"
    else:
        return ""
    if path.suffix not in _TEXTS or size == 0:
        return damage
    if not checksum:  # the size of a text proves nothing
        return ""
    unix = path.read_bytes().replace(b"\r\n", b"\n")
    variants = {hashlib.sha256(text).hexdigest() for text in (unix, unix.replace(b"\n", b"\r\n"))}
    return "" if checksum in variants else damage


def list_recorded_files(folder: Path) -> list[str]:
    """List the names of the files for which a folder has checksums."""
    try:
        return [*json.loads((folder / CHECKSUMS).read_text("utf-8"))]
    except OSError, ValueError, TypeError:
        return []


def add_checksum(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content for a JSON file with a checksum of its own, because the file is replaced from time to time."""
    return {**content, "checksum": _hash_json(content)}


def parse_checked_json(data: bytes) -> dict[str, Any]:
    """Parse a JSON object; raise `ValueError` if it is malformed, or differs from the result of `add_checksum`."""
    content = json.loads(data.decode())
    if not isinstance(content, dict):
        raise ValueError("the file holds no JSON object")
    checksum = content.pop("checksum", None)
    if checksum is not None and checksum != _hash_json(content):
        raise ValueError("the file does not match its checksum")
    return content


def _hash_json(content: Mapping[str, Any]) -> str:
    return hashlib.sha256(json.dumps(content).encode()).hexdigest()


def list_sizes(folder: Path) -> dict[str, int]:
    """Return name → bytes for the files below a folder, which another process may be removing."""
    sizes = {}
    for parent, _, names in os.walk(folder):
        prefix = parent.removeprefix(str(folder)).replace(os.sep, "/")  # pathlib would take longer than the disk
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                sizes[f"{prefix}/{name}".lstrip("/")] = os.path.getsize(os.path.join(parent, name))
    return sizes


def _describe_file(path: Path) -> dict[str, Any]:
    with path.open("rb") as file:
        checksum = hashlib.file_digest(file, "sha256").hexdigest()
        return {"size": file.tell(), "sha256": checksum}
