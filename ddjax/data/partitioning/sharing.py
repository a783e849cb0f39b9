"""Which rows, equal values and owners lie on which devices, once the examples are divided.

Whatever needs examples that belong to one device reads this result, and not a property of the partition or the reader.
"""

import functools
from collections.abc import Sequence

import numpy as np

from ddjax.data.copies import are_frequent
from ddjax.data.dataset import Dataset
from ddjax.errors import InputError
from ddjax.text import format_count


class Holdings:
    """The examples of all devices, including those that join after training.

    Args:
      dataset: the dataset, with `M` training examples.
      parts: the rows of each device.
      copies: the result of `find_copies` for the training examples.
    """

    def __init__(self, dataset: Dataset, parts: Sequence[np.ndarray], copies: np.ndarray | None):
        self._dataset = dataset
        self._parts = parts
        self._rows = np.concatenate(parts)
        self._copies = copies
        self._draws = np.bincount(self._rows, minlength=len(dataset.y_train))  # of each row

    @functools.cached_property
    def _devices(self) -> np.ndarray:
        return np.repeat(np.arange(len(self._parts)), [*map(len, self._parts)])

    @property
    def originals(self) -> np.ndarray | None:
        """Numbers `[M]` that are equal for the same example; `None` if no example is held twice, or has a copy."""
        if self._copies is None and self._draws.max() > 1:
            return np.arange(len(self._draws))
        return self._copies

    def check_examples_apart(self, feature: str) -> None:
        """Raise `InputError` unless each example occurs once; the error names the `feature` that needs this."""
        if repeated := _count(self._draws > 1):
            raise InputError(
                f"the devices hold {format_count(repeated, 'example')} more than once, up to {self._draws.max():,} "
                f"times, but {feature} needs distinct examples; give a --partition that uses each example once"
            )
        if self._copies is not None:
            self._check_copies(_count(self._copies != np.arange(len(self._copies))), feature)

    def check_devices_apart(self, feature: str) -> None:
        """Raise `InputError` if an example or an owner is on several devices."""
        if shared := _count(_mark_scattered(self._rows, self._devices)):
            raise InputError(
                f"several devices share {format_count(shared, 'example')}, but {feature} protects one device at a "
                "time; give a --partition that uses each example once"
            )
        if self._copies is not None:
            places = np.arange(len(self._copies)) + len(self._parts)  # a row that no device holds may be public
            places[self._rows] = self._devices
            is_scattered = _mark_scattered(self._copies, places)[self._copies]
            self._check_copies(_count(is_scattered & (self._copies != np.arange(len(places)))), feature)
        if self._dataset.owners and self._dataset.owner is not None:
            self._check_owners(np.asarray(self._dataset.owner)[self._rows], feature)

    def _check_copies(self, copies: int, feature: str) -> None:
        examples = len(self._draws)
        if are_frequent(copies, examples):
            raise InputError(
                f"{copies:,} of the {examples:,} examples are copies of others, but {feature} needs distinct "
                "examples; remove the copies"
            )

    def _check_owners(self, owner: np.ndarray, feature: str) -> None:
        is_named = owner >= 0
        if split := _count(_mark_scattered(owner[is_named], self._devices[is_named])):
            owners = len(self._dataset.owners)
            raise InputError(
                f"{split:,} of the {owners:,} owners have examples on several devices, but {feature} protects one "
                f"device at a time; use --partition=natural with --devices={owners} or fewer"
            )


def _mark_scattered(items: np.ndarray, places: np.ndarray) -> np.ndarray:
    """Return for each number up to the largest of the `items` whether it occurs with different `places`."""
    any_place = np.zeros(items.max(initial=0) + 1, places.dtype)
    any_place[items] = places
    return np.bincount(items[places != any_place[items]], minlength=len(any_place)) > 0


def _count(mask: np.ndarray) -> int:
    return int(mask.sum())
