"""Assembly of a dataset from a file reader's splits, which includes choosing a test set and fitting preprocessing."""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from ddjax.backend.memo import compute_once
from ddjax.data.as_given import check_given_examples, holds_numbers, is_records, read_named_columns
from ddjax.data.copies import find_copies
from ddjax.data.dataset import Column, Dataset, unlabeled_dataset
from ddjax.data.encoder_records import check_encoders, identify_encoders
from ddjax.data.examples import Examples, Splits
from ddjax.data.labels import NEXT_TOKEN, Targets, check_task, join_names, read_targets
from ddjax.data.limits import check_memory
from ddjax.data.owners import find_test_owners, sort_owners
from ddjax.data.partitioning.clients import draw_test_rows
from ddjax.data.preprocessing.arrays import check_examples, check_inputs, check_targets, convert_inputs, index_owners
from ddjax.data.preprocessing.audio import choose_length, equalize_lengths
from ddjax.data.preprocessing.images import decode_images
from ddjax.data.preprocessing.next_tokens import from_documents, from_token_ids
from ddjax.data.preprocessing.padding import pad_to_longest
from ddjax.data.preprocessing.signals import check_channels, fit_signals
from ddjax.data.preprocessing.tokens import text_attributes
from ddjax.data.registry import ReadOptions
from ddjax.data.tabular.array_columns import read_array, to_examples
from ddjax.data.tabular.cleaning import clean_columns
from ddjax.data.tabular.columns import parse_columns
from ddjax.data.tabular.encoding import (
    encode_columns,
    fit_columns,
    read_owners,
    read_target,
    refuse_missing_files,
    refuse_target_leaks,
)
from ddjax.data.tabular.leaks import find_target_leaks, numbers_the_rows
from ddjax.data.tabular.private_columns import refuse_guessed_regression, refuse_guesses, share_decimal_sign
from ddjax.data.tabular.rearranging import divide_by_split, drop_unlabelled_rows, join_texts, plan_joined_texts
from ddjax.data.tabular.roles import Roles, assign_roles, explain_identifiers
from ddjax.data.tabular.table import Table, concatenate_tables
from ddjax.data.texts import decode_utf8
from ddjax.errors import InputError
from ddjax.text.ordering import differ_only_in_numbers
from ddjax.text.phrases import format_count

_BYTES_PER_LETTER = 8  # of a text while it is split into words


def assemble_dataset(splits: Splits, options: ReadOptions) -> Dataset:
    """Make a dataset from the splits (such as `train` and `test`) that a file reader returned.

    The test set is the split `test` if it has labels, else the split `validation` if it has labels, else a random fifth
    of the training split. With `options.unlabeled`, there is no test set.

    Raises:
      InputError: a split cannot be read, or a column, a shape or a value is unsuitable.
    """
    options = options._replace(target_column=options.target_column or splits.target)._replace(**splits.options)
    if not splits.clients or options.owner_key or options.unlabeled:
        return sort_owners(_assemble(splits, options))
    dataset = _assemble(
        splits,
        options._replace(partition=options.partition or "natural", devices=max(options.devices, len(splits.clients))),
    )
    if len(dataset.owners) == len(splits.clients):
        local = splits.test_owner is not None and len(splits.test_owner) == len(dataset.y_test)
        dataset = dataset._replace(owners=splits.clients, test_owner=splits.test_owner if local else None)
    # A dictionary of clients is in the user's own order, unless its keys number the clients.
    return sort_owners(dataset) if differ_only_in_numbers(splits.clients) else dataset


