"""Hashes of datasets, arrays and files, with which a resumed run checks that its data have not changed."""

import hashlib
import itertools
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import numpy as np
import scipy.sparse

from ddjax.backend.limits import MOST_DENSE_LINKS
from ddjax.data.dataset import Dataset
from ddjax.data.patterns import is_pattern, match_files
from ddjax.data.rows import iterate_blocks
from ddjax.data.sparse import MATRIX
from ddjax.networks.complete import MeanMatrices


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
    return _digest_blocks((array.shape, array.dtype, iterate_blocks(array)) for array in arrays)


def _digest_blocks(arrays: Iterable[tuple[tuple[int, ...], np.dtype, Iterable[np.ndarray]]]) -> str:
    checksum = hashlib.blake2b(digest_size=8)
    for shape, dtype, blocks in arrays:
        checksum.update(f"{shape} {dtype}".encode())
        for block in blocks:
            checksum.update(np.ascontiguousarray(block).view(np.uint8).data)
    return checksum.hexdigest()


def digest_matrices(matrices: Sequence[scipy.sparse.csr_array]) -> str:
    """Compute the digest of mixing matrices; a complete graph has that of its sparse matrix, if one can be built."""
    if not isinstance(matrices, MeanMatrices):
        return digest_arrays(part for matrix in matrices for part in (matrix.indptr, matrix.indices, matrix.data))
    devices = matrices.devices
    starts = devices * np.arange(devices + 1, dtype=np.int64)
    if devices * (devices - 1) > MOST_DENSE_LINKS:
        return digest_arrays([starts])
    columns = itertools.repeat(np.arange(devices, dtype=np.int64), devices)
    indptr = starts.shape, starts.dtype, [starts]
    indices = (devices**2,), starts.dtype, columns
    weights = (devices**2,), np.dtype(float), matrices.iterate_rows()
    return _digest_blocks([indptr, indices, weights])


def digest_path(path: str | Path) -> str:
    """Compute the digest of the content of a file, or of the names and contents of all files in a folder.

    Files and subfolders whose names begin with a dot, such as `.DS_Store`, do not count. Of a pattern, only
    the files that match count.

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
    root, files = list_hashed_files(path)
    visible = [file for file in files if not is_hidden(file.relative_to(root))]
    return digest_files({file.relative_to(root).as_posix(): file for file in visible})


def is_hidden(path: Path) -> bool:
    """Return whether a part of a relative path begins with a dot."""
    return any(part.startswith(".") for part in path.parts)


def digest_files(files: Mapping[str, Path]) -> str:
    """Compute the digest of the names and contents in name → file, in that order."""
    checksum = hashlib.blake2b(digest_size=8)
    for name, file in files.items():
        checksum.update(name.encode())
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
