"""Tables and figures of a convergence study."""

import contextlib
import math
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from ddjax.errors import InputError, unknown_name_error
from ddjax.experiments.figures.figure_style import Figure, choose_looks
from ddjax.experiments.figures.line_figure import Line, Panel, draw_figure, figure_bytes, format_mean
from ddjax.experiments.formatting.titles import format_value, label_title
from ddjax.experiments.options.grids import LABEL
from ddjax.experiments.reports.labels import label_names_algorithm
from ddjax.experiments.reports.tables import Table
from ddjax.experiments.storage.files import write_atomically
from ddjax.experiments.studies import page
from ddjax.experiments.studies.curves import Curve
from ddjax.experiments.studies.settings import COSTS, StudySettings
from ddjax.experiments.sweeps.plan import LISTED
from ddjax.experiments.sweeps.statistics import confidence_interval
from ddjax.experiments.sweeps.tables import csv_text

_ERRORS = {
    "suboptimality": "suboptimality",
    "distance_to_optimum": "distance to the optimum",
    "gradient_norm_sq": "squared gradient norm",
    "consensus_error": "consensus error",
}
# Column of `Study.runs` → its label, and the settings that vary it.
_CONDITIONS = {
    "devices": ("devices", ("devices",)),
    "heterogeneity": ("heterogeneity ζ²", ("dataset", "dirichlet_alpha", "partition")),
    "gradient_noise": ("gradient noise σ²", ("gradient_noise",)),
    "spectral_gap": ("spectral gap", ("topology", "mixing_weights")),
}


