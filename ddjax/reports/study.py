"""Tables and figures of a convergence study."""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import pandas as pd

from ddjax.errors import InputError, unknown_name_error
from ddjax.reports.figures.figure_style import Figure
from ddjax.reports.figures.line_figure import draw_figure
from ddjax.reports.figures.panels import Line, Panel, average_seeds, describe_spread
from ddjax.reports.read import ResultTable
from ddjax.reports.study_table import tabulate_study
from ddjax.reports.tables import Table
from ddjax.reports.work import average_work, describe_work, measure_work
from ddjax.settings.titles import label_title, legend_title
from ddjax.studies.curves import Curve
from ddjax.studies.figures import choose_label_looks
from ddjax.studies.fits import find_resolution, fit_power_law, list_final_values, suits_linear_axis
from ddjax.studies.runs import CONDITIONS, RunTable
from ddjax.studies.settings import COSTS, StudySettings
from ddjax.text import format_mean
from ddjax.theory.rates import confidence_interval
from ddjax.theory.wording import find_fit

ERRORS = {
    "suboptimality": "suboptimality",
    "distance_to_optimum": "distance to the optimum",
    "gradient_norm_sq": "squared gradient norm",
    "consensus_error": "consensus error",
}
_EXPONENT = re.compile(r"(?<=\d)e([-+]\d+)")


