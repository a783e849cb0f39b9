"""The main table of a paper: algorithms in rows, conditions in columns, and the mean and spread over seeds in cells."""

import functools
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from ddjax.errors import InputError
from ddjax.experiments.construction.profiles import simulated_cost_labels
from ddjax.reports.curves import Curves, is_determined_by, list_differing, list_unequal_work, must_be_stated
from ddjax.reports.datasets import has_several_datasets, list_dataset_targets
from ddjax.reports.figures.panels import check_spread, measure_spread
from ddjax.reports.labels import describe_labels, name_setting, setting_title, values_as_run
from ddjax.reports.notes import describe_end, describe_hidden_causes, describe_samples
from ddjax.reports.quantities import describe_column, find_column, find_sign, is_cost, title_column
from ddjax.reports.read import RULE_TITLE, TITLE, VERSION, ResultTable
from ddjax.reports.tables import Table, escape_latex
from ddjax.reports.targets import (
    LACKS_EVALUATIONS,
    Target,
    bound_cost_to_target,
    describe_reaching,
    describe_relapse,
    find_relapses,
    format_target,
    lacks_evaluations,
    list_scored_runs,
    with_target,
)
from ddjax.reports.variables import find_variable
from ddjax.reports.work import average_work, describe_work, is_unequal, measure_work
from ddjax.settings.conditions import ABSENT, PRIVACY, is_immune, is_in_force
from ddjax.settings.grids import LABEL
from ddjax.settings.parameters import setting_fields
from ddjax.settings.settings import Settings, select_fields
from ddjax.settings.titles import label_names_algorithm
from ddjax.text import format_count, join_with_and
from ddjax.theory.rates import confidence_interval

SPREADS = {
    "std": "mean ± standard deviation",
    "ci": "mean ± half-width of the 95 % t-interval",
    "range": "mean (smallest to largest)",
    "none": "mean",
}
ABOUT_BOLD = "Bold marks a row that beats every other in its column (t-test paired by seed, p < 0.05)."
_CONDITIONS = [name for name, field in setting_fields(Settings).items() if field.section in ("Data", "Privacy")]
_NEVER_REPEATED = select_fields(lambda field: field.absence or field.blank_is_value)
_MOST_DECIMALS = 12
_COLUMN_WIDTH = 52  # characters that fit into one column of a two-column page


class Comparison(NamedTuple):
    """A table that compares configurations over seeds.

    Attributes:
      numbers: a row per cell, with `row`, `column` (a tuple of headings), `mean`, `spread`, the counts `seeds`,
        `diverged` and `failed`, and `best`.
      texts: the formatted cells, in the rows and columns of the table.
      caption: sentences that state the metric, the seeds, the spread, and what marks mean.
    """

    numbers: pd.DataFrame
    texts: pd.DataFrame
    caption: str

    def _format_rows(self, escape: Any, bold: str) -> list[list[str]]:
        best = {(cell["row"], cell["column"]) for cell in self.numbers.to_dict("records") if cell["best"]}
        return [
            [
                escape(row),
                *(
                    bold.replace("TEXT", escape(text)) if (row, column) in best else escape(text)
                    for column, text in zip(self._headings, texts, strict=True)
                ),
            ]
            for row, *texts in self.texts.itertuples()
        ]

    @property
    def _headings(self) -> list[tuple[str, ...]]:
        return [column if isinstance(column, tuple) else (column,) for column in self.texts.columns]

    def as_table(self) -> Table:
        """Return the table for a web page."""
        best = self._format_rows(str, "\0")
        bold = {(row, column) for row, texts in enumerate(best) for column, text in enumerate(texts) if text == "\0"}
        return Table(
            [str(self.texts.index.name), *map(", ".join, self._headings)], self._format_rows(str, "TEXT"), bold=bold
        )

    def markdown(self) -> str:
        """Write the table and its caption as Markdown."""

        def escape(text: str) -> str:
            return re.sub(r"([\\`*_|<>\[\]&$~])", r"\\\1", " ".join(text.split()))

        head = [escape(text) for text in (str(self.texts.index.name), *map(", ".join, self._headings))]
        rows = [head, ["---", *[":-:"] * len(self._headings)], *self._format_rows(escape, "**TEXT**")]
        return "".join(f"| {' | '.join(row)} |\n" for row in rows) + f"\n{escape(self.caption)}\n"

    def latex(self) -> str:
        """Write the table as a LaTeX float for the package booktabs; a wide table spans both columns of a page."""
        headings, rules = self._headings, []
        for level in range(len(headings[0]) - 1):
            starts = [
                n for n, column in enumerate(headings) if not n or column[: level + 1] != headings[n - 1][: level + 1]
            ]
            spans = list(zip(starts, [*starts[1:], len(headings)], strict=True))
            groups = (
                rf"\multicolumn{{{stop - start}}}{{c}}{{{escape_latex(headings[start][level])}}}"
                for start, stop in spans
            )
            rules += [
                " & ".join(["", *groups]) + r" \\",
                " ".join(rf"\cmidrule(lr){{{a + 2}-{b + 1}}}" for a, b in spans),
            ]
        head = [str(self.texts.index.name), *(column[-1] for column in headings)]
        width = sum(max(map(len, texts)) + 3 for texts in zip(head, *self._format_rows(str, "TEXT"), strict=True))
        rows = [[*map(escape_latex, head)], *self._format_rows(escape_latex, r"{\bfseries\boldmath TEXT}")]
        first, *body = (" & ".join(row) + r" \\" for row in rows)
        kind = "table*" if width > _COLUMN_WIDTH else "table"
        lines = [r"% \usepackage{booktabs}", rf"\begin{{{kind}}}[t]", r"\centering", r"\small"]
        lines += [
            rf"\caption{{{escape_latex(self.caption)}}}",
            r"\smallskip",
            rf"\begin{{tabular}}{{l{'c' * len(headings)}}}",
        ]
        return "\n".join(
            [
                *lines,
                r"\toprule",
                *rules,
                first,
                r"\midrule",
                *body,
                r"\bottomrule",
                r"\end{tabular}",
                rf"\end{{{kind}}}",
                "",
            ]
        )


