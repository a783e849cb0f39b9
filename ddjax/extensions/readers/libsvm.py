"""Files in the format of LIBSVM and SVMlight."""

import io
import re
from functools import partial
from pathlib import Path

import numpy as np

from ddjax.backend.text_files import COMPRESSED_SUFFIXES, read_utf8
from ddjax.data.assembly import assemble_dataset
from ddjax.data.dataset import Dataset
from ddjax.data.examples import Examples, Splits
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions
from ddjax.data.sparse import SparseRows, resolve_sparse
from ddjax.errors import InputError
from ddjax.extensions.readers.formats import is_libsvm
from ddjax.text import format_count
from ddjax.types import working_dtype


def _build_dataset(options: ReadOptions, path: str) -> Dataset:
    """Read a file with one line `target column:value …` per example, and its test file, such as `a9a.t`.

    Columns are numbered from 1, or from 0 if one of the files has a column 0. An omitted column has the value 0.
    """
    options = options._replace(partition="", owner_key="", new=False)
    return assemble_dataset(_open_libsvm(options, path), options)


def _open_libsvm(options: ReadOptions, path: str) -> Splits:
    """Return the splits of a LIBSVM file and its test file, which together determine the number of columns.

    If `options.new` is true (examples for an already trained model), no test file is read and the inputs stay sparse.
    """
    from sklearn.datasets import load_svmlight_files

    test_file = None if options.new else _find_test_file(Path(path).expanduser())
    names = [path] if test_file is None else [path, str(test_file)]
    contents = [re.sub(rb"\r\n?", b"\n", read_utf8(name, "LIBSVM file")) for name in names]
    files = [io.BytesIO(content) for content in contents]
    try:
        parts = load_svmlight_files(files, dtype=working_dtype(), zero_based=True)
    except ValueError, OverflowError, IndexError:
        name, file = [pair for pair in zip(names, files, strict=True) if pair[1].tell()][-1]
        lines = file.getvalue()[: file.tell()].splitlines()  # the parser has stopped at the end of the faulty line
        raise InputError(
            f"{name}: line {len(lines)} cannot be read ({lines[-1].decode().strip()[:60]!r}); a line must be "
            "`target column:value …` with increasing columns, such as `-1 3:1 11:0.5`"
        ) from None
    xs = parts[::2]
    ys = parts[1::2]
    for name, x, y in zip(names, xs, ys, strict=True):
        if not len(y):
            raise InputError(f"{name} is not a readable LIBSVM file: it is empty")
        for values, role in ((x.data, "a value"), (y, "a target")):
            if not np.isfinite(values).all() and not (options.unlabeled and values is y):
                raise InputError(f"{name} holds {role} that is not finite")
    if options.new:
        return Splits(path, {"train": partial(Examples, path, xs[0], ys[0], kind="fixed")})
    first = int(all(len(x.indices) and x.indices.min() for x in xs))  # the number of the first column
    xs = [x[:, first:] for x in xs]
    parts = [
        Examples(name, SparseRows(x), y, kind="fixed", source={"first_column": first})
        for name, x, y in zip(names, xs, ys, strict=True)
    ]
    parts = resolve_sparse(parts, options.sparse_above)
    readers = {split: partial(Examples, *part) for split, part in zip(("train", "test"), parts, strict=False)}
    new = len(np.setdiff1d(xs[-1].indices, xs[0].indices))
    return Splits(path, readers, (f"only {names[-1]} has values in {format_count(new, 'column')}",) if new else ())


def _find_test_file(file: Path) -> Path | None:
    """Return the test file that belongs to a training file; `None` if there is no test file."""
    file_name = file.name
    packed = next((end for end in COMPRESSED_SUFFIXES if file_name.lower().endswith(end)), "")
    name = file_name[: len(file_name) - len(packed)]
    stem, dot, ending = name.rpartition(".")
    plain = [f"{name}.t", *([f"{stem}.t.{ending}"] if dot and stem else [])]
    for candidate in plain:
        for end in dict.fromkeys((packed, "", *COMPRESSED_SUFFIXES)):
            if (test_file := file.with_name(candidate + end)).is_file():
                return test_file
    return None


DATASETS.add(
    DatasetEntry(
        "libsvm",
        _build_dataset,
        uses=("task",),
        form="FILE.libsvm",
        suffixes=(".libsvm", ".svm", ".libsvm.t", ".svmlight"),
        recognize=is_libsvm,
        beside=_find_test_file,
        read=_open_libsvm,
    )
)
