"""Validation examples: training examples that no device holds, used to choose hyperparameters."""

from collections.abc import Iterator
from typing import Any

import numpy as np

from ddjax.data.dataset import Dataset
from ddjax.data.rows import Streamed, iterate_blocks
from ddjax.errors import InputError, unknown_name_error

EVALUATED = ("test", "validation", "training")


def split_validation(
    dataset: Dataset, order: np.ndarray, examples: int, evaluate_on: str
) -> tuple[Dataset, np.ndarray]:
    """Remove validation examples from the training data.

    Args:
      dataset: dataset with `M` training examples.
      order: random order `[M]` of the training examples; the first examples in this order become validation examples.
      examples: number of validation examples.
      evaluate_on: `test`, or `validation` or `training` to use those examples as the test set of the returned dataset.

    Returns:
      A pair: the dataset after the validation examples have been removed from its training data, and the random order
      of the remaining training examples.

    Raises:
      InputError: `evaluate_on` is unknown, `evaluate_on` is `validation` but there are no validation examples, or no
        training example is left.
    """
    if evaluate_on not in EVALUATED:
        raise unknown_name_error("evaluate_on", evaluate_on, EVALUATED)
    if not 0 <= examples < len(order):
        raise InputError(
            f"validation_examples must be between 0 and {len(order) - 1}, because there are {len(order)} training "
            f"examples; got {examples}"
        )
    if evaluate_on == "validation" and not examples:
        raise InputError("evaluate_on 'validation' needs validation examples; set validation_examples")
    if evaluate_on == "training":
        if examples:
            raise InputError("evaluate_on 'training' holds out no example; leave out validation_examples")
        missing = dataset.missing and (dataset.missing[0], dataset.missing[0])
        dataset = dataset._replace(x_test=dataset.x_train, y_test=dataset.y_train, missing=missing)
    if not examples:
        return dataset, order
    validation = order[:examples]
    training = order[examples:]
    if evaluate_on == "validation":
        dataset = dataset._replace(
            x_test=dataset.x_train[validation],
            y_test=dataset.y_train[validation],
            missing=dataset.missing and (dataset.missing[0], dataset.missing[0][validation]),
        )
    dataset, numbers = remove_examples(dataset, validation)
    return dataset, numbers[training]


def remove_examples(dataset: Dataset, rows: np.ndarray) -> tuple[Dataset, np.ndarray]:
    """Remove training examples from a dataset; also return the map `[M]` from old to new row numbers."""
    mask = np.ones(len(dataset.y_train), bool)
    mask[rows] = False
    dataset = dataset._replace(
        x_train=_select_rows(dataset.x_train, mask),
        y_train=dataset.y_train[mask],
        owner=None if dataset.owner is None else dataset.owner[mask],
        missing=dataset.missing and (dataset.missing[0][mask], dataset.missing[1]),
    )
    return dataset, np.cumsum(mask) - 1


def _select_rows(x: Any, mask: np.ndarray) -> Any:
    """Return the rows of `x` that `mask` `[M]` selects; `x` is an array or a lazily read `Streamed` array."""
    if not isinstance(x, Streamed):
        return x[mask]

    def make() -> Iterator[np.ndarray]:
        start = 0
        for block in iterate_blocks(x):
            yield block[mask[start : start + len(block)]]
            start += len(block)

    return Streamed((int(mask.sum()), *x.shape[1:]), x.dtype, make)