class _Metric(NamedTuple):
    """What the cells of a table show.

    Attributes:
      column: the column of the evaluations.
      values: run → its value, for the runs that recorded the column; NaN if the run missed the target.
      heading: the name of the quantity, with its unit.
      when: the words that follow the heading in the caption.
      sign: 1 if higher values are better, −1 if lower ones are, and 0 if that is unknown.
      target: the score whose costs the values are.
    """

    column: str
    values: pd.Series
    heading: str
    when: str
    sign: int
    target: Target | None = None


def compare_runs(
    sweep: ResultTable,
    curves: Curves,
    rows: str | Sequence[str] = (),
    columns: str | Sequence[str] | None = None,
    metric: str = "",
    target: float | str | None = None,
    spread: str = "std",
    decimals: int | None = None,
    higher_is_better: bool | None = None,
) -> Comparison:
    """Arrange the runs of a sweep in a table; see `Report.table` for the arguments."""
    check_spread(spread)
    if decimals is not None and not 0 <= decimals <= _MOST_DECIMALS:
        raise InputError(f"decimals must lie between 0 and {_MOST_DECIMALS}, got {decimals}")
    if target is not None and metric not in ("time", *_list_costs(sweep)):  # the metric is the target's score
        if metric and ":" in str(target):
            raise InputError(f"the target {target!r} names its score, so the metric must be rounds, bytes or time")
        target = f"{metric}:{target}".removeprefix(":")
        metric = "rounds"
    if target is not None:
        sweep = with_target(sweep, target)
    measured = _measure_runs(sweep, metric, target)
    if higher_is_better is not None:
        measured = measured._replace(sign=1 if higher_is_better else -1)
    quantity, goal = measured.heading, measured.target
    runs = curves.cells.filter([*sweep.names, TITLE, RULE_TITLE]).assign(
        status=curves.cells["status"], value=measured.values
    )
    runs["lacking"] = (runs["status"] == "done") & ~runs.index.isin(measured.values.index)
    is_traffic = measured.column.startswith(("megabytes", "bytes_")) and measured.sign < 0
    runs["silent"] = is_traffic & (curves.cells["megabytes"] == 0)
    relapses = pd.DataFrame(columns=["fell", "ended"], dtype=bool) if goal is None else find_relapses(sweep, goal)
    runs = runs.join(relapses.reindex(runs.index, fill_value=False))
    bounds = None if goal is None else bound_cost_to_target(sweep, measured.column, goal)
    runs["at_best"] = runs["value"] if bounds is None else bounds["least"]
    row_names, column_names = _choose_axes(
        sweep, curves, _parse_names(sweep, rows), None if columns is None else _parse_names(sweep, columns)
    )
    runs["row"] = _title_rows(runs, row_names)
    marks: list[str] = []
    if LABEL in row_names and {*_parse_names(sweep, rows)} <= {"algorithm", LABEL}:
        runs["row"], marks = _keep_unique_labels(runs[LABEL], runs["row"])
    cells = []
    lacking = set()
    work = measure_work(sweep)
    comparisons = []
    favors_work = False
    for column, members in _split_columns(sweep, runs, column_names, quantity):
        groups = dict(list(members.groupby("row", sort=False)))
        lacking |= {(row, column) for row, group in groups.items() if group["lacking"].any()}
        rivals = {row: group for row, group in groups.items() if not group[["lacking", "silent"]].any(axis=None)}
        scores = {row: measured.sign * group.set_index("seed")[["value", "at_best"]] for row, group in rivals.items()}
        comparisons.append(average_work(work, {str(row): group.index for row, group in groups.items()}))
        is_unfair = _favors_more_work(sweep, measured, comparisons[-1])
        favors_work |= is_unfair
        is_ranked = not (is_unfair or has_several_datasets(sweep, members))
        best = _find_best(scores) if measured.sign and is_ranked else None
        for row, group in groups.items():
            is_best = row == best and not group["ended"].any()
            summary = _summarize_cell(group, spread, goal is not None)
            cells.append({"row": row, "column": column, **summary, "best": is_best})
    numbers = pd.DataFrame(cells)
    places = _choose_decimals(quantity, numbers["mean"]) if decimals is None else [decimals] * len(cells)
    texts = {(cell["row"], cell["column"]): _format_cell(cell, n) for cell, n in zip(cells, places, strict=True)}
    missed = {key for key, text in texts.items() if text == "–"} - lacking
    reason = "had no such clock" if quantity.startswith("Simulated") else "lack this metric"
    if goal is not None and not runs.index[runs["lacking"]].isin(list_scored_runs(sweep)).all():
        reason = "lack this score" + (" or clock" if quantity.startswith("Simulated") else "")
    if runs["silent"].any() and numbers["best"].any():
        marks.append("Rows that send nothing are not ranked.")
    marks += describe_work(comparisons)
    if favors_work and measured.sign:
        marks.append("Rows with unequal work are not ranked.")
    if missed:
        marks.append("A dash means that some run missed the target.")
    if bounds is not None and bounds["is_first"].any():
        marks.append("Some runs met the target at their first evaluation, so their costs may be far lower.")
    if goal is not None and (bound_cost_to_target(sweep, "round", goal)["most"] == 0).any():
        marks.append("Some runs met the target before their first round.")
    if any(text.endswith("‡") for text in texts.values()):
        marks.append(f"‡ Some run {describe_relapse(sweep)}.")
    if lacking:
        texts |= dict.fromkeys(lacking, "n/a" if missed else "–")
        marks.append(f"{'n/a' if missed else 'A dash'} means that the runs {reason}.")
    index = runs["row"].unique()
    headings = list(dict.fromkeys(numbers["column"]))
    table = pd.DataFrame(
        [[texts.get((row, column), "not run") for column in headings] for row in index],
        pd.Index(index, name=", ".join(name_setting(name) for name in row_names if name != LABEL).capitalize()),
        pd.MultiIndex.from_tuples(headings) if len(headings[0]) > 1 else [column for (column,) in headings],
    )
    conditions = describe_hidden_causes(sweep, runs, [*row_names, *column_names])
    marks += describe_samples(sweep, runs, is_final=True)
    caption = _write_caption(sweep, numbers, f"{quantity} {measured.when}".strip(), spread)
    return Comparison(numbers, table, " ".join([caption, *marks, *conditions]))


