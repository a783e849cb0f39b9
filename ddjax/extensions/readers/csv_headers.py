"""Whether the first row of a table in a text file is a header, or a row of data."""

from collections.abc import Sequence

import numpy as np

from ddjax.data.labels import join_names
from ddjax.data.texts import clean_text, read_numbers
from ddjax.extensions.tables.table import parse_position

Rows = Sequence[Sequence[str]]
_SAMPLE = 99  # rows that show whether a column holds numbers


def is_header(head: Sequence[str], rows: Rows, column: str) -> bool:
    """Return whether `head` names the columns of `rows`; `column` is the user's name or position of one, or empty."""
    position = parse_position(column)
    if (column and position is None) or _are_pandas_names(head):
        return True
    numbers = read_numbers(head)
    texts = np.flatnonzero(numbers.strange).tolist()
    if any(read_numbers(_list_cells(rows[:_SAMPLE], place)).mostly for place in texts):
        return True
    if explain_data_row(head, rows):
        return False
    if column in head and len({*head}) == len(head) < abs(position or 0):  # such as a year
        return True
    categories = {place: {*_list_cells(rows, place)} for place in texts}
    categories = {place: values for place, values in categories.items() if 0 < 2 * len(values) <= len(rows)}
    if any(head[place] in values for place, values in categories.items()):
        return False
    if len(texts) + numbers.missing.sum() < len(head):  # some cells are numbers
        return bool(categories) and position is None
    return bool(categories) or position is None


def count_title_rows(rows: Rows, column: str) -> int:
    """Count the rows above a table without a header; `column` is as in `is_header`."""
    body = rows[-_SAMPLE:]
    width = len(body[len(body) // 2])
    begins_with_numbers = read_numbers(_list_cells(body, 0)).mostly

    def is_title(row: Sequence[str]) -> bool:
        cells = [*filter(None, map(clean_text, row))]
        is_short = 2 * len(row) <= width or (len(cells) == 1 < width and bool(row[0]) and begins_with_numbers)
        return is_short and bool(read_numbers(cells[:1]).strange.any())

    count = next((number for number, row in enumerate(rows[:_SAMPLE]) if not is_title(row)), 0)
    if not count or is_header([*map(clean_text, rows[count])], rows[count + 1 :], column):
        return 0
    return count


def explain_data_row(head: Sequence[str], rows: Rows) -> str:
    """Say why a supposed header looks like data: it holds only numbers, or its texts recur below; otherwise empty."""
    numbers = read_numbers(head)
    texts = np.flatnonzero(numbers.strange).tolist()
    if not texts and not numbers.missing.all() and not _are_pandas_names(head):
        return f"holds numbers ({join_names([*head])})"
    sample = [[*map(str.strip, row[: len(head)])] for row in rows[:_SAMPLE]]
    recurring = {place for row in sample if row != head for place, cell in enumerate(row) if cell == head[place]}
    held = sorted(recurring.intersection(texts))  # a header may be repeated as a whole
    if held and (len(held) == len(texts) > 1 or head in sample or len(texts) < len(head) - numbers.missing.sum()):
        return f"seems to be a row of data, because {head[held[0]]!r} is also a value in its column"
    return ""


def _are_pandas_names(head: Sequence[str]) -> bool:
    counted = [str(place) for place in range(len(head))]
    return [name for name in head if name] in (counted, counted[:-1])


def _list_cells(rows: Rows, place: int) -> list[str]:
    return [clean_text(row[place]) for row in rows if len(row) > place]
