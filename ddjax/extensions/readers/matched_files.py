"""Datasets that a pattern selects; each field of the pattern becomes a column."""

import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from ddjax.backend.text_files import read_content
from ddjax.data.assembly import assemble_dataset
from ddjax.data.dataset import Dataset
from ddjax.data.examples import Splits, interpret_split
from ddjax.data.labels import NEXT_TOKEN, join_names
from ddjax.data.patterns import Matches, match_files
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions
from ddjax.data.texts import read_numbers
from ddjax.errors import InputError, unknown_name_error
from ddjax.extensions.readers.files import DataFile, Parts, skipped_notes
from ddjax.extensions.readers.formats import MEDIA, TYPED_TABLES, format_by_name
from ddjax.extensions.readers.listings import (
    Listing,
    check_media_options,
    choose_file_input,
    describe_owners,
    make_file_table,
    select_examples,
)
from ddjax.extensions.readers.tables import read_table_files
from ddjax.extensions.tables.settings import CSV_USES
from ddjax.extensions.tables.table import Table, match_ignoring_case
from ddjax.text import format_count

Fields = Mapping[Parts, Mapping[str, str]]  # file → name of a field → its value
_LONGEST_SIGNAL = 10  # steps, per file of the dataset; fewer files of that length are more likely tables
_ROWS_AS_EXAMPLES = (
    "each row is an example, so a file may have rows in both the training and the test set; a file is one signal only "
    "if it is a text file with mostly numbers in the columns that --ignore_columns leaves"
)


def read_pattern(options: ReadOptions, pattern: str) -> Dataset:
    """Read the files that match a pattern, in which the fields `label`, `owner` and `split` have these roles.

    Raises:
      InputError: no file matches, the target or a split is unclear, or a file cannot be read.
    """
    return assemble_dataset(open_pattern(options, pattern), options)


def open_pattern(options: ReadOptions, pattern: str) -> Splits:
    """Return the splits of the files that match a pattern; for prediction, all files form one split."""
    matches = match_files(pattern)
    fields = {tuple(name.split("/")): match.groupdict() for name, match in matches.fields.items()}
    names = [*next(iter(fields.values()))]
    target = _choose_target(options, names)
    is_further = options.new or options.unlabeled
    if options.example_unit not in ("", "row", "file"):
        raise unknown_name_error("example_unit", options.example_unit, ("row", "file"))
    if not is_further:
        is_unclear = not options.example_unit and target in names and not _has_one_file_per_class(fields)
        if is_unclear or options.example_unit == "file":
            options = options._replace(file_medium="signals")  # if the files hold numbers
    listing = select_examples(options, pattern, matches.root, [*fields])
    if is_further:
        has_rows = not options.opens_files and listing.medium == "signals"
    else:
        names_column = options.target_column and target not in names
        is_unlabelled = listing.medium == "signals" and not options.file_medium
        has_rows = is_unlabelled or bool((names_column or options.example_unit == "row") and listing.medium == "texts")
        _check_example_unit(options, listing, fields, has_rows or not listing.medium)
    if has_rows or not listing.medium:
        splits = _open_tables(options, listing, fields, target)
        if options.file_medium == "signals" and not (is_further or options.input_key):
            splits = splits._replace(notes=(_ROWS_AS_EXAMPLES,))
    else:
        splits = _open_examples(options, listing, {file: fields[file] for file in listing.files}, target)
    if not is_further:
        _refuse_cut_labels(matches)
        _refuse_pooled_splits(pattern, fields)
    return splits._replace(notes=(_describe_matches(matches), *splits.notes))