def _favors_more_work(sweep: ResultTable, measured: _Metric, work: pd.DataFrame) -> bool:
    """Return whether a row could lead only because its rounds have more work; bytes and time are costs of their own."""
    if measured.column == "round":
        return is_unequal(work)
    return not is_cost(sweep, measured.column) and is_unequal(work, in_total=True)


def _summarize_cell(runs: pd.DataFrame, spread: str, has_target: bool) -> dict[str, Any]:
    done = runs.loc[runs["status"] == "done", "value"].to_numpy(float)
    mean, half = measure_spread(done, spread)
    cell = {"mean": mean, "spread": half}
    if spread == "range":
        cell |= {"least": min(done, default=math.nan), "most": max(done, default=math.nan)}
    if has_target:
        cell["fell_below"] = int(runs["fell"].sum())
    cell["seeds"] = len(done)
    return cell | {status: int((runs["status"] == status).sum()) for status in ("diverged", "failed")}


def _choose_decimals(quantity: str, means: pd.Series) -> list[int]:
    """Return the decimals of each mean.

    Percentages have one. Otherwise, a typical mean gets three significant digits, and every mean at least two.
    """
    if "(%)" in quantity:
        return [1] * len(means)

    def count_decimals(number: float, digits: int) -> int:
        return max(0, digits - 1 - math.floor(math.log10(number))) if 0 < number < math.inf else 0

    common = count_decimals(means.abs().median(), 3)
    return [max(common, min(count_decimals(mean, 2), _MOST_DECIMALS)) for mean in means.abs()]


