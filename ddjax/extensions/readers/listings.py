"""Files that hold one example each, and the table that lists them."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ddjax.data.labels import join_names
from ddjax.data.registry import ReadOptions
from ddjax.errors import InputError
from ddjax.extensions.readers.files import Parts
from ddjax.extensions.readers.formats import MEDIA, choose_medium, find_bare_texts, find_medium, format_by_name, walk
from ddjax.extensions.readers.named_files import make_file_column
from ddjax.extensions.readers.signal_files import are_signals
from ddjax.extensions.tables.table import Part, Table
from ddjax.text import sort_names


class Listing(NamedTuple):
    """The content of a folder, or the files that match a pattern.

    Attributes:
      path: the folder or the pattern, as the user wrote it.
      root: the folder to which the files are relative.
      medium: a key of `MEDIA`; empty if no file is an example.
      files: the files of this medium.
      other_files: all other files that are not hidden.
    """

    path: str
    root: Path
    medium: str
    files: list[Parts]
    other_files: list[Parts]


def list_folder(options: ReadOptions, path: str) -> Listing:
    """List a folder, or a single file."""
    root = Path(path).expanduser()
    if root.is_dir():
        return select_examples(options, path, root, [*walk(root)])
    return select_examples(options, path, root.parent, [(root.name,)])


def select_examples(options: ReadOptions, path: str, root: Path, everything: Sequence[Parts]) -> Listing:
    """Find the most frequent medium among these files."""
    media = {parts: find_medium(parts) for parts in everything}
    medium = choose_medium(media.values())
    files = [parts for parts in everything if medium and media[parts] == medium]
    has_few_media = len(files) < len(everything) / 10
    if has_few_media and (bare := find_bare_texts(root, everything)):
        medium, files = "texts", bare
    candidates = files if medium == "texts" and options.file_medium != "texts" else []
    if options.file_medium == "signals" and medium in ("", "texts"):
        tables = [parts for parts in everything if format_by_name(parts) == "csv"]
        candidates = tables if len(tables) > 2 * len(files) else files
    if are_signals([os.path.join(root, *parts) for parts in candidates], options):
        medium, files = "signals", candidates
    examples = {*files}
    return Listing(path, root, medium, files, [parts for parts in everything if parts not in examples])


def check_media_options(options: ReadOptions, listing: Listing) -> None:
    """Refuse the options for tables, and those for another medium."""
    own_options = {
        "texts": ["encoding"],
        "signals": ["encoding", "ignore_columns", "comment"],
        "audio": ["sample_rate"],
    }
    for name in ("ignore_columns", "keep_columns", "input_key", "encoding", "comment", "sample_rate"):
        if getattr(options, name) and name not in own_options.get(listing.medium, ()):
            raise InputError(f"--{name} is not used by {listing.path!r}, which holds {listing.medium}")


def choose_file_input(options: ReadOptions, listing: Listing) -> dict[str, Any]:
    """Return the options that make the files of `make_file_table` its input; ignored columns are those of the files."""
    return {"input_key": MEDIA[listing.medium], "ignore_columns": "", "ignore_channels": options.ignore_columns}


def make_file_table(
    options: ReadOptions,
    listing: Listing,
    path: str,
    files: Sequence[Parts],
    fields: Mapping[str, Any],
    owners: Sequence[str] = (),
) -> Table:
    """Make the table `path`, with a column for the `files`, and the columns `fields` of numbers or parts of names."""
    import pyarrow as pa  # slow to import

    names = ["/".join(parts) for parts in files]
    prefix = os.path.join(listing.root, "")
    paths = [prefix + name for name in names]
    column = MEDIA[listing.medium]
    columns = {}
    for name, values in fields.items():
        is_numeric = isinstance(values, np.ndarray)
        columns[name] = pa.array(values if is_numeric else [text.encode(errors="replace").decode() for text in values])
    columns[column] = make_file_column(paths, listing.medium, options.encoding)
    line = np.zeros(1, int)
    rows = zip(paths, owners or [""] * len(names), names, strict=True)
    parts = tuple(Part(file, line, device=owner, file=name) for file, owner, name in rows)
    return Table(path, pa.table(columns), parts, file_names={column: names})


def describe_owners(owners: set[str]) -> str:
    """Say how these owners of files become devices."""
    return (
        f"the files belong to {len(owners):,} owners ({join_names(sort_names(owners), 3)}); --partition=natural "
        f"--devices={len(owners)} makes each a device"
    )
