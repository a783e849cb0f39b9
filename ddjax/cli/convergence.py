"""Measure the quantities that convergence theory bounds, at log-spaced rounds, and fit their convergence rates.

    ddjax convergence --topology=ring,directed_ring --consensus=tracking --precision=float64

The quantities are computed exactly, not estimated. The command takes the flags of `ddjax train`, as comma-separated
lists like those of `ddjax sweep`. A *curve* is one combination of flags, run with every seed, and a *study* is the set
of all curves. The command writes into --output_dir: convergence.csv (a row per curve, seed and round), devices.csv (a
row per curve, seed, round and device), summary.json, summary.md, and figures (PNG and PDF).
"""

import datetime
import sys
from collections.abc import Sequence
from pathlib import Path

from ddjax.cli.console import tolerate_figure_errors
from ddjax.cli.flags import CommandLine, run_with_flags
from ddjax.cli.sweep_progress import Display
from ddjax.commands import command_invocation, current_command_line, message_prefix
from ddjax.experiments.construction import execution
from ddjax.experiments.options.settings import Settings
from ddjax.experiments.overview import data_lines
from ddjax.experiments.storage.files import FolderLock
from ddjax.experiments.studies import page, running
from ddjax.experiments.studies.settings import DEFAULTS, StudySettings, check_algorithm, shared_settings, study_fields
from ddjax.experiments.sweeps import plan
from ddjax.experiments.sweeps.plan import LISTED, SweepRun, SweepSettings


def plan_study_runs(command_line: CommandLine) -> list[SweepRun]:
    """Return the runs of a convergence study: one per combination of flag values, as in a sweep.

    Omitted flags take the defaults of `ddjax convergence`, which differ from those of `ddjax sweep`.
    """
    lists = DEFAULTS | {name: command_line.values[name] for name in LISTED if name in command_line.present}
    cells = plan.plan_runs(
        lists,
        shared_settings(command_line.values),
        command_line.take(SweepSettings),
        warn=lambda text: print(f"{message_prefix('convergence')}: {text}", file=sys.stderr),
    )
    for cell in cells:
        check_algorithm(cell.settings.algorithm)
    return cells


def run_study(command_line: CommandLine) -> int:
    """Run the convergence study that the command line describes, and return the exit code."""
    settings = command_line.take(StudySettings)
    settings.check()
    cells = plan_study_runs(command_line)
    lock = FolderLock(settings.output_dir, f"runs/convergence-{datetime.datetime.now():%Y%m%d-%H%M%S}")
    try:
        precision = plan.process_precision(cells)
        execution.configure_jax(Settings(host_devices=command_line.values["host_devices"] or 1, precision=precision))
        return _run_and_report(settings, cells, lock.path)
    finally:
        lock.release()


def _run_and_report(settings: StudySettings, cells: Sequence[SweepRun], folder: Path) -> int:
    """Run the convergence study, write the results into `folder`, and return the exit code."""
    planned = running.plan_curves(cells, settings, data_lines)
    for line in dict.fromkeys(line for curve in planned for line in curve.lines):
        print(f"  {line}", flush=True)
    works = {cell.name: cell.settings.rounds * cell.settings.devices for curve in planned for cell in curve.cells}
    with Display(len(cells), 0, works) as display:
        curves, summary = running.run_curves(planned, settings, folder, current_command_line(), display)
    print("drawing figures", flush=True)
    with tolerate_figure_errors(message_prefix("convergence"), "the figures", f"all numbers are in {folder}"):
        page.write_figures_and_page(folder, curves, summary)
    print("", *map(page.describe_curve, summary["curves"]), "", sep="\n")
    print(f"written to {folder}; summary.md has the tables and the figures")
    diverged = "; ".join(curve.label for curve in curves if running.has_diverged(curve))
    if diverged:
        print(
            f"{message_prefix('convergence')}: these curves diverged; try a smaller step size: {diverged}",
            file=sys.stderr,
        )
    return 3 if diverged else 0


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command with the arguments of the process, or with `argv`, and return its exit code."""
    text = (
        f"Measure convergence rates, and compare them with theory:\n\n  {command_invocation('convergence')} "
        "--topology=ring,exponential"
    )
    return run_with_flags(run_study, study_fields, text, argv)


if __name__ == "__main__":
    sys.exit(main())
