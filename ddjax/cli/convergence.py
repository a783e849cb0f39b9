"""Measure how fast algorithms minimize an objective: their tuned rounds to a target error, or their rates.

    ddjax convergence --algorithm=dsgd,gradient_tracking --dataset=quadratic --target_error=1e-4
    ddjax convergence --topology=ring,directed_ring --consensus=tracking --precision=float64

The command takes comma-separated lists, as `ddjax sweep` does. A *curve* is one combination of flags, run with every
seed, and a *study* is the set of all curves. docs/reference/outputs.md lists the files in --output_dir.
"""

import contextlib
import datetime
import os
import sys
from collections.abc import Sequence
from pathlib import Path

import pandas as pd

from ddjax.api.terminal.progress import WaitDisplay
from ddjax.backend.commands import command_invocation, message_prefix
from ddjax.backend.waits import observe_waits, waiting_for
from ddjax.cli import sweep
from ddjax.cli.console import tolerate_figure_errors
from ddjax.cli.flags import run_with_flags
from ddjax.errors import InputError
from ddjax.reports import study_page as page
from ddjax.reports.study import Study
from ddjax.reports.study_page import write_study
from ddjax.settings.request import GivenSettings
from ddjax.storage.folder_lock import FolderLock
from ddjax.studies import running
from ddjax.studies.settings import StudySettings, study_fields
from ddjax.sweeps.context import open_sweep


class _Console(sweep._Console):
    name = "convergence"

    def conclude(self, path: Path | str, finished: int, total: int, failures: pd.DataFrame) -> None:
        if failed := sum(failures["status"] == "failed"):
            self.warn(f"{failed} of {total} runs failed; {path}/failures.csv says why")


def run_study(command_line: GivenSettings) -> int:
    """Run the convergence study that the command line describes, and return the exit code."""
    settings = command_line.take(StudySettings)
    console = _Console()
    with contextlib.ExitStack() as stack:
        stack.enter_context(observe_waits(WaitDisplay()))
        if not settings.output_dir and command_line.values["shard"] != "0/1":
            raise InputError("--shard needs an --output_dir that all shards share")
        command_line, context = stack.enter_context(open_sweep(command_line, console))
        folder = Path(os.path.expanduser(command_line.values["output_dir"]))
        if not settings.output_dir:
            lock = FolderLock("", f"runs/convergence-{datetime.datetime.now():%Y%m%d-%H%M%S}")
            stack.callback(lock.release)
            folder = lock.path
        command_line = running.prepare_study(command_line, folder, console)
        settings = command_line.take(StudySettings)
        location = context.mirror.locate(folder)
        curves, summary, code = running.execute_study(command_line, folder, context)
        if not curves:
            return code
        with (
            waiting_for("drawing the figures"),
            tolerate_figure_errors(message_prefix("convergence"), "the figures", f"all numbers are in {location}"),
        ):
            write_study(folder, curves, summary, settings)
    lines = []
    if not settings.target_error:
        lines += [*map(page.describe_curve, summary["curves"]), ""]
    lines.append(repr(Study(curves, settings)))
    print("", *lines, "", f"written to {location}; summary.md has the tables and the figures", sep="\n")
    if diverged := "; ".join(curve.label for curve in curves if running.has_diverged(curve)):
        console.warn(f"these curves diverged; try a smaller step size: {diverged}")
    return code


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command with the arguments of the process, or with `argv`, and return its exit code."""
    text = (
        "Measure the tuned rounds to a target error, or rates of convergence:\n\n"
        f"  {command_invocation('convergence')} "
        "--algorithm=dsgd,gradient_tracking --dataset=quadratic --target_error=1e-4"
    )
    return run_with_flags(
        run_study,
        study_fields,
        text,
        argv,
        hint="finished runs are kept; name their folder in --output_dir to continue",
    )


if __name__ == "__main__":
    sys.exit(main())
