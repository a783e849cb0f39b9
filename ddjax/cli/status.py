"""List of the finished, failed and unfinished runs of a sweep or a study, with their checkpoints and their shards.

    ddjax status SWEEP_DIR

The command changes nothing, so it may be used while the sweep is running.
"""

import sys
from collections.abc import Sequence

from ddjax.api.terminal.progress import WaitDisplay
from ddjax.backend.commands import command_invocation
from ddjax.backend.waits import observe_waits
from ddjax.cli.flags import one_line, run_with_flags
from ddjax.errors import InputError
from ddjax.settings.request import GivenSettings
from ddjax.sweeps.inventory import Division
from ddjax.sweeps.status import STATES, RunStatus, SweepStatus, read_status
from ddjax.text import format_count


def _format_row(run: RunStatus, division: Division | None) -> dict[str, str]:
    row = {"state": run.state, "task": "", "shard": "", "checkpoint": "", "run": run.name}
    if division and run.shard is not None:
        row["task"] = str(division.find_task(run.shard))
        row["shard"] = f"{run.shard}/{division.total}"
    if run.checkpoint is not None:
        row["checkpoint"] = f"round {run.checkpoint:,}"
        if run.rounds:
            row["checkpoint"] += f"/{run.rounds:,}"
    row["settings"] = one_line(" ".join(f"{name}={value}" for name, value in run.settings.items()))
    row["reason"] = one_line(run.reason)
    return row


def _format_table(status: SweepStatus) -> list[str]:
    """Return a heading and a line for each run, with the unfinished runs last; empty columns are left out."""
    runs = sorted(status.runs, key=lambda run: STATES.index(run.state))
    rows = [_format_row(run, status.division) for run in runs]
    columns = [name for name in rows[0] if any(row[name] for row in rows)]
    rows.insert(0, {name: name for name in columns})
    widths = {name: max(len(row[name]) for row in rows) for name in columns}
    return ["  ".join(row[name].ljust(widths[name]) for name in columns).rstrip() for row in rows]


def _summarize(status: SweepStatus) -> list[str]:
    """Return the number of runs in each state, and the tasks of an array job that have runs left."""
    counts = ", ".join(f"{sum(run.state == state for run in status.runs)} {state}" for state in STATES)
    lines = [f"{format_count(len(status.runs), 'run')} in {status.location}: {counts}"]
    if not status.division:
        return lines
    for state in ("failed", "unfinished"):
        shards = {run.shard for run in status.runs if run.state == state}
        if None in shards:
            lines.append(f"some {state} runs belong to no shard yet; submit the whole array")
        elif shards:
            tasks = sorted({status.division.find_task(shard) for shard in shards if shard is not None})
            lines.append(f"the {state} runs belong to --array={','.join(map(str, tasks))}")
    return lines


def _print_status(command_line: GivenSettings) -> None:
    if len(command_line.arguments) != 1:
        raise InputError(f"name the folder or the URL of one sweep: {command_invocation('status')} SWEEP_DIR")
    with observe_waits(WaitDisplay()):
        folders = read_status(command_line.arguments[0])
    parts = []
    for status in folders:
        if status.runs:
            parts.append("\n".join([*_format_table(status), *_summarize(status)]))
        else:
            parts.append(f"the test runs in {status.location} begin when all trials have ended")
    print("\n\n".join(parts))


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command with the arguments of the process, or with `argv`, and return its exit code."""
    summary = (
        "List the finished, failed and unfinished runs of a sweep or a study, in a folder or at a URL:\n\n"
        f"  {command_invocation('status')} gs://bucket/counts\n\n"
        "Each line has the run's shard, the task of the array job, and the round of its checkpoint."
    )
    return run_with_flags(_print_status, {}, summary, argv, arguments="SWEEP_DIR")


if __name__ == "__main__":
    sys.exit(main())
