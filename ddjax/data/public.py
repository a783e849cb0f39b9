"""Preprocessing under differential privacy, which is fitted only to examples that no device holds.

A scale, a category or a class that one private example determines would show in every message and in the files of the
models, whatever noise the training adds.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ddjax.data.dataset import Column, Dataset, unlabeled_dataset
from ddjax.data.partitioning.options import SplitOptions
from ddjax.data.preprocessing.missing import fill_missing, impute_median
from ddjax.data.preprocessing.scaling import choose_input_scaling, target_scaling
from ddjax.errors import InputError

_REMEDY = "give public examples as --reference_dataset"


class PublicRows(NamedTuple):
    """The examples of a dataset that no device holds or owns.

    Attributes:
      reference: row numbers of the training examples that form the reference set.
      has_test: whether the test examples are public too.
    """

    reference: np.ndarray
    has_test: bool


def select_public(dataset: Dataset, rows: PublicRows, options: SplitOptions) -> Dataset | None:
    """Return a dataset whose training examples are the reference data or else the test set; `None` without either."""
    if options.reference_dataset is not None:
        return options.reference_dataset
    missing = dataset.missing
    if len(rows.reference):
        x = dataset.x_train[rows.reference]
        y = dataset.y_train[rows.reference]
        mask = missing[0][rows.reference] if missing else None
    elif rows.has_test:
        x = dataset.x_test
        y = dataset.y_test
        mask = missing[1] if missing else None
    else:
        return None
    masks = None if mask is None else (mask, mask[:0])
    return unlabeled_dataset(x, columns=dataset.columns, missing=masks)._replace(y_train=y)


def fit_table(dataset: Dataset, public: Dataset | None) -> tuple[Dataset, Dataset | None]:
    """Encode a table and its `public` examples with the categories and the medians of those examples.

    Raises:
      InputError: there are no public examples, or they lack a column's values.
    """
    if not _list_features(dataset.columns):
        return dataset, public
    if public is None:
        raise InputError(f"differential privacy takes a table's categories and medians from public rows; {_REMEDY}")
    if not _list_features(public.columns):
        raise InputError("differential privacy needs a --reference_dataset that is a table with the same columns")
    features = _list_features(public.columns)
    present = {feature for feature, occurs in zip(features, public.x_train.any(0), strict=True) if occurs}
    columns = [
        column._replace(categories=tuple(text for text in column.categories if (column.name, text) in present))
        for column in public.columns
    ]
    public = _encode_again(public, columns)
    is_empty = np.zeros(public.x_train.shape[1], bool) if public.missing is None else public.missing[0].all(0)
    empty = [name for (name, _), lacks in zip(_list_features(columns), is_empty, strict=True) if lacks]
    empty += [column.name for column in columns if column.kind == "category" and not column.categories]
    if empty:
        raise InputError(
            f"differential privacy encodes a table by its public rows, but they have no value in the column "
            f"{empty[0]!r}; use --ignore_columns={empty[0]}, or a larger reference set"
        )
    public = impute_median(public, np.arange(len(public.x_train)))
    dataset = _encode_again(dataset, public.columns)
    if dataset.missing is None:
        return dataset, public
    x_train = fill_missing(dataset.x_train, dataset.missing[0], public.columns)
    x_test = fill_missing(dataset.x_test, dataset.missing[1], public.columns)
    return dataset._replace(x_train=x_train, x_test=x_test), public


def _list_features(columns: Sequence[Column]) -> list[tuple[str, str]]:
    """Return the column and the category of each input of a table; the category of a number is empty."""
    features = []
    for column in columns:
        texts = [""] if column.kind == "number" else column.categories
        features += [(column.name, text) for text in texts]
    return features


def _encode_again(dataset: Dataset, columns: Sequence[Column]) -> Dataset:
    """Give a table other categories; all inputs of a column are 0 in the rows whose category is not among them."""
    places = {feature: place for place, feature in enumerate(_list_features(dataset.columns))}
    sources = [places.get(feature, -1) for feature in _list_features(columns)]

    def select(x: np.ndarray) -> np.ndarray:
        return np.pad(x, ((0, 0), (0, 1)))[:, sources]

    missing = dataset.missing and (select(dataset.missing[0]), select(dataset.missing[1]))
    x_train = select(dataset.x_train)
    x_test = select(dataset.x_test)
    return dataset._replace(x_train=x_train, x_test=x_test, missing=missing, columns=tuple(columns))


def select_basis(dataset: Dataset, public: Dataset | None, options: SplitOptions) -> tuple[Dataset, str]:
    """Return the dataset to which the scales of inputs and targets are fitted, and the value of `standardize`.

    Raises:
      InputError: a scale is needed, but no public example gives it.
    """
    standardize = options.standardize
    has_public_targets = public is not None and options.reference_dataset is None
    is_regression = dataset.y_train.dtype.kind == "f"
    if is_regression and not has_public_targets and target_scaling(dataset, standardize).how != "none":
        raise InputError(
            "differential privacy takes the scale of the targets from public examples, but none of them has a target; "
            "scale the data by known constants, and use --standardize=none"
        )
    if public is not None:
        y = public.y_train if has_public_targets else dataset.y_train
        return dataset._replace(x_train=public.x_train, y_train=y), standardize
    if dataset.tokens or (dataset.keeps_inputs and not standardize):
        return dataset, standardize
    how = standardize or choose_input_scaling(dataset)
    if dataset.x_train.dtype == np.uint8 and (how == "pixels" or (how == "whole" and not standardize)):
        return dataset, "pixels"
    if how != "none":
        raise InputError(
            f"differential privacy takes the scale of the inputs from public examples; {_REMEDY}, or scale the inputs "
            "by known constants and use --standardize=none"
        )
    return dataset, standardize


def check_shapes(dataset: Dataset, rows: PublicRows, holders: np.ndarray, max_length: int) -> None:
    """Refuse a class, or a length of token ids, that the data would lack without one protected unit.

    Args:
      dataset: the dataset.
      rows: its public examples.
      holders: `[M]` number of the protected unit (an example or a device) to which each training example belongs.
      max_length: length of token ids that the user has chosen; 0 for none.
    """

    def is_revealed(in_training: np.ndarray, in_test: np.ndarray) -> bool:
        is_public = in_training[rows.reference].any() or (rows.has_test and in_test.any())
        return not is_public and len(np.unique(holders[in_training])) == 1

    for label in range(dataset.outputs if dataset.has_labels and not dataset.next_token else 0):
        if is_revealed(dataset.y_train == label, dataset.y_test == label):
            name = dataset.classes[label] if dataset.classes else str(label)
            raise InputError(
                f"only one device has the class {name!r}, so the models' outputs would reveal it despite differential "
                "privacy; remove that class, or merge it with another"
            )
    if "vocabulary_size" in dataset.source and not max_length:  # texts, unlike ids, get a fixed length
        width = dataset.x_train.shape[1]
        if is_revealed(dataset.x_train[:, -1] != 0, dataset.x_test[:, -1] != 0):
            raise InputError(
                f"only one device has a text of {width:,} tokens, so the shape of the inputs would reveal it despite "
                "differential privacy; give --max_length"
            )
