"""Assembly of a dataset from a file reader's splits, which includes choosing a test set and fitting preprocessing."""

from collections.abc import Callable
from functools import singledispatch
from typing import Any

import numpy as np

from ddjax.data.as_given import check_given_examples, holds_numbers, is_records
from ddjax.data.copies import find_copies
from ddjax.data.dataset import Dataset, unlabeled_dataset
from ddjax.data.encoder_records import check_encoders, identify_encoders
from ddjax.data.examples import Examples, Splits
from ddjax.data.labels import NEXT_TOKEN, Targets, check_task, join_names, read_targets
from ddjax.data.owners import find_test_owners, sort_owners
from ddjax.data.partitioning.clients import draw_test_rows
from ddjax.data.preprocessing.arrays import check_examples, check_inputs, check_targets, convert_inputs, index_owners
from ddjax.data.preprocessing.next_tokens import from_documents, from_token_ids
from ddjax.data.preprocessing.padding import pad_to_longest
from ddjax.data.registry import MEDIA, ReadOptions
from ddjax.data.texts import decode_utf8
from ddjax.errors import InputError
from ddjax.text import differ_only_in_numbers


def assemble_dataset(splits: Splits, options: ReadOptions) -> Dataset:
    """Make a dataset from the splits (such as `train` and `test`) that a file reader returned.

    The test set is the split `test` if it has labels, else the split `validation` if it has labels, else a random fifth
    of the training split. With `options.unlabeled`, there is no test set.

    Raises:
      InputError: a split cannot be read, or a column, a shape or a value is unsuitable.
    """
    options = options._replace(target_column=options.target_column or splits.target)._replace(**splits.options)
    if not splits.clients or options.owner_key or options.unlabeled:
        return sort_owners(assemble_unsorted(splits, options))
    dataset = assemble_unsorted(
        splits,
        options._replace(partition=options.partition or "natural", devices=max(options.devices, len(splits.clients))),
    )
    if len(dataset.owners) == len(splits.clients):
        local = splits.test_owner is not None and len(splits.test_owner) == len(dataset.y_test)
        dataset = dataset._replace(owners=splits.clients, test_owner=splits.test_owner if local else None)
    # A dictionary of clients is in the user's own order, unless its keys number the clients.
    return sort_owners(dataset) if differ_only_in_numbers(splits.clients) else dataset


def assemble_unsorted(splits: Splits, options: ReadOptions) -> Dataset:
    """Do the work of `assemble_dataset`, but leave the owners in their order."""
    if options.task != NEXT_TOKEN:
        check_task(options.task)
    splits = divide_by_split(splits, options)
    options = options._replace(**splits.options)
    return assemble_split(splits.readers[splits.training_split()](), splits, options)


def divide_by_split(splits: Splits, options: ReadOptions) -> Splits:
    """Divide a dataset's only split, if its examples name the splits to which they belong."""
    if len(splits.readers) > 1:
        return splits
    ((only, read),) = splits.readers.items()
    examples = read()
    return divide_split(examples, splits._replace(readers={only: lambda: examples}), options)


@singledispatch
def divide_split(examples: Any, splits: Splits, options: ReadOptions) -> Splits:
    """Return the splits into which the `examples` of the only split fall; arrays stay together."""
    return splits


@singledispatch
def assemble_split(train: Any, splits: Splits, options: ReadOptions) -> Dataset:
    """Make a dataset whose training split has been read; a reader of another type than `Examples` registers its own."""

    def find_lack(test: Examples) -> str:
        return "no labels" if test.y is None and train.y is not None else ""

    test, test_notes = read_test_split(splits, options, find_lack)
    notes = (*train.notes, *splits.notes, *test_notes)
    notes += tuple(note for note in (test.notes if test else ()) if note not in notes)
    return assemble_examples(splits.path, train, test, options, notes)


def read_test_split(
    splits: Splits, options: ReadOptions, find_lack: Callable[[Any], str]
) -> tuple[Any, tuple[str, ...]]:
    """Read the first test or validation split that lacks nothing; return it (or `None`) and notes for the user."""
    if options.unlabeled or not options.needs_test_set:
        return None, ()
    notes: tuple[str, ...] = ()
    read = [splits.training_split()]
    for name in splits.test_splits():
        read.append(name)
        test = splits.readers[name]()
        if lack := find_lack(test):
            notes += (f"the split {name!r} has {lack}",)
            continue
        notes += (f"the test set is {test.path}",) if test.path != splits.path else ()
        return test, notes + splits.unused_notes(*read)
    return None, notes + splits.unused_notes(*read)


