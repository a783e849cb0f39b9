"""Report on sweeps or runs: a self-contained HTML page, and the same figures and tables as files for papers.

    ddjax report SWEEP_DIR... --output_dir=FOLDER

The command writes into --output_dir: report.html, which works offline, each figure as PDF and PNG,
and each table as LaTeX. The main table, table.tex, also comes as Markdown and CSV.

Below, x is the setting on the x axis. A *curve* is one combination of values of the settings that vary, apart from x
and the seed. Tables and figures show the mean over the curve's seeds with its --spread. If a flag changes together with
x or with the algorithm, the caption of the main table names it. If x has no effect on a curve's runs, the
same result is drawn at each value of x. Diverged runs are left out of all means. For a sweep with --select, the report
includes only the hyperparameters that were selected as the best overall,
not those selected under a limit on the bytes sent.
"""

import dataclasses
import functools
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from ddjax.api.terminal.progress import WaitDisplay
from ddjax.backend.commands import command_invocation
from ddjax.backend.host import available_cores
from ddjax.backend.waits import observe_waits
from ddjax.cli.flags import run_with_flags
from ddjax.errors import InputError
from ddjax.reports.writing import write_report
from ddjax.settings.fields import setting, stored_name
from ddjax.settings.parameters import setting_fields
from ddjax.settings.record import Record
from ddjax.settings.request import GivenSettings

_report = partial(setting, section="Report")


@dataclasses.dataclass(frozen=True)
class ReportSettings:
    """Settings of a report."""

    output_dir: str = _report(
        "",
        "Folder for the report, which must be new or hold an earlier report; default SWEEP_DIR/report.",
        is_main=True,
    )
    target_accuracy: str = _report(
        "",
        "Mean accuracies, as in 0.6,0.7; the report shows the traffic needed to reach each. Default: the targets of "
        "the sweep.",
        is_main=True,
    )
    target: str = _report(
        "",
        "A column of results.csv and the value that it must reach, as in accuracy_average_model:0.6 or mse_max:0.1; "
        "it takes the place of --target_accuracy.",
        is_main=True,
    )
    where: tuple[str, ...] = _report(
        (), 'Runs to include, as in "algorithm=dsgd,choco topology=ring"; default all.', is_main=True
    )
    x: str = _report(
        "",
        "Numeric flag on the x axis; by default, devices if it has several values, otherwise the first numeric flag "
        "that has several.",
        is_main=True,
    )
    rows: str = _report(
        "", "Comma-separated flags that tell the rows of the main table apart; default algorithm.", is_main=True
    )
    columns: str = _report(
        "",
        "Comma-separated flags that tell its columns apart; by default, --x and any data or privacy flag that varies.",
        is_main=True,
    )
    metric: str = _report(
        "",
        "Column of results.csv that the main table shows, after the last round; by default, the mean accuracy or "
        "squared error. rounds, bytes and time give the cost of reaching --target or the highest --target_accuracy.",
        is_main=True,
    )
    spread: str = _report(
        "",
        "Spread over seeds: std, ci (the 95 % t-interval), range or none; default: std in tables, and ci in figures.",
        is_main=True,
    )
    width: str = _report(
        "column", "Width of the figures: column (3.25 inches), page (6.75 inches), or inches.", is_main=True
    )


def run_report(command_line: GivenSettings, workers: int = 0) -> None:
    """Write a report on the sweeps in the folders that the command line names."""
    settings = command_line.take(ReportSettings)
    arguments = command_line.arguments
    if not arguments or (len(arguments) > 1 and not settings.output_dir):
        raise InputError(
            "name the folder of a sweep, or several folders and --output_dir: "
            f"{command_invocation('report')} SWEEP_DIR... --output_dir=FOLDER"
        )
    folder = Path(arguments[0]).parent if Path(arguments[0]).is_file() else arguments[0].rstrip("/")
    output = settings.output_dir or f"{folder}/report"
    goals = Record(target_accuracy=settings.target_accuracy).target_accuracies()
    options = {
        name: value for name in ("rows", "columns", "metric", "spread", "width") if (value := getattr(settings, name))
    }
    with observe_waits(WaitDisplay()):
        page = write_report(
            arguments,
            output,
            stored_name(settings.x),
            goals,
            say=print,
            where=" ".join(settings.where),
            workers=workers,
            target=settings.target,
            **options,
        )
    print(f"written to {page}")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command with the arguments of the process, or with `argv`, and return its exit code."""
    summary = f"Write an HTML report on one or several sweeps:\n\n  {command_invocation('report')} runs/sizes"
    workers = available_cores() - 1 if argv is None else 0  # a further process would import a caller's script again
    run = functools.partial(run_report, workers=workers)
    return run_with_flags(run, setting_fields(ReportSettings), summary, argv, arguments="SWEEP_DIR...")


if __name__ == "__main__":
    sys.exit(main())
