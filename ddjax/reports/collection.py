"""The tables and figures of a report, as DataFrames and Matplotlib figures."""

import base64
import functools
import html
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pandas as pd

from ddjax.errors import InputError, unknown_name_error, warn_user
from ddjax.experiments.construction.profiles import simulated_cost_labels
from ddjax.reports.alone import compare_with_local
from ddjax.reports.comparison import Comparison, compare_runs, split_names
from ddjax.reports.curves import find_curves, pick_target, summarize_seeds
from ddjax.reports.datasets import has_several_datasets, list_dataset_targets
from ddjax.reports.figures.figure_style import Figure
from ddjax.reports.figures.line_figure import draw_figure, draw_into, figure_bytes, parse_width
from ddjax.reports.figures.looks import Look
from ddjax.reports.figures.panels import Panel, check_spread
from ddjax.reports.figures.workers import draw_panels
from ddjax.reports.labels import setting_title
from ddjax.reports.networks import draw_graphs
from ddjax.reports.notes import describe_redrawn_data, describe_run_warnings, describe_shrinking_data
from ddjax.reports.page import MARK, Page, count_planned_runs, render_page
from ddjax.reports.palettes import apply_palette
from ddjax.reports.panels import (
    OF_DEVICES,
    ReportOptions,
    add_report_call,
    build_panels,
    choose_leading_panels,
    has_different_devices,
)
from ddjax.reports.read import ResultTable
from ddjax.reports.tables import Table, build_tables
from ddjax.reports.targets import LACKS_EVALUATIONS, add_bytes_to_target, lacks_evaluations, with_target
from ddjax.reports.variables import MODEL, parse_where, promote_to_settings, select_runs, split_by_model
from ddjax.settings.titles import legend_title, value_title
from ddjax.storage.files import find_newest, write_atomically
from ddjax.storage.mirror import Mirror, open_mirror
from ddjax.sweeps.tables import frame_to_csv
from ddjax.text import format_count


