"""The labels of curves, made from the settings in which their runs differ."""

import re
from collections.abc import Mapping, Sequence

import pandas as pd

from ddjax.algorithms import ALGORITHMS
from ddjax.reports.labels import describe_absence, describe_labels, privacy_in_force
from ddjax.reports.read import VERSION, ResultTable, find_rule_title, find_title
from ddjax.reports.variables import MODEL
from ddjax.settings.conditions import ABSENT, BINDING, PRIVACY, is_immune
from ddjax.settings.device_counts import is_formula
from ddjax.settings.grids import LABEL
from ddjax.settings.settings import select_fields
from ddjax.settings.titles import GivenLabel, algorithm_title, format_value, label_names_algorithm, legend_title

# The flags with which a label begins, in this order and without their names.
LEADING = ("algorithm", LABEL, "consensus", "topology", "models", MODEL, VERSION)
_FOLDERS = r"\b\w:[/\\][^:+]*[/\\]|[^:+]*/"  # with a drive letter, or with slashes
_TEXTS = select_fields(lambda field: field.kind is str)


def label_curves(first_runs: pd.DataFrame, names: Sequence[str]) -> list[dict[str, str]]:
    """Return flag → its part of the label, for each curve; flags that its runs do not use are left out."""
    first_runs = first_runs.replace({"algorithm": {"dsgd": "D-SGD"}})
    if LABEL in names:
        first_runs["algorithm"] = first_runs["algorithm"].mask(label_names_algorithm(first_runs), "")
    for name in {*names} & _TEXTS.keys():
        paths = [value for value in first_runs[name] if not is_formula(name, value)]
        basenames = {value: re.sub(_FOLDERS, "", value) if value in paths else value for value in first_runs[name]}
        if len(set(basenames.values())) == len(basenames):
            first_runs[name] = first_runs[name].map(basenames)
    titles = {name: find_title(first_runs, name) for name in first_runs["algorithm"] if name}
    titles = {
        name: title for name, title in titles.items() if title != algorithm_title(name) or name not in ALGORITHMS.own
    }
    if "consensus" in names:
        first_runs["consensus"] = [find_rule_title(first_runs, rule) for rule in first_runs["consensus"]]
    if len({*titles.values()}) == len(titles):
        first_runs["algorithm"] = [titles.get(name, name) for name in first_runs["algorithm"]]
    parts = []
    for _, run in first_runs.iterrows():
        used = [name for name in names if run[name] and (name, run[name]) != ("local_epochs", "0")]
        texts = {name: run[name] if name in LEADING else f"{name}={format_value(name, run[name])}" for name in used}
        parts.append(texts or {name: f"no {name}" for name in names})
    return parts


def mark_missing_conditions(
    results: ResultTable, runs: pd.DataFrame, parts: list[dict[str, str]], naming: list[str], axes: Mapping[str, str]
) -> None:
    """Add words such as `no privacy` to the label of each curve whose runs lack a condition that others state.

    This includes the conditions of the `axes`, which map a column of places to its flag, since a curve that ignores
    them is drawn at each of their values.
    """
    cells = results.cells
    labels = [[*texts.values()] for texts in parts]
    places = {name: column for column, name in axes.items() if name in results.names}
    for texts, (_, members) in zip(parts, runs.groupby("curve"), strict=True):
        flags = cells.loc[members.index]
        is_ambiguous = labels.count([*texts.values()]) > 1
        for name in (*naming, *places):
            lacking = members[places[name]].isna().all() if name in places else (flags[name] == "").all()
            if not lacking:
                continue
            is_condition = name in BINDING or (name in places and name in ABSENT)
            algorithm = flags["algorithm"].iloc[0]
            if not is_condition or all(is_immune(algorithm, name, value) for value in {*cells[name]} - {""}):
                texts |= {name: f"no {name}"} if name in places and is_ambiguous else {}
            elif name not in PRIVACY or not privacy_in_force(flags):
                texts[name] = ABSENT[name]
            elif name in places:
                texts[name] = describe_absence(cells, name)


def keep_unique_labels(parts: list[dict[str, str]], chosen: Sequence[str]) -> tuple[list[dict[str, str]], list[str]]:
    """Reduce the parts of each curve whose label is unique to that label and the `chosen` flags.

    Returns:
      The new parts, and a sentence with the settings that they have lost.
    """
    labels = [texts.get(LABEL) for texts in parts]
    new_parts = []
    details = {}
    for label, texts in zip(labels, parts, strict=True):
        is_unique = label and labels.count(label) == 1
        moved = [name for name in texts if is_unique and name not in ("algorithm", LABEL, *chosen)]
        if moved:
            details[texts[LABEL]] = legend_title(", ".join(texts[name] for name in moved))
        new_parts.append({name: text for name, text in texts.items() if name not in moved})
    return new_parts, describe_labels(details)


def join_parts(texts: Mapping[str, str]) -> str:
    """Return the label of a curve."""
    label = ", ".join(dict.fromkeys(texts.values()))
    return GivenLabel(label) if [*texts] == [LABEL] else label
