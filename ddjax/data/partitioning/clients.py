"""Sampling of test, validation and reference examples when the examples are already assigned to clients."""

from typing import NamedTuple

import numpy as np

from ddjax.data.copies import gather_copies, have_copy_among
from ddjax.data.dataset import Dataset, draw_test_split
from ddjax.data.partitioning.index_files import read_client_indices
from ddjax.data.partitioning.partitions import index_file
from ddjax.data.registry import PARTITIONS, ReadOptions
from ddjax.errors import InputError
from ddjax.text import format_count

_SMALLEST_TEST_SHARE = 0.05  # of the examples; fewer unlisted ones are a remainder, and no test set


class Draw(NamedTuple):
    """Division of the rows of a dataset into training and test rows.

    Attributes:
      train: numbers of the training rows.
      test: numbers of the test rows.
      notes: messages that tell the user about the draw.
      rows: the value for `Dataset.rows`.
    """

    train: np.ndarray
    test: np.ndarray
    notes: tuple[str, ...]
    rows: np.ndarray | None = None


def draw_test_rows(
    count: int, source: str, options: ReadOptions, owner: np.ndarray | None = None, originals: np.ndarray | None = None
) -> Draw:
    """Draw a fifth of a dataset's examples for testing, taking into account the partition `options.partition`.

    `count` is the number of examples, and `source` is the name of the dataset in error messages. If the examples have
    owners, `owner` is an array `[count]` with the owner of each example. `originals` is a result of `find_copies`.

    Raises:
      InputError: there are too few examples, or the file of the partition `indices:FILE` cannot be read.
    """
    if not options.needs_test_set:
        return Draw(np.arange(count), np.arange(count), ())
    train, test, notes = draw_test_split(count, options.seed, source)
    order, size = gather_copies(np.concatenate([test, train]), originals, len(test))
    if path := index_file(options.partition):
        parts, tests = read_client_indices(path, count, options.devices)
        owner = np.full(count, -1)
        for device, part in enumerate(parts):
            owner[part] = device
        if tests:
            order = order[np.argsort(~np.isin(order, np.concatenate(tests)), kind="stable")]
            size = len({*np.concatenate(tests)})
            return Draw(order[size:], order[:size], (), np.roll(order, -size))
        order = order[np.argsort(owner[order] >= 0, kind="stable")]
        if (unlisted := int((owner < 0).sum())) >= _SMALLEST_TEST_SHARE * count:
            size = min(size, unlisted)
    if owner is not None and (path or keeps_owners_apart(options.partition, owner, options.devices)):
        size = min(size, count - len(np.unique(owner)))
        if size < 1:
            raise InputError(
                f"{source}: every client has a single example, so none is left for testing; give a test set"
            )
        order = spare_last_examples(order, size, owner)
    note = ""
    if originals is not None:
        has_copy = have_copy_among(order[:size], order[size:], originals)  # because an owner has kept it
        if not has_copy.all():
            order[:size] = order[:size][np.argsort(has_copy, kind="stable")]
            size -= int(has_copy.sum())
        note = f"; copies of an example stay with it ({np.sum(originals != np.arange(count)):,} in all)"
    notes = (notes[0].replace(f"so {len(test)} of", f"so {size} of") + note,)
    return Draw(order[size:], order[:size], notes, np.roll(order, -size) if path else None)


def keeps_owners_apart(partition: str, owner: np.ndarray, devices: int) -> bool:
    """Return whether a partition gives each owner at least one device of its own.

    `owner` is an array `[M]` with the owner of each example.
    """
    return bool(partition) and PARTITIONS.parse(partition).entry.by_owner and len(np.unique(owner)) <= devices


def spare_last_examples(order: np.ndarray, count: int, owner: np.ndarray) -> np.ndarray:
    """Reorder examples so that, if possible, each owner keeps an example when the first `count` are removed.

    `order` `[M]` is a permutation of the examples, and `owner` `[M]` has the owner of each example. An order that needs
    no change is returned as it is.
    """
    ordered = owner[order]
    backwards = ordered[::-1]
    _, from_end = np.unique(backwards, return_index=True)
    last = np.sort(len(order) - 1 - from_end)
    if owner.dtype.kind == "i":
        has_owner = ordered[last] != -1
        last = last[has_owner]
    return order if (last >= count).all() else np.concatenate([np.delete(order, last), order[last]])