def _assemble(splits: Splits, options: ReadOptions) -> Dataset:
    if options.task != NEXT_TOKEN:
        check_task(options.task)
    splits = divide_by_split(splits, options)
    options = options._replace(**splits.options)
    name = splits.training_split()
    train = splits.readers[name]()
    roles = None
    if isinstance(train, Table) and (joining := plan_joined_texts(train, options)):
        options = joining
        train = join_texts(train, options.input_key)
        splits = splits._replace(
            readers={split: partial(_read_joined, read, options.input_key) for split, read in splits.readers.items()}
        )
    if isinstance(train, Table) and not options.unlabeled and (columns := read_named_columns(splits, train, options)):
        return _assemble(columns, options)
    if isinstance(train, Table):
        train = train.without_empty_rows()
        roles = assign_roles(train, options)
        train = train if options.unlabeled else drop_unlabelled_rows(train, roles.target)
    test, test_notes = (
        (None, ()) if options.unlabeled or not options.needs_test_set else _read_test_split(splits, name, train, roles)
    )
    notes = (*train.notes, *splits.notes, *test_notes)
    if isinstance(train, Examples):
        notes += tuple(note for note in (test.notes if test else ()) if note not in notes)
        return _from_examples(splits.path, train, test, options, notes)
    assert roles
    table = train._replace(notes=())
    if test:
        if extra := [name for name in test.names if name not in (*table.names, *test.unnamed)]:
            notes += (f"columns that only {test.path} has are not used: {join_names(extra)}",)
        test = drop_unlabelled_rows(test.without_empty_rows(), roles.target)
        if not {part.device for part in test.parts} <= {part.device for part in train.parts}:
            test = test._replace(parts=tuple(part._replace(device="") for part in test.parts))
        table = concatenate_tables(train.path, [table, test])
        table = table._replace(data=table.data.select(train.names))
        notes += tuple(note for note in test.notes if note not in notes)
    table.check_columns(roles.used)
    if not train.rows:
        raise InputError(f"{train.path} has no rows below its header")
    notes += () if roles.input in train.file_names and "input_key" in splits.options else _role_notes(roles, options)
    if not roles.input or table.kind(roles.input) == "values":
        return _from_columns(table, train.rows, roles, options, notes)
    examples = to_examples(table, roles, options)
    notes += examples.notes
    devices = np.array(table.by_row("device")) if train.parts[0].device else None
    owner = read_array(table, roles.owner, train.rows) if roles.owner else devices
    training = examples.select(slice(train.rows))
    held_out = examples.select(slice(train.rows, None))
    return _from_examples(splits.path, training._replace(owner=owner), held_out if test else None, options, notes)


def _read_joined(read: Callable[[], Any], name: str) -> Table:
    return join_texts(read(), name)


def _read_test_split(splits: Splits, training: str, train: Any, roles: Roles | None) -> tuple[Any, tuple[str, ...]]:
    """Read the first test or validation split that has labels; return it (or `None`) and notes for the user."""
    notes: tuple[str, ...] = ()
    read = [training]
    for name in splits.test_splits():
        read.append(name)
        test = splits.readers[name]()
        if isinstance(test, Examples) and test.y is None and train.y is not None:
            notes += (f"the split {name!r} has no labels",)
            continue
        if isinstance(test, Examples) or not (roles and roles.target) or _has_labels(test, roles.target):
            notes += (f"the test set is {test.path}",) if test.path != splits.path else ()
            return test, notes + splits.unused_notes(*read)
        notes += (f"the split {name!r} has no labels in the column {roles.target!r}",)
    return None, notes + splits.unused_notes(*read)


def _has_labels(table: Table, target: str) -> bool:
    """Return whether the column `target` exists and holds any value that is neither missing nor −1 (unlabeled)."""
    if target not in table.names:
        return False
    return table.kind(target) != "values" or bool({*table.encode(target, class_names=False).distinct} - {"", "-1"})


def _role_notes(roles: Roles, options: ReadOptions) -> tuple[str, ...]:
    """Return messages that tell the user which columns of a table are the input, the target, or unused."""
    if not roles.input:
        return (f"the target is the column {roles.target!r}",) if roles.target and not options.target_column else ()
    target = f", and the target is {roles.target!r}" if roles.target else ""
    unused = f"; not used: {join_names([*roles.remaining])}" if roles.remaining else ""
    return (f"the input is the column {roles.input!r}{target}{unused}",)


