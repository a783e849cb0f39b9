"""The values that ddjax decided, in the table of a report's runs.

Such a value follows from other settings, so it must neither divide the seeds of a configuration nor become an axis. If
it differs between runs, the column of the setting has `auto`. The values themselves are in the column `AS_DECIDED`.
"""

from collections.abc import Sequence

import pandas as pd

from ddjax.sweeps.tables import AUTOMATIC, FIXED

AS_DECIDED = "{} as decided"
AUTO = "auto"


def set_decided_aside(runs: pd.DataFrame) -> pd.DataFrame:
    """Move the decided values of a table of texts to the columns `AS_DECIDED`; a fixed setting then looks unused."""
    columns: dict[str, pd.Series] = {}
    for column, text in (AUTOMATIC, AUTO), (FIXED, ""):
        marks = runs[column].str.get_dummies("+") if column in runs else pd.DataFrame()
        for name in marks.columns.intersection(runs.columns):
            is_decided = marks[name] == 1
            decided = AS_DECIDED.format(name)
            columns[decided] = runs[name].where(is_decided, columns.get(decided, ""))
            columns[name] = columns.get(name, runs[name]).mask(is_decided, text)
    remaining = runs.drop(columns=[AUTOMATIC, FIXED, *columns], errors="ignore")
    return pd.concat([remaining, pd.DataFrame(columns, runs.index)], axis=1)


def name_common_values(tables: Sequence[pd.DataFrame], names: Sequence[str]) -> list[pd.DataFrame]:
    """Replace `auto` by its value if all tables agree on one, or by a blank if the setting has no known value."""
    tables = [table.copy() for table in tables]
    for name in names:
        column = AS_DECIDED.format(name)
        automatic = [table for table in tables if column in table]
        decided = {text for table in automatic for text in table.loc[table[name] == AUTO, column]} - {""}
        is_given = any({*table.get(name, ())} - {AUTO, ""} for table in tables)
        for table in automatic if len(decided) == 1 or not (decided or is_given) else ():
            table.loc[table[name] == AUTO, name] = min(decided, default="")
    return tables


def show_decided(runs: pd.DataFrame, names: Sequence[str]) -> pd.DataFrame:
    """Return the runs with the decided values in the columns of these settings."""
    decided = {name: runs[column].fillna("") for name in names if (column := AS_DECIDED.format(name)) in runs}
    return runs.assign(**{name: texts.where(texts != "", runs[name]) for name, texts in decided.items()})