def check_owners_remain(dataset: Dataset, owners: np.ndarray, private: np.ndarray) -> None:
    """Raise `InputError` if one of the `owners` has no example among the training rows `private`."""
    if len(lost := np.setdiff1d(owners, np.asarray(dataset.owner)[private])):
        raise InputError(
            f"the reference set and the validation examples take all examples of client {dataset.owners[lost[0]]}; "
            "use a smaller --reference_size or fewer --validation_examples"
        )


def apply_index_file(path: str, dataset: Dataset, devices: int) -> tuple[Dataset, list[np.ndarray], tuple[str, ...]]:
    """Look up the examples that a partition file lists, and move the file's test examples into the test set.

    The indices in the file are row numbers in the user's data (see `Dataset.rows`). If the file also lists test
    examples, its indices refer to the concatenation of the training set and the test set, as in FL-bench.

    Returns:
      A tuple of three items: the dataset, the positions in `x_train` of each device's examples, and messages to the
      user.

    Raises:
      InputError: the file cannot be read, or does not suit the dataset or the number of devices.
    """
    size = len(dataset.y_train)
    total = len(dataset.y_train) + len(dataset.y_test)
    if dataset.rows is None:
        parts, tests = read_client_indices(path, size, devices, total)
    else:
        positions = np.argsort(dataset.rows)
        parts, tests = ([positions[part] for part in side] for side in read_client_indices(path, total, devices))
    if len(parts) != devices:
        raise InputError(
            f"{path} lists the examples of {format_count(len(parts), 'device')}, but the run has {devices:,}, "
            "including new devices; set --devices accordingly"
        )
    listed = np.concatenate(parts)
    if not tests:
        test_indices = listed[listed >= size]
        lost = np.unique(test_indices).size
        parts = [part[part < size] for part in parts]
        if not lost:
            return dataset, parts, ()
        note = f"the partition differs from {path}: the test set takes {lost:,} of the examples that it lists"
        return dataset, parts, (note,)
    test = np.concatenate(tests)
    if len(both := np.intersect1d(test, listed)):
        raise InputError(f"{path} lists {format_count(len(both), 'example')} both for training and for testing")
    train = np.setdiff1d(np.union1d(np.arange(size), listed), test)
    x = np.concatenate([dataset.x_train, dataset.x_test])
    y = np.concatenate([dataset.y_train, dataset.y_test])
    missing = np.concatenate(dataset.missing) if dataset.missing else None
    owner = np.repeat(np.arange(len(tests)), [*map(len, tests)])
    dataset = dataset._replace(
        x_train=x[train], y_train=y[train], x_test=x[test], y_test=y[test], owner=None, owners=(), raw=None, rows=None,
        missing=None if missing is None else (missing[train], missing[test]),
        test_owner=np.where(owner < devices, owner, -1),
    )  # fmt: skip
    note = f"the test set consists of the {len(test):,} examples that {path} lists for testing"
    return dataset, [np.searchsorted(train, part) for part in parts], (note,)


def find_local_tests(dataset: Dataset, parts: list[np.ndarray], by_owner: bool) -> tuple[np.ndarray, np.ndarray] | None:
    """Find the test examples that belong to any device; return their row numbers `[P]` and their devices `[P]`.

    `parts` has the training rows of each device. If `by_owner` is false, `dataset.test_owner` holds device indices
    instead of owner indices. The result is `None` if the owners have no test sets, or if an owner is spread over
    several devices.
    """
    if (holders := dataset.test_owner) is None:
        return None
    if by_owner:
        owners = [np.unique(np.asarray(dataset.owner)[part]) for part in parts]
        if len(np.unique(np.concatenate(owners))) < sum(map(len, owners)):
            return None
        devices = np.full(len(dataset.owners) + 1, -1)  # the last entry is for the owner −1
        devices[np.concatenate(owners)] = np.repeat(np.arange(len(parts)), [*map(len, owners)])
        holders = devices[holders]
    rows = np.flatnonzero((holders >= 0) & (holders < len(parts)))
    rows = rows[np.argsort(holders[rows], kind="stable")]
    return (rows, holders[rows]) if len(rows) else None
