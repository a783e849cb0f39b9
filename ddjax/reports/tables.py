"""Tables of a report, as HTML for its web page and as LaTeX for papers."""

import html
import math
import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import pandas as pd

from ddjax.models import MODELS
from ddjax.registry import partition_spec
from ddjax.reports.curves import Curves
from ddjax.reports.decided import show_decided
from ddjax.reports.labels import describe_absence, name_setting, setting_title
from ddjax.reports.quantities import describe_column, title_column
from ddjax.reports.read import ResultTable
from ddjax.reports.targets import find_relapses
from ddjax.settings.conditions import PRIVACY
from ddjax.settings.fields import FLAG_NAMES, builtin_fields
from ddjax.settings.grids import LABEL
from ddjax.settings.settings import Settings
from ddjax.settings.titles import legend_title
from ddjax.text import format_mean

_SPECIAL = {letter: f"\\{letter}" for letter in "_%&#${}"} | {
    "\\": r"\textbackslash{}",
    "^": r"\textasciicircum{}",
    "~": r"\textasciitilde{}",
    "<": r"\textless{}",  # the default font encoding has other glyphs in place of these three
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    "[": "{[}",  # after the end of a row, the next two would be read as its arguments
    "*": "{*}",
    "±": r"$\pm$",
    "×": r"$\times$",
    "²": "$^2$",
    **{"µ": r"$\mu$", "μ": r"$\mu$", "α": r"$\alpha$", "ε": r"$\varepsilon$", "†": r"$^\dagger$"},
    **{"‡": r"$^\ddagger$", "−": "$-$"},
    "–": "--",
}


class Table(NamedTuple):
    """Table whose values are already formatted as strings.

    Attributes:
      head: names of the columns.
      rows: rows of the table; each value is a string, or a pair of a string and the number to use when sorting.
      sortable: whether the HTML table can be sorted by clicking on a column's name.
      bold: row and column of each value that the HTML table sets in bold.
      titles: the printed headings, if they are not the names.
    """

    head: Sequence[str]
    rows: Sequence[Sequence[str | tuple[str, float]]]
    sortable: bool = False
    bold: Collection[tuple[int, int]] = ()
    titles: Sequence[str] = ()

    def frame(self) -> pd.DataFrame:
        """Return the texts of the table as a DataFrame."""
        return pd.DataFrame([[_text_and_value(entry)[0] for entry in row] for row in self.rows], columns=self.head)

    def html(self) -> str:
        """Write the table as HTML."""
        header = '<button type="button">{}</button>' if self.sortable else "{}"
        head = "".join(f'<th scope="col">{header.format(html.escape(name))}</th>' for name in self.titles or self.head)
        lines = []
        for index, row in enumerate(self.rows):
            (name, _), *entries = map(_text_and_value, row)
            line = f'<th scope="row">{html.escape(name)}</th>'
            for column, (text, value) in enumerate(entries, 1):
                number = "" if math.isnan(value) else f' data-value="{value!r}"'
                content = f"<b>{html.escape(text)}</b>" if (index, column) in self.bold else html.escape(text)
                line += f"<td{number}>{content}</td>"
            lines.append(f"<tr>{line}</tr>")
        body = "".join(lines)
        return (
            f'<div class="scroll" tabindex="0"><table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table></div>'
        )

    def latex(self) -> str:
        """Write the table as LaTeX, for the package booktabs; columns of numbers are aligned on the right."""
        is_numeric = [isinstance(entry, tuple) for entry in self.rows[0]] if self.rows else [False] * len(self.head)
        columns = "".join("r" if numbers else "l" for numbers in is_numeric)
        if not any(is_numeric):  # long texts
            columns = columns[:-1] + r"p{.5\linewidth}"
        head, *rows = (
            " & ".join(escape_latex(_text_and_value(entry)[0]) for entry in row) + r" \\"
            for row in (self.titles or self.head, *self.rows)
        )
        lines = [r"% \usepackage{booktabs}", rf"\begin{{tabular}}{{{columns}}}", r"\toprule", head, r"\midrule"]
        return "\n".join([*lines, *rows, r"\bottomrule", r"\end{tabular}", ""])


def _text_and_value(entry: str | tuple[str, float]) -> tuple[str, float]:
    return entry if isinstance(entry, tuple) else (entry, math.nan)


def escape_latex(text: str) -> str:
    """Escape a text so that LaTeX prints it verbatim, on one line."""
    apart = re.sub(r"([-'`,])(?=\1)|[?!](?=`)", "\\g<0>\0", " ".join(text.split()))  # LaTeX would form ligatures
    return apart.translate(str.maketrans(_SPECIAL)).replace("\0", "{}")


def build_tables(
    sweep: ResultTable, curves: Curves, summary: pd.DataFrame, goals: list[float], spread: str = "ci"
) -> dict[str, Table]:
    """Return name → table for a report; the table `failures` is included only if some runs diverged or failed.

    Args:
      sweep: the sweep.
      curves: the sweep's runs, grouped into plotted curves.
      summary: results averaged over seeds, with a row per curve and x value (see `curves.summarize_seeds`).
      goals: the targets; the tables give the traffic needed to reach each.
      spread: the spread that `summary` has.
    """
    by_name = {"results": _results_table(sweep, curves, summary, goals, spread)}
    if not (failures := curves.cells[curves.cells["status"] != "done"]).empty:
        columns = [*([curves.x] if curves.x else []), "seed", "status", "reason"]
        rows = [
            [legend_title(curves.labels[c["curve"]]), *(str(c[name]) for name in columns)]
            for c in failures.to_dict("records")
        ]
        by_name["failures"] = Table(["curve", *columns], rows, titles=["curve", *map(name_setting, columns)])
    return by_name | {"settings": _settings_table(sweep, curves), "origins": _provenance_table(sweep)}


