"""Assembly of a dataset from tables, which includes choosing a test set and fitting the encoding of the columns."""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from ddjax.data.assembly import assemble_examples, assemble_split, assemble_unsorted, name_classes, read_test_split
from ddjax.data.copies import find_copies
from ddjax.data.dataset import Column, Dataset
from ddjax.data.examples import Splits
from ddjax.data.labels import NEXT_TOKEN, join_names, read_targets
from ddjax.data.limits import check_memory
from ddjax.data.partitioning.clients import draw_test_rows
from ddjax.data.preprocessing.next_tokens import from_documents
from ddjax.data.preprocessing.tokens import text_attributes
from ddjax.data.registry import ReadOptions
from ddjax.errors import InputError
from ddjax.extensions.tables.array_columns import read_array, to_examples
from ddjax.extensions.tables.cleaning import clean_columns
from ddjax.extensions.tables.columns import parse_columns
from ddjax.extensions.tables.encoding import (
    encode_columns,
    fit_columns,
    read_owners,
    read_target,
    refuse_missing_files,
    refuse_target_leaks,
)
from ddjax.extensions.tables.leaks import find_target_leaks, numbers_the_rows
from ddjax.extensions.tables.named_columns import read_named_columns
from ddjax.extensions.tables.private_columns import refuse_guessed_regression, refuse_guesses, share_decimal_sign
from ddjax.extensions.tables.rearranging import drop_unlabelled_rows, join_texts, plan_joined_texts
from ddjax.extensions.tables.roles import Roles, assign_roles, explain_identifiers
from ddjax.extensions.tables.table import Table, concatenate_tables

_BYTES_PER_LETTER = 8  # of a text while it is split into words


@assemble_split.register
def _assemble_table(train: Table, splits: Splits, options: ReadOptions) -> Dataset:
    if joining := plan_joined_texts(train, options):
        options = joining
        train = join_texts(train, options.input_key)
        splits = splits._replace(
            readers={split: partial(_read_joined, read, options.input_key) for split, read in splits.readers.items()}
        )
    if not options.unlabeled and (columns := read_named_columns(splits, train, options)):
        return assemble_unsorted(columns, options)
    train = train.without_empty_rows()
    roles = assign_roles(train, options)
    train = train if options.unlabeled else drop_unlabelled_rows(train, roles.target)

    def find_lack(test: Table) -> str:
        is_labelled = not roles.target or _has_labels(test, roles.target)
        return "" if is_labelled else f"no labels in the column {roles.target!r}"

    test, test_notes = read_test_split(splits, options, find_lack)
    notes = (*train.notes, *splits.notes, *test_notes)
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
    return assemble_examples(splits.path, training._replace(owner=owner), held_out if test else None, options, notes)


def _read_joined(read: Callable[[], Any], name: str) -> Table:
    return join_texts(read(), name)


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
        classes = name_classes(path, classes, table.classes.get(target, ()))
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