def _check_example_unit(options: ReadOptions, listing: Listing, fields: Fields, has_rows: bool) -> None:
    """Refuse a unit that the files cannot have, and long tables of which each owner and class has only one."""
    if options.example_unit == ("file" if has_rows else "row"):
        content = "tables that are no signals" if has_rows else listing.medium
        raise InputError(f"--example_unit={options.example_unit} does not suit {listing.path!r}, which holds {content}")
    if has_rows or options.example_unit or listing.medium != "signals":
        return
    groups = {tuple(values.values()) for values in fields.values()}
    rows = read_content(str(listing.root.joinpath(*listing.files[0])), ".csv").count(b"\n")
    if len(groups) == len(fields) and rows > _LONGEST_SIGNAL * len(fields):
        raise InputError(
            f"{listing.path!r} matches only {len(fields)} files, with {rows:,} lines in the first; set "
            "--example_unit=row for one example per row, or --example_unit=file if each file is one signal"
        )


def _choose_target(options: ReadOptions, names: Sequence[str]) -> str:
    """Return the user's target, or else the field `label`; the target of the training data may be no field here."""
    target = match_ignoring_case(options.target_column, names)
    is_open = not target or (target not in names and (options.new or options.unlabeled))
    return "label" if is_open and "label" in names and options.task != NEXT_TOKEN else target


def _has_one_file_per_class(fields: Fields) -> bool:
    classes = {(values["label"], values.get("split")) for values in fields.values() if "label" in values}
    return len(classes) == len(fields)


def _describe_matches(matches: Matches) -> str:
    text = f"the pattern matches {format_count(len(matches.fields), 'file')}"
    if not matches.unmatched:
        return f"{text}, and leaves out none"
    return f"{text}, and leaves out {len(matches.unmatched):,} ({join_names(matches.unmatched, 2)})"


def _refuse_cut_labels(matches: Matches) -> None:
    """Refuse names in which sometimes a number and sometimes a word follows the label: `pug_1`, `shar_pei_1`."""
    followers = {}
    for name, match in matches.fields.items():
        if "label" not in match.re.groupindex or not name.startswith(("_", "-", " "), match.end("label")):
            return
        word = re.split(r"[\W_]", name[match.end("label") :])[1]
        followers[word.isalpha(), word.isdigit()] = match
    if (False, True) in followers and (cut := followers.get((True, False))):
        raise InputError(
            f"the pattern cuts the label of {cut.string} to {cut['label']!r}, because a field matches as little as "
            "possible; for labels of several words, list the files and their labels in a table"
        )


def _refuse_pooled_splits(pattern: str, fields: Fields) -> None:
    """Raise `InputError` if a wildcard stands for the folders of both the training set and the test set."""
    folders = {file[:-1]: values for file, values in fields.items()}
    names = {name for folder, values in folders.items() for name in folder if name not in values.values()}
    splits = {interpret_split(name): name for name in sorted(names)}
    test = splits.get("test") or splits.get("validation")
    if "train" in splits and test and "split" not in next(iter(fields.values())):
        raise InputError(f"{pattern!r} would train on the folder {test} too; write {{split}} for its name")


def _divide_by_split(options: ReadOptions, pattern: str, fields: Fields) -> dict[str, list[Parts]]:
    """Return the files of each split; raise `InputError` if a value of the field `split` has no clear meaning."""
    if options.new and options.unlabeled:
        return {"train": [*fields]}
    meanings: dict[str, str] = {}
    spellings: dict[str, str] = {}
    splits: dict[str, list[Parts]] = {}
    for file, values in fields.items():
        value = values.get("split", "train")
        if value not in meanings:
            meanings[value] = interpret_split(value)
            if not meanings[value]:
                raise InputError(
                    f"{pattern!r}: {{split}} is {value!r} in {'/'.join(file)}, but must mean train, validation or "
                    "test; check the order of the fields, or write * instead of {split} to get a random test set"
                )
            first = spellings.setdefault(meanings[value], value)
            if len({re.sub(r"[\W\d_]|ing", "", text.lower()) for text in (first, value)}) > 1:
                raise InputError(
                    f"{pattern!r}: both {first!r} and {value!r} may be the split {meanings[value]}; let the pattern "
                    "match only one of them"
                )
        splits.setdefault(meanings[value], []).append(file)
    return splits