class Study:
    """Results of `ddjax.convergence`.

    An *error* is `suboptimality`, `distance_to_optimum`, `gradient_norm_sq` or `consensus_error`. A *cost* is `rounds`,
    `communications`, `seconds` (simulated, with the setting `clock`), or a sum over all devices: `gradient_evaluations`
    (one per private minibatch), their `examples`, `bytes` (sent by the devices and the server, including the reference
    set), `bits_up` (sent by the devices) or `bits_down` (by the server). A method raises `InputError` for an error or a
    cost that the study has not measured. By default, the methods use the study's `error` and `cost`.

    Attributes:
      runs: one row per run, with the varied settings, the `step_size` and the constants of the objective. A setting `p`
        that was tuned or given as a formula has the column `p_value`. With a target, there are also the costs such as
        `rounds_to_target` (NaN if it was missed), and a `note`. A tuned run minimizes the cost in `tuned_for`, which
        is the study's `cost` at the time of that run; its other costs may not be the lowest possible.
      curves: one row per run and measured round, from round 0, with the varied settings, all errors and all costs. Its
        errors are as computed, whereas tables, figures and fits leave out values at the level of rounding errors.
    """

    def __init__(self, curves: Sequence[Curve], settings: StudySettings, summary: Mapping[str, Any] | None = None):
        self._curves = curves
        self._summary = summary
        self._settings = settings
        self._table = RunTable(curves)
        rows = iter(self._table.settings)
        tables = []
        floors = []
        for curve in curves:
            for number in range(len(curve.cells)):
                columns = {
                    name: curve.values[_name_quantity(name)][number]
                    for name in ("objective", *ERRORS, "disagreement", *[*COSTS][1:])
                }
                tables.append(pd.DataFrame(next(rows) | {"round": curve.rounds} | columns))
                floors += [{name: find_resolution(curve, _name_quantity(name)) for name in ERRORS}] * len(curve.rounds)
        self.runs = self._table.runs
        self.curves = pd.concat(tables, ignore_index=True)
        self._floors = pd.DataFrame(floors)
        self._error = settings.error
        if settings.error == StudySettings.error and self.curves[settings.error].isna().all():
            self._error = "gradient_norm_sq"

    def _tabulate(self) -> ResultTable:
        """Return the table from which `ddjax.plot` draws."""
        tables = [
            pd.DataFrame({"round": curve.rounds} | {name: values[seed] for name, values in curve.values.items()})
            for curve in self._curves
            for seed in range(len(curve.cells))
        ]
        unfitted = {"curves": [{"seeds": curve.cells, "slopes": {}} for curve in self._curves]}
        return tabulate_study(self.runs, pd.concat(tables, ignore_index=True).astype(float), self._summary or unfitted)

    def _describe_work(self) -> list[str]:
        """State the gradients and examples of the rows of `table`, if they differ."""
        work = measure_work(self._tabulate()).rename(index=int)
        columns: dict[str, dict[str, pd.Index]] = {}
        for head, label, runs in self._table.split_rows(self.runs, self._find_first_varied(CONDITIONS)):
            columns.setdefault(head, {})[label_title(label)] = runs.index
        return describe_work(average_work(work, rows) for rows in columns.values())

    def _check_cost(self, cost: str) -> str:
        if (cost := cost or self._settings.cost) not in COSTS:
            raise unknown_name_error("cost", cost, COSTS)
        if cost != "rounds" and self.curves[cost].isna().all():
            reason = "set clock" if cost == "seconds" else "an earlier version of ddjax did not count them"
            raise InputError(f"this study has no {'simulated time' if cost == 'seconds' else cost}; {reason}")
        return cost

    def _find_first_varied(self, conditions: Iterable[str]) -> str:
        return next((name for condition in conditions for name in self._table.find_settings(condition)), "")

    def table(self, cost: str = "") -> pd.DataFrame:
        """Return the cost of reaching the target or, without a target, the cost and the errors after the last round.

        An entry is a text with the mean over seeds ± half of its 95 % t-interval. If a seed has missed the target, the
        entry says so. † marks a best value at the edge of its search.
        """
        cost = self._check_cost(cost)
        entries = dict[str, dict[str, str]]()
        if self._settings.target_error:
            for head, label, runs in self._table.split_rows(self.runs, self._find_first_varied(CONDITIONS)):
                text = _format_cost(runs[f"{cost}_to_target"], cost)
                if missed := runs["rounds_to_target"].isna().sum():
                    text = "missed" if missed == len(runs) else f"missed by {missed} of {len(runs)}"
                if runs["note"].str.contains("edge").any():
                    text += "†"
                entries.setdefault(label_title(label), {})[head or COSTS[cost]] = text
        else:
            for _, label, rows in self._table.split_rows(self.curves, ""):
                last = rows[rows["round"] == rows["round"].max()]
                spent = _format_cost(last[cost.replace("rounds", "round")], cost)
                row = entries[label_title(label)] = {COSTS[cost]: "diverged" if last["objective"].hasnans else spent}
                for name in ERRORS:
                    if last[name].hasnans:
                        continue
                    mean, half = confidence_interval(last[name].to_numpy())
                    floor = self._floors[name][last.index[0]]
                    row[name] = (
                        f"below {floor:.0e}" if mean < floor else f"{mean:.3g} ± {half:.2g}".removesuffix(" ± nan")
                    )
        return pd.DataFrame([*entries.values()], [*entries]).fillna("–")

    def _describe_table(self, cost: str) -> str:
        place = ", averaged over the devices' own models" if self._settings.measure_at == "devices" else ""
        if not (target := self._settings.target_error):
            return f"errors after the last round{place}"
        cost = self._check_cost(cost)
        goals = [COSTS[name] for name in COSTS if name != cost and name in {*self.runs.get("tuned_for", ())}]
        tuning = f", in runs that were tuned for {' or '.join(goals)} instead" if goals else ""
        return f"{COSTS[cost]} to a {ERRORS[self._settings.error]} of {target:g}{place}{tuning}"

    def latex(self, cost: str = "") -> str:
        """Return `table` as LaTeX, for the package booktabs. Without a target, each row is followed by its slopes."""
        table = self.table(cost)
        slopes = self._list_slopes(self._summary) if self._summary and not self._settings.target_error else {}
        rows: list[list[Any]] = []
        for label, row in table.iterrows():
            rows.append([legend_title(str(label)), *((text, math.nan) for text in row)])
            if rates := slopes.get(str(label)):
                rows.append(["slope", *((rates.get(name, ""), math.nan) for name in table.columns)])
        comment = "; ".join([self._describe_table(cost), *self._table.exemptions, *self._describe_work()])
        head = ["algorithm", *(ERRORS.get(name, name) for name in table.columns)]
        tabular = _EXPONENT.sub(lambda match: rf"${{}}\times 10^{{{int(match[1])}}}$", Table(head, rows).latex())
        return f"% {comment}\n{tabular}"

    def _list_slopes(self, summary: Mapping[str, Any]) -> dict[str, dict[str, str]]:
        """Return label of a row of `table` → error → its fitted slope ± half of the 95 % interval."""
        firsts = np.cumsum([0, *(len(curve.cells) for curve in self._curves[:-1])])
        labels = self._table.label_rows(self.runs).iloc[firsts].map(label_title)
        slopes: dict[str, dict[str, str]] = {}
        for label, result in zip(labels, summary["curves"], strict=True):
            for name in ERRORS:
                if fit := find_fit(result, _name_quantity(name)):
                    interval = result["slopes"][_name_quantity(name)][fit.scale] or {"high": math.nan}
                    text = format_mean(fit.slope, interval["high"] - fit.slope).replace("-", "−", fit.slope < 0)
                    text += " per round" if fit.scale == "semi-log" else " as a power"
                    slopes.setdefault(label, {})[name] = fit.text if fit.text == "at rest" else text
        return slopes

    def _list_results(self, cost: str) -> tuple[str, np.ndarray]:
        """Return the name and each run's value of what a power law describes."""
        cost = self._check_cost(cost)
        if self._settings.target_error:
            return f"{COSTS[cost]} to the target", self.runs[f"{cost}_to_target"].to_numpy(float)
        return f"final {ERRORS[self._error]}", list_final_values(self._curves, _name_quantity(self._error))

    def exponents(self, cost: str = "") -> pd.DataFrame:
        """Fit `y ∝ x^exponent` for each curve and each varied condition `x` (see `scaling_figure`).

        `y` is the cost of reaching the target or, without a target, the final error. The exponent is the mean of one
        fit per seed, and `half_interval` is half of its 95 % interval. The fit covers the positive values of `x`, from
        `first` to `last`, at which all seeds have a `y`. A curve has no exponent if another setting varies with `x`, or
        if its datasets differ in more than `ζ²`. `with_gap` says that the spectral gap changes with the devices.
        """
        values = self._list_results(cost)[1]
        rows = []
        for against in CONDITIONS:
            for series in self._table.list_series(against):
                if fit := fit_power_law(series, values):
                    with_gap = against == "devices" and self._table.varies("spectral_gap", series.rows)
                    numbers = fit["value"], fit["high"] - fit["value"], fit["first"], fit["last"]
                    rows.append((series.label, against, *numbers, with_gap))
        return pd.DataFrame(
            rows, columns=["curve", "against", "exponent", "half_interval", "first", "last", "with_gap"]
        )

    def scaling_figure(self, against: str = "devices", cost: str = "", width: str | float = "column") -> Figure:
        """Plot the cost of reaching the target, or else the final error, with 95 % intervals and the fitted exponents.

        `against` is `devices`, `spectral_gap`, `heterogeneity` or `gradient_noise`. `width` is `column`, `page` or a
        number of inches.
        """
        if against not in CONDITIONS:
            raise unknown_name_error("condition", against, CONDITIONS)
        title, values = self._list_results(cost)
        curves = [series for series in self._table.list_series(against) if (values[series.rows] > 0).all(0).sum() > 1]
        if not curves:
            raise InputError(f"no algorithm of this study has its {title} at two values of {against}")
        looks = choose_label_looks([series.label for series in curves])
        lines = []
        for number, series in enumerate(curves):
            usable = (values[series.rows] > 0).all(0)
            line = average_seeds(series.x[usable], [*values[series.rows].T[usable]], "ci")
            fit = fit_power_law(series, values)
            remark = f"exponent {fit['value']:z.2f}".replace("-", "−") if fit else ""
            lines.append(
                line._replace(curve=number, label=legend_title(series.label), look=looks[number], remark=remark)
            )
        ticks = np.unique(np.concatenate([line.x for line in lines])) if against == "devices" else None
        spread = describe_spread("ci", [len(series.rows) for series in curves], "bars")
        caption = f"{title.capitalize()} against the {CONDITIONS[against][0]}. {spread}"
        caption = " ".join([caption, *self._describe_work()])
        return draw_figure([Panel("", (CONDITIONS[against][0], title), lines, caption, "xy", ticks, "bars")], width)

    def figure(
        self,
        error: str = "",
        cost: str = "",
        width: str | float = "page",
        *,
        xscale: str = "",
        panels: str | None = None,
    ) -> Figure:
        """Plot an error against a cost, as geometric means over seeds.

        Args:
          error: the error.
          cost: the cost.
          width: as in `scaling_figure`.
          xscale: `linear` or `log`; by default, the cost axis is linear if a long curve converges linearly.
          panels: a varied setting whose values get a panel each, or `""` for one panel. By default, different problems
            get different panels, and different graphs share one.
        """
        error = error or self._error
        cost = self._check_cost(cost)
        setting = self._find_first_varied([*CONDITIONS][:-1]) if panels is None else panels
        choices = {
            "error": (error, ERRORS),
            "xscale": (xscale, ("linear", "log")),
            "panels": (setting, self._table.varied[1:]),
        }
        for name, (value, accepted) in choices.items():
            if value and value not in accepted:
                raise unknown_name_error(name, value, accepted)
        is_linear = xscale == "linear" if xscale else suits_linear_axis(self._curves, _name_quantity(error))
        x = cost.replace("rounds", "round")
        parts = [*self._table.split_rows(self.curves, setting)]
        names = [*dict.fromkeys(label for _, label, _ in parts)]
        looks = choose_label_looks(names)
        lines: dict[str, list[Line]] = {}
        for head, label, rows in parts:
            usable = (
                (rows[error] > self._floors[error][rows.index]) & np.isfinite(rows[error]) & (is_linear | (rows[x] > 0))
            )
            by_round = rows[usable.groupby(rows["round"]).transform("all")].groupby("round")
            if len(by_round):
                errors = [values.to_numpy() for _, values in by_round[error]]
                line = average_seeds(by_round[x].mean().to_numpy(), errors, "none", is_geometric=True)
                number = names.index(label)
                lines.setdefault(head, []).append(
                    line._replace(curve=number, label=legend_title(label), look=looks[number])
                )
        if not lines:
            raise InputError(f"no run of this study has a positive {error}; it may need a known optimum")
        spread = describe_spread("none", [len(curve.cells) for curve in self._curves], "bands", is_geometric=True)
        caption = " ".join([f"{ERRORS[error].capitalize()} against {COSTS[cost]}. {spread}", *self._describe_work()])
        target = self._settings.target_error if error == self._settings.error else 0
        panel = Panel("", (COSTS[cost], ERRORS[error]), [], caption, "y" if is_linear else "xy", target=target or None)
        return draw_figure(
            [panel._replace(lines=drawn, title=legend_title(head)) for head, drawn in lines.items()], width
        )

    def _describe_exponents(self) -> list[str]:
        fits = self.exponents()
        if not len(fits):
            return []
        title, _ = self._list_results("")
        lines = [f"exponents of the {title}, with intervals over seeds:"]
        for fit in fits.itertuples():
            exponent = f"{fit.exponent:z.2f} ± {fit.half_interval:.2f}".removesuffix(" ± nan")
            line = f"  {label_title(fit.curve)}: {exponent} against {CONDITIONS[fit.against][0]}"
            line += f" from {fit.first:.4g} to {fit.last:.4g}"
            if fit.with_gap:
                line += ", including the effect of their spectral gap"
            lines.append(line)
        return lines

    def __repr__(self) -> str:
        lines = [f"{self._describe_table('')}:", self.table().to_string()]
        if "±" in lines[1]:
            lines.append("each entry is the mean over the seeds ± half of its 95 % t-interval")
        lines += [f"note: {text}" for text in (*self._table.exemptions, *self._describe_work())]
        lines += self._describe_exponents()
        lines += [
            f"note: {series.label}: there is no exponent against {title}, because the runs also differ in "
            + ", ".join(series.confounders)
            for against, (title, _) in CONDITIONS.items()
            for series in self._table.list_series(against)
            if series.confounders
        ]
        chosen = [name for name in self.runs if name.endswith("_value") and name not in self._table.varied]
        for _, label, runs in self._table.split_rows(self.runs, ""):
            values = [f"{name.removesuffix('_value')} = {x:.3g}" for name, x in runs[chosen].mean().dropna().items()]
            if values:
                average = " on average" if len(runs) > 1 else ""
                lines.append(f"{label_title(label)}: {', '.join(values)}{average}")
        notes = zip(self._table.label_rows(self.runs), self.runs["note"], strict=True)
        return "\n".join([*lines, *{label: f"note: {label}: {note}" for label, note in notes if note}.values()])


def _name_quantity(column: str) -> str:
    """Return the key in `Curve.values` of a column of `Study.curves`."""
    return "gradient_norm_sq_mean" if column == "gradient_norm_sq" else column


def _format_cost(values: pd.Series, cost: str) -> str:
    mean, half = confidence_interval(values.to_numpy(float))
    return f"{mean:,.0f}" if cost != "seconds" and not half > 0 else format_mean(mean, half)