def assemble_examples(path: str, train: Examples, test: Any, options: ReadOptions, notes: tuple[str, ...]) -> Dataset:
    """Make a dataset of arrays, image files or audio clips; `test` is `None` if there is no test split."""
    source = dict(train.source) | ({"sample_rate": options.sample_rate} if options.sample_rate else {})
    rows = len(train.x) if np.ndim(train.x) else 0
    if test is not None:
        check_encoders(test.path, identify_encoders(test.source), train.path, identify_encoders(train.source))
    if train.kind in MEDIA:
        train, test, input_notes = MEDIA[train.kind].build(path, train, test, options)
        notes += input_notes
    elif test and "vocabulary_size" in source:
        x, x_test = pad_to_longest([train.x, test.x])
        train = train._replace(x=x)
        test = test._replace(x=x_test)
    is_numeric = train.kind in ("arrays", "fixed") and holds_numbers(train.x)
    keeps_inputs = is_records(train.x) or (options.as_given and is_numeric and "sample_rate" not in source)
    if options.unlabeled and keeps_inputs:
        return unlabeled_dataset(train.x, notes=notes)
    if options.unlabeled:
        check_inputs(path, "train", train)
        return convert_inputs(path, unlabeled_dataset(train.x, notes=notes), train.kind, source, options)
    positions = None
    has_test_split = test is not None
    if test is None:
        owner = train.owner if train.owner is not None and train.owner.shape == (rows,) else None
        _check_examples(path, train, None, options, keeps_inputs)
        originals = find_copies([train.x], train.y, options.ignores_copies) if options.needs_test_set else None
        training_rows, test_rows, split_notes, positions = draw_test_rows(rows, path, options, owner, originals)
        test = train.select(test_rows)
        train = train.select(training_rows)
        notes = notes + split_notes
    else:
        _check_examples(path, train, test, options, keeps_inputs)
    owner, owners = index_owners(path, options.owner_key or "owner", train)
    if options.task == NEXT_TOKEN and train.x.dtype.kind in "iu":
        dataset = unlabeled_dataset(np.asarray(train.x), owner=owner, owners=owners, notes=notes, rows=positions)
        return from_token_ids(dataset._replace(x_test=np.asarray(test.x)), source.get("vocabulary_size", 0), path)
    if options.task == NEXT_TOKEN:
        texts, tests = (decode_utf8(part.x, f"{path}: the inputs").tolist() for part in (train, test))
        return from_documents(texts, tests, options, path, owner, owners, notes)
    assert train.y is not None
    names = ("y_train", "y_test") if train.kind == "arrays" else ("the training set", "the test set")
    if options.as_given and (is_records(train.y) or holds_numbers(train.y)):
        targets = Targets(train.y, test.y, 0, train.classes, ())  # `pack_dataset` counts the outputs
    else:
        targets = read_targets(train.y, test.y, (f"{path}: {names[0]}", f"{path}: {names[1]}"), options.task)
        targets = targets._replace(classes=name_classes(path, targets.classes, train.classes))
    dataset = Dataset(train.x, targets.y_train, test.x, targets.y_test, targets.outputs, owner, owners=owners)
    dataset = dataset._replace(classes=targets.classes, notes=notes + targets.notes, rows=positions)
    if has_test_split:
        dataset = dataset._replace(test_owner=find_test_owners(owners, *index_owners(path, "owner", test)))
    if keeps_inputs and "vocabulary_size" not in source:
        return dataset._replace(source=source)
    return convert_inputs(path, dataset, train.kind, source, options)


def _check_examples(path: str, train: Examples, test: Any, options: ReadOptions, keeps_inputs: bool) -> None:
    """Raise `InputError` if the examples are invalid; arrays that stay as they are may have any shapes and values."""
    if is_records(train.y) and not options.as_given:
        raise InputError(f"{path}: only your own loss can read targets that are a dictionary of arrays; give --loss")
    if not (keeps_inputs or options.as_given):
        check_examples(path, train, test, options.task)
        return
    check_given_examples(path, train, test)
    for split, examples in (("train", train), ("test", test)) if test else (("train", train),):
        if not keeps_inputs:
            check_inputs(path, split, examples)
        if not options.as_given:
            check_targets(path, split, examples.x, examples.y)


def name_classes(path: str, labels: tuple[str, ...], names: tuple[str, ...]) -> tuple[str, ...]:
    """Replace the labels 0, 1, … by the class names in the dataset's files, if the files have such names."""
    if not names:
        return labels
    if "-1" in labels:
        raise InputError(f"{path}: some examples have no label (−1); remove them")
    if unknown := [label for label in labels if not label.isdecimal() or int(label) >= len(names)]:
        raise InputError(f"{path} has the label {unknown[0]}, but names only {len(names)} classes: {join_names(names)}")
    return tuple(names[int(label)] for label in labels)
