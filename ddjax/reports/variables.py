"""The variables by which users choose and divide runs: the settings, and `model`."""

import os
import re
import shlex
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import pandas as pd

from ddjax.errors import InputError, unknown_name_error
from ddjax.reports.decided import show_decided
from ddjax.reports.read import NUMBERS, ResultTable
from ddjax.reports.record import RunRecord
from ddjax.settings.fields import FLAG_NAMES, builtin_fields, stored_name
from ddjax.settings.grids import LABEL, split_formulas
from ddjax.settings.settings import Settings

MODEL = "model"  # the architecture of a group of devices, whereas the setting `models` names those of all groups
WHOLE_RUN = "whole run"  # name of a column with the run from which `split_by_model` has taken a group
_FIELDS = builtin_fields(Settings)


def find_variable(results: ResultTable, name: Any, purpose: str) -> str:
    """Return the column of a setting; raise `InputError`, which names the `purpose`, if there is none."""
    if not isinstance(name, str):
        raise InputError(f"a {purpose} is given by its name, got {name!r}")
    name = LABEL if name == "label" and name not in results.names else name
    if stored_name(name) not in results.names:
        varying = [FLAG_NAMES.get(flag, flag) for flag in results.names if results.cells[flag].nunique() > 1]
        raise unknown_name_error(purpose, name, varying)
    return stored_name(name)


def has_blank_value(runs: pd.DataFrame, name: str) -> pd.Series:
    """Return whether each run's blank stands for a value of the setting, such as no compression.

    Any other blank says that the setting means nothing to the run, as the graph does to local training.
    """
    is_blank = runs[name] == ""
    field = _FIELDS.get(name)
    if field and field.default != "" and not field.absence:
        return is_blank & False
    return is_blank & ~is_blank.groupby(runs["algorithm"]).transform("all")


def parse_where(where: Mapping[str, Any] | str | None) -> dict[str, list[str]]:
    """Convert `{"algorithm": ["dsgd", "choco"]}` or `algorithm=dsgd,choco` to name → the wanted values as texts."""
    if isinstance(where, str):
        if os.name == "nt":  # shlex would take the backslashes of a path for escapes
            where = where.replace("\\", 2 * "\\")
        try:
            parts = [part.partition("=") for part in shlex.split(where)]
        except ValueError as error:
            raise InputError(f"where cannot be read: {error}") from None
        if wrong := [name for name, equals, _ in parts if not equals]:
            raise InputError(
                f"where needs parts such as algorithm=dsgd,choco, with spaces between them; got {wrong[0]!r}"
            )
        if len({name for name, *_ in parts}) < len(parts):
            raise InputError("where names a setting twice; join its values by commas, as in algorithm=dsgd,choco")
        return {name: split_formulas(values) for name, _, values in parts}
    if not isinstance(where, Mapping | None):
        raise InputError(f"where maps settings to their values, as in {{'topology': 'ring'}}; got {where!r}")
    return {name: [*map(format_wanted, _as_list(values))] for name, values in (where or {}).items()}


def _as_list(values: Any) -> list[Any]:
    is_list = isinstance(values, Iterable) and not isinstance(values, str) and getattr(values, "ndim", None) != 0
    return [*values] if is_list else [values]


def format_wanted(value: Any) -> str:
    """Return the text by which the results know a value, which may be an object such as a user's method."""
    if value is None:
        return ""
    return str(getattr(value, "name", None) or getattr(value, "__name__", value))


def select_runs(results: ResultTable, where: Mapping[str, list[str]]) -> ResultTable:
    """Keep the runs that have one of the wanted values of each setting, and those to which that setting means nothing.

    The name `round` selects evaluations.

    Raises:
      InputError: a name is unknown, no run has a wanted value, or no finished run is left.
    """
    runs = results.cells
    is_chosen = pd.Series(True, runs.index)
    for flag, values in where.items():
        if not values:
            raise InputError(f"where has no value for {flag}")
        if flag == "round":
            continue
        name = find_variable(results, flag, "setting for where")
        is_unused = (runs[name] == "") & ~match_value(results, name, "none")
        matches = [match_value(results, name, value) for value in values]
        for value, match in zip(values, matches, strict=True):
            if not match.any():
                raise unknown_name_error(f"value of {flag}", value, [text or "none" for text in runs[name].unique()])
        is_chosen &= np.any([is_unused, *matches], axis=0)
    runs = runs[is_chosen]
    if not (runs["status"] == "done").any():
        raise InputError(
            "all runs that where selects diverged or failed" if len(runs) else "no run has all values of where"
        )
    evaluations = results.evaluations[results.evaluations["cell"].isin(runs.index)]
    about = [part | {"cells": [name for name in part["cells"] if name in runs.index]} for part in results.about]
    selected = results._replace(cells=runs, evaluations=evaluations, about=about if where else results.about)
    return _select_rounds(selected, where["round"]) if "round" in where else selected


