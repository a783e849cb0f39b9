"""Plot any curve of sweeps, runs or a study, or the graph, partition, confusion matrix or timeline of one run.

    ddjax plots FIGURE.pdf FOLDER... --x=round --y=loss --where="algorithm=dsgd,choco topology=ring"
    ddjax plots FIGURE.png RUN_DIR...
    ddjax plots --network FIGURE.png RUN_DIR
    ddjax plots --partition FIGURE.png RUN_DIR
    ddjax plots --confusion FIGURE.png RUN_DIR
    ddjax plots --timeline FIGURE.png RUN_DIR

The flags of a curve are the arguments of ddjax.plot. Only seeds are averaged, and the command prints the figure's
caption. Without these flags, the folders of single runs give an overview: the score against rounds, against bytes per
device and, for runs with `--clock`, against simulated time and energy.
"""

import dataclasses
import shlex
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from ddjax.api.terminal.progress import WaitDisplay
from ddjax.backend.commands import command_invocation
from ddjax.backend.waits import observe_waits, waiting_for
from ddjax.cli.flags import run_with_flags
from ddjax.errors import InputError
from ddjax.reports.figures.run_figures import (
    find_figure_format,
    plot,
    plot_confusion,
    plot_network,
    plot_partition,
    plot_timeline,
    save_figure,
)
from ddjax.reports.plotting import plot_results, read_plotted
from ddjax.settings.fields import setting
from ddjax.settings.parameters import setting_fields
from ddjax.settings.request import GivenSettings
from ddjax.storage.configs import holds_sweep
from ddjax.storage.mirror import download_folder

_OF_ONE_RUN = {
    "network": plot_network,
    "partition": plot_partition,
    "confusion": plot_confusion,
    "timeline": plot_timeline,
}
_curve = partial(setting, section="Curve", is_main=True)


@dataclasses.dataclass(frozen=True, kw_only=True)
class _CurveSettings:
    """Arguments of `ddjax.plot`."""

    x: str = _curve("round", "The x axis: round, traffic, time, spectral_gap, label_skew, or any setting.")
    y: str = _curve("", "Any column of the results, such as accuracy_min or loss; default: the mean score.")
    hue: str = _curve("", "Setting that the colours show, or model for the architecture; default: the algorithm.")
    style: str = _curve("", "Setting that the dashes show; default: the next setting that varies.")
    col: str = _curve("", "Setting whose values get a panel each.")
    where: tuple[str, ...] = _curve((), 'Runs to draw, as in "algorithm=dsgd,choco topology=ring"; default: all.')
    spread: str = _curve("ci", "Spread over seeds: ci (the 95 % t-interval), std, range or none.")
    xscale: str = _curve("", "linear or log; by default, the scale suits --x.")
    yscale: str = _curve("", "linear or log; by default, the scale suits --y.")
    width: str = _curve("", "column (3.25 inches), page (6.75 inches), or inches; default: page for several panels.")
    labels: tuple[str, ...] = _curve(
        (), "Texts that replace names, as in \"dsgd=Baseline devices='number of clients'\"."
    )
    palette: tuple[str, ...] = _curve((), 'Colours for values of --hue, as in "dsgd=gray choco=#D55E00".')


@dataclasses.dataclass(frozen=True)
class PlotSettings(_CurveSettings):
    """Settings of `ddjax plots`."""

    network: bool = setting(
        False, "Draw the communication graph of one run instead of learning curves.", section="Figure", is_main=True
    )
    confusion: bool = setting(
        False,
        "Draw the confusion matrix of one run, which must have been trained with --metrics=confusion.",
        section="Figure",
        is_main=True,
    )
    clock: str = setting(
        "",
        "Hardware profiles, as in `ddjax train`, for which to simulate the time and energy of single runs. "
        "It excludes the flags of a curve, such as --x.",
        section="Figure",
        is_main=True,
    )
    include: tuple = setting(
        (),
        "For --clock, a Python file that the runs were given; repeat the flag for several files.",
        section="Figure",
        is_main=True,
    )
    partition: bool = setting(
        False,
        "Draw the data partition of one run: the class distribution on each device.",
        section="Figure",
        is_main=True,
    )
    timeline: bool = setting(
        False,
        "Draw who computed, sent and waited when, in an asynchronous run or a run with a deadline.",
        section="Figure",
        is_main=True,
    )


