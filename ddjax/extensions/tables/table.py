"""An Arrow table that records the file, the line and the device of each row."""

import collections
import itertools
import json
import re
import uuid
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from ddjax.data.labels import join_names
from ddjax.data.texts import Texts, clean_text
from ddjax.errors import InputError, unknown_name_error
from ddjax.text import format_count

if TYPE_CHECKING:
    import pyarrow as pa

_SAMPLE = 50  # cells that show how a column is written
_UNNAMED = re.compile(r"__index_level_\d+__|Unnamed: .*|")  # names that pandas gives to columns without a name


class Part(NamedTuple):
    """Consecutive rows of a table that come from one file, or from one in-memory object.

    Attributes:
      path: path of the file, for error messages.
      lines: position of each row in the file.
      unit: unit of `lines`: `line` (counted from 1) or `row` (counted from 0).
      columns: names of the columns that the file has; `None` if any row may leave out any column, as in JSON.
      device: name of the device that holds the rows; empty if the file does not belong to one device.
      file: path of the file relative to the dataset's folder; empty if the table was not read from a folder.
    """

    path: str
    lines: np.ndarray
    unit: str = "row"
    columns: frozenset[str] | None = None
    device: str = ""
    file: str = ""


class Table(NamedTuple):
    """Typed columns, and the origin of their rows.

    Attributes:
      path: path of the file or folder, for error messages.
      data: the columns.
      parts: one `Part` for each source file, in row order; it records where the rows came from.
      untyped: names of the columns that come from a text format, such as CSV; their types are inferred from their
        values.
      unnamed: names that ddjax or pandas gave to columns without a name.
      classes: names of the labels 0, 1, … for each column that has the Hugging Face type `ClassLabel`.
      notes: remarks for the user about how the files were read.
      file_names: the name of each row's file, for each column that was read from one file per row.
      file_splits: the split of each row, if these files lie in folders such as `train` and `test`; otherwise empty.
    """

    path: str
    data: pa.Table
    parts: tuple[Part, ...]
    untyped: frozenset[str] = frozenset()
    unnamed: frozenset[str] = frozenset()
    classes: Mapping[str, tuple[str, ...]] = {}
    notes: tuple[str, ...] = ()
    file_names: Mapping[str, Sequence[str]] = {}
    file_splits: Sequence[str] = ()

    @property
    def names(self) -> list[str]:
        """Names of the columns."""
        return self.data.column_names

    @property
    def rows(self) -> int:
        """Number of rows."""
        return sum(len(part.lines) for part in self.parts)

    @property
    def is_empty(self) -> bool:
        """Whether there is no row."""
        return not self.rows

    def at(self, row: int) -> str:
        """Return where a row came from, such as `line 3 of test.csv`, for use in an error message."""
        for part in self.parts:
            if row < len(part.lines):
                break
            row -= len(part.lines)
        return f"{part.unit} {part.lines[row]}" + (f" of {part.path}" if part.path != self.path else "")

    def by_row(self, field: str) -> list[str]:
        """Return the device name or the file name of each row, depending on whether `field` is `device` or `file`.

        Rows that have no such name are left out of the list.
        """
        return [name for part in self.parts if (name := getattr(part, field)) for _ in range(len(part.lines))]

    def kind(self, name: str) -> str:
        """Return what a column holds.

        Returns:
          `values` for single numbers, texts or dates, and for lists of words; `arrays` for lists of numbers; `files`
            for images and audio; `other` for everything else.
        """
        import pyarrow as pa

        stored = storage_type(self.data.field(name).type)
        if pa.types.is_struct(stored):
            return "files" if stored.get_field_index("bytes") >= 0 else "other"
        if pa.types.is_binary(stored) or pa.types.is_large_binary(stored):
            return "values" if _is_text(self.data[name]) else "files"
        inner, depth = innermost_type(stored)
        if pa.types.is_nested(inner):
            return "other"
        if depth and (is_number(inner) or pa.types.is_boolean(inner)):
            return "arrays"
        return "values" if not depth or (depth == 1 and is_string(inner)) else "other"

    def declares_categories(self, name: str) -> bool:
        """Return whether the type of a column lists its categories, as `pandas.Categorical` and `ClassLabel` do."""
        import pyarrow as pa

        return name in self.classes or pa.types.is_dictionary(self.data.field(name).type)

    def texts(self, name: str, class_names: bool = True) -> list[str]:
        """Return the text of each row of a column; see `encode`."""
        return self.encode(name, class_names).tolist()

    def sample(self, name: str) -> list[str]:
        """Return the texts of a column's first cells that are not empty."""
        column = self.data[name]
        first = column[:_SAMPLE]
        if first.null_count > _SAMPLE // 2:
            first = column.drop_null()[:_SAMPLE]
        return [*filter(None, self._encode(name, first).tolist())]

    def encode(self, name: str, class_names: bool = True) -> Texts:
        """Return a column as texts that `clean_text` has normalized.

        A missing value becomes an empty string, and a list of words is joined into one string.

        Labels of the type `ClassLabel` become the names of their classes, unless `class_names` is false.

        Raises:
          InputError: the column holds something other than single numbers, texts, dates or lists of words.
        """
        if self.kind(name) != "values":
            raise InputError(
                f"{self.path}: column {name!r} holds {self.data.field(name).type}, not single numbers or texts; use "
                f"--ignore_columns={name}"
            )
        texts = self._encode(name, self.data[name])
        if class_names and name in self.classes:
            names = {str(label): text for label, text in enumerate(self.classes[name])}
            return texts.merge([names.get(label, "") for label in texts.distinct])  # −1 is no label
        return texts

    def _encode(self, name: str, column: pa.ChunkedArray) -> Texts:
        try:
            return encode_texts(column)
        except (ValueError, NotImplementedError) as error:
            raise InputError(f"{self.path}: column {name!r} cannot be read as text: {error}") from None

    def without_empty_rows(self) -> Table:
        """Drop the entirely empty rows, which spreadsheets often write; report their number to the user in `notes`."""
        empty = np.ones(self.rows, bool)
        for column in self.data.columns:
            if not column.null_count:
                return self
            empty &= column.is_null().to_numpy()
        if not (self.names and empty.any()):
            return self
        count = format_count(int(empty.sum()), "row")
        note = f"left out {count} without any value (the first is {self.at(int(empty.argmax()))})"
        return self.select_rows(~empty)._replace(notes=(*self.notes, note))

    def select_rows(self, mask: np.ndarray) -> Table:
        """Keep the rows for which `mask` is true."""
        masks = np.split(mask, np.cumsum([len(part.lines) for part in self.parts])[:-1])
        return self._replace(
            data=self.data.filter(mask),
            parts=tuple(part._replace(lines=part.lines[rows]) for part, rows in zip(self.parts, masks, strict=True)),
            file_names={column: [*itertools.compress(names, mask)] for column, names in self.file_names.items()},
            file_splits=[*itertools.compress(self.file_splits, mask)],
        )

    def add_column(self, name: str, values: pa.Array) -> Table:
        """Append a column, which counts as present in all files."""
        parts = tuple(part._replace(columns=part.columns and part.columns | {name}) for part in self.parts)
        return self._replace(data=self.data.append_column(name, values), parts=parts)

    def check_columns(self, names: Iterable[str]) -> None:
        """Raise `InputError` if any file from which the table was read lacks one of the columns `names`."""
        for name in names:
            lacking = [part for part in self.parts if part.columns is not None and name not in part.columns]
            if lacking:
                source = next(part for part in self.parts if part.columns is None or name in part.columns)
                raise InputError(
                    f"{lacking[0].path} lacks the column {name!r} of {source.path}; add the column there, or, if it "
                    f"is an input, use --ignore_columns={name}"
                )


