"""Targets: class labels with arbitrary names, or regression targets."""

import re
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np

from ddjax.data.dataset import Dataset
from ddjax.data.texts import (
    Texts,
    are_codes,
    clean_text,
    decode_utf8,
    is_switch,
    match_spellings,
    read_numbers,
    unify_spellings,
)
from ddjax.errors import InputError, unknown_name_error

TASKS = ("classification", "regression")
NEXT_TOKEN = "next_token"  # the third task, only for texts
# If no task is set, floating-point numbers that look like labels are classes only if they have at most MOST_LABELS
# different values, and each value occurs at least _OFTEN times on average.
MOST_LABELS, _OFTEN = 20, 5
_FIRST_ROWS = 1000
_BESIDE_GAP = 20  # examples; a count or a measurement skips a number only where its values are rare
_UNSEEN_SHARE = 0.4  # largest share of the test set that may belong to classes without training examples


class Targets(NamedTuple):
    """Encoded training and test targets; the attributes have the same meaning as in `Dataset`."""

    y_train: np.ndarray
    y_test: np.ndarray
    outputs: int
    classes: tuple[str, ...]
    notes: tuple[str, ...]


def check_task(task: str) -> None:
    """Raise `InputError` if `task` is neither empty nor in `TASKS`."""
    if task == NEXT_TOKEN:
        raise InputError(
            f"--task={task} needs texts: a table with a column of texts, a .npz of texts or .txt files; "
            "token ids need a .npz with the array vocabulary_size"
        )
    if task and task not in TASKS:
        raise unknown_name_error("task", task, (*TASKS, NEXT_TOKEN))


def read_targets(
    train: np.ndarray, test: np.ndarray, names: tuple[str, str], task: str = "", verbatim: bool = False
) -> Targets:
    """Decide whether the task is classification or regression, and encode classes as the labels 0 to K − 1.

    If no task is set, the targets are taken as classes if they are texts, Boolean values, integers or one-hot rows.
    Floating-point targets are classes only if they are whole numbers and each value occurs at least five times on
    average. In addition, these targets must take two values, or number at most 20 classes from −1, 0 or 1, or skip a
    number between frequent ones. All other floating-point targets are regression targets. A note tells the user if
    one-hot rows or floating-point numbers are read as classes. Classes are numbered in sorted order.

    Args:
      train: training targets `[M]`, `[M, 1]` or `[M, K]`: texts, Boolean values, integers or floating-point numbers.
      test: test targets `[T, …]` of the same kind.
      names: name of the training targets and name of the test targets, for use in error messages.
      task: `classification` or `regression`; empty to decide from the targets.
      verbatim: whether texts stay different classes if they differ only in capitalization.

    Raises:
      InputError: the targets do not suit the task or have only one value, the classes have fewer than two training
        examples on average, a label such as −1 may mean "unknown", or the test targets are labelled differently.
    """
    check_task(task)
    same = test is train  # as for a table that is divided later
    train = _clean_targets(train, names[0])
    test = train if same else _clean_targets(test, names[1], keeps_texts=train.dtype.kind == "U")
    numeric = train.dtype.kind in "iuf"
    if numeric and test.dtype.kind == "U":
        raise InputError(f"{names[1]} holds {str(test.flat[0])!r}, but {names[0]} holds numbers")
    notes: list[str] = []
    if train.dtype.kind == test.dtype.kind == "U" and train.ndim == 1 and not verbatim:
        texts, changes = unify_spellings(_encode_texts(train))
        if changes:
            notes.append(f"the classes are read with {changes}")
            train = np.array(texts.distinct)[texts.codes]
        test = train if same else spell_like(test, texts.distinct)
    if train.ndim == 2 and task != "regression" and one_hot(train) and one_hot(test):
        notes.append("one-hot rows are read as classes; to predict them as numbers, use --task=regression")
        train = train.argmax(1)
        test = test.argmax(1)
    if train.ndim == 2 and (task == "classification" or train.dtype.kind != "f") and task != "regression":
        row = int(np.argmax((train != 0).sum(1) != 1))
        raise InputError(
            f"{names[0]}: classes must have shape [examples] or be one-hot rows, but the shape is {list(train.shape)} "
            f"({train.dtype}) and row {row} is not one-hot; to predict numbers, use --task=regression, and for "
            "several labels per example, give your own --loss"
        )
    if task == "regression":
        if not numeric:
            raise InputError(f"{names[0]} holds {str(train[0])!r}, but regression needs numbers to predict")
        return _regression_targets(train, test, names, notes)
    if train.dtype.kind == "f":
        integral = all((values == np.round(values)).all() for values in (train, test))
        if task == "classification" and not integral:
            name, y = (names[0], train) if (train != np.round(train)).any() else (names[1], test)
            bad = int(np.argmax(y != np.round(y)))
            raise InputError(
                f"{name} holds {y[bad]:g} (row {bad}), but classes must be whole numbers or texts; "
                "to predict numbers, use --task=regression"
            )
        if not task:
            if not (train.ndim == 1 and integral and _look_like_labels(train)):
                values = np.unique(train)
                count = len(values)
                if train.ndim == 1 and integral and count <= MOST_LABELS:
                    _refuse_unknown_marks(*_factorize(train), names[0])
                if train.ndim == 1 and integral and (count <= MOST_LABELS or len(train) >= _OFTEN * count):
                    notes.append(
                        f"the target has {count} different whole numbers, which are predicted as numbers; if they are "
                        "classes, use --task=classification"
                    )
                return _regression_targets(train, test, names, notes)
            notes.append("whole-number targets are read as classes; to predict them as numbers, use --task=regression")
    values, codes = _factorize(train)
    if not task:
        _refuse_unknown_marks(values, codes, names[0])
    return _classification_targets(train, test, (values, codes), names, notes)


