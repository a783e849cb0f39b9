"""Median imputation of the missing values in a table."""

from collections.abc import Sequence

import numpy as np

from ddjax.data.dataset import Column, Dataset
from ddjax.errors import InputError


def impute_median(dataset: Dataset, rows: np.ndarray) -> Dataset:
    """Replace missing values by column medians.

    The medians are computed only from the training examples whose indices are in `rows`.

    Raises:
      InputError: a column has no value in these examples.
    """
    if all(column.filled is None for column in dataset.columns):
        return dataset
    x_train, x_test = dataset.x_train, dataset.x_test
    if dataset.missing is not None:
        x_train = x_train.copy()
        x_test = x_test.copy()
    columns, place = [], 0
    by_column = x_train.T.copy()  # a column in one piece is much quicker to read
    for column in dataset.columns:
        if column.filled is not None:
            values = by_column[place, rows]
            if dataset.missing is not None:
                values = values[~dataset.missing[0][rows, place]]
            if not len(values):
                raise InputError(
                    f"column {column.name!r} has no value on the devices that take part; use "
                    f"--ignore_columns={column.name}"
                )
            column = column._replace(filled=float(np.median(values)))
            if dataset.missing is not None:
                for x, missing in zip((x_train, x_test), dataset.missing, strict=True):
                    x[missing[:, place], place] = column.filled
        columns.append(column)
        place += _column_width(column)
    return dataset._replace(x_train=x_train, x_test=x_test, columns=tuple(columns))


def fill_missing(x: np.ndarray, missing: np.ndarray, columns: Sequence[Column]) -> np.ndarray:
    """Fill in the training medians wherever the mask `missing` marks a value of the inputs `x` `[M, P]`."""
    medians = [column.filled or 0.0 for column in columns for _ in range(_column_width(column))]
    return np.where(missing, medians, x)


def _column_width(column: Column) -> int:
    """Return the number of input features that encode a column."""
    return 1 if column.kind == "number" else len(column.categories)