def make_table(path: str, data: pa.Table, ignore_columns: str = "") -> Table:
    """Make the table of one file, or of one in-memory object.

    Args:
      path: source of the rows, for error messages.
      data: the columns, with the metadata in which Hugging Face `datasets` stores class names.
      ignore_columns: names of unused columns, joined by `+`; any other name that is repeated gets `number_name`.
    """
    written = [clean_text(name) for name in data.column_names]
    names = [name or f"column {place}" for place, name in enumerate(written, 1)]
    ignored = parse_column_names(ignore_columns, names)
    counts = collections.Counter[str]()
    places = dict[str, int]()
    for place, name in enumerate(names):
        counts[name] += 1
        if name in places and name not in ignored:
            names[place] = number_name(name, counts[name])
        places.setdefault(names[place], place)
    marks = json.loads((data.schema.metadata or {}).get(b"huggingface", b"{}"))
    classes = {
        clean_text(name): tuple(feature["names"])
        for name, feature in ((marks.get("info") or {}).get("features") or {}).items()
        if isinstance(feature, dict) and feature.get("_type") == "ClassLabel" and clean_text(name) in places
    }
    unnamed = frozenset(name for name, place in places.items() if is_unnamed(written[place]))
    part = Part(path, np.arange(len(data)), columns=frozenset(places))
    return Table(path, data.rename_columns(names).select([*places.values()]), (part,), frozenset(), unnamed, classes)


