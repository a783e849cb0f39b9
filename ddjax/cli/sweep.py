"""Sweep over every combination of values in comma-separated flags, with one table of results.

    ddjax sweep --algorithm=local,dsgd,distillation --devices=8,32,128 --seeds=5 --output_dir=runs/sizes

The sweep writes into that folder: results.csv and results.parquet (a row per run and evaluation, a column per flag),
timings.csv, failures.csv, and a folder per run. It ends with its main table if that fits the screen, and `ddjax report`
draws the figures. After an interruption, the same command continues the sweep. --dry_run prints only the plan.
"""

import contextlib
import functools
import shutil
import sys
import textwrap
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import pandas as pd

from ddjax.api.terminal import signals
from ddjax.api.terminal.progress import WaitDisplay
from ddjax.api.terminal.sweep_progress import Display
from ddjax.backend.bars import Bar
from ddjax.backend.commands import command_invocation, current_command_line, message_prefix, quote
from ddjax.backend.waits import observe_waits
from ddjax.cli.flags import run_with_flags
from ddjax.errors import InputError
from ddjax.reports.comparison import ABOUT_BOLD, compare_runs
from ddjax.reports.curves import find_curves
from ddjax.reports.read import read_results
from ddjax.reports.record import attach_record, read_record
from ddjax.runs.stopwatch import process_age
from ddjax.settings.request import GivenSettings
from ddjax.sweeps import course, plan
from ddjax.sweeps.context import open_sweep
from ddjax.sweeps.dry_run import plan_dry_run
from ddjax.sweeps.reporter import Reporter, SweepDisplay
from ddjax.sweeps.stored_plan import read_plan
from ddjax.text import format_count

_MOST_ROWS = 50_000  # of results; with more, making the main table would delay the end of a sweep


class _Console(Reporter):
    """Reporter that prints a sweep's planned runs and results on stdout, and its progress and problems on stderr."""

    own_process, name = True, "sweep"

    @property
    def command(self) -> str:  # type: ignore[override]
        return current_command_line()

    def say(self, text: str) -> None:
        print(text, flush=True)

    def warn(self, text: str) -> None:
        Bar.write(f"{message_prefix(self.name)}: {text}", file=sys.stderr)  # above the progress bar, if there is one

    def defer_interrupts(self) -> contextlib.AbstractContextManager[Callable[[], bool]]:
        return signals.defer_signals()

    def display(
        self, total: int, done: int, works: Mapping[str, float], stage: str
    ) -> contextlib.AbstractContextManager[SweepDisplay]:
        return Display(total, done, works, stage)

    def conclude(self, path: Path | str, finished: int, total: int, failures: pd.DataFrame) -> None:
        draws = f"{command_invocation('report')} {quote(str(path))} plots the results"
        self.say(f"{finished} of {format_count(total, 'run')} in {path}; {draws}")
        if len(failures):
            reasons = ", ".join(f"{number} {status}" for status, number in failures["status"].value_counts().items())
            self.warn(f"{reasons}; {path}/failures.csv says why")

    def show_results(self, folder: Path) -> None:
        width, height = shutil.get_terminal_size(fallback=(120, 40))
        try:
            lines = _format_main_table(folder, width)
        except InputError, FileNotFoundError:  # no run has finished, or the runs share no score
            return
        except Exception as error:  # the results are stored, so the sweep has succeeded
            self.warn(f"the table of results could not be made ({type(error).__name__}: {error})")
            return
        if lines and len(lines) < height and max(map(len, lines)) <= width:
            self.say("\n".join(lines))


def _format_main_table(folder: Path, width: int) -> list[str]:
    """Return the lines of a sweep's main table and its caption; none if making them would take long."""
    rows = pd.read_parquet(folder / "results.parquet")  # complete even in the partial copy of a URL
    if len(rows) > _MOST_ROWS:
        return []
    results = read_results([attach_record(rows, read_record(read_plan(folder)))])
    comparison = compare_runs(results, find_curves(results))
    caption = textwrap.wrap(comparison.caption.replace(f" {ABOUT_BOLD}", ""), width)
    return ["", *comparison.texts.to_string(index_names=False).splitlines(), "", *caption]


def sweep(command_line: GivenSettings, began: float | None = None) -> int:
    """Run the sweep that the command line describes, and return the exit code; see `Reporter` for `began`."""
    console = _Console()
    console.began = began or time.monotonic()
    with observe_waits(WaitDisplay()), open_sweep(command_line, console) as opened:
        if not command_line.values["dry_run"]:
            return course.run_sweep(*opened)
        plan_dry_run(*opened)
        return 0


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command with the arguments of the process, or with `argv`, and return its exit code."""
    summary = (
        "Run a grid of configurations; flags take comma-separated lists, and every combination is run:\n\n"
        f"  {command_invocation('sweep')} --algorithm=local,dsgd,distillation --devices=8,16 --seeds=3\n\n"
        'Give each algorithm its own settings with --grid="algorithm=fedavg local_steps=4"; see --help=grid.'
    )
    hint = "finished runs and checkpoints are kept, and the same command continues the sweep"
    began = time.monotonic() - (process_age() if argv is None else 0)
    return run_with_flags(functools.partial(sweep, began=began), plan.sweep_fields, summary, argv, hint=hint)


if __name__ == "__main__":
    sys.exit(main())
