"""A run of a convergence study as the job of a sweep's worker, and the files in which its results are stored."""

import json
import math
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np
import pandas as pd

from ddjax.errors import InputError
from ddjax.experiments.construction.experiment import Experiment, build
from ddjax.experiments.options.resolution import learns_from_reference
from ddjax.experiments.storage import records
from ddjax.experiments.storage.files import csv_text
from ddjax.experiments.studies.device_loss import CONVEX_LOSS, LOSS
from ddjax.experiments.studies.measure import Measured, measure_run, measured_rounds
from ddjax.experiments.studies.objectives import describe_objective
from ddjax.experiments.studies.search import choose_width
from ddjax.experiments.studies.settings import StudySettings, is_tuned
from ddjax.experiments.sweeps.cells import Outcome, Report
from ddjax.experiments.sweeps.estimates import Estimate
from ddjax.experiments.sweeps.plan import SweepRun
from ddjax.simulation import Simulation
from ddjax.simulation.simulation import open_core


class StudyJob(NamedTuple):
    """The `worker.Job` of a study; `runs_at_once` limits the step sizes that are tried together, unless it is 0."""

    study: StudySettings
    runs_at_once: int

    def describe(self, run: SweepRun, experiment: Experiment, estimate: Estimate) -> Estimate:
        """Check that the study can measure a run, and add the formula and the constants of its objective."""
        if is_tuned(run, self.study) and open_core(experiment.simulation).compiles_values:
            raise InputError("the algorithm branches on a hyperparameter, so it cannot be tuned; give --learning_rate")
        uses_reference = learns_from_reference(experiment.resolved.entry)
        is_loss = run.settings.models in (LOSS, CONVEX_LOSS)
        return estimate._replace(
            lines=[
                line for line in estimate.lines if not is_loss and (uses_reference or not line.startswith("reference"))
            ],
            details=describe_objective(experiment, self.study),
            memory=estimate.memory * choose_width(experiment, self.runs_at_once),
            overhead=estimate.overhead + estimate.compiling,  # a job does not report its compilation separately
            compiling=0.0,
        )

    def execute(
        self, run: SweepRun, mesh: jax.sharding.Mesh, like: Simulation | None, report: Callable[[Report], None]
    ) -> tuple[Outcome, Simulation]:
        """Tune and measure a run; return its files, and its simulation for the next run."""
        began = time.perf_counter()
        experiment = build(run.settings, mesh, like)
        start = time.perf_counter()
        values, devices, facts = measure_run(run, experiment, *self, lambda round: report(Report(round)))
        seconds, rounds = time.perf_counter() - start, measured_rounds(run.settings, self.study.points)
        result = facts["result"]
        text = f"step size {result['step_size']:.3g}"
        if math.isfinite(result.get("rounds_to_target", math.nan)):
            text = f"{result['rounds_to_target']:,} rounds to the target, {text}"
        summary = {"status": "done", "rounds": run.settings.rounds, "device_steps_per_second": None}
        if not np.isfinite(values["objective"][-1]):
            text = f"diverged with {text}"
            summary = {"status": "diverged", "reason": text}
        config = records.build_config(experiment)
        config["flags"] |= {"learning_rate": result["step_size"]} if is_tuned(run, self.study) else {}
        texts = {
            "config.json": json.dumps(config, indent=2),
            "summary.json": json.dumps(summary | {"seconds_prepare": start - began, "facts": facts}, indent=2),
            "metrics.csv": csv_text(
                {"round": round, **{name: column[t] for name, column in values.items()}, "seconds_train": seconds}
                for t, round in enumerate(rounds)
            ),
            "devices.json": json.dumps({name: table.tolist() for name, table in devices.items()}),
        }
        text = "; ".join(filter(None, [text, result.get("note")]))
        return Outcome(text, texts, experiment.facts["files"], trained=seconds), experiment.simulation


def read_measured(folder: Path) -> Measured:
    """Read the results of a run from its folder; raise `InputError` if a file is damaged."""
    try:
        table = pd.read_csv(folder / "metrics.csv", dtype=object).drop(columns=["round", "seconds_train"])
        devices, summary = (json.loads((folder / f"{name}.json").read_text("utf-8")) for name in ("devices", "summary"))
        values = {name: np.array([*map(float, column)]) for name, column in table.items()}
        return Measured(values, {name: np.array(rows) for name, rows in devices.items()}, summary["facts"])
    except (OSError, ValueError, KeyError, AttributeError):
        raise InputError(f"{str(folder)!r} is damaged; remove it to repeat that run") from None
