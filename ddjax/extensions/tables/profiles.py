"""Hardware profiles from tables."""

import re
from typing import Any

from ddjax.errors import InputError
from ddjax.experiments.construction.profiles import PROFILE_FILES, Profile
from ddjax.extensions.readers.csv_files import read_table
from ddjax.extensions.tables.columns import parse_columns
from ddjax.registry import Entry
from ddjax.text import format_count

_NUMBER = re.compile(r"\d[\d.,'’ ]*([eE][-+]?\d+)?")  # without a sign and without a unit
_UPPER_LIMITS = {"gflops": 1e7, "upload_mbps": 1e6, "download_mbps": 1e6}  # larger values suggest a wrong unit


def read_profile(path: str, devices: int) -> Profile:
    """Read a hardware profile from a table with a column per field of `Profile`.

    The table has either one row per device, or a single row that applies to all devices.

    Raises:
      InputError: the file cannot be read, lacks a column, or has the wrong number of rows or an invalid value.
    """
    table = read_table(path).without_empty_rows()
    names = [name.casefold() for name in table.names]
    if wrong := [name for name in Profile._fields if names.count(name) != 1 and (name != "jitter" or name in names)]:
        problem = "has several columns" if wrong[0] in names else "lacks the column"
        raise InputError(f"{path} {problem} {wrong[0]!r}; a profile has: {', '.join(Profile._fields[:-1])}")
    if table.rows not in (1, devices):
        raise InputError(
            f"{path} has {format_count(table.rows, 'row')}, but there are {devices} devices; write one row for each "
            "device, or one for all"
        )
    spelled = {name.casefold(): name for name in table.names if name.casefold() in Profile._fields}
    parsed = parse_columns(table, [*spelled.values()])
    values: dict[str, Any] = {}
    for name, column in spelled.items():
        numbers = parsed[column].numbers
        most = _UPPER_LIMITS.get(name)
        values[name] = numbers.values
        for row, (text, value) in enumerate(zip(table.texts(column), numbers.values, strict=True)):
            if numbers.strange[row] or not _NUMBER.fullmatch(text) or (most and not 0 < value <= most):
                accepted = f"above 0 and up to {most:,.0f}" if most else "of at least 0"
                raise InputError(
                    f"{path}: {table.at(row)} has {text!r} in {name!r}, but a plain number {accepted} is needed there"
                )
    return Profile(**values)


PROFILE_FILES.add(Entry("table", read_profile))
