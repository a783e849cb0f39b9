"""Partitions read from a file that lists the indices of each device's training examples."""

import io
import json
import os
import re
import zipfile
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ddjax.backend.text_files import LARGEST, check_not_special_file, read_content, read_text
from ddjax.data.readers.plain_pickles import load_plain_pickle
from ddjax.errors import InputError, missing_file_error


def read_index_file(path: str, examples: int, devices: int) -> list[np.ndarray]:
    """Read the indices of each device's training examples; see `read_client_indices`."""
    return read_client_indices(path, examples, devices)[0]


def read_client_indices(
    path: str, examples: int, devices: int, with_tests: int = 0
) -> tuple[list[np.ndarray], list[np.ndarray]]:
    """Read the indices of each device's training and test examples; indices start at 0.

    A `.json`, `.pkl` or `.npy` file holds a list with the indices of each device, or a dict from devices to indices. A
    `.npz` file has one array per device, and any other file is read as text with one line per device. Named devices are
    sorted by the numbers in their names. Alternatively, the file may hold a single list with one integer per training
    example: the device of that example, or −1 for no device. In the files of FL-bench, each device has a dict with the
    keys `train` and `test`.

    Args:
      path: path of the file.
      examples: number `M` of examples to which the indices refer.
      devices: number of devices of the run. If the file holds only one list, this number determines whether the list
        gives the device of each example or the indices of a single device.
      with_tests: number of examples to which the indices refer if the file also lists test examples; 0 to use
        `examples`.

    Returns:
      Two lists. The first holds the training indices of each device. The second holds the test indices of each device,
        followed by the test indices of the clients that have no training examples. The second list is empty if the file
        lists no test example.

    Raises:
      InputError: the file cannot be read, leaves a device without examples, or has an index that is out of range.
    """
    content = _load_file(path)
    if isinstance(content, np.ndarray) and content.dtype == object:
        content = content.tolist()
    if isinstance(content, Mapping) and "data_indices" in content:
        content = content["data_indices"]
    if isinstance(content, Mapping):
        groups = {str(name): content[name] for name in sorted(content, key=_natural_sort_key)}
    elif isinstance(content, list | tuple) or np.ndim(content):
        groups = {str(n): group for n, group in enumerate(content)}
    else:
        raise InputError(f"{path} must hold a list of indices for each device, but holds a {type(content).__name__}")
    tests: dict[str, np.ndarray] = {}
    if groups and all(isinstance(group, Mapping) and "train" in group for group in groups.values()):
        tests = {name: _as_indices(path, name, group.get("test", [])) for name, group in groups.items()}
        evaluates = [name for name, group in groups.items() if len(tests[name]) or len(group.get("val", []))]
        groups = {
            name: group["train"] for name, group in groups.items() if len(group["train"]) or name not in evaluates
        }
        tests = {name: tests[name] for name in (*groups, *tests)} if any(map(len, tests.values())) else {}
        examples = with_tests if tests and with_tests else examples
    elif len(groups) == 1 and devices > 1 and np.shape(_as_indices(path, *next(iter(groups.items())))) == (examples,):
        groups = _group_by_device(path, next(iter(groups.values())), examples)
    elif groups and all(np.isscalar(group) for group in groups.values()):
        groups = _group_by_device(path, list(groups.values()), examples)
    parts = {name: _as_indices(path, name, group) for name, group in groups.items()}
    for name, part in (*parts.items(), *tests.items()):
        if not len(part) and part is parts.get(name):
            raise InputError(f"{path} gives device {name} no example; remove this device from the file")
        if len(outside := part[(part < 0) | (part >= examples)]):
            kind, rule = ("examples", "") if tests else ("training examples", "; test examples cannot be listed")
            raise InputError(
                f"{path} gives device {name} the index {outside[0]}, but the {examples:,} {kind} have the indices 0 to "
                f"{examples - 1}{rule}"
            )
    return [*parts.values()], [*tests.values()]


def _load_file(path: str) -> Any:
    """Load a partition file, and return its content as lists, dicts or arrays."""
    suffix = Path(path).suffix.lower()
    try:
        if suffix == ".json":
            return json.loads(read_text(path, "JSON file"))
        if suffix in (".pkl", ".pickle"):
            return load_plain_pickle(io.BytesIO(read_content(path, "pickle", LARGEST)), path)
        if suffix == ".npy":
            return _load_npy(read_content(path, ".npy", LARGEST), path)
        if suffix == ".npz":
            check_not_special_file(path)
            with zipfile.ZipFile(os.path.expanduser(path)) as archive:
                return {Path(name).stem: _load_npy(archive.read(name), path) for name in archive.namelist()}
        if suffix in (".pt", ".pth"):
            raise ValueError("open it with torch.load, and save the indices of each device as a list in a .json")
        return _load_text(path)
    except FileNotFoundError:
        raise missing_file_error(path) from None
    except InputError:
        raise
    except (OSError, ValueError, EOFError, RecursionError, MemoryError, zipfile.BadZipFile, zlib.error) as error:
        raise InputError(f"{path} is not a readable file of indices: {str(error)[:200]}") from None