def number_name(name: str, occurrence: int) -> str:
    """Return the name of a column whose name in the header occurs for the second time, or a later one."""
    return f"{name} ({occurrence})"


def is_unnamed(name: str) -> bool:
    """Return whether a name in a header is empty, or is one that pandas gives to a column without a name."""
    return bool(_UNNAMED.fullmatch(name))


def concatenate_tables(path: str, tables: Sequence[Table]) -> Table:
    """Concatenate the rows of several tables.

    The result has all columns and all class names that occur in any table. A column whose type differs between tables
    is converted to a common type.

    If one of the tables lacks a column, that column is empty in this table's rows. `Table.check_columns` detects such
    columns.
    """
    import pyarrow as pa

    if len(tables) == 1:
        return tables[0]._replace(path=path)
    first = tables[0]
    if all(table.data.schema == first.data.schema and table.classes == first.classes for table in tables):
        data = pa.concat_tables([table.data for table in tables])
        classes = dict(first.classes)
    else:
        by_name = [dict(zip(table.names, table.data.columns, strict=True)) for table in tables]
        united, classes = {}, {}
        for name in dict.fromkeys(name for columns in by_name for name in columns):
            parts = [columns.get(name) or pa.nulls(table.rows) for table, columns in zip(tables, by_name, strict=True)]
            if any(name in table.classes for table in tables):
                parts, class_names = _unite_classes(name, tables, parts)
                classes |= {name: class_names} if class_names else {}
            united[name] = unite_columns(path, name, parts)
        data = pa.table(united)
    named = [name for name in first.file_names if all(name in table.file_names for table in tables)]
    return Table(
        path,
        data,
        tuple(part for table in tables for part in table.parts),
        frozenset(name for table in tables for name in table.untyped),
        frozenset(name for table in tables for name in table.unnamed),
        classes,
        tuple(dict.fromkeys(note for table in tables for note in table.notes)),
        {name: [file for table in tables for file in table.file_names[name]] for name in named},
    )


def _unite_classes(name: str, tables: Sequence[Table], parts: list[Any]) -> tuple[list[Any], tuple[str, ...]]:
    """Make the class labels in the column `name` consistent across tables; `parts` holds this column of each table.

    Return the columns with renumbered labels, and the combined class names to which the labels refer. If any table
    stores its labels as strings, all labels are converted to strings instead.
    """
    import pyarrow as pa

    if any(is_string(part.type) or pa.types.is_dictionary(part.type) for part in parts):
        pairs = zip(tables, parts, strict=True)
        return [pa.array(table.texts(name)) if name in table.classes else part for table, part in pairs], ()
    names = tuple(dict.fromkeys(text for table in tables for text in table.classes.get(name, ())))
    labels = {text: label for label, text in enumerate(names)}
    parts = [*parts]
    for place, table in enumerate(tables):
        if (stated := table.classes.get(name, ())) != names[: len(stated)]:
            parts[place] = pa.array([labels.get(text, -1) for text in table.texts(name)], pa.int64())
    return parts, names


def unite_columns(path: str, name: str, parts: Sequence[Any]) -> pa.ChunkedArray:
    """Concatenate the Arrow arrays `parts` into one column.

    Scalars without a common type, such as numbers mixed with texts, are all converted to texts.

    Raises:
      InputError: lists or objects have no common type with the other values.
    """
    import pyarrow as pa

    try:
        return pa.concat_tables([pa.table({name: part}) for part in parts], promote_options="permissive")[name]
    except pa.ArrowException:
        types = [*dict.fromkeys(part.type for part in parts)]
    if any(pa.types.is_nested(storage_type(stored)) for stored in types):
        raise InputError(
            f"{path}: column {name!r} has several types, {join_names([*map(str, types)], 2)}; give it one type, or "
            f"use --ignore_columns={name}"
        )
    return pa.chunked_array([to_strings(encode_texts(pa.chunked_array(part))) for part in parts])


def parse_column_names(names: str, columns: Collection[str]) -> list[str]:
    """Split names that are joined by `+`, and match each name to a column, ignoring letter case."""
    if names in columns:  # a name may contain a +
        return [names]
    return [match_ignoring_case(name, columns) for name in names.split("+") if name.strip()]


