"""Plot the learning curves of several runs, or the graph, partition, confusion matrix or timeline of one run.

    ddjax plots FIGURE.png RUN_DIR...
    ddjax plots --network FIGURE.png RUN_DIR
    ddjax plots --partition FIGURE.png RUN_DIR
    ddjax plots --confusion FIGURE.png RUN_DIR
    ddjax plots --timeline FIGURE.png RUN_DIR

Learning curves show accuracy or mean squared error against rounds, against bytes per device and, for runs with
`--clock`, against simulated time and energy. Runs that differ only in their seed are averaged into one curve.
"""

import dataclasses
import sys
from collections.abc import Sequence
from pathlib import Path

from ddjax.cli.flags import CommandLine, run_with_flags
from ddjax.commands import command_invocation
from ddjax.errors import InputError
from ddjax.experiments.figures.run_figures import plot, plot_confusion, plot_network, plot_partition, plot_timeline
from ddjax.experiments.options.fields import setting
from ddjax.experiments.options.parameters import setting_fields
from ddjax.experiments.storage.mirror import download_folder

_OF_ONE_RUN = {
    "network": plot_network,
    "partition": plot_partition,
    "confusion": plot_confusion,
    "timeline": plot_timeline,
}


@dataclasses.dataclass(frozen=True)
class PlotSettings:
    """Settings of `ddjax plots`."""

    network: bool = setting(
        False, "Draw the communication graph of one run instead of learning curves.", section="Figure"
    )
    confusion: bool = setting(
        False,
        "Draw the confusion matrix of one run, which must have been trained with --metrics=confusion.",
        section="Figure",
    )
    clock: str = setting(
        "",
        "Hardware profiles, as in `ddjax train`, for which to simulate the time and energy of the stored runs.",
        section="Figure",
    )
    partition: bool = setting(
        False, "Draw the data partition of one run: the class distribution on each device.", section="Figure"
    )
    timeline: bool = setting(
        False,
        "Draw who computed, sent and waited when, in an asynchronous run or a run with a deadline.",
        section="Figure",
    )


def _run_plots(command_line: CommandLine) -> None:
    """Plot the results of the runs that the command line names."""
    settings = command_line.take(PlotSettings)
    arguments = command_line.arguments
    kinds = [name for name in _OF_ONE_RUN if getattr(settings, name)]
    if len(arguments) < 2 or (kinds and len(arguments) > 2):
        line = command_invocation("plots")
        raise InputError(f"usage: {line} FIGURE.png RUN_DIR..., or {line} --network FIGURE.png RUN_DIR")
    if len(kinds) > 1:
        raise InputError(f"--{kinds[0]} and --{kinds[1]} are different figures; give only one of them")
    figure = Path(arguments[0])
    runs = [download_folder(run, r"[^/]*\.(csv|json)") for run in arguments[1:]]
    if kinds and settings.clock:
        raise InputError(f"--clock is for learning curves; leave it out with --{kinds[0]}")
    if kinds:
        _OF_ONE_RUN[kinds[0]](figure, *runs)
    else:
        plot(figure, runs, settings.clock, say=print)
    print(f"written to {figure}")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command with the arguments of the process, or with `argv`, and return its exit code."""
    summary = (
        "Plot the learning curves of runs, or the graph, data partition or confusion matrix of one run:\n\n"
        f"  {command_invocation('plots')} figure.png runs/one runs/two"
    )
    return run_with_flags(_run_plots, setting_fields(PlotSettings), summary, argv, arguments="FIGURE.png RUN_DIR...")


if __name__ == "__main__":
    sys.exit(main())
