"""Handwritten digits."""

from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np

from ddjax.data.dataset import Dataset
from ddjax.data.partitioning.clients import draw_test_rows
from ddjax.data.partitioning.partitions import index_file
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions


def digits(request: ReadOptions) -> Dataset:
    """Load the UCI handwritten digits from scikit-learn: 1,797 images of 8×8 pixels, a fifth of them for testing."""
    package: Any = find_spec("sklearn")  # only found, because its import takes seconds
    table = np.loadtxt(Path(package.origin).parent / "datasets/data/digits.csv.gz", np.uint8, delimiter=",")
    x = table[:, :-1].reshape(-1, 8, 8)
    y = table[:, -1].astype(np.int32)
    if index_file(request.partition) or not request.needs_test_set:
        train, test, notes, rows = draw_test_rows(len(x), "digits", request)
        return Dataset(x[train], y[train], x[test], y[test], 10, notes=notes, rows=rows)
    order = np.random.default_rng(request.seed).permutation(len(x))
    test, train = np.split(order, [len(x) // 5 + 1])
    return Dataset(x[train], y[train], x[test], y[test], 10)


DATASETS.add(DatasetEntry("digits", digits))