class Study:
    """Results of `ddjax.convergence`.

    An *error* is `suboptimality`, `distance_to_optimum`, `gradient_norm_sq` or `consensus_error`. A *cost* is `rounds`,
    `gradient_evaluations` (on private minibatches, over all devices), `bytes` (sent by all devices and the server,
    including the reference set) or `seconds` (simulated, with the setting `clock`). A method raises `InputError` for an
    error or a cost that the study has not measured. By default, the methods use the study's `error` and `cost`.

    Attributes:
      runs: one row per run, with the varied settings, the `step_size` and the constants of the objective. With a
        target, it also has the costs such as `rounds_to_target` (NaN if it was missed), and a `note` on the search.
      curves: one row per run and measured round, with the varied settings, all errors and all costs.
    """

    def __init__(self, curves: Sequence[Curve], settings: StudySettings):
        self._settings = settings
        values = [cell.values for curve in curves for cell in curve.cells]
        varied = [name for name in LISTED if len({run.get(name) for run in values} - {None}) > 1]
        varied = [LABEL] * (LABEL in values[0]) + varied
        self._varied = ["algorithm", *(name for name in varied if name not in ("algorithm", "seed"))]
        runs, tables = [], []
        for curve in curves:
            for number, cell in enumerate(curve.cells):
                row = {name: cell.values[name] for name in (*self._varied, "devices", "seed")}
                row = {name: str(value) if isinstance(value, str) else value for name, value in row.items()}
                runs.append(row | curve.facts["results"][number])
                columns = {name: column[number] for name, column in curve.values.items()}
                columns["gradient_norm_sq"] = columns["gradient_norm_sq_mean"]
                names = "objective", *_ERRORS, *[*COSTS][1:]
                tables.append(pd.DataFrame(row | {"round": curve.rounds} | {name: columns[name] for name in names}))
        self.runs, self.curves = pd.DataFrame(runs), pd.concat(tables, ignore_index=True)

    def _label_rows(self, table: pd.DataFrame, apart: Sequence[str]) -> pd.Series:
        """Name each row by those varied settings that tell runs apart, once the settings `apart` are known."""
        names = [name for name in self._varied if name not in apart]
        for name in sorted(names[:0:-1], key=lambda name: name != "rounds"):  # drops what follows from the others
            rest = [*apart, *(setting for setting in names if setting != name)]
            if name != LABEL and self.runs.groupby(rest, dropna=False)[name].nunique().max() <= 1:
                names.remove(name)
        if LABEL in names:
            table = table.assign(algorithm=table["algorithm"].mask(label_names_algorithm(table)))
        rows = table[names].to_dict("records")
        labels = [", ".join(_format_setting(*item) for item in row.items() if pd.notna(item[1])) for row in rows]
        return pd.Series(labels, table.index)

    def _find_settings(self, condition: str) -> list[str]:
        """Return the settings that vary a condition among the runs of one algorithm."""
        names = [name for name in _CONDITIONS[condition][1] if name in self._varied]
        return [name for name in names if self.runs.groupby("algorithm")[name].nunique().max() > 1]

    def _split_columns(self, table: pd.DataFrame) -> tuple[pd.Series, pd.Series]:
        """Return each row's label and its value of the first varied condition, which gives columns and panels."""
        apart = next(filter(None, map(self._find_settings, _CONDITIONS)), [])[:1]
        heads = [_format_setting(apart[0], value) for value in table[apart[0]]] if apart else ""
        return self._label_rows(table, apart), pd.Series(heads, table.index)

    def _check_cost(self, cost: str, to_target: bool = True) -> str:
        if cost not in COSTS:
            raise unknown_name_error("cost", cost, COSTS)
        if to_target and "rounds_to_target" not in self.runs:
            raise InputError("this study has no target; set target_error")
        if cost == "seconds" and self.curves[cost].isna().all():
            raise InputError("this study has no simulated time; set clock")
        return f"{cost}_to_target" if to_target else "round" if cost == "rounds" else cost

    def table(self, cost: str = "") -> pd.DataFrame:
        """Return the cost of reaching the target as texts: the mean over seeds ± half of its 95 % interval.

        If a seed has missed the target, the entry says so. † marks a best step size at the edge of its search.
        """
        cost = cost or self._settings.cost
        column = self._check_cost(cost)
        entries: dict[str, dict[str, str]] = {}
        for (label, head), runs in self.runs.groupby([*self._split_columns(self.runs)], sort=False):
            mean, half = confidence_interval(runs[column].to_numpy(float))
            text = f"{mean:,.0f}" if len(runs) == 1 and cost != "seconds" else format_mean(mean, half)
            if missed := runs["rounds_to_target"].isna().sum():
                text = "missed" if missed == len(runs) else f"missed by {missed} of {len(runs)}"
            mark = "†" * bool(runs["note"].str.contains("edge").any())
            entries.setdefault(label_title(label), {})[head or COSTS[cost]] = text + mark
        return pd.DataFrame([*entries.values()], [*entries]).fillna("–")

    def _describe_table(self, cost: str) -> str:
        return f"{COSTS[cost]} to a {_ERRORS[self._settings.error]} of {self._settings.target_error:g}"

    def latex(self, cost: str = "") -> str:
        """Return `table` as LaTeX, for the package booktabs."""
        table = self.table(cost)
        rows = [[label, *((text, math.nan) for text in row)] for label, row in table.iterrows()]
        return (
            f"% {self._describe_table(cost or self._settings.cost)}\n"
            + Table(["algorithm", *table.columns], rows).latex()
        )

    def _list_scalings(self, against: str, cost: str) -> Iterator[tuple[str, np.ndarray, np.ndarray]]:
        """Yield each curve's label, conditions `[C]` and costs `[S, C]`, where all `S` seeds reached the target."""
        column, settings = self._check_cost(cost or self._settings.cost), self._find_settings(against)
        if not settings or against not in self.runs:
            return
        for label, runs in self.runs.groupby(self._label_rows(self.runs, settings), sort=False):
            x, y = (
                runs.pivot(index="seed", columns=settings, values=name).to_numpy(float) for name in (against, column)
            )
            usable = [point for point in x.mean(0).argsort() if (x[:, point] > 0).all() and (y[:, point] > 0).all()]
            if len(usable) > 1 and np.ptp(np.log(x.mean(0)[usable])) > 1e-3:
                yield label, x.mean(0)[usable], y[:, usable]

    def exponents(self, cost: str = "") -> pd.DataFrame:
        """Fit `cost ∝ x^exponent` for each curve and each varied condition `x` (see `scaling_figure`).

        The exponent is the mean of one fit per seed, and `half_interval` is half of its 95 % interval. The fit covers
        the values of `x`, from `first` to `last`, that are positive and at which all seeds reached the target.
        """
        rows = [
            (label, against, *confidence_interval(np.polyfit(np.log(x), np.log(y.T), 1)[0]), x[0], x[-1])
            for against in _CONDITIONS
            for label, x, y in self._list_scalings(against, cost)
        ]
        return pd.DataFrame(rows, columns=["curve", "against", "exponent", "half_interval", "first", "last"])

    def scaling_figure(self, against: str = "devices", cost: str = "", width: str | float = "column") -> Figure:
        """Plot the cost of reaching the target, with 95 % intervals and the fitted exponents.

        `against` is `devices`, `spectral_gap`, `heterogeneity` or `gradient_noise`. `width` is `column`, `page` or a
        number of inches.
        """
        cost = cost or self._settings.cost
        if against not in _CONDITIONS:
            raise unknown_name_error("condition", against, _CONDITIONS)
        if not (curves := [*self._list_scalings(against, cost)]):
            raise InputError(f"no algorithm of this study has reached the target at two values of {against}")
        fits = self.exponents(cost).query("against == @against").itertuples()
        names = [f"{fit.curve}, exponent {fit.exponent:z.2f}".replace(" -", " −") for fit in fits]
        lines = [Line(n, x, *confidence_interval(y), y.min(0), y.max(0)) for n, (_, x, y) in enumerate(curves)]
        ticks = np.unique(np.concatenate([line.x for line in lines])) if against == "devices" else None
        panel = Panel("", (_CONDITIONS[against][0], f"{COSTS[cost]} to the target"), lines, "", "xy", ticks)
        return draw_figure({"": (panel, names)}, _choose_looks(names), width)

    def figure(self, error: str = "", cost: str = "", width: str | float = "page") -> Figure:
        """Plot an error against a cost, as geometric means over seeds; `width` is as in `scaling_figure`."""
        error, cost = error or self._settings.error, cost or self._settings.cost
        if error not in _ERRORS:
            raise unknown_name_error("error", error, _ERRORS)
        x, (labels, heads) = self._check_cost(cost, to_target=False), self._split_columns(self.curves)
        names, panels = [*labels.unique()], dict[str, tuple[Panel, Sequence[str]]]()
        for (head, label), rows in self.curves.groupby([heads, labels], sort=False):
            logarithms = np.log(rows[[x, error]].where(rows[[x, error]] > 0))
            complete = logarithms.notna().all(axis=1).groupby(rows["round"]).all()
            if len(means := np.exp(logarithms.groupby(rows["round"]).mean())[complete]):
                panel, _ = panels.setdefault(head, (Panel("", (COSTS[cost], _ERRORS[error]), [], "", "xy"), names))
                no_band = np.full(len(means), np.nan)
                panel.lines.append(Line(names.index(label), means[x].to_numpy(), means[error].to_numpy(), no_band))
        if not panels:
            raise InputError(f"no run of this study has a positive {error}; it may need a known optimum")
        figure = draw_figure(panels, _choose_looks(names), width)
        for axis in figure.axes if self._settings.target_error and error == self._settings.error else ():
            axis.axhline(self._settings.target_error, color="#888888", linewidth=0.8)
        return figure

    def __repr__(self) -> str:
        if "rounds_to_target" not in self.runs:
            last = self.curves.groupby([self._label_rows(self.curves, []), "seed"]).tail(1)
            means = last.groupby(self._label_rows(last, []), sort=False)[[*_ERRORS]].agg(lambda x: x.to_numpy().mean())
            return f"errors after the last round:\n{means.to_string(float_format='{:.3g}'.format, na_rep='–')}"
        lines = [f"{self._describe_table(self._settings.cost)}:", self.table().to_string()]
        lines += [
            f"{label_title(fit.curve)}: the exponent against {_CONDITIONS[fit.against][0]} "
            + f"from {fit.first:.4g} to {fit.last:.4g} "
            + f"is {fit.exponent:z.2f} ± {fit.half_interval:.2f}".removesuffix(" ± nan")
            for fit in self.exponents().itertuples()
        ]
        notes = zip(self._label_rows(self.runs, []), self.runs["note"], strict=True)
        return "\n".join([*lines, *{label: f"note: {label}: {note}" for label, note in notes if note}.values()])


