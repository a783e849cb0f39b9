"""Page of a report: one HTML file."""

import html
import json
import string
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import pandas as pd

from ddjax.reports.comparison import SPREADS, Comparison
from ddjax.reports.curves import Curves
from ddjax.reports.figures.line_figure import Drawing, legend_swatch
from ddjax.reports.figures.looks import Look
from ddjax.reports.figures.panels import Panel
from ddjax.reports.panels import describe_seeds
from ddjax.reports.read import ResultTable
from ddjax.reports.tables import Table
from ddjax.text import format_count

_TEMPLATE = Path(__file__).with_name("report.html")
_FORMATS = {"tex": "LaTeX", "md": "Markdown", "csv": "CSV"}
MARK = '<meta name="generator" content="ddjax report.py">'


def _table_with_link(name: str, table: Table) -> str:
    return f'{table.html()}<p><a href="{name}.tex">LaTeX</a></p>'


def count_planned_runs(sweep: ResultTable) -> int:
    """Count the runs of a report, including those that have not ended yet."""
    # A tuned sweep also has runs that were selected for a limited communication budget, which a report leaves out.
    return len({*sweep.cells.index, *(name for about in sweep.about for name in about["cells"] if not sweep.picked)})


def _describe_sweep(sweep: ResultTable, curves: Curves, table: pd.DataFrame) -> str:
    """Say how many runs, plotted curves and seeds a sweep has, and how many runs finished, diverged or failed."""
    counts = ", ".join(f"{table[status].sum()} {status}" for status in ("done", "diverged", "failed"))
    against = f" over {format_count(curves.cells['x'].nunique(), 'value')} of {curves.x}" if curves.x else ""
    return (
        f"{format_count(count_planned_runs(sweep), 'run')}: {counts}. "
        f"{format_count(len(curves.labels), 'curve')}{against}, {describe_seeds(table)} each."
    )


class Page(NamedTuple):
    """What a page shows, in this order.

    Attributes:
      title: the heading.
      notes: warnings about how to read the results.
      comparison: the main table.
      leading: names of the figures that follow it.
      legend: the label and the look of each curve.
      figures: heading → all figures of this kind.
      tables: the other tables by name.
      spread: the spread that the tables show.
    """

    title: str
    notes: Sequence[str]
    comparison: Comparison
    leading: Sequence[str]
    legend: Sequence[tuple[str, Look]]
    figures: Mapping[str, Sequence[tuple[Panel, Drawing]]]
    tables: Mapping[str, Table]
    spread: str


def render_page(sweep: ResultTable, curves: Curves, table: pd.DataFrame, page: Page) -> str:
    """Return the report as one HTML file; the figures and tables to which it links are in the same folder."""
    parts = {name: _table_with_link(name, part) for name, part in page.tables.items()}
    links = " · ".join(f'<a href="table.{extension}">{name}</a>' for extension, name in _FORMATS.items())
    parts["table"] = f"{page.comparison.as_table().html()}<p>{html.escape(page.comparison.caption)} {links}</p>"
    if "failures" in parts:
        parts["failures"] = f"<h2>Diverged and failed runs</h2>{parts['failures']}"
    notes = "".join(f"<li>{html.escape(note)}</li>" for note in page.notes)
    buttons = [
        f'<button type="button" data-toggles="{curve}" aria-pressed="true">{legend_swatch(look)}'
        f"<span>{html.escape(label)}</span></button>"
        for curve, (label, look) in enumerate(page.legend)
    ]
    drawings = {panel.name: (panel, drawing) for members in page.figures.values() for panel, drawing in members}
    sections = [_render_figures([drawings[name] for name in page.leading])]
    for heading, members in page.figures.items():
        if remaining := [(panel, drawing) for panel, drawing in members if panel.name not in page.leading]:
            sections += [f"<h2>{heading}</h2>", _render_figures(remaining)]
    points = json.dumps({name: drawing.points for name, (_, drawing) in drawings.items()}, separators=(",", ":"))
    return string.Template(_TEMPLATE.read_text(encoding="utf-8")).substitute(
        mark=MARK,
        title=html.escape(page.title),
        summary=html.escape(_describe_sweep(sweep, curves, table)),
        notes=notes and f'<ul class="notes">{notes}</ul>',
        buttons="".join(buttons),
        figures="\n".join(sections),
        spread=SPREADS[page.spread],
        **{"failures": ""} | parts,
        points=points.replace("<", "\\u003c"),
    )


def _render_figures(drawings: Sequence[tuple[Panel, Drawing]]) -> str:
    figures = []
    for panel, drawing in drawings:
        links = " · ".join(f'<a href="{panel.name}.{extension}">{extension.upper()}</a>' for extension in drawing.files)
        name = html.escape(f"{panel.labels[1]} against {panel.labels[0] or 'curves'}")
        figures.append(
            f'<figure id="{panel.name}"{"" if panel.lines else " class=wide"}>'
            f'<div class="card" role="img" aria-label="{name}">{drawing.svg}</div>'
            f"<figcaption>{html.escape(drawing.caption)} {links}<code>{html.escape(panel.call)}</code></figcaption>"
            "</figure>"
        )
    return f'<div class="figures">{"".join(figures)}</div>'
