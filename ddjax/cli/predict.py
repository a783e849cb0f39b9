"""Predictions of a run's trained models for new examples, as a table on stdout.

ddjax predict RUN_DIR DATA
"""

import dataclasses
import sys
from collections.abc import Sequence
from pathlib import Path

from ddjax.backend.waits import observe_waits
from ddjax.cli.flags import CommandLine, run_with_flags
from ddjax.cli.progress import WaitDisplay
from ddjax.commands import command_invocation, message_prefix
from ddjax.errors import InputError
from ddjax.experiments.options.fields import setting, setting_fields
from ddjax.experiments.storage.files import atomic_output_path, escape_formula
from ddjax.experiments.trained.run import TrainedRun


@dataclasses.dataclass(frozen=True)
class PredictSettings:
    """Settings of `ddjax predict`."""

    device: str = setting(
        "mean",
        "Whose model predicts: mean (the mean prediction of all devices), each, average (the model that has the mean "
        "parameters of all devices), or the name or number of a device.",
        section="Prediction",
    )
    include: tuple = setting(
        (),
        "Python file that defines a model of the run, or of its features; repeat the flag for several files.",
        section="Prediction",
    )
    models: str = setting(
        "",
        "The run's --models with the new places of pretrained models that have moved. Default: the recorded places.",
        section="Prediction",
    )
    output: str = setting("", "New CSV file for the predictions; by default, they go to stdout.", section="Prediction")


def _run_predict(command_line: CommandLine) -> None:
    """Predict for the examples that the command line names."""
    settings, arguments = command_line.take(PredictSettings), command_line.arguments
    if len(arguments) != 2:
        raise InputError(f"usage: {command_invocation('predict')} RUN_DIR DATA [--device=NAME] > predictions.csv")
    folder, data = arguments
    output = Path(settings.output).expanduser() if settings.output else None
    if output and (output.exists() or not output.parent.is_dir()):
        problem = "exists already; name a new file" if output.exists() else "is in a folder that does not exist"
        raise InputError(f"--output={settings.output} {problem}")

    def say(note: str) -> None:
        print(f"{message_prefix('predict')}: note: {note}", file=sys.stderr)

    with observe_waits(WaitDisplay()):
        table = TrainedRun(folder, settings.include, say, models=settings.models).predict(data, settings.device)
    texts = table.select_dtypes(exclude="number").columns
    table[texts] = table[texts].map(escape_formula)
    table = table.rename(columns=escape_formula)
    if output:
        with atomic_output_path(output) as temporary:
            table.to_csv(temporary, index=False, lineterminator="\n")
        print(f"written to {output}")
    else:
        table.to_csv(sys.stdout, index=False, lineterminator="\n")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command with the arguments of the process, or with `argv`, and return its exit code."""
    summary = (
        "Predict with the trained models of a run, for a file like its data, also without targets:\n\n"
        f"  {command_invocation('predict')} runs/one new.csv --output=predictions.csv"
    )
    return run_with_flags(_run_predict, setting_fields(PredictSettings), summary, argv, arguments="RUN_DIR DATA")


if __name__ == "__main__":
    sys.exit(main())