def _list_costs(sweep: ResultTable) -> dict[str, tuple[str, str]]:
    """Return metric → its column and its heading, for the rounds, the traffic and the time of each clock."""
    times = [name for name in simulated_cost_labels(sweep.evaluations) if name.startswith("seconds_")]
    costs = {"rounds": ("round", "Rounds"), "bytes": ("megabytes", "MB per device")}
    costs |= {name: (name, f"Simulated seconds on {name.removeprefix('seconds_')}") for name in times}
    return costs | ({"time": costs[times[0]]} if len(times) == 1 else {})


def _measure_runs(sweep: ResultTable, metric: str, target: float | str | None) -> _Metric:
    costs = _list_costs(sweep)
    if metric == "time" and metric not in costs:
        times = [name for name in costs if name.startswith("seconds_")]
        raise InputError(f"the metric time needs runs with one --clock; these have {', '.join(times) or 'none'}")
    if metric in costs:
        return _measure_cost(sweep, *costs[metric], _find_highest_target(sweep) if target is None else sweep.targets[0])
    column = find_column(sweep, metric, "metric", costs)
    quantity = describe_column(sweep, column)
    name = title_column(sweep, column)
    heading = name[:1].upper() + name[1:]
    values = sweep.evaluations.drop_duplicates("cell", keep="last").set_index("cell")[column].dropna()
    if quantity.is_percentage:
        heading += " (%)"
        values = 100 * values
    return _Metric(column, values, heading, f"after {describe_end(sweep, sweep.cells)}", find_sign(sweep, column))


def _find_highest_target(sweep: ResultTable) -> Target | None:
    highest = max(sweep.targets, default=None)
    by_dataset = {dataset: max(targets) for dataset, targets in list_dataset_targets(sweep).items()}
    if len({*by_dataset.values()}) < 2:
        return highest
    return sweep.cells["dataset"].map(lambda dataset: by_dataset.get(dataset, highest))


def _describe_target(sweep: ResultTable, target: Target) -> str:
    if not isinstance(target, pd.Series):
        return format_target(sweep, target)
    runs = sweep.cells
    by_dataset = target.groupby(runs["dataset"], sort=False).first()
    return join_with_and([f"{100 * x:g} % on {setting_title(runs, 'dataset', str(d))}" for d, x in by_dataset.items()])


def _measure_cost(sweep: ResultTable, column: str, name: str, target: Target | None) -> _Metric:
    rows = sweep.evaluations
    totals = rows.groupby("cell")[column].last().dropna()
    end = describe_end(sweep, sweep.cells)
    is_whole = end == "the last round"
    if target is None:
        return _Metric(column, totals, f"{name} of the whole run" if is_whole else f"{name} up to {end}", "", -1)
    if lacks_evaluations(sweep):
        raise InputError(f"{LACKS_EVALUATIONS.lower()}; give all rows of each run")
    first = bound_cost_to_target(sweep, column, target)["most"]
    scored = totals.index.intersection(list_scored_runs(sweep))
    when = describe_reaching(sweep, _describe_target(sweep, target))
    return _Metric(column, first.reindex(scored), name, when if is_whole else f"{when}, up to {end}", -1, target)


def _parse_names(sweep: ResultTable, names: str | Sequence[str]) -> list[str]:
    return [find_variable(sweep, name, "setting for rows or columns") for name in split_names(names)]


def split_names(names: str | Sequence[str] | None) -> list[str]:
    """Return the names of settings in a list, or in a text with commas."""
    return [name for name in (names.split(",") if isinstance(names, str) else names or ()) if name]


