"""The labels, scales and units of the columns that figures show."""

import re
from collections.abc import Iterable
from typing import NamedTuple

from ddjax.errors import unknown_name_error
from ddjax.experiments.construction.profiles import simulated_cost_labels
from ddjax.reports.figures.panels import TRAFFIC
from ddjax.reports.read import ResultTable
from ddjax.reports.variables import split_model_column
from ddjax.simulation.summaries import ADDITIONAL_METRICS, find_direction, is_percentage

HOST_TIME = "us_per_device_step"  # what users call the column `time` of the runs, since their `time` is simulated


class Quantity(NamedTuple):
    """What an axis shows.

    Attributes:
      column: column of the runs or of their evaluations.
      label: label of the axis.
      is_logarithmic: whether the axis is logarithmic.
      description: its definition for a caption, if the label is not enough.
      is_percentage: whether the values are fractions that are shown in percent.
      is_fraction: whether no value can exceed 1.
      phrase: the words for it after `against`, if they are not the label.
      is_cost: whether a run lacks the value only if it has missed a target.
    """

    column: str
    label: str
    is_logarithmic: bool = False
    description: str = ""
    is_percentage: bool = False
    is_fraction: bool = False
    phrase: str = ""
    is_cost: bool = False


def name_column(results: ResultTable, column: str) -> str:
    """Return the name of a column in words; a count of messages says so if it leaves out a reference set."""
    has_reference = any(size > 0 for size in results.cells.get("bytes_reference", ()))
    is_partial = has_reference and column.startswith(("bytes_sent", "bytes_received", "bytes_link"))
    return column.replace("_", " ") + (" (without the reference set)" if is_partial else "")


def describe_column(results: ResultTable, column: str) -> Quantity:
    """Return the label and the usual scale of a measured column, which may also be a key of `report_measures`."""
    if results.titles:
        title = results.titles.get(column, column.replace("_", " "))
        return Quantity(column, title, column in results.titles, phrase="the round" if column == "round" else "")
    if column == "megabytes":
        return Quantity(
            column, TRAFFIC, True, phrase="the traffic, which includes a server's messages and the reference set"
        )
    if label := simulated_cost_labels(results.evaluations).get(column):
        return Quantity(column, label, True, phrase=f"the simulated {label}")
    measures = results.measures
    measure = measures.get(column) or next((entry for entry in measures.values() if entry.column == column), None)
    name = measure.column if measure else split_model_column(results, column)[0]
    is_percent = is_percentage(name) and not (results.evaluations[column] > 1).any()
    is_fraction = is_percent or name.removesuffix("_mean") in ADDITIONAL_METRICS
    if not measure:
        quantity = Quantity(
            column, name_column(results, column), column.startswith("bytes_"), "", is_percent, is_fraction
        )
        return quantity._replace(phrase="the round") if column == "round" else quantity
    return Quantity(column, measure.label, bool(measure.logarithmic), measure.caption, is_percent, is_fraction)


def find_sign(results: ResultTable, column: str) -> int:
    """Return 1 if higher values of a column are better, −1 if lower ones are, and 0 if that is unknown."""
    column, _ = split_model_column(results, column)
    score = re.sub(r"(_private|_extra)?_(mean|min|max)$", "", column)
    if score in results.own_scores:
        return 1 if results.own_scores[score] else -1
    return -1 if column in simulated_cost_labels(results.evaluations) else find_direction(column) or 0


def is_cost(results: ResultTable, column: str) -> bool:
    """Return whether a column counts traffic, simulated time or energy."""
    return column.startswith(("megabytes", "bytes_", *simulated_cost_labels(results.evaluations)))


def find_column(results: ResultTable, name: str, kind: str, further: Iterable[str] = ()) -> str:
    """Return the column of the evaluations that a user means by a name, or by none.

    Raises:
      InputError: no run has such a column; the error names its `kind`, and also offers the `further` names.
    """
    name = f"{name}_mean" if name in results.own_scores else name
    measure = results.measures.get(name)
    column = measure.column if measure else name or f"{results.metric}_mean"
    evaluations = results.evaluations
    available = [column for column in evaluations if column != "cell" and evaluations[column].notna().any()]
    if column not in available:
        raise unknown_name_error(kind, name, {*further, *available} - {"round", "own"})
    return column


def title_column(results: ResultTable, column: str) -> str:
    """Return the words for a column within a sentence, such as `accuracy of the average model`."""
    labels = (measure.label for measure in results.measures.values() if measure.column == column)
    return next(labels, name_column(results, column)).removeprefix("mean ")