def _run_plots(command_line: GivenSettings) -> None:
    """Plot the results of the runs that the command line names."""
    settings = command_line.take(PlotSettings)
    arguments = command_line.arguments
    kinds = [name for name in _OF_ONE_RUN if getattr(settings, name)]
    if len(arguments) < 2 or (kinds and len(arguments) > 2):
        line = command_invocation("plots")
        raise InputError(f"usage: {line} FIGURE.png RUN_DIR..., or {line} --network FIGURE.png RUN_DIR")
    if len(kinds) > 1:
        raise InputError(f"--{kinds[0]} and --{kinds[1]} are different figures; give only one of them")
    if settings.include and not settings.clock:
        raise InputError("--include is only for --clock; leave it out")
    figure = Path(arguments[0])
    find_figure_format(figure)
    runs = [download_folder(run, r"[^/]*\.(csv|json)") for run in arguments[1:]]
    flags = sorted(command_line.present & setting_fields(_CurveSettings).keys())
    if kinds and (settings.clock or flags):
        raise InputError(f"--{(flags or ['clock'])[0]} is for learning curves; leave it out with --{kinds[0]}")
    if kinds:
        _OF_ONE_RUN[kinds[0]](figure, *runs)
    elif flags or any(holds_sweep(run) or run.is_file() for run in runs):
        if settings.clock:
            raise InputError(
                "--clock takes only single runs, without flags such as --x; for --x=time, train with --clock"
            )
        _draw_curves(figure, arguments[1:], command_line.take(_CurveSettings))
    else:
        plot(figure, runs, settings.clock, say=print, include=settings.include)
    print(f"written to {figure}")


def _draw_curves(path: Path, sources: Sequence[str], settings: _CurveSettings) -> None:
    with observe_waits(WaitDisplay()), waiting_for("reading the runs"):
        results = read_plotted(sources)
    for warning in results.warnings:
        print(f"note: {warning}")
    arguments = dataclasses.asdict(settings)
    arguments["labels"] = _parse_pairs(settings.labels, "--labels", "dsgd=Baseline")
    arguments["palette"] = _parse_pairs(settings.palette, "--palette", "dsgd=gray") or None
    arguments["where"] = " ".join(settings.where)
    figure = plot_results(results, **arguments)
    save_figure(figure, path)
    print(figure.caption)


def _parse_pairs(texts: Sequence[str], flag: str, example: str) -> dict[str, str]:
    """Split `dsgd=Baseline y='test error'` into names and texts."""
    parts = shlex.shlex(" ".join(texts), posix=True)
    parts.whitespace_split, parts.commenters, parts.escape = True, "", ""  # mathematics has backslashes
    try:
        pairs = [part.partition("=") for part in parts]
    except ValueError as error:
        raise InputError(f"{flag} cannot be read: {error}") from None
    if wrong := [name for name, equals, _ in pairs if not equals]:
        raise InputError(f"{flag} needs parts such as {example}, with quotes around spaces; got {wrong[0]!r}")
    return {name: label for name, _, label in pairs}


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command with the arguments of the process, or with `argv`, and return its exit code."""
    summary = (
        "Plot the results of sweeps, runs or a study. For one run, also draw its graph, partition or timeline:\n\n"
        f"  {command_invocation('plots')} figure.pdf runs/sizes --x=devices --y=accuracy_mean"
    )
    return run_with_flags(_run_plots, setting_fields(PlotSettings), summary, argv, arguments="FIGURE.png FOLDER...")


if __name__ == "__main__":
    sys.exit(main())
