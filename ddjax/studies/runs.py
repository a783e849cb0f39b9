"""The runs of a study as a table, and the groups of them along which one condition, such as the graph, varies."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from ddjax.mixing.registry import FAULTS
from ddjax.settings.conditions import ABSENT, escapes_condition
from ddjax.settings.grids import LABEL
from ddjax.settings.titles import algorithm_title, format_value, label_names_algorithm
from ddjax.studies.curves import Curve
from ddjax.studies.objectives import CONSTANTS
from ddjax.sweeps.plan import LISTED

# Column of the table → its label, and the settings that vary it.
CONDITIONS = {
    "devices": ("devices", ("devices",)),
    "heterogeneity": ("heterogeneity ζ²", ("dataset", "dirichlet_alpha", "partition")),
    "gradient_noise": ("gradient noise σ²", ("gradient_noise",)),
    "spectral_gap": ("spectral gap", ("topology", "mixing_weights")),
}
_SAME = 0.1  # relative difference up to which the constants of two problems count as equal


class Series(NamedTuple):
    """Runs that belong to one curve against a condition.

    Attributes:
      label: what tells them apart from the other runs.
      x: `[C]` positive values of the condition, in ascending order.
      rows: `[S, C]` their rows in the table, for `S` seeds.
      confounders: the other settings and constants that vary with `x`.
    """

    label: str
    x: np.ndarray
    rows: np.ndarray
    confounders: list[str]


class RunTable:
    """Table with a row for each run.

    Attributes:
      varied: the algorithm, and the settings that differ between runs, except the seed.
      settings: for each run, these settings, the number of devices and the seed.
      runs: the table of these values and of each run's results.
      exemptions: a sentence for each algorithm that ran without the partial participation or the faults of others,
        and for each formula in `N` that all runs share.
    """

    def __init__(self, curves: Sequence[Curve]):
        values = [cell.written_values for curve in curves for cell in curve.cells]
        formulas = {item: None for curve in curves for cell in curve.cells for item in cell.grid.formulas.items()}
        varied = [name for name in LISTED if len({run.get(name) for run in values} - {None}) > 1]
        constant = {name: text for name, text in formulas if name not in varied}
        varied += constant
        if LABEL in values[0]:
            varied.insert(0, LABEL)
        self.varied = ["algorithm", *(name for name in varied if name not in ("algorithm", "seed"))]
        self.settings = [
            {
                name: str(run[name]) if isinstance(run[name], str) else run[name]
                for name in (*self.varied, "devices", "seed")
            }
            for run in values
        ]
        self.exemptions = [*dict.fromkeys(_describe_exemptions(values))]
        self.exemptions += [f"the runs have {name}={text}" for name, text in constant.items()]
        results = [result for curve in curves for result in curve.facts.get("results", [{}] * len(curve.cells))]
        self.runs = pd.DataFrame([row | result for row, result in zip(self.settings, results, strict=True)])

    def label_rows(self, table: pd.DataFrame, apart: Sequence[str] = ()) -> pd.Series:
        """Name each row by those varied settings that tell runs apart, once the settings `apart` are known."""
        names = [name for name in self.varied if name not in apart]
        for name in sorted(names[:0:-1], key=lambda name: name != "rounds"):  # drops what follows from the others
            rest = [*apart, *(setting for setting in names if setting != name)]
            if name != LABEL and self.runs.groupby(rest, dropna=False)[name].nunique().max() <= 1:
                names.remove(name)
        if LABEL in names:
            table = table.assign(algorithm=table["algorithm"].mask(label_names_algorithm(table)))
        rows = table[names].to_dict("records")
        labels = [", ".join(_format_setting(*item) for item in row.items() if pd.notna(item[1])) for row in rows]
        return pd.Series(labels, table.index)

    def find_settings(self, condition: str) -> list[str]:
        """Return the settings that vary a condition among the runs of one algorithm."""
        names = [name for name in CONDITIONS[condition][1] if name in self.varied]
        return [name for name in names if self.runs.groupby("algorithm")[name].nunique().max() > 1]

    def split_rows(self, table: pd.DataFrame, setting: str) -> Iterator[tuple[str, str, pd.DataFrame]]:
        """Yield a heading for each value of `setting`, a label and their rows; a run that ignores it is under all."""
        labels = self.label_rows(table, [setting] if setting else [])
        for value in table[setting].dropna().unique() if setting else [None]:
            part = table[table[setting].isna() | (table[setting] == value)] if setting else table
            for label, rows in part.groupby(labels, sort=False):
                yield _format_setting(setting, value) if setting else "", label, rows

    def list_series(self, condition: str) -> Iterator[Series]:
        """Yield the curves against one of the `CONDITIONS` that have at least two points."""
        if not (settings := self.find_settings(condition)) or condition not in self.runs:
            return
        runs = self.runs[self.runs[condition].astype(float) > 0]
        for label, part in runs.groupby(self.label_rows(runs, settings), sort=False):
            rows = part.reset_index(names="row number").pivot(index="seed", columns=settings, values="row number")
            rows = rows.dropna().to_numpy(int)
            x = self.runs[condition].to_numpy(float)[rows].mean(0)
            ignored = list(settings)
            if "rounds_to_target" in runs:  # the rounds then only limit a run
                ignored.append("rounds")
            confounders = [name for name in self.varied if name not in ignored and part[name].nunique() > 1]
            if "dataset" in settings:
                names = [name for name in CONSTANTS if name not in ("heterogeneity", "minimum")]
                confounders += [CONSTANTS[name] for name in names if self.varies(name, rows)]
            if np.ptp(np.log(x)) > 1e-3:
                yield Series(label, np.sort(x), rows[:, x.argsort()], confounders)

    def varies(self, constant: str, rows: np.ndarray) -> bool:
        """Return whether the mean of a constant over seeds differs between the columns of `rows` `[S, C]`."""
        means = self.runs.reindex(columns=[constant])[constant].to_numpy(float)[rows].mean(0)
        return bool(np.ptp(means) > _SAME * means.max())


def _describe_exemptions(runs: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    for name in FAULTS:
        requested = {run.get(name) for run in runs}
        for run in runs:
            if run.get(name) is None and any(escapes_condition(run["algorithm"], name, value) for value in requested):
                yield f"{algorithm_title(run['algorithm'])} ran with {ABSENT[name]}"


def _format_setting(name: str, value: Any) -> str:
    return str(value) if name in ("algorithm", "dataset", "topology", LABEL) else f"{name}={format_value(name, value)}"