def _from_columns(table: Table, rows: int, roles: Roles, options: ReadOptions, notes: tuple[str, ...]) -> Dataset:
    """Make a dataset from a table whose inputs are numeric and categorical columns, or a single text column.

    The first `rows` rows of the table are the training split, and any further rows are the test split.
    """
    path, target = table.path, roles.target
    if options.sample_rate and table.untyped:
        raise InputError(f"{path}: --sample_rate applies only to audio, but the table has none; leave it out")
    texts = table.texts(roles.input) if roles.input else []
    check_memory(path, _BYTES_PER_LETTER * sum(map(len, texts)) + 16 * table.rows * len(roles.used))
    owner, owners = (None, ()) if options.unlabeled else read_owners(table, roles.owner)
    if options.task == NEXT_TOKEN:
        dataset = from_documents(texts[:rows], texts[rows:], options, path, owner, owners, notes)
        return dataset._replace(columns=(Column(roles.input, "text"),))
    train, test = np.split(np.arange(table.rows), [rows])
    test_owner = None
    if owner is not None and len(owner) == table.rows and np.isin(owner[rows:], owner[:rows]).any():
        test_owner = owner[rows:]
    inputs = [] if roles.input else [name for name in roles.remaining if table.kind(name) == "values"]
    refuse_missing_files(table, inputs)
    parsed = parse_columns(table, inputs if options.unlabeled else [target, *inputs], target, roles.verbatim)
    useless = {
        name: explain_identifiers(name)
        for name in inputs
        if name not in roles.verbatim and numbers_the_rows(parsed[name], rows)
    }
    if not options.is_private:
        useless |= {name: "it has no value" for name in inputs if parsed[name].missing.all()}
    if len(useless) < len(inputs) and not options.unlabeled:
        roles = roles._replace(ignored=roles.ignored | useless)
        inputs = [name for name in inputs if name not in useless]
        parsed = {name: column for name, column in parsed.items() if name not in useless}
    has_classes = options.task == "classification" or target in table.classes
    verbatim = {
        *roles.verbatim,
        *(name for name in parsed if parsed[name].kind == "texts" and table.declares_categories(name)),
    }
    if has_classes and target in parsed and parsed[target].kind != "texts":
        verbatim.add(target)
    written = parsed
    parsed, cleaning_notes = clean_columns(path, written, verbatim)
    if options.is_private and not options.unlabeled:
        refuse_guesses(table, written, parsed, roles)
        parsed = share_decimal_sign(table, parsed)
    notes += tuple(cleaning_notes)
    y = np.zeros(table.rows, np.int32)
    outputs = 1
    classes = tuple[str, ...]()
    leaks = list[str]()
    if not options.unlabeled:
        is_folder = roles.input in table.file_names and not table.untyped  # which may be called `null` or `10-19`
        values = read_array(table, target, table.rows) if is_folder else read_target(table, target, parsed[target])
        task = options.task or ("classification" if target in table.classes else "")
        y, _, outputs, classes, target_notes = read_targets(
            values, values, (f"{path}: {target!r}",) * 2, task, verbatim=not is_folder
        )
        classes = _name_classes(path, classes, table.classes.get(target, ()))
        notes += target_notes
        if options.is_private and not (classes or task):
            refuse_guessed_regression(path, y)
        if not classes:
            notes += (*filter(None, [parsed[target].note]),)
        leaks = find_target_leaks({name: parsed[name] for name in inputs}, parsed[target], y if classes else None)
    positions = None
    if not (len(test) or options.unlabeled):
        features = [np.array(texts, object)] if roles.input else [parsed[name].values for name in inputs]
        originals = find_copies(features, y, options.ignores_copies) if features and options.needs_test_set else None
        train, test, split_notes, positions = draw_test_rows(rows, path, options, owner, originals)
        notes += split_notes
    # `public.fit_table` later keeps the categories of the public rows, which may be the test rows.
    columns, input_notes = fit_columns(table, parsed, roles, np.arange(table.rows) if options.is_private else train)
    refuse_target_leaks(table, leaks, roles)
    notes += tuple(input_notes)
    if absent := set(range(len(classes))) - set(np.flatnonzero(np.bincount(y[train])).tolist() if classes else ()):
        notes += (
            f"{len(absent)} of the classes {'occur' if len(absent) > 1 else 'occurs'} only in test rows (the first is "
            f"{classes[min(absent)]})",
        )
    make = partial(
        Dataset, y_train=y[train], y_test=y[test], outputs=outputs, classes=classes, columns=columns,
        owner=None if owner is None else owner[train], owners=owners, rows=positions,
        test_owner=test_owner,
    )  # fmt: skip
    if roles.input:
        attributes = text_attributes([texts[row] for row in train], [texts[row] for row in test], options, notes)
        return make(**attributes, source={"documents": True} if roles.input in table.file_names else {})
    if not roles.remaining:
        raise InputError(
            f"{path}: there is no column {f'besides {target!r} ' if target else ''}that can be an input"
            + (f" (ignored: {join_names([*roles.ignored])})" if roles.ignored else "")
        )
    # Without a test set, both parts have all rows.
    places = np.empty(table.rows, int)
    places[np.concatenate([train, test])[: table.rows]] = np.arange(table.rows)
    x, missing, category_notes = encode_columns(table, parsed, columns, places, "test rows")
    training = slice(len(train))
    testing = slice(table.rows - len(test), None)
    masks = None if missing is None or options.unlabeled else (missing[training], missing[testing])
    return make(x_train=x[training], x_test=x[testing], notes=(*notes, *category_notes), missing=masks)


