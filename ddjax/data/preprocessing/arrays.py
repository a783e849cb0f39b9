"""Checks and conversions of inputs that the user's code or a file supplies as arrays."""

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
import scipy.sparse

from ddjax.data.dataset import Dataset
from ddjax.data.examples import Examples
from ddjax.data.labels import NEXT_TOKEN, check_task
from ddjax.data.preprocessing.sentinels import refuse_masks
from ddjax.data.preprocessing.tokens import text_attributes
from ddjax.data.registry import MEDIA, ReadOptions
from ddjax.data.rows import iterate_blocks, map_blocks
from ddjax.data.texts import clean_text, decode_utf8
from ddjax.errors import InputError
from ddjax.types import working_dtype

_LARGEST = 2**34  # bytes of a sparse array after it has become dense
_PADDED_LETTERS = 2**26


def as_array(array: Any) -> np.ndarray:
    """Convert a dense or sparse array from any library to a NumPy array."""
    refuse_masks(array)
    if scipy.sparse.issparse(array):
        if (size := math.prod(array.shape) * array.dtype.itemsize) > _LARGEST:
            raise InputError(
                f"a sparse array {list(array.shape)} needs {size / 1e9:.0f} GB if it is dense; use fewer columns"
            )
        return array.toarray()
    try:
        array = _stack_values(array) if isinstance(array, list | tuple) else np.asarray(array)
        if array.dtype == object:  # such as the texts of a pandas column
            import pandas as pd  # slow to import

            if pd.isna(array).any():
                raise InputError("the arrays hold missing values; fill them in, or remove these examples")
            array = _stack_values(array.tolist())
    except InputError:
        raise
    except ValueError as error:
        raise InputError(f"all examples must have the same shape: {error}") from None
    return array


def _stack_values(values: Any) -> np.ndarray:
    """Make an array; NumPy's default would give each text the memory of the longest."""
    are_texts = isinstance(values, list | tuple) and all(isinstance(value, str) for value in values)
    if are_texts and len(values) * max(map(len, values), default=0) > _PADDED_LETTERS:
        return np.array(values, np.dtypes.StringDType())
    return np.array(values)


def convert_inputs(path: str, dataset: Dataset, kind: str, source: Mapping[str, Any], options: ReadOptions) -> Dataset:
    """Convert a dataset's texts, audio or numbers to the inputs that models take.

    `kind` is the type of the inputs, and `source` holds metadata such as the sample rate. Both are attributes of the
    `Examples` that were read.
    """
    train, test, notes = dataset.x_train, dataset.x_test, dataset.notes
    if train.dtype.kind in "UST":
        if "sample_rate" in source:
            raise InputError(f"{path}: --sample_rate applies only to audio, but these inputs are texts; leave it out")
        texts, tests = (
            decode_utf8(x, f"{path}: {name}").tolist() for x, name in ((train, "x_train"), (test, "x_test"))
        )
        return dataset._replace(**text_attributes(texts, tests, options, notes))
    if size := source.get("vocabulary_size"):
        train, test = (
            as_token_ids(np.asarray(x), size, f"{path}: {name}") for x, name in ((train, "x_train"), (test, "x_test"))
        )
        return dataset._replace(x_train=train, x_test=test, tokens=True, source={"vocabulary_size": size})
    if source.get("sample_rate"):
        return MEDIA["audio"].convert(dataset, source)
    if kind != "arrays":
        return dataset._replace(source=source)
    dtype = _storage_dtype(np.promote_types(train.dtype, test.dtype))
    train, test = (map_blocks(x, lambda x: x.astype(dtype, copy=False)) for x in (train, test))
    if channels_first(train.shape):
        notes += (
            f"images {list(train.shape[1:])} seem to have their channels first, so the channels are moved to the end",
        )
        train, test = (map_blocks(x, lambda x: np.ascontiguousarray(np.moveaxis(x, 1, -1))) for x in (train, test))
    return dataset._replace(x_train=train, x_test=test, notes=notes, source=source)


def as_token_ids(x: np.ndarray, vocabulary_size: int, place: str) -> np.ndarray:
    """Return token ids `[M, L]` as int32; raise `InputError` unless all are integers below `vocabulary_size`."""
    if x.dtype.kind not in "iu" or x.ndim != 2:
        raise InputError(f"{place} must hold token ids, integers [examples, length], got {x.dtype} {list(x.shape)}")
    if x.size and not 0 <= x.min() <= x.max() < vocabulary_size:
        raise InputError(
            f"{place} has token ids from {x.min()} to {x.max()}, but vocabulary_size allows 0 to {vocabulary_size - 1}"
        )
    return x.astype(np.int32, copy=False)


def compact_inputs(numbers: np.ndarray) -> np.ndarray:
    """Cast inputs to a smaller dtype to save memory.

    Floats get the dtype used for training. Integers of more than 16 bits become uint8 if all are between 0 and 255.
    """
    if numbers.dtype.kind == "f":
        with np.errstate(over="ignore"):  # infinite numbers are refused later
            return numbers.astype(working_dtype(), copy=False)
    if numbers.dtype.itemsize > 2 and len(numbers) and numbers.min() >= 0 and numbers.max() < 256:
        return numbers.astype(np.uint8)
    return numbers