def match_ignoring_case(name: str, columns: Collection[str]) -> str:
    """Return the column name that matches `name`, ignoring letter case; return `name` if none or several match."""
    if name in columns:
        return name
    folded = clean_text(name).casefold()
    names = {column for column in columns if column.casefold() == folded}
    return names.pop() if len(names) == 1 else name


def find_column(kind: str, name: str, columns: Collection[str]) -> str:
    """Find a column by its name; letter case is ignored unless two column names differ only in case.

    Raises:
      InputError: there is no such column. The message describes the missing column as `kind`, such as `owner column`.
    """
    if (column := match_ignoring_case(name, columns)) not in columns:
        raise unknown_name_error(kind, name, columns)
    return column


def parse_position(text: str) -> int | None:
    """Parse the position of a column, which is counted from 1, or from −1 for the last; `None` for a name."""
    return int(text.replace("−", "-")) if re.fullmatch(r"[-−]?[0-9]{1,9}", text) else None


def find_target_column(name: str, columns: Sequence[str]) -> str:
    """Find a column as `find_column` does, or else by its position."""
    position = parse_position(name)
    if position is None or name in columns:
        return find_column("column", name, columns)
    if not 0 < abs(position) <= len(columns):
        raise InputError(
            f"--target_column={name} is no column; positions run from 1 to {len(columns)}, and -1 is the last column"
        )
    return columns[position - 1 if position > 0 else position]


def name_by_position(count: int) -> list[str]:
    """Return the names of the columns of a table without a header."""
    return [str(position) for position in range(1, count + 1)]


def is_number(stored: pa.DataType) -> bool:
    """Return whether an Arrow type is an integer or floating-point type."""
    import pyarrow as pa

    return pa.types.is_integer(stored) or pa.types.is_floating(stored)


def is_string(stored: pa.DataType) -> bool:
    """Return whether an Arrow type is a string type."""
    return str(stored) in ("string", "large_string", "string_view")


def storage_type(stored: pa.DataType) -> pa.DataType:
    """Return the underlying type of an Arrow extension type, such as `Array2D` of Hugging Face `datasets`."""
    return getattr(stored, "storage_type", stored)


def innermost_type(stored: pa.DataType) -> tuple[pa.DataType, int]:
    """Return the element type of nested lists, and the nesting depth, which is 0 for a scalar type."""
    import pyarrow as pa

    depth = 0
    while hasattr(stored, "value_type") and not pa.types.is_dictionary(stored):
        stored = stored.value_type
        depth = depth + 1
    return stored, depth


def _is_text(column: pa.ChunkedArray) -> bool:
    """Return whether the first value of a binary column is text, because some programs store text as binary."""
    first = next((value.as_py() for value in column if value.is_valid), b"")
    try:
        return first.decode().isprintable()
    except UnicodeDecodeError:
        return False


def to_strings(texts: Texts) -> pa.Array:
    """Return an Arrow array with the text of each row; an empty text becomes null."""
    import pyarrow as pa

    return pa.array([text or None for text in texts.distinct], pa.large_string()).take(texts.codes)


def encode_texts(column: pa.ChunkedArray) -> Texts:
    """Convert an Arrow column to texts that `clean_text` has normalized; each distinct value is converted once."""
    import pyarrow as pa

    column = column.cast(storage_type(column.type))
    if column.null_count == len(column):
        return Texts([""], np.zeros(len(column), np.int32))
    if innermost_type(column.type)[1]:
        column = pa.chunked_array([[" ".join(word or "" for word in words or ()) for words in column.to_pylist()]])
    if pa.types.is_dictionary(column.type):  # its dictionary may have values that no row has
        column = column.cast(column.type.value_type)
    if is_string(column.type) and column.nbytes >= 2**30:
        column = column.cast(pa.large_string())
    encoded = column.dictionary_encode(null_encoding="encode").combine_chunks()
    values = encoded.dictionary
    if pa.types.is_duration(column.type) or pa.types.is_boolean(column.type):
        written = [None if value is None else str(value) for value in values.to_pylist()]
    elif column.type == pa.binary(16):
        written = [value and str(uuid.UUID(bytes=value)) for value in values.to_pylist()]
    else:
        if pa.types.is_timestamp(column.type) and column.type.tz:
            values = values.cast(pa.timestamp(column.type.unit))
        written = values.cast(pa.large_string()).to_numpy(zero_copy_only=False).tolist()
    return Texts([], encoded.indices.to_numpy()).merge([clean_text(text or "") for text in written])
