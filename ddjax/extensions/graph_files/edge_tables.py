"""Reduces a table of links with further columns, such as weights, to a plain edge list."""

import itertools
import re
from typing import NamedTuple

from ddjax.errors import InputError
from ddjax.extensions.graph_files.edge_files import BLANK_OR_COMMENT, Node, split_fields
from ddjax.extensions.graph_files.matrix_files import HEADER

_WEIGHT = re.compile(r"[-+−]?[0-9]*[.,]?[0-9]+([eE][-+]?[0-9]+)?")
_ATTRIBUTES = re.compile(r"""[ \t,;](\{\}|\{['"].*\})[ \t]*$""", re.MULTILINE)  # as NetworkX writes them
_MOST_TITLES = 10  # lines above a header


class _Header(NamedTuple):
    """A header in the `line` with this index, with its lower-case `names` and the `columns` of source and target."""

    line: int
    names: list[str]
    columns: tuple[int, int]


def has_edge_header(text: str) -> bool:
    """Return whether a header names the columns of the source and the target."""
    header = _find_header(text.split("\n"))
    return bool(header and header.names[header.columns[0]] in ("source", "from"))


def drop_further_columns(path: str, text: str) -> tuple[str, bool]:
    """Keep only the two nodes in each line of an edge list; also return whether the links had weights.

    After its nodes, a link may have a weight and a time, or the attributes of NetworkX. Below a header that names the
    source and the target, it may have any columns. Any other text stays unchanged.

    Raises:
      InputError: the first column could hold nodes, or the numbers of the rows.
    """
    if _ATTRIBUTES.search(text):
        return _ATTRIBUTES.sub("", text), "weight" in text
    lines = text.split("\n")
    header = _find_header(lines)
    start = header.line + 1 if header else 0
    rows: dict[int, list[Node]] = {}
    for number, line in enumerate(lines[start:], start):
        is_title = not (header or rows) and HEADER.match(line) and not _is_weighted_link(split_fields(line))
        if is_title or BLANK_OR_COMMENT.fullmatch(line):
            continue
        rows[number] = split_fields(line)
        if not (header or _is_weighted_link(rows[number])):
            return text, False
    columns = _choose_columns(path, header, [*rows.values()])
    if not columns:
        return text, False
    lines[:start] = [""] * start  # errors name lines by their numbers
    for number, row in rows.items():
        lines[number] = "\t".join(str(row[column]) for column in columns if column < len(row))
    return "\n".join(lines), not header or "weight" in header.names


def _find_header(lines: list[str]) -> _Header | None:
    """Find a line that names the source and the target, or that begins with the unnamed index of pandas."""
    content = ((number, line) for number, line in enumerate(lines) if not BLANK_OR_COMMENT.fullmatch(line))
    for number, line in itertools.islice(content, _MOST_TITLES):
        names = [str(name).lower() for name in split_fields(line)]
        for source, target in ("source", "target"), ("from", "to"):
            is_sentence = len(names) > 4 and not re.search("[\t,;]", line)
            if source in names and target in names and not is_sentence:
                return _Header(number, names, (names.index(source), names.index(target)))
        if len(names) > 2 and not names[0]:
            return _Header(number, names, (1, 2))
        if not HEADER.match(line):
            break
    return None


def _is_weighted_link(row: list[Node]) -> bool:
    return len(row) in (3, 4) and all(_WEIGHT.fullmatch(str(field)) for field in row[2:])


def _choose_columns(path: str, header: _Header | None, rows: list[list[Node]]) -> tuple[int, int] | None:
    """Return the columns of the source and the target; `None` if the text is no table with further columns."""
    width = max(map(len, rows), default=0)
    if width < 3:
        return None
    first_column = [row[0] for row in rows if row]
    is_numbered = any(first_column == [*range(first, first + len(rows))] for first in (0, 1))
    if header and width <= len(header.names):
        return header.columns
    if header:  # R, and pandas with tabs, write no name above the numbers of the rows
        source, target = header.columns
        return (source + 1, target + 1) if is_numbered and width == len(header.names) + 1 else None
    third_column = {row[2] for row in rows}
    if is_numbered and len(third_column) > 1 and all(isinstance(value, int) for value in third_column):
        raise InputError(
            f"the first column of {path} may hold nodes, or the numbers of the rows; add a header that names the "
            "columns, such as source,target,weight or index,source,target"
        )
    return 0, 1