def index_owners(path: str, name: str, examples: Examples) -> tuple[np.ndarray | None, tuple[str, ...]]:
    """Return the index of each example's owner (such as its writer), and the sorted list of owner names."""
    if (owner := examples.owner) is None:
        return None, ()
    check_finite(path, name, owner)
    if owner.dtype.kind in "US":
        owner = np.array([clean_text(str(text)) for text in decode_utf8(owner, f"{path}: {name}")])
    names, place = np.unique(owner, return_inverse=True)
    return place, tuple(map(str, names))


def _input_kind(x: Any) -> str:
    return "text" if x.dtype.kind in "UST" else x.dtype.kind


def _storage_dtype(dtype: np.dtype) -> np.dtype:
    """Return the dtype in which inputs of a given dtype are stored."""
    return {"b": np.dtype(np.uint8), "f": working_dtype()}.get(dtype.kind, dtype)


def channels_first(shape: tuple[int, ...]) -> bool:
    """Return whether the shape is more likely `[M, channels, height, width]` than `[M, height, width, channels]`."""
    if len(shape) != 4:
        return False
    _, first, rows, last = shape
    return first < rows == last or (first <= 4 < last and first < rows)


def check_examples(path: str, train: Examples, test: Examples | None, task: str) -> None:
    """Raise `InputError` if a shape, dtype or value is invalid, or if the training and test arrays do not match."""
    for split, examples in {"train": train, **({"test": test} if test else {})}.items():
        check_inputs(path, split, examples)
        if task != NEXT_TOKEN:
            check_targets(path, split, examples.x, examples.y)
        elif examples.x.dtype.kind not in "UST" and not (
            examples.source.get("vocabulary_size") and examples.x.ndim == 2
        ):
            check_task(task)
    if not test:
        return
    if train.x.shape[1:] != test.x.shape[1:] or _input_kind(train.x) != _input_kind(test.x):
        raise InputError(
            f"{path}: x_train and x_test differ: examples are {list(train.x.shape[1:])} {train.x.dtype} in x_train, "
            f"but {list(test.x.shape[1:])} {test.x.dtype} in x_test"
        )
    if task == NEXT_TOKEN or train.y is None or test.y is None:
        return
    if train.y.shape[1:] != test.y.shape[1:] or (train.y.dtype.kind == "f") != (test.y.dtype.kind == "f"):
        raise InputError(
            f"{path}: y_train and y_test differ: {train.y.dtype} {list(train.y.shape)} and {test.y.dtype} "
            f"{list(test.y.shape)}; both need the same kind of target"
        )


def check_inputs(path: str, split: str, examples: Examples) -> None:
    """Raise `InputError` unless the inputs of a split are finite numbers `[M, …]`, texts `[M]` or image files."""
    x = examples.x
    if examples.kind == "image_files":
        return
    if x.dtype.kind not in "biufUST":
        raise InputError(f"{path}: x_{split} must hold integers, floating-point numbers or texts, got {x.dtype}")
    texts = x.dtype.kind in "UST"
    if texts and (x.ndim != 1 or 0 in x.shape):
        raise InputError(f"{path}: x_{split} holds texts, so its shape must be [examples], got {list(x.shape)}")
    if not texts and (x.ndim < 2 or 0 in x.shape):
        raise InputError(f"{path}: x_{split} must have shape [examples, …] without empty axes, got {list(x.shape)}")
    check_finite(path, f"x_{split}", x)


def check_targets(path: str, split: str, x: np.ndarray, y: np.ndarray | None) -> None:
    """Raise `InputError` unless `y` has a label or a row of finite numbers for each input."""
    if y is None:
        raise InputError(f"{path} has inputs, but no targets")
    if y.dtype.kind not in "biufUST":
        raise InputError(f"{path}: y_{split} must hold labels or numbers to predict, got {y.dtype}")
    if y.ndim not in (1, 2) or len(y) != len(x) or not y.size:
        raise InputError(
            f"{path}: y_{split} must have shape [{len(x)}] because x_{split} has {len(x)} examples (or [{len(x)}, K] "
            f"for numbers to predict and one-hot rows), got {list(y.shape)}; other targets need your own --loss"
        )
    check_finite(path, f"y_{split}", y)


def check_finite(path: str, name: str, values: np.ndarray) -> None:
    """Raise `InputError` if `values` holds a NaN or an infinity, or a number that overflows the dtype used to train."""
    if values.dtype.kind != "f":
        return
    start = 0
    for block in iterate_blocks(values):
        with np.errstate(over="ignore"):
            finite = np.isfinite(block.astype(working_dtype(), copy=False))
        if not finite.all():
            bad = start + int(np.argwhere(~finite)[0, 0])
            raise InputError(
                f"{path}: {name} has values that are not finite in {working_dtype()}; the first is in example {bad}"
            )
        start += len(block)
