"""Writes a report on sweeps into a folder: an HTML page, figures as PDF and PNG, and tables as LaTeX."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from ddjax.backend.waits import waiting_for
from ddjax.reports.collection import Report
from ddjax.reports.figures.workers import start_workers
from ddjax.reports.read import read_results


def write_report(
    folders: Sequence[Path | str],
    output: Path | str,
    x: str = "",
    target_accuracies: Sequence[float] = (),
    say: Callable[[str], None] = lambda line: None,
    where: str = "",
    workers: int = 0,
    target: str = "",
    **options: Any,
) -> Path | str:
    """Write a report on one or several sweeps.

    Args:
      folders: paths or URLs of the sweeps.
      output: folder to write into; it must be new or hold only an earlier report, which is replaced.
      x: numeric setting on the x axis; empty to choose one automatically.
      target_accuracies: targets for the mean accuracy over devices; the report gives the traffic needed to reach each.
        The default is the `--target_accuracy` of the sweeps.
      say: called with each line of a short summary of the sweeps, before the figures are drawn.
      where: the runs to include, as in `algorithm=dsgd,choco topology=ring`.
      workers: number of further processes that draw figures.
      target: a score and its value, as in `Report.table`, in place of the `target_accuracies`.
      **options: further arguments of `Report.save`.

    Returns:
      The path or the URL of the HTML page.

    Raises:
      InputError: a sweep cannot be read, `output` holds other files, or `x` or the targets do not apply to the sweeps.
    """
    with start_workers(workers) as pool:
        with waiting_for("reading the runs"):
            report = Report(read_results(folders), x, target_accuracies, where, options.pop("spread", ""), target)
        report._pool = pool
        say(repr(report))
        if report.note:
            say(f"note: {report.note}")
        with waiting_for("writing the figures and tables"):
            return report.save(output, **options)
