"""Partitions in which devices draw their examples independently, so that any number of devices can be filled."""

from typing import Any

import numpy as np

from ddjax.backend.host import available_host_memory
from ddjax.backend.limits import check_count
from ddjax.data.registry import PARTITIONS, PartitionEntry

_DRAW_BYTES = 50  # that a draw takes while the examples are divided
_MOST_DRAWS = 2**31 - 1  # rows are numbered in int32


def overlapping_iid(
    labels: np.ndarray, total: int, devices: int, rng: np.random.Generator, alpha: float
) -> list[np.ndarray]:
    """Let each device draw `total / devices` examples uniformly, with replacement."""
    return [*rng.integers(len(labels), size=(devices, total // devices))]


def overlapping_dirichlet(
    labels: np.ndarray, total: int, devices: int, rng: np.random.Generator, alpha: float
) -> list[np.ndarray]:
    """Let device `n` draw `total / devices` examples with replacement, from its class mix `q_n ~ Dirichlet(alpha · p)`.

    `p` is as in `partitions.dirichlet`. No class is ever exhausted, so the label skew does not depend on `devices`.
    """
    sizes = np.unique(labels, return_counts=True)[1]
    mixes = rng.dirichlet(alpha * sizes / sizes.mean(), size=devices)
    counts = rng.multinomial(total // devices, mixes)
    drawn = np.repeat(np.tile(np.arange(len(sizes)), devices), counts.ravel())
    starts = np.cumsum(sizes) - sizes
    rows = np.argsort(labels, kind="stable")[starts[drawn] + rng.integers(sizes[drawn])]
    return [*rng.permuted(rows.reshape(devices, -1), axis=1)]


def has_overlap(partition: str) -> bool:
    """Return whether a partition, which may be empty, can draw more examples than there are."""
    return bool(partition) and PARTITIONS.parse(partition).entry.overlaps


def suggest_overlap(is_by_label: bool) -> str:
    """Return the flags that fill any number of devices, as the remedy of a refusal."""
    partition = "overlapping_dirichlet" if is_by_label else "overlapping_iid"
    return f"let devices share examples with --partition={partition} and --examples_per_device"


def check_draws(devices: int, examples_per_device: int) -> None:
    """Raise `InputError` if the draws of all devices cannot fit into the host's memory."""
    most = min(_MOST_DRAWS, available_host_memory() // _DRAW_BYTES)
    remedy = "they would not fit into memory, so lower --examples_per_device or --devices"
    check_count(devices * examples_per_device, most, "draws of examples", remedy)


def index_shared_examples(rows: np.ndarray, indices: Any, available: int) -> tuple[np.ndarray, np.ndarray]:
    """Change the results of `holdings.index_partition` so that devices refer to one copy of each example.

    Unused copies fill the rows up to the number of draws or of `available` examples, so that all seeds share a program.
    """
    is_drawn = np.bincount(rows) > 0
    positions = (np.cumsum(is_drawn, dtype=np.int32) - 1)[rows]
    return np.resize(np.flatnonzero(is_drawn), min(len(rows), available)), positions[np.asarray(indices)]


ENTRIES = (
    PartitionEntry("overlapping_iid", overlapping_iid, overlaps=True),
    PartitionEntry(
        "overlapping_dirichlet", overlapping_dirichlet, uses=("dirichlet_alpha",), by_label=True, overlaps=True
    ),
)
