"""Writes a report on sweeps into a folder: an HTML page, figures as PDF and PNG, and tables as LaTeX."""

import re
from collections.abc import Callable, Sequence
from pathlib import Path

from ddjax.errors import InputError
from ddjax.experiments.figures.line_figure import draw_panel
from ddjax.experiments.reports.alone import compare_with_local
from ddjax.experiments.reports.curves import Curves, add_bytes_to_target, find_curves, pick_target, summarize_seeds
from ddjax.experiments.reports.measures import report_measures
from ddjax.experiments.reports.networks import draw_graphs
from ddjax.experiments.reports.page import MARK, render_page
from ddjax.experiments.reports.panels import build_panels
from ddjax.experiments.reports.read import Sweep, read_example_counts, read_sweeps
from ddjax.experiments.reports.tables import build_tables
from ddjax.experiments.storage.files import write_atomically
from ddjax.phrases import format_count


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
    if foreign := sorted(files - report_files):
        raise InputError(f"output {str(output)!r} holds {foreign[0]!r}, which no report wrote; name a new folder")
    return files


def _shrinking_data_note(sweep: Sweep, curves: Curves) -> str:
    """Return a warning for the report if the runs with more devices have fewer training examples per device.

    The result is empty otherwise, and also if the number of devices is not on the x axis.
    """
    runs = curves.cells[(curves.cells["status"] == "done") & curves.cells.index.isin(sweep.folders)]
    sizes = set(runs.get("examples_per_device", ()))
    if curves.x != "devices" or runs.empty or (len(sizes) == 1 and not sizes & {"", "0"}):
        return ""
    ends = runs["x"].idxmin(), runs["x"].idxmax()
    (few, most), (many, least) = (
        (runs.at[end, "x"], read_example_counts(sweep.folders[end])["private_most"]) for end in ends
    )
    if least >= most:
        return ""
    return (
        f"With more devices, each has fewer examples: {most:,} with {few:,g} devices, {least:,} with {many:,g}. The "
        "curves show both effects; a fixed --examples_per_device separates them."
    )


def write_report(
    folders: Sequence[Path],
    output: Path,
    x: str = "",
    target_accuracies: Sequence[float] = (),
    say: Callable[[str], None] = lambda line: None,
) -> Path:
    """Write a report on one or several sweeps.

    Args:
      folders: folders of the sweeps.
      output: folder to write into; it must be new or hold only an earlier report, which is replaced.
      x: numeric setting on the x axis; empty to choose one automatically.
      target_accuracies: targets for the mean accuracy over devices; the report gives the traffic needed to reach each.
        The default is the `--target_accuracy` of the sweeps.
      say: called with each line of a short summary of the sweeps, before the figures are drawn.

    Returns:
      The path of the HTML page.

    Raises:
      InputError: a sweep cannot be read, `output` holds other files, or `x` or the targets do not apply to the sweeps.
    """
    sweep = read_sweeps(folders)
    curves = find_curves(sweep, x)
    previous_files = _previous_report_files(output)
    if target_accuracies and sweep.metric != "accuracy":
        raise InputError(
            "--target_accuracy is only for classification, but these sweeps are regression tasks; leave the flag out"
        )
    goals = list(target_accuracies) or sweep.targets
    auto_target = not goals and sweep.metric == "accuracy"
    if auto_target:
        goals = pick_target(curves.cells)
    curves, compared = compare_with_local(sweep, add_bytes_to_target(sweep, curves, goals))
    counts = ", ".join(f"{count} {status}" for status, count in sweep.cells["status"].value_counts().items())
    say(
        f"{format_count(len(sweep.cells), 'run')}, {counts}: {sweep.metric}"
        + (f" against {curves.x}" if curves.x else "")
    )
    if note := _shrinking_data_note(sweep, curves):
        say(f"note: {note}")
    columns = [*report_measures(sweep.metric), *(["devices_harmed"] if compared else []), "megabytes"]
    table = summarize_seeds(curves.cells, [*columns, *(f"to {goal:g}" for goal in goals)])
    drawings = [
        (panel, draw_panel(panel, curves.labels, curves.looks))
        for panel in [*build_panels(sweep, curves, table, goals, auto_target), *compared]
    ]
    if graph_figure := draw_graphs(sweep, curves):
        drawings.append(graph_figure)
    title = f"Sweep {', '.join(folder.resolve().name for folder in folders)}"
    parts = build_tables(sweep, curves, table, goals)
    text = render_page(sweep, curves, table, parts, drawings, title, note)
    files: dict[str, str | bytes] = {f"{name}.tex": part.latex() for name, part in parts.items()}
    files |= {f"{panel.name}.{end}": content for panel, drawing in drawings for end, content in drawing.files.items()}
    output.mkdir(parents=True, exist_ok=True)
    # In this order, the page always names all files in the folder, so that an interrupted report can be repeated.
    for name in previous_files - {"report.html", *files}:
        (output / name).unlink()
    write_atomically(output / "report.html", text)
    for name, content in files.items():
        write_atomically(output / name, content)
    return output / "report.html"
