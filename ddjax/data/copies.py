"""Copies of an example, which must stay on one side of each split that ddjax draws."""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from ddjax.data.rows import iterate_blocks
from ddjax.errors import InputError

# Equal inputs are natural, and no copies, if one of these limits is passed.
_FEWEST_COPIES, _FEWEST_SHARE = 10, 0.01  # fewer than both are a coincidence, like the two equal flowers of Iris
_FEWEST_POSSIBLE = 10  # combinations of the columns' values per example
_WRONG_LABELS = 0.05  # share of copies with another target that is always plausible
_LARGEST_GROUP = 0.05  # share of the examples that have one input; this concerns only that input
PRIVACY = "differential privacy"
_MIX = np.uint64(0x9E3779B97F4A7C15)


def hash_rows(*arrays: Any) -> np.ndarray:
    """Return a 64-bit hash `[M]` of each row of some arrays `[M, …]`, which may be streamed."""
    hashes = np.zeros(len(arrays[0]), np.uint64)
    for array in arrays:
        hashes ^= np.concatenate([hashes[:0], *map(_hash_block, iterate_blocks(array))])
        hashes *= _MIX
        hashes ^= hashes >> np.uint64(32)
    return hashes


def _hash_block(block: np.ndarray) -> np.ndarray:
    if block.dtype.kind in "OT":  # the bytes of such an array are pointers
        return np.array([hash(str(value)) for value in block.tolist()]).view(np.uint64)
    if block.ndim == 1 and block.itemsize == 8:
        return np.ascontiguousarray(block).view(np.uint64)
    content = np.ascontiguousarray(block).reshape(len(block), -1).view(np.uint8)
    words = content.view(f"u{math.gcd(content.shape[1], 4)}")
    factors = np.random.default_rng(0).integers(2**64, size=words.shape[1], dtype=np.uint64)
    return np.einsum("ij,j->i", words, factors)


def find_copies(inputs: Sequence[Any], targets: np.ndarray | None = None, ignored_by: str = "") -> np.ndarray | None:
    """Return the first row `[M]` that has the same inputs as each row.

    The result is `None` if no example is repeated, or if equal inputs are natural, as in a survey with few answers.

    Args:
      inputs: an array `[M, …]`, or the columns `[M]` of a table.
      targets: the targets `[M, …]`, if they are known.
      ignored_by: name of a feature whose draws must not depend on the examples, such as `PRIVACY`. The result is then
        always `None`.

    Raises:
      InputError: `ignored_by` is given, and copies are frequent.
    """
    hashes = hash_rows(*inputs)
    if np.diff(np.sort(hashes)).all():
        return None
    _, firsts, groups, sizes = np.unique(hashes, return_index=True, return_inverse=True, return_counts=True)
    rows = np.arange(len(hashes))
    originals = np.where(sizes[groups] > max(10, _LARGEST_GROUP * len(rows)), rows, firsts[groups])
    repeats = np.flatnonzero(originals != rows)
    if len(repeats) < min(_FEWEST_COPIES, _FEWEST_SHARE * len(rows)) or has_few_possible_inputs(inputs):
        return None
    if targets is not None:
        labels = hash_rows(targets)
        shares = np.unique(labels, return_counts=True)[1] / len(labels)
        by_chance = 1 - np.square(shares).sum()
        if np.mean(labels[repeats] != labels[originals[repeats]]) > max(_WRONG_LABELS, by_chance / 2):
            return None
    if not ignored_by:
        return originals
    if are_frequent(len(repeats), len(rows)):
        raise InputError(
            f"{len(repeats):,} of the {len(rows):,} examples are copies of others, but {ignored_by} needs distinct "
            "examples; remove the copies"
        )
    return None


def are_frequent(copies: int, examples: int) -> bool:
    """Return whether so many of the examples have a copy that this is no coincidence."""
    return copies >= _FEWEST_SHARE * examples


def has_few_possible_inputs(inputs: Sequence[Any]) -> bool:
    """Return whether the values of the columns have so few combinations that examples must coincide."""
    combinations = 1
    for array in inputs:
        sample = np.asarray(array[:100_000])
        if sample.dtype.kind not in "biuf":
            return False
        for column in sample.reshape(len(sample), -1).T:
            combinations *= len(np.unique(column))
            if combinations > _FEWEST_POSSIBLE * len(array):
                return False
    return True


def gather_copies(order: np.ndarray, originals: np.ndarray | None, size: int) -> tuple[np.ndarray, int]:
    """Begin a random `order` of all rows with at most `size` rows that have no copy among the others.

    Returns:
      The new order, which is `order` itself if there are no copies, and the number of those rows.
    """
    if originals is None:
        return order, size
    sizes = np.bincount(originals, minlength=len(order))
    is_chosen = np.zeros(len(order), bool)
    free = size
    while len(fitting := order[(sizes[order] > 0) & (sizes[order] <= free) & ~is_chosen[order]]):
        batch = fitting[np.cumsum(sizes[fitting]) <= free]
        is_chosen[batch] = True
        free -= int(sizes[batch].sum())
    if free == size:
        return order, size
    groups = originals[order]
    places = np.argsort(~is_chosen[groups], kind="stable")
    return order[places], size - free


def have_copy_among(rows: np.ndarray, candidates: np.ndarray, originals: np.ndarray) -> np.ndarray:
    """Return whether each of the `rows` has the same inputs as one of the `candidates`."""
    return np.isin(originals[rows], originals[candidates])


def put_copies_together(order: np.ndarray, originals: np.ndarray) -> np.ndarray:
    """Move each row of a random `order` behind its first copy, so that a prefix has all or none of most examples."""
    _, firsts, groups = np.unique(originals[order], return_index=True, return_inverse=True)
    return order[np.argsort(firsts[groups], kind="stable")]