def match_value(results: ResultTable, name: str, value: str) -> pd.Series:
    """Return which runs have a value as it was written, as their formula gave it, or as ddjax chose it."""
    runs = results.cells
    texts = runs[name]
    number = pd.to_numeric(pd.Series([value]), errors="coerce")[0]
    matches = pd.Series(False, runs.index)
    for spelling in (texts, runs.get(NUMBERS.format(name), texts), show_decided(runs, [name])[name]):
        matches |= (spelling == value) | np.isclose(pd.to_numeric(spelling, errors="coerce"), number, 1e-11, 0)
    if value.lower() in ("true", "false"):
        matches |= texts.isin([value.capitalize(), "1" if value.lower() == "true" else "0"])
    default = _FIELDS[name].default if name in _FIELDS else ""
    if value in ("none", str(default)) or number == default:
        matches |= (texts == "") if name in (LABEL, *results.tags) else has_blank_value(runs, name)
    return matches


def _select_rounds(results: ResultTable, texts: list[str]) -> ResultTable:
    rounds = results.evaluations["round"]
    numbers = pd.to_numeric(pd.Series(texts), errors="coerce")
    if missing := [text for text, number in zip(texts, numbers, strict=True) if not (rounds == number).any()]:
        raise InputError(f"no run was evaluated in round {missing[0]}; the last is {rounds.max():g}")
    selected = _replace_evaluations(results, results.cells, results.evaluations[rounds.isin(numbers)])
    return selected._replace(has_selected_rounds=True)


def _replace_evaluations(results: ResultTable, runs: pd.DataFrame, evaluations: pd.DataFrame) -> ResultTable:
    """Give each run the final values of these evaluations."""
    last = evaluations.drop_duplicates("cell", keep="last").set_index("cell")
    last = last.drop(columns=["round", *results.names], errors="ignore")
    runs = runs.drop(columns=[*last], errors="ignore").join(last)
    return results._replace(cells=runs, evaluations=evaluations)


def promote_to_settings(results: ResultTable, names: Iterable[str]) -> ResultTable:
    """Treat each of these measured columns as a setting if it is constant within every run, such as a user's column."""
    for name in dict.fromkeys(names):
        if name in (*results.names, "round", "cell") or name not in results.evaluations:
            continue
        by_run = results.evaluations.groupby("cell")[name]
        if by_run.nunique(dropna=False).max() == 1:
            texts = by_run.first().dropna().map("{:.12g}".format).reindex(results.cells.index, fill_value="")
            results = results._replace(names=[*results.names, name], cells=results.cells.assign(**{name: texts}))
    return results


def split_model_column(results: ResultTable, column: str) -> tuple[str, str]:
    """Split `accuracy_mean_mlp` into `accuracy_mean` and `mlp`, if that is a model of the runs."""
    score, _, model = column.partition("_mean_")
    pattern = rf"(^|[+,]){re.escape(model.partition(' (')[0])}($|[+,:])"
    is_model = model and any(re.search(pattern, text) for text in {*results.cells.get("models", ())})
    return (f"{score}_mean", model) if is_model else (column, "")


def split_by_model(results: ResultTable, column: str) -> ResultTable:
    """Make a run of each group of devices with one architecture, in which `column` is the mean over that group.

    Raises:
      InputError: the results have no such means.
    """
    column = f"{column}_mean" if f"{column}_mean" in results.evaluations else column
    prefix = f"{column}_"
    pairs = [split_model_column(results, name) for name in results.evaluations]
    models = [model for score, model in pairs if model and score == column]
    runs = results.cells.assign(**{WHOLE_RUN: results.cells.index})
    evaluations = results.evaluations
    specs = runs.get("models", pd.Series("", runs.index))
    if not column.endswith("_mean") or (specs.str.contains("+", regex=False).any() and not models):
        raise InputError(f"{column} is not recorded for each model; {results.metric}_mean is")
    has_model = runs[[prefix + model for model in models]].notna()
    # A run that diverged or failed has no scores, but it has the models of the finished runs like it.
    has_model = has_model.where(runs["status"] == "done", has_model.groupby(specs).transform("any"), axis=0)
    aliases = [results.metric] if column == f"{results.metric}_mean" else []
    single = specs.str.replace(r"^([^+]*):\d+%?$", r"\1", regex=True)
    parts = [(model, runs[has_model[prefix + model]], prefix + model) for model in models]
    parts += [(model, members, column) for model, members in runs[~has_model.any(axis=1)].groupby(single, sort=False)]
    cells, rows = [], []
    records: dict[str, RunRecord] = {}
    for model, members, source in parts:
        names = {run: f"{run} {model}" for run in members.index}
        cells.append(members.assign(**{MODEL: model}).rename(index=names))
        records |= {names[run]: results.records[run] for run in names if run in results.records}
        measured = evaluations[evaluations["cell"].isin(names)]
        rows.append(
            measured.assign(cell=measured["cell"].map(names), **dict.fromkeys([column, *aliases], measured[source]))
        )
    runs = pd.concat(cells).sort_values(WHOLE_RUN, key=runs.index.get_indexer, kind="stable")
    divided = _replace_evaluations(results, runs, pd.concat(rows).sort_values("round", kind="stable"))
    levels = {MODEL: [*dict.fromkeys(model for model, *_ in parts)]}
    return divided._replace(
        names=[*results.names, MODEL], levels={**results.levels, **levels}, folders={}, records=records
    )
