"""Columns under differential privacy, where no guess may depend on one protected row.

If one row could change a guess, the table is refused. Two tables that differ in one row therefore get the same record
of their columns, unless one is refused. `data.public` then takes categories, medians and scales from public rows.
"""

import itertools
from collections.abc import Mapping

import numpy as np

from ddjax.backend.commands import quote
from ddjax.data.labels import MOST_LABELS
from ddjax.data.texts import read_numbers
from ddjax.errors import InputError
from ddjax.extensions.tables.columns import ParsedColumn
from ddjax.extensions.tables.roles import Roles, explain_identifiers
from ddjax.extensions.tables.string_columns import iterate_marked
from ddjax.extensions.tables.table import Table, is_string

_NO_GUESS = "with differential privacy, no protected row may decide how a table is read"


def refuse_guesses(
    table: Table, written: Mapping[str, ParsedColumn], cleaned: Mapping[str, ParsedColumn], roles: Roles
) -> None:
    """Raise `InputError` if ddjax has guessed what a column means; `cleaned` is the result of `clean_columns`."""
    guesses = {}
    for name in table.names:
        if roles.ignored.get(name) == explain_identifiers(name):
            guesses[name] = "seems to identify the rows (if so, name it in --ignore_columns)"
        elif name in roles.verbatim or name not in cleaned:
            continue
        elif cleaned[name].sentinels:
            guesses[name] = f"seems to mark missing values by {cleaned[name].sentinels[0]:g} (if so, leave them empty)"
        elif len(cleaned[name].texts.distinct) < len(written[name].texts.distinct):
            guesses[name] = "seems to spell a value in several ways (if so, use one spelling)"
        elif _is_nearly_numeric(written[name]):
            guesses[name] = "may hold categories or numbers (if it holds numbers, write them in one form)"
    if guesses:
        reasons = "; ".join(f"column {name!r} {guess}" for name, guess in guesses.items())
        raise InputError(
            f"{table.path}: {_NO_GUESS}, but {reasons}; to take the values as they are written, use "
            f"--keep_columns={quote('+'.join([*roles.verbatim, *guesses]))}"
        )


def _is_nearly_numeric(column: ParsedColumn) -> bool:
    """Return whether a column of texts has numbers with different units, or a single row that is no number."""
    if column.kind != "texts":
        return False
    is_word = read_numbers(column.texts.distinct).strange
    return bool(column.note or column.texts.count_rows()[is_word].sum() == 1)


def refuse_guessed_regression(path: str, targets: np.ndarray) -> None:
    """Raise `InputError` if the regression `targets` have so few values that one row could make them classes."""
    if len(np.unique(targets)) <= MOST_LABELS + 1:
        raise InputError(f"{path}: {_NO_GUESS}, but the targets may be classes or numbers; give --task")


def share_decimal_sign(table: Table, parsed: Mapping[str, ParsedColumn]) -> dict[str, ParsedColumn]:
    """Record in all columns the decimal comma if the table has it, and otherwise no sign.

    Raises:
      InputError: only one row shows the decimal comma.
    """
    names = [name for name, x in parsed.items() if x.numbers.decimal == "," and is_string(table.data[name].type)]
    counts = {name: len([*itertools.islice(iterate_marked(table.data[name]), 2)]) for name in names}
    if max(counts.values(), default=0) == 1:
        raise InputError(f"{table.path}: {_NO_GUESS}, but only one row has a decimal comma; write decimal points")
    sign = "," if any(counts.values()) else ""
    return {name: column._replace(numbers=column.numbers._replace(decimal=sign)) for name, column in parsed.items()}
