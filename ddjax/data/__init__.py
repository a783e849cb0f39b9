"""Datasets, and their division among devices. No code outside this package refers to a dataset by name."""

import functools
from typing import TYPE_CHECKING

from ddjax import manifest
from ddjax.data import quadratics, synthetic  # noqa: F401 (the first registers its dataset)
from ddjax.data.dataset import Column, Dataset
from ddjax.data.digests import digest_arrays, digest_dataset, digest_path
from ddjax.data.load import find_dataset, load_dataset
from ddjax.data.metadata import Metadata
from ddjax.data.partitioning.options import SplitOptions
from ddjax.data.partitioning.partitions import apply_partition, owner_key
from ddjax.data.partitioning.shifts import SHIFTS
from ddjax.data.problem import Prepared, make_problem, pool, prepare_problem
from ddjax.data.readers import digits  # noqa: F401 (registers its dataset)
from ddjax.data.readers.npz import read_npz
from ddjax.data.registry import DATASETS, PARTITIONS, DatasetEntry, PartitionEntry, ReadOptions

__all__ = [
    "DATASETS",
    "PARTITIONS",
    "SHIFTS",
    "Column",
    "Dataset",
    "DatasetEntry",
    "Metadata",
    "PartitionEntry",
    "Prepared",
    "ReadOptions",
    "SplitOptions",
    "apply_partition",
    "digest_arrays",
    "digest_dataset",
    "digest_path",
    "find_dataset",
    "load_dataset",
    "make_problem",
    "owner_key",
    "pool",
    "prepare_problem",
    "read_csv",
    "read_npz",
    "synthetic",
]


if TYPE_CHECKING:
    from ddjax.manifest import read_csv
else:
    __getattr__ = functools.partial(manifest.import_name, __name__, __all__)
