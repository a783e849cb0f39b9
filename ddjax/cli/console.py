"""What a run prints at its start and at its end."""

import contextlib
import sys
from collections.abc import Collection, Iterator, Mapping

from ddjax.cli.flags import one_line
from ddjax.experiments.construction.experiment import Experiment
from ddjax.runs.descriptions.overview import describe_experiment, describe_results
from ddjax.simulation import Evaluation
from ddjax.storage.model_files import Selection


def print_overview(built: Experiment, flag_names: Collection[str] = ()) -> None:
    """Print a description of the experiment in a few lines.

    Args:
      built: the experiment.
      flag_names: names of further settings to list as not used if they have no effect; the given ones are listed.
    """
    print("\n".join(describe_experiment(built, flag_names)))


def print_results(experiment: Experiment, last: Evaluation, summary: dict, models: Selection) -> int:
    """Print the table at the end of a run, and return the width of its first column.

    Args:
      experiment: the experiment.
      last: last evaluation of the run.
      summary: content of `summary.json`.
      models: the devices whose trained models the run saves.
    """
    lines, width = describe_results(experiment, last, summary, str(models))
    print("\n".join(["", *lines]))
    return width


def print_wall_time(seconds: Mapping[str, float], width: int = 14) -> None:
    """Print the wall time of each stage of a run, such as training, rounded to 0.1 s, and the sum of these times.

    Args:
      seconds: seconds by name of the stage, and their sum under the key `total` (see `stopwatch.Clock.seconds`).
      width: width of the first column.
    """
    tenths = {name: round(10 * value) for name, value in seconds.items() if name != "total"}
    total = f"{sum(tenths.values()) / 10:.1f} s"
    print(f"{'time':{width}}{total:>9}   " + ", ".join(f"{value / 10:.1f} {name}" for name, value in tenths.items()))


@contextlib.contextmanager
def tolerate_figure_errors(script: str, figures: str, remedy: str) -> Iterator[None]:
    """Print one line on stderr instead of failing if a figure cannot be drawn or Matplotlib cannot be loaded.

    Args:
      script: name of the command.
      figures: name of the figures, for the line on stderr.
      remedy: end of the line on stderr; it says what was written anyway, and how to draw the figure later if possible.
    """
    try:
        yield
    except Exception as error:  # Matplotlib and its dependencies raise many kinds of errors
        reason = f"{type(error).__name__}: {error}"
        print(f"{script}: {one_line(f'{figures} could not be drawn ({reason[:300]}); {remedy}')}", file=sys.stderr)