def _load_text(path: str) -> list[Any]:
    # By default, `numpy.savetxt` writes integers as floating-point numbers, and its header after a `#`.
    lines = [line for line in read_text(path, "text file").splitlines() if not line.startswith("#")]
    try:
        rows = [[*map(float, line.replace(",", " ").split())] for line in "\n".join(lines).strip().splitlines()]
    except ValueError as error:
        raise ValueError(f"{error!s:.100}; a file of another format needs its suffix, such as .json or .pkl") from None
    return [row[0] for row in rows] if all(len(row) == 1 for row in rows) else rows


def _load_npy(content: bytes, path: str) -> np.ndarray:
    """Load an array; `numpy.save` stores a dict, or lists of different lengths, as a pickle after the header."""
    stream = io.BytesIO(content)
    npy = np.lib.format
    read_header = npy.read_array_header_1_0 if npy.read_magic(stream) == (1, 0) else npy.read_array_header_2_0
    return load_plain_pickle(stream, path) if read_header(stream)[2].hasobject else np.load(io.BytesIO(content))


def _natural_sort_key(name: Any) -> list[Any]:
    """Return a sort key that compares the numbers in a name by value, so that `client_2` precedes `client_10`."""
    return [int(piece) if n % 2 else piece for n, piece in enumerate(re.split(r"(\d+)", str(name)))]


def _as_indices(path: str, name: str, group: Any) -> np.ndarray:
    """Convert a device's indices to an integer array `[m]`; sets and whole floating-point numbers are accepted."""
    if isinstance(group, set | frozenset):
        group = sorted(group, key=_natural_sort_key)
    if isinstance(group, np.ndarray):
        group = group.tolist()
    if isinstance(group, list | tuple) and all(map(_is_integer, group)):
        return np.array(group, np.int64)
    content = f"a dict with the keys {list(group)[:3]}" if isinstance(group, Mapping) else "something else"
    raise InputError(f"{path} must hold a list of integers for each device, but its entry {name} is {content}")


def _is_integer(value: Any) -> bool:
    number = isinstance(value, int | float | np.integer | np.floating) and not isinstance(value, bool)
    return number and abs(value) < 2**62 and value == int(value)


def _group_by_device(path: str, holders: Any, examples: int) -> dict[str, Any]:
    """Invert `holders`, which gives the device of each example, into the indices of each device's examples."""
    if len(holders) != examples or not all(map(_is_integer, holders)):
        raise InputError(
            f"{path} holds a single list of {len(holders):,} values, but the device of each training example would be "
            f"{examples:,} integers; alternatively, give each device a list of indices"
        )
    holders = np.array(holders, np.int64)
    order = np.argsort(holders, kind="stable")
    devices, starts = np.unique(holders[order], return_index=True)
    parts = zip(devices, np.split(order, starts[1:]), strict=True)
    return {str(device): rows for device, rows in parts if device >= 0}


def put_unlisted_first(order: np.ndarray, parts: Sequence[np.ndarray]) -> tuple[np.ndarray, int]:
    """Reorder `order` so that the examples that a partition file does not list come first; also return their number.

    `order` is a permutation `[M]` of the training examples, and `parts` holds the indices that the file lists for each
    device. Validation examples and the reference set are taken from the start of the order, so devices lose examples
    only if there are too few unassigned ones.
    """
    listed = np.isin(order, np.concatenate(parts))
    return order[np.argsort(listed, kind="stable")], int((~listed).sum())


def select_listed(
    path: str, parts: Sequence[np.ndarray], indices: np.ndarray
) -> tuple[list[np.ndarray], tuple[str, ...]]:
    """Look up the examples that a partition file lists for each device, skipping validation and reference examples.

    Args:
      path: path of the file, for use in error messages.
      parts: for each device, the indices that the file lists.
      indices: indices `[P]` of the examples that are neither validation nor reference examples.

    Returns:
      A pair: the positions in `indices` of each device's examples, and messages to the user about anything unexpected.

    Raises:
      InputError: a device has no example left.
    """
    listed = np.concatenate(parts)
    positions = np.full(max(listed.max(), indices.max()) + 1, -1)
    positions[indices] = np.arange(len(indices))
    selected = [positions[part][positions[part] >= 0] for part in parts]
    if empty := [n for n, part in enumerate(selected) if not len(part)]:
        raise InputError(
            f"the reference set and the validation examples take all examples that {path} gives device {empty[0]}; "
            "use a smaller --reference_size or fewer --validation_examples"
        )
    distinct = np.unique(listed)
    notes = []
    if lost := int((positions[distinct] < 0).sum()):
        notes.append(
            f"the partition differs from {path}: the reference set and the validation examples take {lost:,} of the "
            f"{len(distinct):,} examples that it lists"
        )
    return selected, tuple(notes)
