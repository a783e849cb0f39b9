"""Tells the settings in a table of results from its measurements, by their names and contents.

A run is the set of rows that agree in all settings, including the seed.
"""

import contextlib
import re
from collections.abc import Sequence
from typing import Any

import numpy as np
import pandas as pd

from ddjax.reports.sources import Source
from ddjax.settings.grids import FORMULAS, LABEL
from ddjax.settings.parameters import list_shipped_fields, setting_fields
from ddjax.settings.settings import Settings
from ddjax.simulation.summaries import find_direction
from ddjax.sweeps.tables import AUTOMATIC, FIXED

_FLOATS = {name for name, field in list_shipped_fields(Settings).items() if field.kind in (float, object)}


def format_setting(name: str, value: Any) -> str:
    """Return the one text of a setting's value, whether a table has it as `1`, `1.0` or `"1"`."""
    if name in _FLOATS or re.search(r"\.\d{6}", str(value)):
        with contextlib.suppress(ValueError):  # such as a formula
            value = float(f"{float(str(value)):.12g}")  # `pandas.read_csv` changes later digits
    if name in _FLOATS or (name == LABEL and isinstance(value, str)):
        return str(value)
    return re.sub(r"^(-?\d+)\.0$", r"\1", str(value))


def format_settings(table: pd.DataFrame) -> pd.DataFrame:
    """Apply `format_setting` to a table; a missing value becomes empty."""
    columns = {}
    for name, column in table.items():
        has_lists = pd.api.types.infer_dtype(column) == "mixed"
        codes, values = pd.factorize(column.map(str, na_action="ignore") if has_lists else column)
        texts = [format_setting(str(name), value) for value in values]
        columns[name] = np.array([*texts, ""], object)[codes]  # the code of a missing value is −1
    return pd.DataFrame(columns, table.index, dtype=object)


def read_numbers(table: pd.DataFrame) -> pd.DataFrame:
    """Convert numbers and Booleans, or their texts, to floats; raise `ValueError` or `TypeError` for other values."""
    texts = table.select_dtypes(exclude="number").astype(object)
    texts = texts.where(texts.notna(), "").replace({"": "nan", "True": "1", "False": "0"})
    return table.assign(**texts).astype(float)


def find_settings(sources: Sequence[Source]) -> tuple[list[str], list[str]]:
    """Return the columns that are settings, and those among them that are the user's tags.

    A setting is a column that ddjax or the record of a sweep knows as one, a tag, which is any other column of texts,
    or a column of numbers without which several runs would have the same settings.
    """
    columns = {name for source in sources for name in source.results} - {"cell", "status", "round", AUTOMATIC, FIXED}
    recorded = [name for source in sources for name in source.record.settings]
    unmeasured = {name for name in columns if find_direction(name) is None}
    registered = [name for name in (*setting_fields(Settings), LABEL, FORMULAS) if name in unmeasured]
    settings = [name for name in dict.fromkeys([*registered, *recorded]) if name in columns]
    unknown = sorted(unmeasured - {*settings})
    if not unknown:
        return settings, []
    rows = pd.concat([source.results for source in sources], ignore_index=True)
    tags = []
    for name in unknown:
        try:
            read_numbers(rows[[name]])
        except ValueError, TypeError:
            tags.append(name)
    numeric = [name for name in unknown if name not in tags]
    has_tables = any(source.is_table for source in sources)  # a folder has recorded all its settings
    parameters = _find_parameters(rows, [*settings, *tags], numeric) if has_tables else []
    return [*settings, *parameters, *tags], tags


def _find_parameters(rows: pd.DataFrame, settings: list[str], candidates: list[str]) -> list[str]:
    """Return the candidates that tell apart rows with the same settings and round.

    Unlike a measurement, such a column has no more values in a configuration than one seed has rows in one round.
    """
    texts = format_settings(rows[[*settings, *candidates, "round"]])
    configurations = texts.groupby([name for name in settings if name != "seed"]).ngroup()
    places = texts.groupby([configurations, "seed", "round"]).ngroup()
    most_rows = places.map(places.value_counts()).groupby(configurations).max()
    parameters = []
    # A column that was computed from a parameter has at least as many values, and usually more digits.
    for name in sorted(candidates, key=lambda name: len("".join(texts[name].unique()))):
        counts = texts[name].groupby(configurations).nunique()
        refined = texts.groupby([places, name]).ngroup()
        if (counts <= most_rows).all() and refined.nunique() > places.nunique():
            parameters.append(name)
            places = refined
    return parameters
