"""Plots of each algorithm's test score against its traffic, with hyperparameters tuned for each traffic budget."""

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import pandas as pd

from ddjax.learning import TASKS
from ddjax.reports.figures.figure_style import AXES, metric_label
from ddjax.reports.figures.line_figure import draw_panel
from ddjax.reports.figures.looks import choose_looks
from ddjax.reports.figures.panels import Line, Panel
from ddjax.settings.conditions import ABSENT, BINDING, escapes_condition
from ddjax.settings.grids import LABEL
from ddjax.settings.titles import legend_title
from ddjax.simulation.summaries import is_percentage, name_worst
from ddjax.sweeps.tables import total_traffic_bytes

_SYSTEM = ("algorithm", LABEL, "consensus")  # settings that tell lines apart; other settings tell figures apart


def draw_frontier(results: pd.DataFrame, metric: str, is_sampled: bool = False) -> dict[str, bytes]:
    """Plot each algorithm's test score against its traffic, from the table that `selection.test_table` returns.

    Each experimental condition, such as a dataset or a number of devices, gets its own figures. An algorithm that
    sends nothing is drawn as a horizontal line. `is_sampled` says that the runs have scored only some devices.

    Returns:
      File name → content of the file.
    """
    label = metric_label(metric, ["test"])
    scale = AXES[metric][1]
    columns = list(results.columns[: list(results.columns).index("bytes_budget")])
    results = results.assign(megabytes=total_traffic_bytes(results) / 1e6)
    line_settings = [name for name in columns if name in _SYSTEM] or columns[:1]
    facets = [name for name in columns if name not in line_settings]
    constant = [name for name in facets if name in BINDING and results[name].nunique() == 1]  # not in file names
    worst = f"{metric}_{TASKS[metric].worst}"
    worst_label = name_worst(is_sampled)
    figures: dict[str, bytes] = {}
    for facet in _facet_combinations(results, facets):
        # An algorithm that does not use a setting (`local` does not use the graph) is in the figure of every value.
        masks = [results[name].isna() | (results[name] == value) for name, value in facet.items()]
        rows = results[pd.concat(masks, axis=1).all(axis=1)] if masks else results
        algorithms = list(rows.groupby(line_settings, dropna=False, sort=False))
        names = [_label_line(key, table, facet) for key, table in algorithms]
        looks = choose_looks([name.partition(", ")[::2] for name in names])
        suffix = "".join(f"-{name}={_filename_part(value)}" for name, value in facet.items() if name not in constant)
        for column, text in ((f"{metric}_mean", f"mean {label}"), (worst, f"{worst_label} device's {label}")):
            lines = [
                _algorithm_line(number, table, column, rows)._replace(
                    label=legend_title(names[number]), look=looks[number]
                )
                for number, (_, table) in enumerate(algorithms)
            ]
            name = f"frontier{'_worst' if column == worst else ''}{suffix}"
            while f"{name}.png" in figures:  # two data files in different folders may have the same name
                name += "_"
            logarithmic = "x" if (rows["megabytes"] > 0).any() else ""
            if scale == "log":
                logarithmic += "y"
            panel = Panel(name, ("sent by all, with the reference sets (MB)", text), lines, "", logarithmic)
            if is_percentage(column):
                panel = panel._replace(percent="y", ceiling=1)
            figures |= {f"{name}.{kind}": content for kind, content in draw_panel(panel).files.items()}
    return figures


def _label_line(key: Iterable[Any], rows: pd.DataFrame, facet: Mapping[str, Any]) -> str:
    """Label a line with the values in `key`, and with each condition of its figure that the algorithm ignores."""
    algorithm = rows["algorithm"].iloc[0]
    ignored = [name for name in facet if rows[name].isna().all() and escapes_condition(algorithm, name, facet[name])]
    return ", ".join(
        [*(str(value) for value in key if pd.notna(value)), *dict.fromkeys(map(ABSENT.__getitem__, ignored))]
    )


def _facet_combinations(results: pd.DataFrame, facets: list[str]) -> list[dict[str, Any]]:
    """List the combinations of values of the columns `facets` that each get a figure of their own.

    Missing values are dropped from each combination. A combination that is then a subset of another one is omitted.
    """
    if not facets:
        return [{}]
    records = results[facets].drop_duplicates().to_dict("records")
    combinations = [{name: value for name, value in record.items() if pd.notna(value)} for record in records]
    return [facet for facet in combinations if not any(facet.items() < larger.items() for larger in combinations)]


def _algorithm_line(number: int, rows: pd.DataFrame, column: str, figure_rows: pd.DataFrame) -> Line:
    """Make the plot line of one algorithm's score against its traffic.

    If the algorithm sends nothing, the line is horizontal and spans the traffic range of the other algorithms.
    """
    rows = rows.drop_duplicates("megabytes").sort_values("megabytes")
    sent = rows["megabytes"].to_numpy(float)
    if sent[-1] == 0 and (figure_rows["megabytes"] > 0).any():
        amounts = figure_rows.loc[figure_rows["megabytes"] > 0, "megabytes"]
        sent = np.array([amounts.min(), amounts.max()])
        rows = pd.concat([rows, rows])
    return Line(number, sent, rows[column].to_numpy(float), rows[f"± {column}"].to_numpy(float))


def _filename_part(value: object) -> str:
    """Format a value as part of a file name."""
    return "".join(letter if letter.isalnum() else "_" for letter in str(value).rpartition("/")[2])
