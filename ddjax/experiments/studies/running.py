"""Runs a convergence study one configuration at a time, and stores the results after each configuration."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ddjax.errors import InputError
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.storage import records
from ddjax.experiments.studies import page
from ddjax.experiments.studies.curves import Curve, group_differing_in, reached_solution
from ddjax.experiments.studies.derive import prepare_curve
from ddjax.experiments.studies.fits import fit_dependence, fit_slopes
from ddjax.experiments.studies.measure import StudyProgress, fit_window, measured_rounds, run_curve
from ddjax.experiments.studies.settings import StudySettings
from ddjax.experiments.sweeps.plan import SweepRun


class PlannedCurve(NamedTuple):
    """Configuration of a convergence study whose settings are checked and complete, but which has not run yet.

    Attributes:
      cells: one run per seed.
      derived: `learning_rate` and `rounds` by name, if ddjax derived them from theory.
      lines: lines that describe the data.
    """

    cells: list[SweepRun]
    derived: dict[str, float]
    lines: list[str]


def plan_curves(
    cells: Sequence[SweepRun], study: StudySettings, describe_data: Callable[[Experiment], list[str]] | None = None
) -> list[PlannedCurve]:
    """Group the runs that differ only in their seed; each group will give one convergence curve.

    The runs are checked, and `learning_rate` and `rounds` are derived from theory where they are 0.

    Args:
      cells: all runs of the study.
      study: settings of the study.
      describe_data: returns a description of an experiment's data, as lines.

    Raises:
      InputError: a setting is wrong or cannot be derived, or fewer than two measured rounds lie in `--window`.
    """
    curves = [
        PlannedCurve(*prepare_curve([cells[i] for i in indices], describe_data))
        for indices in group_differing_in(cells, "seed")
    ]
    for curve in curves:
        points = measured_rounds(curve.cells[0].settings, study.points)
        first, last = fit_window(points, study.window)
        if ((points >= first) & (points <= last)).sum() < 2:
            raise InputError(
                f"fits need two measured rounds from {first} to {last}; increase --points or give another --window"
            )
    return curves


def run_curves(
    planned: Sequence[PlannedCurve], study: StudySettings, folder: Path, command: str, progress: StudyProgress
) -> tuple[list[Curve], dict[str, Any]]:
    """Run each planned configuration with all its seeds, and measure its convergence curve.

    The result files are rewritten after each configuration, so that an interrupted study keeps the finished ones.

    Args:
      planned: configurations to run.
      study: settings of the study.
      folder: folder into which the tables are written.
      command: command line that started the study, which the summary records.
      progress: receiver of the progress of each run.

    Returns:
      The measured curves, and the contents of `summary.json`.
    """
    curves: list[Curve] = []
    summary: dict[str, Any] = {}
    for cells, derived, _ in planned:
        label = ", ".join(part for part in cells[0].label.split(", ") if not part.startswith("seed="))
        curves.append(run_curve(cells, label or cells[0].settings.algorithm, derived, study, progress))
        summary = {"command": command, **_summarize_study(curves, len(planned), study)}
        page.write_tables(folder, curves, summary)
    return curves, summary


def has_diverged(curve: Curve) -> bool:
    """Return whether the final objective of any seed is not finite."""
    return not np.isfinite(curve.values["objective"][:, -1]).all()


def _summarize_study(curves: Sequence[Curve], planned: int, study: StudySettings) -> dict[str, Any]:
    """Return the contents of `summary.json`, except for the command."""
    return {
        "curves_planned": planned,
        **records.describe_environment(),
        "curves": [
            {
                "label": curve.label,
                "flags": curve.cells[0].settings.values(),
                "seeds": [cell.settings.seed for cell in curve.cells],
                "window": fit_window(curve.rounds, study.window),
                "final": {name: values[:, -1].tolist() for name, values in curve.values.items()},
                "reached": reached_solution(curve.cells[0], curve.values["distance_to_solution"][:, -1]),
                "slopes": fit_slopes(curve, fit_window(curve.rounds, study.window)),
                **curve.facts,
            }
            for curve in curves
        ],
        "dependence": fit_dependence(curves),
    }