def _factorize(y: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the sorted distinct values of `y` `[M]`, and each one's place there; the first rows have most classes."""
    values = np.unique(y[:_FIRST_ROWS])
    codes = np.searchsorted(values, y)
    is_new = values.take(codes, mode="clip") != y
    if is_new.any():
        values = np.union1d(values, y[is_new])
        codes = np.searchsorted(values, y)
    return values, codes


def _encode_texts(y: np.ndarray) -> Texts:
    distinct, codes = _factorize(y.ravel())
    return Texts(distinct.tolist(), codes)


def spell_like(y: np.ndarray, classes: Sequence[str]) -> np.ndarray:
    """Give texts the spelling of the class that they mean; other labels stay unchanged."""
    if y.dtype.kind != "U":
        return y
    texts = _encode_texts(y)
    places = match_spellings([*map(clean_text, texts.distinct)], classes)
    spelled = [text if place < 0 else classes[place] for text, place in zip(texts.distinct, places, strict=True)]
    return np.array(spelled, str)[texts.codes].reshape(y.shape)


def _refuse_unknown_marks(values: np.ndarray, codes: np.ndarray, name: str) -> None:
    """Raise `InputError` if a usual sign of an unknown class stands beside names, or labels that count from 0 or 1."""
    if 2 * len(values) > len(codes):  # which are no classes
        return
    counts = np.bincount(codes)
    for sign in (-999, -100, -1, 99, 255, 999):
        count = counts[values == (str(sign) if values.dtype.kind == "U" else sign)].sum()
        if count and _is_out_of_place(sign, values, count / len(codes)):
            raise InputError(
                f"{name} has the label {sign} in {count:,} examples; if it marks an unknown class, "
                "remove these examples, and if it is a class, set --task=classification"
            )


def _is_out_of_place(sign: int, values: np.ndarray, share: float) -> bool:
    """Return whether a label that a `share` of the examples have does not fit the other distinct `values`."""
    if len(values) < 3:
        return False
    if values.dtype.kind == "U":
        return sign < 0 and sum(value.lstrip("-").isdecimal() for value in values) == 1
    labels = values[values != sign]
    if not (labels[0] in (0, 1) and (np.diff(labels) == 1).all()):
        return False
    is_scale = values.tolist() == [-1, 0, 1] and 0.1 < share < 0.6  # negative, neutral and positive
    return not (is_scale or sign == int(labels[-1]) + 1)


def _clean_targets(y: np.ndarray, name: str, keeps_texts: bool = False) -> np.ndarray:
    """Clean up raw targets: reshape `[M, 1]` to `[M]`, normalize strings, and parse them if all of them are numbers."""
    if y.ndim == 2 and y.shape[1] == 1:
        y = y[:, 0]
    y = decode_utf8(y, name)
    if y.dtype.kind not in "UT":
        return y
    written = _encode_texts(y)
    cleaned = written.merge([*map(clean_text, written.distinct)])
    texts = cleaned.distinct
    codes = cleaned.codes.reshape(y.shape)
    if keeps_texts or are_codes(cleaned):
        return np.array(texts, str)[codes]
    numbers = read_numbers(texts)
    if not (numbers.strange | numbers.missing).any():
        try:
            integers = [int(text) for text in texts]
        except ValueError:
            return numbers.values[codes]
        return np.array(integers if max(map(abs, integers), default=0) < 2**63 else texts)[codes]
    has_numbers = (~numbers.strange | numbers.like).any()
    if has_numbers and (by_row := numbers.take(codes.ravel())).mostly and not is_switch(texts):
        row = int((by_row.strange if by_row.strange.any() else by_row.missing).argmax())
        raise InputError(
            f"{name} holds {texts[codes.flat[row]]!r} (row {row}) among numbers; correct this value or remove the row"
        )
    return np.array(texts)[codes]


def one_hot(y: np.ndarray) -> bool:
    """Return whether the targets are one-hot encoded."""
    return y.ndim == 2 and y.dtype.kind in "iufb" and bool(((y == 0) | (y == 1)).all() and (y.sum(1) == 1).all())


def _look_like_labels(y: np.ndarray) -> bool:
    """Return whether integer-valued floating-point targets look like class labels."""
    values, counts = np.unique(y, return_counts=True)
    if not 2 <= len(values) <= MOST_LABELS or len(y) < _OFTEN * len(values):
        return False
    is_gap = np.diff(values) > 1
    if is_gap.any() and len(values) > 2:
        beside = counts[1:] + counts[:-1]
        if values[0] == 0:  # many zeros are usual among grades and counts, so they say nothing about the gap after them
            beside[0] = 2 * counts[:2].min()
        return bool(2 * len(values) > np.ptp(values) + 1 and beside[is_gap].max() >= _BESIDE_GAP)
    return len(values) == 2 or values[0] in (-1, 0, 1)


def _regression_targets(train: np.ndarray, test: np.ndarray, names: tuple[str, str], notes: list[str]) -> Targets:
    if np.ptp(train, axis=0).max() == 0:
        raise InputError(f"{names[0]} has only one value; at least two are needed")
    train, test = (y.reshape(len(y), -1).astype(float) for y in (train, test))
    return Targets(train, test, train.shape[1], (), tuple(notes))


def unknown_label_error(names: tuple[str, str], label: Any, row: int, labels: Iterable[Any]) -> InputError:
    """Make the error for a test label that is not among the training `labels`; `names` are as in `read_targets`."""
    source = names[1].rpartition(": ")[0]
    training = names[0].removeprefix(f"{source}: ")
    return InputError(
        f"{names[1]} holds the label {_format_class_name(label)} (row {row}), which is missing from {training}; the "
        f"labels there are {join_names([_format_class_name(value) for value in labels])}"
    )


def _are_rare_classes(labels: np.ndarray, test: np.ndarray, unknown: np.ndarray) -> bool:
    """Return whether the `unknown` test labels look like rare classes, and not like another spelling or numbering."""
    new = np.unique(test[unknown])
    numeric = labels.dtype.kind in "iuf"
    if unknown.mean() > _UNSEEN_SHARE or numeric != (test.dtype.kind in "iuf"):
        return False
    if not numeric:
        spellings = [{re.sub(r"[\W_]", "", str(text).casefold()) for text in texts} for texts in (labels, new)]
        return spellings[1].isdisjoint({"", *spellings[0]})
    low = float(labels[0])
    high = float(labels[-1])
    is_shifted = (new[-1] > high and test.min() > low) or (new[0] < low and test.max() < high)
    return not is_shifted and min(low, 0) <= new[0] and new[-1] <= high + len(new) * np.diff(labels.astype(float)).max()


def _classification_targets(
    train: np.ndarray,
    test: np.ndarray,
    factorized: tuple[np.ndarray, np.ndarray],
    names: tuple[str, str],
    notes: list[str],
) -> Targets:
    values, y_train = factorized
    if len(values) < 2:
        raise InputError(f"{names[0]} holds only one class, {_format_class_name(values[0])}; at least two are needed")
    if 2 * len(values) > len(train):
        raise InputError(
            f"{names[0]} holds {len(values)} different labels in {len(train)} rows (the first label is "
            f"{_format_class_name(values[0])}); a class needs at least two examples on average" + _suggest_remedy(train)
        )
    if test is not train and (unknown := ~np.isin(test, values)).any():
        if not _are_rare_classes(values, test, unknown):
            row = int(unknown.argmax())
            raise unknown_label_error(names, test[row], row, values)
        rare = join_names([_format_class_name(value) for value in np.unique(test[unknown])])
        notes.append(f"classes that occur only in the test set, so that no device can learn them: {rare}")
        values = np.union1d(values, test)
        y_train = np.searchsorted(values, train)
    class_names = tuple(_format_class_name(value) for value in values)
    if once := np.flatnonzero(np.bincount(y_train) == 1).tolist():
        notes.append(f"classes with a single training example: {join_names([class_names[label] for label in once])}")
    if train.dtype.kind in "iuf" and not np.array_equal(values, np.arange(len(values))):
        notes.append(f"the labels {join_names(class_names)} are renumbered from 0 to {len(values) - 1}")
    place = y_train if test is train else np.searchsorted(values, test)
    return Targets(y_train.astype(np.int32), place.astype(np.int32), len(values), class_names, tuple(notes))


def check_classes(dataset: Dataset, source: str) -> None:
    """Raise `InputError` if the test and training sets share no class.

    This happens, for example, if one set spells its labels with a final period (`no.`) and the other does not (`no`).
    """
    if dataset.classes and len(dataset.y_test) and not np.isin(dataset.y_test, dataset.y_train).any():
        train, test = (
            join_names([dataset.classes[label] for label in np.unique(y).tolist()])
            for y in (dataset.y_train, dataset.y_test)
        )
        raise InputError(
            f"{source}: no test example has a class of the training examples ({train}); the classes of the test "
            f"examples are {test}; spell the classes the same way in both"
        )


def _suggest_remedy(y: np.ndarray) -> str:
    if y.dtype.kind in "iuf":
        return "; to predict numbers, use --task=regression"
    return "; check that the target is not a name or an identifier"


def _format_class_name(value: object) -> str:
    """Format a label as a class name; a whole floating-point number such as 3.0 becomes `3`."""
    return str(int(value) if isinstance(value, np.floating) and float(value).is_integer() else value)


def join_names(names: tuple[str, ...] | list[str], most: int = 6) -> str:
    """Join the first `most` names with commas; an ellipsis stands for the other names."""
    return ", ".join(names[:most]) + (", …" if len(names) > most else "")