def _results_table(sweep: ResultTable, curves: Curves, summary: pd.DataFrame, goals: list[float], spread: str) -> Table:
    headings = {name: measure.heading for name, measure in sweep.measures.items()}
    time = headings.pop("time")
    headings = {name: heading for name, heading in headings.items() if summary[name].notna().any()}
    score = f" {title_column(sweep, sweep.target_score)}" if sweep.target_score else ""
    bytes_to = {f"to {goal:g}": f"MB to {goal:g}{score}" for goal in goals}
    if "devices_harmed" in summary:
        headings["devices_harmed"] = "devices_harmed"
    columns = {**headings, "megabytes": "MB/device", **bytes_to, "time": time}
    percent = [name for name in headings if name in sweep.evaluations and describe_column(sweep, name).is_percentage]
    percent += ["devices_harmed"] if "devices_harmed" in headings else []
    relapses = {f"to {goal:g}": find_relapses(sweep, goal)["fell"] for goal in goals}
    fell = {name: runs.reindex(curves.cells.index, fill_value=False) for name, runs in relapses.items()}
    marked = curves.cells.assign(**fell).groupby(["curve", "x"], dropna=False)[[*fell]].any()
    rows: list[list[Any]] = []
    for row, marks in zip(summary.to_dict("records"), (marks for _, marks in marked.iterrows()), strict=True):
        failures = ", ".join(f"{row[status]} {status}" for status in ("diverged", "failed") if row[status])
        tick = f"{row['x']:,g}" if row["x"] == row["x"] else ""
        if curves.x in PRIVACY and row["x"] == 0:
            tick = describe_absence(curves.cells, curves.x)
        rows.append(
            [
                legend_title(curves.labels[row["curve"]]),
                *([(tick, row["x"])] if curves.x else []),
                (str(row["done"]), row["done"]),
                *((_format_entry(row, name, name in percent, spread, marks.get(name)), row[name]) for name in columns),
                (failures or "none", row["diverged"] + row["failed"]),
            ]
        )
    head = ["curve", *([curves.x] if curves.x else []), "seeds", *columns.values(), "not done"]
    units = {headings[name]: " (%)" for name in percent}
    return Table(head, rows, sortable=True, titles=[name_setting(name) + units.get(name, "") for name in head])


def _format_entry(row: Mapping[Any, Any], name: str, is_percent: bool, spread: str, fell_below: Any) -> str:
    """Format the mean and the spread of a column; percentages have one decimal, as in the main table."""
    mean, half, least, most = (row[kind + name] for kind in ("", "± ", "least ", "most "))
    if math.isnan(mean):
        return "–"
    if is_percent:
        text = f"{100 * mean:.1f}" + ("" if math.isnan(half) else f" ± {100 * half:.1f}")
        ends = f"{100 * least:.1f} to {100 * most:.1f}"
    else:
        text = format_mean(mean, half)
        ends = f"{format_mean(least)} to {format_mean(most)}"
    if spread == "range" and row["done"] > 1:
        text += f" ({ends})"
    return f"{text}‡" if fell_below else text


def _settings_table(sweep: ResultTable, curves: Curves) -> Table:
    """List the settings that had an effect, with the values that ran, except those in the legend or on the x axis.

    A value that holds for only some curves, such as a tuned learning rate, is followed by their names.
    """
    runs = curves.cells[curves.cells["status"] != "failed"]
    as_run = show_decided(runs, sweep.names)
    fields = builtin_fields(Settings)
    titles = runs["curve"].map(lambda curve: legend_title(curves.labels[curve]))
    in_legend = [LABEL] if LABEL in curves.naming else curves.naming
    rows = []
    for name in sweep.names:
        field = fields.get(name)
        if name in (curves.x, "seed", "include", *in_legend) or (field and field.section == "Execution"):
            continue
        values = as_run[name]
        if field and name not in sweep.picked:
            values = values.mask((values == str(field.default)) & _is_idle_default(name, field.default, runs), "")
        users = {value: members.index for value, members in values[values != ""].groupby(values, sort=False)}
        texts = [
            value.removesuffix(".0") + _name_users(runs.loc[members], titles, curves.x)
            for value, members in users.items()
        ]
        if texts:
            rows.append((FLAG_NAMES.get(name, name), "; ".join(texts)))
    return Table(("setting", "value"), rows)


def _is_idle_default(name: str, default: Any, runs: pd.DataFrame) -> bool:
    """Return whether the default of a setting switches it off, or does not apply to the models of the runs."""
    if name == "activation":
        models = {partition_spec(name)[0] for text in runs.get("models", ()) for name in re.split("[+,]", text)}
        return not any(model in MODELS.own and "linear" not in model for model in models)
    return not default or default == builtin_fields(Settings)[name].neutral == 1


def _name_users(members: pd.DataFrame, titles: pd.Series, x: str) -> str:
    """Name the curves to which the runs `members` belong, in parentheses; empty if they are all runs."""
    if len(members) == len(titles):
        return ""
    names = []
    for title, runs in members.groupby(titles, sort=False):
        partly = x and len(runs) < (titles == title).sum()
        names += (
            [f"{title} at {setting_title(members, x, value)}" for value in runs[x].unique()] if partly else [str(title)]
        )
    return f" ({', '.join(names)})"


def _provenance_table(sweep: ResultTable) -> Table:
    rows = []
    for about in sweep.about:
        kinds = ", ".join(f"{count} × {kind}" for kind, count in Counter(about["accelerators"]).items())
        versions = ", ".join(f"{name} {version}" for name, version in about["versions"].items())
        rows += [("command", about["command"]), ("backend", f"{about['backend']}: {kinds}"), ("versions", versions)]
    return Table(("record", "value"), rows)