def _name_split(pattern: str, split: str) -> str:
    return pattern if split == "train" else f"{pattern} ({split})"


def _open_examples(options: ReadOptions, listing: Listing, fields: Fields, target: str) -> Splits:
    """Return the splits of files that hold one example each."""
    pattern = listing.path
    names = [*next(iter(fields.values()))]
    is_further = options.new or options.unlabeled
    if not is_further:
        check_media_options(options, listing)
    if MEDIA[listing.medium] in names:
        raise InputError(f"{pattern!r}: {{{MEDIA[listing.medium]}}} is the name of the input; rename this field")
    if target not in names and not options.unlabeled and options.task != NEXT_TOKEN:
        choices = f", or set --target_column to one of its fields: {join_names(names)}" if names else ""
        raise InputError(
            f"{pattern!r} has no field {{{target or 'label'}}}; put it in place of the part of a path, such as "
            f"{'/'.join(listing.files[0])}, that is to be predicted{choices}"
        )
    task = options.task or ("classification" if target == "label" else "")

    def read(split: str, files: Sequence[Parts]) -> Table:
        columns: dict[str, Any] = {name: [fields[file][name] for file in files] for name in names}
        owners = columns.get("owner", ()) if split == "train" else ()
        if target in columns and not task:  # as in a table, whole numbers need not be classes
            numbers = read_numbers(columns[target])
            if not (numbers.strange | numbers.missing).any():
                columns[target] = numbers.values
        return make_file_table(options, listing, _name_split(pattern, split), files, columns, owners)

    splits = _divide_by_split(options, pattern, fields)
    notes = [*skipped_notes(["/".join(parts) for parts in listing.other_files])]
    if "owner" in names and "train" in splits and not (is_further or options.owner_key):
        notes.append(describe_owners({fields[file]["owner"] for file in splits["train"]}))
    unused = [name for name in names if name not in (target, options.owner_key, "owner", "split")]
    if unused and not is_further:
        notes.append(f"fields that are neither the target nor an input: {join_names(unused)}")
    chosen = choose_file_input(options, listing) | {"target_column": target, "task": task}
    if is_further:
        chosen["owner_key"] = ""
    if target in names and not options.new:  # a reference set leaves out the files that a run would draw for testing
        chosen["unlabeled"] = False
    readers = {split: partial(read, split, files) for split, files in splits.items()}
    return Splits(pattern, readers, tuple(notes), options=chosen)


def _open_tables(options: ReadOptions, listing: Listing, fields: Fields, target: str) -> Splits:
    """Return the splits of files that hold a table each; the owner and the split are no inputs."""
    pattern = listing.path
    formats = {format_by_name(file[-1:]): "/".join(file) for file in fields}
    file_format, *further = formats
    if further or file_format not in ("csv", *TYPED_TABLES):
        raise InputError(
            f"{pattern!r} must match images, recordings, texts or tables of one format, but it matches "
            f"{join_names([*formats.values()])}"
        )
    hidden = {"owner", "split"} - {target, options.owner_key}

    def describe(split: str, file: Parts) -> DataFile:
        constants = {name: value for name, value in fields[file].items() if name not in hidden}
        return DataFile(listing.root.joinpath(*file), split, fields[file].get("owner", ""), "/".join(file), constants)

    readers = {}
    for split, files in _divide_by_split(options, pattern, fields).items():
        members = [describe(split, file) for file in files]
        readers[split] = partial(read_table_files, options, file_format, _name_split(pattern, split), members)
    return Splits(pattern, readers, target=target)


DATASETS.add(
    DatasetEntry(
        "pattern",
        read_pattern,
        uses=(*CSV_USES, "example_unit"),
        form="PATTERN such as photos/{label}/*.jpg",
        read=open_pattern,
    )
)
