"""Predictions of a run's trained models for new examples, as a table on stdout.

ddjax predict RUN_DIR DATA
"""

import dataclasses
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ddjax.api.terminal.progress import WaitDisplay
from ddjax.backend.commands import command_invocation, message_prefix
from ddjax.backend.waits import observe_waits
from ddjax.cli.flags import run_with_flags
from ddjax.errors import InputError
from ddjax.runs.trained_run import TrainedRun
from ddjax.settings.fields import setting
from ddjax.settings.parameters import setting_fields
from ddjax.settings.request import GivenSettings
from ddjax.storage.files import atomic_output_path, escape_formula


@dataclasses.dataclass(frozen=True)
class PredictSettings:
    """Settings of `ddjax predict`."""

    device: str = setting(
        "mean",
        "Model that predicts: the name or number of a device, each (every device separately), mean (the mean "
        "prediction of all devices), or average (one model with the mean parameters of all devices).",
        section="Prediction",
    )
    include: tuple = setting(
        (),
        "Python file that defines a model of the run, or the model that computed its features; repeat the flag for "
        "several files.",
        section="Prediction",
    )
    models: str = setting(
        "",
        "If pretrained models have moved since the run, repeat its --models with their new paths. Default: the paths "
        "that the run recorded.",
        section="Prediction",
        is_main=True,
    )
    output: str = setting(
        "", "New CSV file for the predictions; by default, they go to stdout.", section="Prediction", is_main=True
    )


def _run_predict(command_line: GivenSettings) -> None:
    """Print the predictions of a run's trained models for the examples that the command line names."""
    settings = command_line.take(PredictSettings)
    arguments = command_line.arguments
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
    table[texts] = table[texts].map(_format_cell)
    table = table.rename(columns=escape_formula)
    if output:
        with atomic_output_path(output) as temporary:
            table.to_csv(temporary, index=False, lineterminator="\n")
        print(f"written to {output}")
    else:
        if not sys.stdout.isatty() and hasattr(sys.stdout, "reconfigure"):  # the code page would alter the labels
            sys.stdout.reconfigure(encoding="utf-8", newline="\n")
        table.to_csv(sys.stdout, index=False, lineterminator="\n")


def _format_cell(value: Any) -> Any:
    """Write an array, such as the predictions for all pixels of an image, in JSON; NumPy would abbreviate it."""
    return json.dumps(value.tolist()) if isinstance(value, np.ndarray) else escape_formula(value)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command with the arguments of the process, or with `argv`, and return its exit code."""
    summary = (
        "Apply the trained models of a run to new examples, in the format of its dataset; targets are optional:\n\n"
        f"  {command_invocation('predict')} runs/one new.csv --output=predictions.csv"
    )
    return run_with_flags(_run_predict, setting_fields(PredictSettings), summary, argv, arguments="RUN_DIR DATA")


if __name__ == "__main__":
    sys.exit(main())