def _format_setting(name: str, value: Any) -> str:
    return str(value) if name in ("algorithm", "dataset", "topology", LABEL) else f"{name}={format_value(name, value)}"


def _choose_looks(names: Sequence[str]) -> dict[str, int]:
    return dict(zip(names, choose_looks([name.partition(", ")[::2] for name in names]), strict=True))


def write_study(folder: Path, curves: Sequence[Curve], summary: dict[str, Any], settings: StudySettings) -> None:
    """Write the figures and the page of a study: its costs to the target if it has one, and otherwise its rates."""
    study, error, cost = Study(curves, settings), settings.error, settings.cost
    write_atomically(folder / "runs.csv", csv_text(study.runs))
    figures = {}
    for name in [error] if settings.target_error else _ERRORS if cost != "rounds" else ():
        with contextlib.suppress(InputError):  # no run has this error
            figures[f"{name}_vs_{cost}"] = study.figure(name, cost)
    if settings.target_error:
        write_atomically(folder / "exponents.csv", csv_text(exponents := study.exponents(cost)))
        write_atomically(folder / "table.tex", study.latex(cost))
        figures |= {f"{cost}_vs_{x}": study.scaling_figure(x, cost) for x in exponents["against"].unique()}
        runs = (
            study.runs.drop(columns=["note", "learning_rate"], errors="ignore")
            .dropna(axis=1, how="all")
            .to_string(index=False, na_rep="–")
        )
        quoted = textwrap.indent(f"{summary['command']}\n\n{study}\n\n{runs}", "    ")
        images = "".join(f"\n![{name}]({name}.png)\n" for name in figures)
        write_atomically(folder / "summary.md", f"# Convergence study\n\n{quoted}\n{images}")
    else:
        page.write_figures_and_page(folder, curves, summary)
    for name, figure in figures.items():
        for extension in ("png", "pdf"):
            write_atomically(folder / f"{name}.{extension}", figure_bytes(figure, format=extension, dpi=200))
            figure.set_layout_engine("none")  # keeps the layout, which takes as long to compute as the drawing
