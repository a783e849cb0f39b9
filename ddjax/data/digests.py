"""Hashes of datasets, arrays and files, with which a resumed run checks that its data have not changed."""

import hashlib
import os
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

import numpy as np

from ddjax.data.dataset import Dataset
from ddjax.data.patterns import is_pattern, match_files
from ddjax.data.rows import iterate_blocks
from ddjax.data.sparse import MATRIX


def digest_dataset(dataset: Dataset, reference: Dataset | None = None) -> str:
    """Compute the digest of a dataset that is not yet standardized.

    Args:
      dataset: dataset whose inputs, targets and owners are hashed.
      reference: dataset from which the reference set is drawn; its training inputs are hashed too. `None` if there is
        no such dataset.

    Returns:
      16 hexadecimal digits, as in `digest_arrays`.

    Examples:
      >>> ddjax.data.digest_dataset(dataset) == ddjax.data.digest_dataset(dataset._replace(notes=("made by hand",)))
      True
      >>> ddjax.data.digest_dataset(dataset) == ddjax.data.digest_dataset(dataset._replace(y_train=1 - dataset.y_train))
      False
    """
    extras = [dataset.owner, None if reference is None else reference.x_train]
    if (matrix := dataset.source.get(MATRIX)) is not None:
        extras += [matrix.indptr, matrix.indices, matrix.data]
    return digest_arrays([*dataset[:4], *(array for array in extras if array is not None)])


def digest_arrays(arrays: Iterable[np.ndarray]) -> str:
    """Compute the digest of the shapes, dtypes and contents of arrays.

    Returns:
      16 hexadecimal digits (BLAKE2b).

    Examples:
      >>> ddjax.data.digest_arrays([np.zeros((2, 3), np.float32)])
      '819c360ee7712758'
      >>> ddjax.data.digest_arrays([np.zeros((3, 2), np.float32)])  # another shape, another digest
      'c87c8bc166e89b2e'
    """
    checksum = hashlib.blake2b(digest_size=8)
    for array in arrays:
        checksum.update(f"{array.shape} {array.dtype}".encode())
        for block in iterate_blocks(array):
            checksum.update(np.ascontiguousarray(block).view(np.uint8).data)
    return checksum.hexdigest()


def digest_path(path: str | Path, *, skip_hidden: bool = False) -> str:
    """Compute the digest of the content of a file, or of the names and contents of all files in a folder.

    With `skip_hidden`, files and subfolders whose names begin with a dot, such as `.DS_Store`, do not count. Of a
    pattern, only the files that match count.

    Returns:
      16 hexadecimal digits (BLAKE2b).

    Raises:
      OSError: a file is missing or cannot be read.

    Examples:
      >>> for name in ("a.txt", "b.txt"):
      ...     _ = (folder / name).write_text("the same words")
      >>> ddjax.data.digest_path(folder / "a.txt") == ddjax.data.digest_path(folder / "b.txt")
      True
    """
    return _digest_files(*list_hashed_files(path), skip_hidden, Path.as_posix)


def upgrade_digests(digests: Mapping[str, str], skip_hidden: bool) -> dict[str, str]:
    """Translate path → digest, for unchanged folders whose digests ddjax computed on Windows before 0.12."""
    upgraded = dict(digests)
    if os.name != "nt":
        return upgraded
    for path in filter(os.path.isdir, digests):
        root, files = list_hashed_files(path)
        if digests[path] == _digest_files(root, sorted(files), skip_hidden, str):
            upgraded[path] = digest_path(path, skip_hidden=skip_hidden)
    return upgraded


def _digest_files(root: Path, files: list[Path], skip_hidden: bool, spell: Callable[[Path], str]) -> str:
    checksum = hashlib.blake2b(digest_size=8)
    for file in files:
        if skip_hidden and any(part.startswith(".") for part in file.relative_to(root).parts):
            continue
        checksum.update(spell(file.relative_to(root)).encode())
        with file.open("rb") as content:
            checksum.update(hashlib.file_digest(content, "blake2b").digest())
    return checksum.hexdigest()


def list_hashed_files(path: str | Path) -> tuple[Path, list[Path]]:
    """Return the root of a file, a folder or a pattern, and its files in sorted order."""
    if is_pattern(path):
        root, names, _ = match_files(path)
        return root, [root / name for name in names]
    root = Path(path).expanduser()
    files = filter(Path.is_file, root.rglob("*")) if root.is_dir() else [root]
    return root, sorted(files, key=lambda file: file.parts)  # Windows would ignore letter case
