"""Roles of the columns of a table: input, target, owner or unused."""

from typing import NamedTuple

from ddjax.backend.commands import quote
from ddjax.data.labels import NEXT_TOKEN, join_names
from ddjax.data.registry import ReadOptions
from ddjax.errors import InputError
from ddjax.extensions.tables.columns import MAX_CATEGORIES, parse_columns
from ddjax.extensions.tables.leaks import is_named_identifier
from ddjax.extensions.tables.table import (
    Table,
    find_column,
    find_target_column,
    is_string,
    match_ignoring_case,
    name_by_position,
    number_name,
    parse_column_names,
)


class Roles(NamedTuple):
    """Names of a table's columns, grouped by role; a name is empty if no column has that role.

    Attributes:
      input: column that is the only input: texts, images, audio or lists of numbers. If this name is empty, all
        `remaining` columns are inputs.
      target: column to predict.
      owner: column with the owner of each row.
      remaining: columns that have no other role, and that the user did not leave out.
      ignored: reason why each ignored column is ignored, by column name (see `Column.why`). A column counts as ignored
        if it is neither an input nor the target.
      verbatim: columns that the user keeps as they are written.
    """

    input: str
    target: str
    owner: str
    remaining: tuple[str, ...]
    ignored: dict[str, str]
    verbatim: tuple[str, ...] = ()

    @property
    def used(self) -> list[str]:
        """Names of the columns that are read."""
        return [*filter(None, (self.input, self.target, self.owner)), *(() if self.input else self.remaining)]


def assign_roles(table: Table, options: ReadOptions) -> Roles:
    """Determine the role of each column.

    The input is the column `options.input_key`. If that is empty, the input is the only column of images, audio or
    lists of numbers; for next-token prediction, it is the only column of sentences. If a table has just a text column
    and a target, the text column is the input. The target is `options.target_column`, a name or a position. If that is
    empty, the target is the only `ClassLabel` column, or else the only column besides the input, or the column `label`.

    Raises:
      InputError: a column named in `options` is missing or has two roles, or the input or the target is unclear.
    """
    names, path = table.names, table.path

    def find(role: str, name: str, optional: bool) -> str:
        absent = not name or (optional and match_ignoring_case(name, names) not in names)
        return "" if absent else find_column(role, name, names)

    if options.task == NEXT_TOKEN and options.target_column:
        raise InputError(f"--task=next_token has no target column; leave out --target_column={options.target_column}")
    if options.target_column and not options.unlabeled:
        target = find_target_column(options.target_column, names)
    else:
        target = find("column", options.target_column, optional=True)
    if target == options.target_column and number_name(target, 2) in names and not options.new:
        raise InputError(f"{path}: two columns are named {target!r}; give the position of the target, or rename one")
    owner = find("owner column", options.owner_key, options.unlabeled or options.new)
    source = find("--input_key", options.input_key, False)
    requested = parse_column_names(options.ignore_columns, names)
    for role, columns in (("--ignore_columns", requested), ("the owner", [owner]), ("--input_key", [source])):
        if target and target in columns:
            raise InputError(f"{path}: --target_column and {role} both name {target!r}; name it in only one of them")
    ignored = dict.fromkeys(requested, "asked")
    ignored |= dict.fromkeys(table.unnamed, "it has no name, like the column of row numbers that pandas writes")
    ignored |= {owner: "it contains the owners of the rows"} if owner else {}
    remaining = [name for name in names if name not in ignored and name not in (target, source, *source.split("+"))]
    verbatim = parse_column_names(options.keep_columns, names)
    if not (options.unlabeled or options.new):
        if conflicts := [name for name in verbatim if name in requested]:
            raise InputError(f"--keep_columns and --ignore_columns both name {conflicts[0]!r}; name it only once")
        verbatim = [find_column("column to keep", name, [*remaining, target]) for name in verbatim]
        identifiers = [
            name
            for name in remaining
            if name not in (*verbatim, *table.file_names) and is_named_identifier(table, name)
        ]
        if target and not source and len(identifiers) < len(remaining):
            ignored |= {name: explain_identifiers(name) for name in identifiers}
            remaining = [name for name in remaining if name not in identifiers]
    source = source or _find_input(table, remaining, options.task)
    if not source and len(remaining) <= (1 if target else 2):
        texts = [name for name in remaining if _holds_free_text(table, name)]
        source = texts[0] if len(texts) == 1 else ""
    remaining = [name for name in remaining if name != source]
    if not target and options.task != NEXT_TOKEN:
        candidates = [name for name in remaining if name in table.classes] or (remaining if source else [])
        if source in table.file_names and "label" in candidates:
            candidates = ["label"]
        if len(candidates) == 1:
            remaining.remove(target := candidates[0])
        elif not options.unlabeled and names == name_by_position(len(names)):
            raise InputError(
                f"{path} has no header, so --target_column must be the position of the column to predict: 1 to "
                f"{len(names)}, or -1 for the last"
            )
        elif not options.unlabeled:
            listing = join_names(remaining or names, 30)
            raise InputError(f"{path}: --target_column must name the column to predict: {listing}")
    if not source and target in table.classes and len(remaining) == 1:
        source = remaining.pop() if "string" in str(table.data.field(remaining[0]).type) else ""
    if not (options.unlabeled or options.new or (source and table.kind(source) != "values")):
        for name in requested:
            if "," in name and name not in names:
                raise InputError("--ignore_columns takes names that are joined by +, as in id+name")
            find_column("column to ignore", name, names)
    if source:
        ignored |= dict.fromkeys(names, "--input_key names the only input")
    ignored = {name: ignored[name] for name in names if name in ignored and name not in (source, target)}
    return Roles(source, target, owner, tuple(remaining), ignored, (*dict.fromkeys(verbatim),))


def explain_identifiers(name: str) -> str:
    """Say why a column of identifiers is no input."""
    return f"it identifies the rows; --keep_columns={quote(name)} makes it an input"


def _find_input(table: Table, names: list[str], task: str) -> str:
    """Return the name of the column that is the only input; empty if there is no such column.

    For next-token prediction, this is the column of sentences. Otherwise, it is the column of arrays, images or audio.
    """
    if task == NEXT_TOKEN:
        texts = [name for name in names if table.kind(name) == "values" and _has_sentences(table.texts(name))]
        if len(texts) != 1:
            listing = join_names(texts or table.names, 30)
            raise InputError(f"{table.path}: --input_key must name the column of texts: {listing}")
        return texts[0]
    arrays = [name for name in names if table.kind(name) in ("arrays", "files") or name in table.file_names]
    if len(arrays) > 1:
        raise InputError(f"{table.path}: {join_names(arrays)} can be the input; name one of them with --input_key")
    return "".join(arrays)


def _holds_free_text(table: Table, name: str) -> bool:
    """Return whether a column has sentences that are no dates or quantities, and too many for categories."""
    if not is_string(table.data[name].type):
        return False
    most_categories = min(MAX_CATEGORIES, table.rows // 2)
    if not _has_sentences(table.sample(name)) or len(table.encode(name).distinct) <= most_categories:
        return False
    return parse_columns(table, [name])[name].kind == "texts"


def _has_sentences(texts: list[str]) -> bool:
    """Return whether most texts that are not empty have several words."""
    written = [text for text in texts if text]
    return 2 * sum(" " in text for text in written) > len(written)
