"""The order of a dataset's owners, which decides the device, and so the node of the graph, that each owner gets."""

from collections.abc import Sequence

import numpy as np

from ddjax.data.dataset import Dataset
from ddjax.text import sort_names


def sort_owners(dataset: Dataset) -> Dataset:
    """Renumber the owners in the order of `sort_names`."""
    return _renumber_owners(dataset, tuple(sort_names(dataset.owners)))


def place_owners(dataset: Dataset, nodes: Sequence[str]) -> Dataset:
    """Renumber the owners in the order of a graph's nodes, if these have the same names."""
    return _renumber_owners(dataset, tuple(nodes)) if sorted(nodes) == sorted(dataset.owners) else dataset


def _renumber_owners(dataset: Dataset, names: tuple[str, ...]) -> Dataset:
    if dataset.owner is None or names == dataset.owners or len({*names}) < len(names):
        return dataset
    place_of = {name: place for place, name in enumerate(names)}
    places = np.array([*map(place_of.get, dataset.owners), -1])  # the last entry is for the owner −1
    test_owner = None if dataset.test_owner is None else places[dataset.test_owner]
    return dataset._replace(owner=places[dataset.owner], owners=names, test_owner=test_owner)


def find_test_owners(owners: Sequence[str], test_owner: np.ndarray | None, names: Sequence[str]) -> np.ndarray | None:
    """Translate `test_owner` `[T]`, which indexes `names`, into indices of `owners`; see `Dataset.test_owner`."""
    places = {name: place for place, name in enumerate(owners)}
    if test_owner is None or places.keys().isdisjoint(names):
        return None
    return np.array([places.get(name, -1) for name in names])[test_owner]
