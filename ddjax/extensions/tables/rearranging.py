"""Changes to the rows and columns of a table that precede the choice of its inputs and its target."""

import contextlib
import itertools
import re
from functools import partial

import numpy as np

from ddjax.backend.commands import quote
from ddjax.data.assembly import divide_split
from ddjax.data.copies import find_copies
from ddjax.data.examples import Splits, interpret_split
from ddjax.data.labels import join_names
from ddjax.data.partitioning.partitions import index_file
from ddjax.data.registry import ReadOptions
from ddjax.data.texts import read_numbers
from ddjax.errors import InputError
from ddjax.extensions.tables.table import (
    Table,
    find_column,
    find_target_column,
    is_number,
    is_string,
    parse_column_names,
)

_SPLIT_COLUMN = re.compile(r"split|(sub|data.?)?sets?$|usage|partition", re.IGNORECASE)
_MOST_SPLITS = 6
_FEWEST_REPEATED = 10  # rows of a file; fewer may occur in another by chance


def list_reserved_columns(table: Table, options: ReadOptions) -> set[str]:
    """Return the columns that the user has named as the target, as the owner, or as unused."""
    roles = options.ignore_columns, options.target_column, options.owner_key
    reserved = {name for names in roles for name in parse_column_names(names, table.names)}
    with contextlib.suppress(InputError):  # the target may be a position, and a wrong one is reported later
        reserved.add(find_target_column(options.target_column, table.names))
    return reserved


def find_split_column(table: Table, options: ReadOptions) -> str:
    """Return the name of a column with values such as `train` and `test`; empty if there is none."""
    reserved = list_reserved_columns(table, options)
    for name, column in zip(table.names, table.data.columns, strict=True):
        is_text = is_string(column.type) or str(column.type).startswith("dictionary")
        if name in reserved or not is_text or not table.rows:
            continue
        is_named = _SPLIT_COLUMN.search(name)
        if is_named or interpret_split(str(column[0])):
            values = table.encode(name).distinct
            meanings = {*map(interpret_split, values)} if len(values) <= _MOST_SPLITS else set()
            if meanings - {""} > {"train"} and (is_named or "" not in meanings):
                return name
    return ""


@divide_split.register
def _divide_table(table: Table, splits: Splits, options: ReadOptions) -> Splits:
    """Divide a dataset's only table, if a column or the folders of its files name the split of each row.

    Raises:
      InputError: the split of a row is unclear.
    """
    column = find_split_column(table, options)
    if not (column or table.file_splits) or index_file(options.partition):  # that file counts all rows
        return splits
    filled = table.without_empty_rows()
    values = np.array(filled.texts(column) if column else filled.file_splits)
    names = {str(value): interpret_split(value) for value in np.unique(values)}
    remedy = f"--ignore_columns={quote(column)} draws a random test set instead"
    for value in (value for value, name in names.items() if not name):
        raise InputError(
            f"{table.path}: column {column!r} has {value!r} on {filled.at(int((values == value).argmax()))}, but a "
            f"split must mean train, validation or test; {remedy}"
        )

    def select(split: str) -> Table:
        part = filled.select_rows(np.isin(values, [value for value, name in names.items() if name == split]))
        return part if split == "train" else part._replace(path=f"{part.path} ({split})")

    splits = splits._replace(readers={split: partial(select, split) for split in names.values()})
    if not column:
        return splits._replace(notes=(*splits.notes, "the folders of the files name the splits"))
    ignored = "+".join(filter(None, [options.ignore_columns, column]))
    note = f"column {column!r} names the splits; {remedy}"
    return splits._replace(notes=(*splits.notes, note), options={**splits.options, "ignore_columns": ignored})


def plan_joined_texts(table: Table, options: ReadOptions) -> ReadOptions | None:
    """Return the options for the result of `join_texts`; `None` unless `input_key` names several columns of texts."""
    names = parse_column_names(options.input_key, table.names)
    if len(names) < 2 or not all(name in table.names and _holds_words(table, name) for name in names):
        return None
    if options.target_column and not options.unlabeled:  # the new column would change the meaning of -1
        options = options._replace(target_column=find_target_column(options.target_column, table.names))
    return options


def _holds_words(table: Table, name: str) -> bool:
    return is_string(table.data[name].type) and not read_numbers(table.texts(name)[:100]).mostly