class Report:
    """Tables and figures that compare runs over their seeds; `ddjax.report` makes one, and a notebook displays it.

    Args:
      sweep: the runs, from `read_results`.
      x: numeric setting on the x axis of figures; empty to choose one automatically.
      target_accuracies: mean accuracies; the report gives the traffic needed to reach each. The default is the
        `target_accuracy` of the runs.
      where: setting → its value or its values, to report only on these runs, as in `ddjax.plot`.
      spread: what tables and figures show of the seeds: `std`, `ci` (the 95 % t-interval), `range` or `none`. By
        default, tables show `std`, and figures show `ci`.
      target: a score and its value, as in `table`, in place of the `target_accuracies`.

    Attributes:
      note: warnings about how to read the results; usually empty.

    Raises:
      InputError: `x`, the targets or `where` do not apply to the runs.
    """

    _pool: Any = None  # of processes that help to draw, if the command `ddjax report` writes the files

    def __init__(
        self,
        sweep: ResultTable,
        x: str = "",
        target_accuracies: Sequence[float] = (),
        where: Mapping[str, Any] | str | None = None,
        spread: str = "",
        target: float | str = "",
    ):
        if target_accuracies and sweep.metric != "accuracy":
            raise InputError("--target_accuracy is only for classification, but these are regressions; use --target")
        if target != "":
            if target_accuracies:
                raise InputError("give either --target or --target_accuracy")
            sweep = with_target(sweep, target)
        self._request = ReportOptions(x, [*target_accuracies], parse_where(where), check_spread(spread or "ci"))
        self._table_spread = spread or "std"
        sweep = promote_to_settings(sweep, [x, *self._request.where])
        sweep = select_runs(sweep, self._request.where)
        self._sweep = sweep = sweep._replace(targets=list(target_accuracies) or sweep.targets)
        curves = find_curves(sweep, x)
        picks_target = not sweep.targets and sweep.metric == "accuracy"
        self._goals = pick_target(curves.cells) if picks_target else sweep.targets
        self._notes = [f"{text[0].upper()}{text[1:]}." for text in sweep.warnings]
        if self._goals and lacks_evaluations(sweep):
            self._goals = []
            self._notes.append(f"{LACKS_EVALUATIONS}.")
        self._curves, self._against_local = compare_with_local(sweep, add_bytes_to_target(sweep, curves, self._goals))
        columns = list(sweep.measures)
        if self._against_local:
            columns.append("devices_harmed")
        columns += ["megabytes", *(f"to {goal:g}" for goal in self._goals)]
        self._summary = summarize_seeds(self._curves.cells, columns, self._table_spread)
        self._notes += describe_run_warnings(sweep, curves)
        self._notes += describe_redrawn_data(sweep) + describe_shrinking_data(sweep, curves)
        self.note = " ".join(self._notes)

    def __repr__(self) -> str:
        counts = ", ".join(f"{count} {status}" for status, count in self._sweep.cells["status"].value_counts().items())
        against = f" against {self._curves.x}" if self._curves.x else ""
        runs = count_planned_runs(self._sweep)
        return f"{format_count(runs, 'run')}, {counts}: {self._sweep.metric}{against}"

    def table(
        self,
        rows: str | Sequence[str] = (),
        columns: str | Sequence[str] | None = None,
        metric: str = "",
        *,
        target: float | str | None = None,
        spread: str = "",
        decimals: int | None = None,
        numbers: bool = False,
        higher_is_better: bool | None = None,
    ) -> pd.DataFrame:
        """Make the main table of a paper, whose cells give the mean ± the spread over seeds.

        Args:
          rows: settings whose values define the rows; by default, the algorithm. If the runs in one cell would differ
            in another setting, that setting is added to `rows`. Here and in `columns`, `model` splits a mean score by
            architecture.
          columns: settings whose values define the columns. The default is the data and privacy settings that vary
            between runs, and the report's numeric setting `x`.
          metric: column of the results, such as `accuracy_private_mean`, whose value after the last round is shown. The
            default is the mean accuracy or the mean squared error. `rounds`, `bytes` and `time` give the cost of
            reaching `target`. With a score and a `target`, the table has the rounds until that score reaches it.
          target: a column of the results and the value that it must reach, as in `accuracy_average_model:0.6`, or only
            a value for the mean score. The default is the report's `target`, or else its highest `target_accuracy`.
            If there is no target, the table gives the costs of whole runs.
          spread: `std` for the standard deviation, `ci` for the half-width of the 95 % t-interval, `range` or `none`;
            by default, that of the report.
          decimals: number of decimals; by default, one for percentages, and otherwise about three significant digits.
          numbers: whether to return numbers instead of formatted strings. The result then has one row per table cell,
            with the columns `row`, `column`, `mean`, `spread`, `seeds`, `diverged`, `failed` and `best`. A cell is best
            if it beats every other in its column, in a t-test paired by seed at the level 0.05. With a target,
            `fell_below` counts the seeds that met it and missed it later.
          higher_is_better: the direction of the metric. Without it, no cell is best in a column that you have added.

        Raises:
          InputError: a setting or the metric is unknown, the target does not suit the metric, or the results lack
            evaluations that may have reached the target.
        """
        comparison = self._compare(rows, columns, metric, target, spread, decimals, higher_is_better)
        if numbers:
            return comparison.numbers.assign(column=comparison.numbers["column"].map(", ".join))
        comparison.texts.attrs["caption"] = comparison.caption
        return comparison.texts

    def latex(self, *arguments: Any, **options: Any) -> str:
        """Format the result of `table` as a LaTeX float, with a caption and the best cells in bold.

        The arguments are those of `table`, except `numbers`.
        """
        return self._compare(*arguments, **options).latex()

    def markdown(self, *arguments: Any, **options: Any) -> str:
        """Format the result of `table` as Markdown, with a caption and the best cells in bold.

        The arguments are those of `table`, except `numbers`.
        """
        return self._compare(*arguments, **options).markdown()

    def _compare(
        self,
        rows: str | Sequence[str] = (),
        columns: str | Sequence[str] | None = None,
        metric: str = "",
        target: float | str | None = None,
        spread: str = "",
        decimals: int | None = None,
        higher_is_better: bool | None = None,
    ) -> Comparison:
        if not isinstance(metric, str):
            raise InputError(f"a table shows one metric, given by its name; make a table for each of {metric!r}")
        names = [*split_names(rows), *split_names(columns)]
        sweep = promote_to_settings(self._sweep, names)
        if MODEL in names and MODEL not in sweep.names:
            sweep = split_by_model(sweep, metric or sweep.metric)
        curves = self._curves if sweep is self._sweep else find_curves(sweep, self._curves.x)
        spread = spread or self._table_spread
        return compare_runs(sweep, curves, rows, columns, metric, target, spread, decimals, higher_is_better)

    def _build_tables(self) -> dict[str, Table]:
        return build_tables(self._sweep, self._curves, self._summary, self._goals, self._table_spread)

    @property
    def tables(self) -> dict[str, pd.DataFrame]:
        """All tables by name: `table`, `results`, `settings`, `origins`, and `failures` if there are any."""
        return {"table": self.table()} | {name: part.frame() for name, part in self._build_tables().items()}

    @functools.cached_property
    def _by_dataset(self) -> dict[str, Report]:
        """Dataset → a report on its runs alone; empty if all runs have the same dataset."""
        sweep, request = self._sweep, self._request
        if not has_several_datasets(sweep, sweep.cells):
            return {}
        targets = list_dataset_targets(sweep)
        reports = {}
        for dataset, runs in sweep.cells.groupby("dataset", sort=False):
            if (runs["status"] == "done").any():
                x = request.x if request.x and runs[request.x].nunique() > 1 else ""
                with_targets = sweep._replace(targets=targets.get(str(dataset), sweep.targets))
                where = {**request.where, "dataset": [dataset]}
                reports[str(dataset)] = Report(with_targets, x, request.targets, where, request.spread)
        return reports

    def _place_panel(self, panel: Panel, dataset: str) -> Panel:
        """Give a figure of one of several datasets its title, and a name with the number of that dataset."""
        stem, dash, condition = panel.name.partition("-")
        name = f"{stem}-dataset={[*self._by_dataset].index(dataset) + 1}{dash}{condition}"
        return panel._replace(name=name, title=value_title("dataset", dataset))

    @functools.cached_property
    def _groups(self) -> dict[str, list[Panel]]:
        groups: dict[str, list[Panel]] = {}
        for dataset, report in self._by_dataset.items():
            for heading, panels in report._groups.items():
                groups.setdefault(heading, []).extend(self._place_panel(panel, dataset) for panel in panels)
        if groups:
            looks: dict[str, Look] = {}
            return {heading: [_share_looks(panel, looks) for panel in panels] for heading, panels in groups.items()}
        groups = build_panels(self._sweep, self._curves, self._goals, self._request)
        against_local = [add_report_call(panel, self._sweep, self._request) for panel in self._against_local]
        return groups | {OF_DEVICES: groups.get(OF_DEVICES, []) + against_local}

    @property
    def _panels(self) -> list[Panel]:
        return [panel for panels in self._groups.values() for panel in panels]

    @functools.cached_property
    def figures(self) -> dict[str, Figure]:
        """All figures, keyed by file name; each is as wide as one column of a two-column page, and has a `caption`."""
        return {panel.name: draw_figure([panel]) for panel in self._panels}

    @property
    def _clock(self) -> str:
        """The column of the first simulated time; empty if the runs have none."""
        return next(iter(simulated_cost_labels(self._sweep.evaluations)), "")

    @property
    def _is_asynchronous(self) -> bool:
        cells = self._sweep.cells
        is_timed = self._clock and cells.loc[cells["status"] == "done", self._clock].notna().all()
        return bool(is_timed and "staleness_max" in cells and cells["staleness_max"].notna().any())

    def figure(self, name: str = "", width: str | float = "column", *, ax: Any = None, palette: Any = None) -> Figure:
        """Draw one figure, with a panel for each dataset and each value of the setting `x`.

        Args:
          name: what to draw, such as `accuracy_vs_rounds` (the default), `accuracy_vs_bytes` or a key of `figures`. In
            runs with a clock, `accuracy_vs_time` has the simulated time as its axis, and is the default if all runs
            have the clock, and one is asynchronous or has a deadline.
          width: `column` (3.25 inches), `page` (6.75 inches), or a number of inches. Fonts have 8 points.
          ax: your own axes to draw into, as in `ddjax.plot`.
          palette: the colours of the curves, as in `ddjax.plot`.

        Returns:
          A figure that pyplot does not manage; change its `axes`, and write it with `savefig`. It has a `caption`.

        Raises:
          InputError: the name or the width is unknown.
        """
        cells, metric = self._sweep.cells, self._sweep.metric
        if self._clock and (name == f"{metric}_vs_time" or (self._is_asynchronous and not name)):
            name = f"{metric}_vs_{self._clock}"
        name = name or f"{metric}_vs_rounds"
        panels = []
        looks: dict[str, Look] = {}
        for dataset, report in (self._by_dataset or {"": self}).items():
            for panel in apply_palette(report._panels, report._sweep, report._curves, palette):
                stem, _, condition = panel.name.partition("-")
                placed = self._place_panel(panel, dataset) if dataset else panel
                if name in (stem, panel.name, placed.name):
                    title = ", ".join(filter(None, (placed.title, _title_condition(cells, condition))))
                    caption = re.sub(r", (at|with) .*?, against", " against", panel.caption)  # the title says it
                    panels.append(_share_looks(panel, looks)._replace(title=title, caption=caption))
        if not panels:
            raise unknown_name_error("figure", name, {panel.name.partition("-")[0] for panel in self._panels})
        return draw_figure(panels, width) if ax is None else draw_into(ax, panels)

    def save(self, folder: str | Path, width: str | float = "column", **options: Any) -> Any:
        """Write an HTML page, all figures as PDF and PNG, and all tables as LaTeX; return the page's path or URL.

        Args:
          folder: path or fsspec URL; the folder must be new or hold only an earlier report, which is replaced.
          width: width of the figures, as in `figure`.
          **options: arguments of `table`, for the files `table.tex`, `table.md` and `table.csv`. A `spread` applies
            to all tables and figures.

        Raises:
          InputError: the folder holds other files, or an option is wrong.
        """
        if spread := options.pop("spread", ""):
            report = Report(self._sweep, *self._request._replace(spread=spread))
            return report.save(folder, width, **options)
        with open_mirror(folder, warn_user) as mirror:
            mirror.attach(output := Path(mirror.local).expanduser(), r".*\.(html|tex|png|pdf)", "[^/]*")
            page = self._write_files(output, width, options, mirror)
        return mirror.locate(page) if mirror.url else page

    def _list_legend(self) -> list[tuple[str, Look]]:
        """Return the label and the look of each curve of the figures, in the order of their numbers."""
        if self._by_dataset:
            return [*{line.label: line.look for panel in self._panels for line in panel.lines}.items()]
        return [*zip(map(legend_title, self._curves.labels), self._curves.looks, strict=True)]

    def _list_leading_panels(self) -> list[Panel]:
        if self._by_dataset:
            reports = self._by_dataset.items()
            return [self._place_panel(x, dataset) for dataset, report in reports for x in report._list_leading_panels()]
        cost = self._clock if self._is_asynchronous else "bytes"
        return choose_leading_panels(self._sweep, self._curves, self._panels, cost)

    def _write_files(self, output: Path, width: str | float, options: dict[str, Any], mirror: Mirror) -> Path:
        sweep, curves = self._sweep, self._curves
        comparison = self._compare(**options)
        inches = parse_width(width)
        previous_files = _previous_report_files(output)
        results = draw_panels([panel for panels in self._groups.values() for panel in panels], inches, self._pool)
        graphs = has_different_devices(sweep) and draw_graphs(sweep, curves)
        groups = {heading: [(panel, next(results)) for panel in panels] for heading, panels in self._groups.items()}
        if graphs:
            groups[OF_DEVICES].append((add_report_call(graphs[0], sweep, self._request), graphs[1]))
        drawings = [drawn for members in groups.values() for drawn in members]
        parts = self._build_tables()
        content = Page(
            title=", ".join(about["name"] for about in sweep.about),
            notes=self._notes,
            comparison=comparison,
            leading=[panel.name for panel in self._list_leading_panels()],
            legend=self._list_legend(),
            figures=groups,
            tables=parts,
            spread=self._table_spread,
        )
        files: dict[str, str | bytes] = {
            "report.html": render_page(sweep, curves, self._summary, content),
            "table.tex": comparison.latex(),
            "table.md": comparison.markdown(),
            "table.csv": frame_to_csv(self.table(**options, numbers=True)),
        }
        files |= {f"{name}.tex": part.latex() for name, part in parts.items()}
        files |= {f"{panel.name}.{end}": data for panel, drawing in drawings for end, data in drawing.files.items()}
        output.mkdir(parents=True, exist_ok=True)
        # In this order, the page always names all files in the folder, so that an interrupted report can be repeated.
        outdated = sorted(previous_files - {*files})
        for name in outdated:
            (output / name).unlink()
        for name, data in files.items():
            write_atomically(output / name, data)
        mirror.remove(output, outdated)
        mirror.push(output, ["report.html"])
        mirror.push(output, [*files])
        return output / "report.html"

    def _repr_html_(self) -> str:
        """Return the HTML that a notebook shows: the main table and the learning curves."""
        comparison = self._compare()
        drawn: Any = self.figure(width="page")
        image = base64.b64encode(figure_bytes(drawn, dpi=150)).decode()
        figure = f'<img src="data:image/png;base64,{image}" width="720" alt="learning curves">'
        figure += f"<p>{html.escape(drawn.caption)}</p>"
        paragraphs = "".join(f"<p>{html.escape(text)}</p>" for text in (comparison.caption, self.note) if text)
        return f"{comparison.as_table().html()}{paragraphs}{figure}"