def _choose_axes(
    sweep: ResultTable, curves: Curves, rows: list[str], columns: list[str] | None
) -> tuple[list[str], list[str]]:
    """Complete the settings of rows and columns, so that the runs of a cell differ only in their seed."""
    runs = curves.cells
    is_default = not rows
    if columns is None:
        varying = [
            name for name in dict.fromkeys((VERSION, *_CONDITIONS, curves.x)) if name in (*curves.naming, curves.x)
        ]
        columns = [name for name in varying if name and name not in rows and name not in sweep.picked]
        if rows and "algorithm" not in rows and runs["algorithm"].nunique() > 1:
            columns.append("algorithm")
    rows = [name for name in rows or ["algorithm"] if name not in columns]
    for name in filter(None, (*curves.naming, curves.x)):
        stated = name not in (*rows, *columns) and (
            must_be_stated(sweep.cells, name) or (name == LABEL and "algorithm" in rows)
        )
        if stated or not is_determined_by(runs, name, [*rows, *columns]):
            rows.append(name)
    # Rows of one algorithm name all settings in which they differ, unless the user has labelled them.
    headings = [name for name in ("algorithm", LABEL, *columns) if name in (*rows, *columns)]
    further = [name for name in list_differing(sweep, runs) if name not in rows and is_default]
    further = [name for name in further if not is_determined_by(runs, name, headings)]
    rows += [name for name in further if is_determined_by(runs, name, rows)]
    work = [name for name in list_unequal_work(sweep, runs) if name not in (*rows, *columns)]
    rows += [name for name in work if is_determined_by(runs, name, rows)]
    if (twins := runs.duplicated([*rows, *columns, "seed"])).any():
        raise InputError(
            f"several runs with the seed {runs.loc[twins, 'seed'].iloc[0]} fall into one cell; name more rows"
        )
    return rows, columns


def _title_values(runs: pd.DataFrame, name: str) -> dict[str, str]:
    """Map each value of a setting to its heading; values keep their full text if two would get the same heading."""
    values = dict.fromkeys([*runs[name], *values_as_run(runs, name)])
    titles = {
        value: value or "any version" if name == VERSION else setting_title(runs, name, value) for value in values
    }
    return titles if len({*titles.values()}) == len(titles) else {value: value or "none" for value in titles}


def _title_privacy(runs: pd.DataFrame, names: list[str]) -> pd.Series:
    """Return one title per run for the settings of `PRIVACY` among `names`, so that `no privacy` means neither."""
    titles = {name: _title_values(runs, name) for name in PRIVACY if name in names}
    absent = ABSENT["epsilon"] if len(titles) > 1 else setting_title(runs, next(iter(titles)), "")
    texts = [", ".join(titles[name][run[name]] for name in titles if run[name]) for run in runs.to_dict("records")]
    return pd.Series([text or absent for text in texts], runs.index)


def _title_rows(runs: pd.DataFrame, names: list[str]) -> list[str]:
    """Return the title of each run's row; it omits settings that the run does not use, except privacy and attacks."""
    parts = []
    privacy = [name for name in names if name in PRIVACY]
    for name in names:
        if name in privacy:
            parts += [_title_privacy(runs, names)] if name == privacy[0] else []
            continue
        # Without the algorithm, a row needs the value that ran.
        values = runs[name] if "algorithm" in names else values_as_run(runs, name)
        shown = (values != "") & ((values != "0") | (name != "local_epochs"))
        if name == "algorithm" and LABEL in names:
            shown &= ~label_names_algorithm(runs)
        if name == "byzantine":
            shown |= ~shown.groupby(runs["algorithm"]).transform("any") | ("algorithm" not in names)
        parts.append(values.map(_title_values(runs, name)).where(shown, ""))
    return [", ".join(filter(None, texts)) or "default" for _, *texts in zip(runs.index, *parts, strict=True)]


def _keep_unique_labels(labels: pd.Series, titles: pd.Series) -> tuple[pd.Series, list[str]]:
    """Return the titles with only the user's label wherever that names one row, and a sentence with what they lose."""
    is_unique = titles.groupby(labels).transform("nunique") == 1
    pairs = dict(zip(labels[is_unique], titles[is_unique], strict=True))
    details = {label: title[len(label) + 2 :] for label, title in pairs.items() if title.startswith(f"{label}, ")}
    return titles.mask(labels.isin(details), labels), describe_labels(details)