def join_texts(table: Table, name: str) -> Table:
    """Add a column such as `title+body`, which joins the texts of the columns that it names."""
    import pyarrow as pa  # slow to import

    names = [find_column(f"column of {table.path}", part, table.names) for part in name.split("+")]
    table.check_columns(names)
    texts = [" ".join(parts).strip() or None for parts in zip(*map(table.texts, names), strict=True)]
    return table.add_column(name, pa.array(texts, pa.large_string()))


def merge_one_hot_labels(table: Table, options: ReadOptions) -> Table:
    """Replace the columns of 0 and 1 beside the names of files by one target, whose classes are their names.

    Raises:
      InputError: a row has no class or several.
    """
    import pyarrow as pa  # slow to import

    target = options.target_column or "label"
    names = parse_column_names(options.target_column, table.names)
    if not names:
        excluded = {*table.file_names, *table.unnamed, find_split_column(table, options)}
        excluded |= list_reserved_columns(table, options)
        names = [name for name in table.names if name not in excluded]
    are_plain = all(name in table.names and table.kind(name) == "values" for name in names)
    if len(names) < 2 or target in table.names or table.classes or not are_plain:
        return table
    marks = np.column_stack([read_numbers(table.texts(name)).values for name in names])
    if not np.isin(marks, (0, 1)).all():
        return table
    for row in np.flatnonzero(marks.sum(1) != 1).tolist():
        raise InputError(
            f"{table.path}: {table.at(row)} marks {marks[row].sum():g} classes instead of one; to predict a single "
            f"column, name it, as in --target_column={quote(names[0])}"
        )
    note = f"the columns {join_names(names)} are one-hot labels"
    table = table._replace(data=table.data.drop_columns(names), notes=(*table.notes, note))
    return table.add_column(target, pa.array(np.array(names)[marks.argmax(1)]))


def drop_repeated_files(table: Table) -> Table:
    """Leave out each file whose rows all occur in a larger file, as those of NSL-KDD's `KDDTest-21` do."""
    sizes = np.array([len(part.lines) for part in table.parts])
    starts = (np.cumsum(sizes) - sizes)[(sizes >= _FEWEST_REPEATED) & (sizes < sizes.max())]
    names = [name for name in table.names if table.kind(name) == "values"] if len(starts) else []
    if len(names) < len(table.names) or not _may_recur(table, starts):
        return table
    originals = find_copies([table.encode(name).codes for name in names])
    if originals is None:
        return table
    files = np.repeat(np.arange(len(sizes)), sizes)
    largest = np.zeros(table.rows, int)
    np.maximum.at(largest, originals, sizes[files])
    is_repeated = np.bincount(files, largest[originals] > sizes[files], len(sizes)) == np.maximum(
        sizes, _FEWEST_REPEATED
    )
    if not is_repeated.any():
        return table
    repeated = [part.file for part in itertools.compress(table.parts, is_repeated)]
    table = table.select_rows(~is_repeated[files])
    parts = tuple(itertools.compress(table.parts, ~is_repeated))
    if len(parts) == 1:
        parts = (parts[0]._replace(device=""),)
    note = f"files that only repeat rows of a larger file are not read: {join_names(repeated)}"
    return table._replace(parts=parts, notes=(*table.notes, note))


def _may_recur(table: Table, rows: np.ndarray) -> bool:
    """Return false only if these rows occur nowhere else; few columns usually show this."""
    import pyarrow.compute as pc

    candidates = table.data
    for name in table.names:
        if is_string(table.data[name].type) or is_number(table.data[name].type):
            candidates = candidates.filter(pc.is_in(candidates[name], table.data[name].take(rows).combine_chunks()))
        if len(candidates) == len(rows):
            return False
    return True


def drop_unlabelled_rows(table: Table, target: str) -> Table:
    """Leave out the rows whose `ClassLabel` is −1, unless no row has a label."""
    if target not in table.classes:
        return table
    is_labelled = np.array(table.texts(target, class_names=False)) != "-1"
    if is_labelled.all() or not is_labelled.any():
        return table
    return table.select_rows(is_labelled)._replace(notes=(*table.notes, describe_unlabelled(table.path, is_labelled)))


def describe_unlabelled(path: str, is_labelled: np.ndarray) -> str:
    """Return the note for examples with the label −1, which are left out."""
    return f"{(~is_labelled).sum():,} of {len(is_labelled):,} examples of {path} have no label (−1), and are left out"