def _previous_report_files(output: Path) -> set[str]:
    """Return the names of the files of an earlier report in the folder.

    Raises:
      InputError: the path is not a folder, or the folder holds other files.
    """
    if not output.exists():
        return set()
    if not output.is_dir():
        raise InputError(f"output {str(output)!r} is a file")
    files = {path.name for path in output.iterdir() if not path.name.startswith(".")}
    index = output / "report.html"
    text = index.read_text(encoding="utf-8") if index.is_file() else ""
    report_files = {index.name, *re.findall(r'<a href="([^"/]+)">', text)} if MARK in text else set()
    spares = {find_newest(output / name).name for name in report_files} - report_files
    files -= spares
    if foreign := sorted(files - report_files):
        raise InputError(f"output {str(output)!r} holds {foreign[0]!r}, which no report wrote; name a new folder")
    return files


def _share_looks(panel: Panel, looks: dict[str, Look]) -> Panel:
    """Give each line the look and the position that its label has in `looks`, and add the looks of new labels."""
    lines = [line._replace(look=looks.setdefault(line.label, line.look)) for line in panel.lines]
    return panel._replace(lines=[line._replace(curve=[*looks].index(line.label)) for line in lines])


def _title_condition(runs: pd.DataFrame, condition: str) -> str:
    """Return the title of the panel whose name ends with a `condition` such as `devices=8`."""
    name, _, value = condition.partition("=")
    return "" if name in ("", "target") else setting_title(runs, name, value)  # the axis names a target