def _split_columns(
    sweep: ResultTable, runs: pd.DataFrame, names: list[str], quantity: str
) -> list[tuple[tuple[str, ...], pd.DataFrame]]:
    """List the headings and the runs of each column.

    A row that does not use a setting, such as the graph, repeats across its values. If the setting is a condition that
    would have affected the row, such as privacy, the row instead stands under the value that it ran with.
    """
    if not names:
        return [((quantity,), runs)]
    parts: list[tuple[tuple[str, ...], pd.DataFrame]] = [((), runs)]
    privacy = [name for name in names if name in PRIVACY]
    for name in names:
        if name in privacy[1:]:
            continue
        if name in privacy:
            titles = _title_privacy(runs, names)
            order = runs[privacy[::-1]].replace("", "0").astype(float).sort_values(privacy[::-1]).index
            parts = [
                ((*heading, title), members)
                for heading, part in parts
                for title in titles[order].unique()
                if len(members := part[titles[part.index] == title])
            ]
            continue
        # The values on the x axis are numbers, such as 0.2 for flip:0.2.
        specs = dict(zip(runs[name], sweep.cells.loc[runs.index, name], strict=True))
        texts = _title_values(runs, name)
        parts = [
            ((*heading, texts[value]), members)
            for heading, part in parts
            for value, members in _split_by_setting(part, name, specs).items()
        ]
    return parts


def _split_by_setting(runs: pd.DataFrame, name: str, specs: Mapping[str, str]) -> dict[str, pd.DataFrame]:
    """Return value → the runs that stand under this value of a setting; `specs` maps each value to its full text."""
    ran = values_as_run(runs, name)
    unused = (runs[name] == "").groupby(runs["row"]).transform("all")
    members = {}
    placed = ~unused
    for value in ran[~unused].unique():
        spec = specs.get(value, value)
        repeats = unused
        if name in _NEVER_REPEATED:
            repeats = unused & runs["algorithm"].map(functools.partial(is_immune, name=name, value=spec))
        if name == "byzantine" and not is_in_force(name, spec):
            repeats = unused
        members[value] = repeats | (ran == value)
        placed = placed | repeats
    members = {value: ran == value for value in ran[~placed].unique()} | members
    values = [*members]
    if pd.to_numeric(pd.Series(values).replace("", "0"), errors="coerce").notna().all():
        values.sort(key=lambda value: float(value or 0))
    return {value: runs[members[value]] for value in values}


def _find_best(scores: dict[Any, pd.DataFrame]) -> Any:
    """Return the row whose scores, by seed, exceed those of each other row in a paired t-test; `None` if none does.

    The `value` of that row is compared with the score that each other row may have had `at_best`.
    """
    complete = {row: table["value"] for row, table in scores.items() if table["value"].notna().all()}
    if len(scores) < 2 or not complete:
        return None
    best = max(complete, key=lambda row: complete[row].mean())
    for row, table in scores.items():
        values = table["at_best"]
        differences = (complete[best] - values).dropna().to_numpy()
        if row != best and values.notna().any() and not np.greater(*confidence_interval(differences)):
            return None
    return best if len(complete[best]) > 1 else None


def _format_cell(cell: dict[str, Any], decimals: int) -> str:
    if not cell["seeds"]:
        return "diverged" if cell["diverged"] else "failed"
    if math.isnan(cell["mean"]):
        return "–"
    spread = "" if math.isnan(cell["spread"]) else f" ± {cell['spread']:,.{decimals}f}"
    if "least" in cell and cell["seeds"] > 1:
        spread = f" ({cell['least']:z,.{decimals}f} to {cell['most']:z,.{decimals}f})"
    mark = "†" if cell["diverged"] or cell["failed"] else ""
    if cell.get("fell_below"):
        mark += "‡"
    return f"{cell['mean']:z,.{decimals}f}{spread}{mark}"


def _write_caption(sweep: ResultTable, numbers: pd.DataFrame, quantity: str, spread: str) -> str:
    attempted = numbers[["seeds", "diverged", "failed"]].sum(axis=1)
    seeds = (f"{attempted.min()} to " if attempted.min() < attempted.max() else "") + format_count(
        attempted.max(), "seed"
    )
    sentences = [
        f"{quantity}: {SPREADS[spread]} over {seeds}." if attempted.max() > 1 else f"{quantity}, with one seed."
    ]
    if sweep.picked:
        sentences.append("Hyperparameters were selected on validation data.")
    if len({count for _, count in sweep.trials}) > 1:
        counts = ", ".join(f"{count} for {name}" for name, count in sweep.trials)
        sentences.append(f"The numbers of trials differ: {counts}.")
    if numbers["best"].any():
        sentences.append(ABOUT_BOLD)
    if ((numbers["seeds"] > 0) & (numbers["seeds"] < attempted)).any():
        sentences.append("† Some runs diverged or failed, and are left out.")
    return " ".join(sentences)