def _from_examples(path: str, train: Examples, test: Any, options: ReadOptions, notes: tuple[str, ...]) -> Dataset:
    """Make a dataset of arrays, image files or audio clips; `test` is `None` if there is no test split."""
    source = dict(train.source) | ({"sample_rate": options.sample_rate} if options.sample_rate else {})
    rows = len(train.x) if np.ndim(train.x) else 0
    x_test = train.x if test is None else test.x
    if test is not None:
        check_encoders(test.path, identify_encoders(test.source), train.path, identify_encoders(train.source))
    if train.kind == "image files" and (options.image_size or not options.paths):
        files = (*train.x, *(() if test is None else x_test))
        decode = partial(decode_images, files, path, "", options.image_sides, options.default_image_size)
        # The seeds of a sweep draw different test sets from the same images.
        x, input_notes = decode() if test else compute_once((decode.func, decode.args), decode)
        train = train._replace(x=x[:rows])
        test = test and test._replace(x=x[rows:])
        notes = notes + input_notes
    elif train.kind == "audio":
        length = _choose_recording_length(path, train, test, options)
        x, x_test, input_notes = equalize_lengths(train.x, x_test, length, source["sample_rate"])
        train = train._replace(x=x)
        test = test and test._replace(x=x_test)
        notes = notes + input_notes
    elif train.kind == "signals":
        if test:
            check_channels(test.path, test.source.get("channels", ()), train.source["channels"])
        length = _choose_recording_length(path, train, test, options)
        x, input_notes = fit_signals([*train.x, *(test.x if test else ())], length)
        train = train._replace(x=x[:rows])
        test = test and test._replace(x=x[rows:])
        notes += (
            f"each file is a signal with {format_count(x.shape[2], 'channel')}, cut or padded to {x.shape[1]:,} steps",
            *input_notes,
        )
    elif test and "vocabulary_size" in source:
        x, x_test = pad_to_longest([train.x, x_test])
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
        targets = targets._replace(classes=_name_classes(path, targets.classes, train.classes))
    dataset = Dataset(train.x, targets.y_train, test.x, targets.y_test, targets.outputs, owner, owners=owners)
    dataset = dataset._replace(classes=targets.classes, notes=notes + targets.notes, rows=positions)
    if has_test_split:
        dataset = dataset._replace(test_owner=find_test_owners(owners, *index_owners(path, "owner", test)))
    if keeps_inputs and "vocabulary_size" not in source:
        return dataset._replace(source=source)
    return convert_inputs(path, dataset, train.kind, source, options)


def _choose_recording_length(path: str, train: Examples, test: Examples | None, options: ReadOptions) -> int:
    """Return the length to which recordings are cut or padded; with differential privacy, test examples give it."""
    if not options.is_private or len({*map(len, train.x)}) == 1:
        return choose_length(train.x)
    if (test or train).owner is not None or not options.needs_test_set:
        raise InputError(
            f"{path}: the recordings differ in length, and differential privacy takes their common length from public "
            "examples; give a test set that has no owners, or cut all recordings to one length"
        )
    if test:
        return choose_length(test.x)
    _, test_rows, _, _ = draw_test_rows(len(train.x), path, options)
    return choose_length([train.x[row] for row in test_rows])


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


def _name_classes(path: str, labels: tuple[str, ...], names: tuple[str, ...]) -> tuple[str, ...]:
    """Replace the labels 0, 1, … by the class names in the dataset's files, if the files have such names."""
    if not names:
        return labels
    if "-1" in labels:
        raise InputError(f"{path}: some examples have no label (−1); remove them")
    if unknown := [label for label in labels if not label.isdecimal() or int(label) >= len(names)]:
        raise InputError(f"{path} has the label {unknown[0]}, but names only {len(names)} classes: {join_names(names)}")
    return tuple(names[int(label)] for label in labels)
