"""A run of a convergence study as the job of a sweep's worker, and the files in which its results are stored.

A convergence study is a sweep whose workers execute a `StudyJob`; one run covers a whole search for a step size.
Studies then share the planner, the store and the pool, and a search can adapt its grid without storing its trials.
"""

import itertools
import json
import math
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np
import pandas as pd

from ddjax.errors import InputError
from ddjax.experiments.construction.experiment import Experiment, build_experiment
from ddjax.experiments.file_names import CONFIG
from ddjax.runs.descriptions.overview import describe_graph_notes
from ddjax.settings.usage import learns_from_reference
from ddjax.simulation import Simulation
from ddjax.simulation.simulation import open_core
from ddjax.storage import records
from ddjax.storage.files import csv_text
from ddjax.storage.migration.studies import upgrade_measurements
from ddjax.studies.device_loss import CONVEX_LOSS, LOSS
from ddjax.studies.formulas import apply_rules
from ddjax.studies.measure import Measured, measure_runs, measured_rounds, precompile_runs, with_objective
from ddjax.studies.objectives import format_objective, solve_objective
from ddjax.studies.rules import find_rules, is_tunable
from ddjax.studies.search import choose_width
from ddjax.studies.settings import COSTS, StudySettings, find_ranges
from ddjax.sweeps.batches import RunBatch
from ddjax.sweeps.cells import Outcome, RunUpdate, failed_outcome
from ddjax.sweeps.estimates import Estimate
from ddjax.sweeps.plan import SweepRun


class StudyJob(NamedTuple):
    """The `worker.Job` of a study; `runs_at_once` limits the step sizes that are tried together, unless it is 0."""

    study: StudySettings
    runs_at_once: int

    @property
    def spreading(self) -> tuple[bool, ...]:
        """A run uses one accelerator, because step sizes are tried in batches."""
        return (False,)

    def prepare(self, run: SweepRun, mesh: jax.sharding.Mesh) -> SweepRun:
        """Give a run the values of its formulas, and the objective of the study."""
        return self._prepare(run, mesh, None)[0]

    def _prepare(
        self, run: SweepRun, mesh: jax.sharding.Mesh, like: Simulation | None
    ) -> tuple[SweepRun, Simulation | None]:
        run, like = apply_rules(run, self.study, mesh, like)
        return run._replace(settings=with_objective(run.settings, self.study)), like

    def divide(self, runs: Sequence[SweepRun], estimate: Estimate, total: int) -> list[RunBatch]:
        """Put runs together that differ only in given numbers of the algorithm; a search fills a batch by itself.

        The seeds of a `DeviceLoss` also share their data, and so their matrix multiplications.
        """
        groups: dict[str, list[SweepRun]] = {}
        for run in runs:
            free = ("seed",) if run.settings.models in (LOSS, CONVEX_LOSS) else ()
            shared = [run.values[name] for name, field in run.fields.items() if not (is_tunable(field) or name in free)]
            groups.setdefault(
                run.name if find_ranges(run, self.study) else repr([run.settings.rounds, shared]), []
            ).append(run)
        batches = []
        for group in groups.values():
            width = math.ceil(len(group) / math.ceil(len(group) / estimate.width))
            trials = estimate.width if find_ranges(group[0], self.study) else width
            batches += [RunBatch(group[start : start + width], trials) for start in range(0, len(group), width)]
        return batches

    def describe(self, run: SweepRun, experiment: Experiment, estimate: Estimate) -> Estimate:
        """Check that the study can measure a run, and add the formula and the constants of its objective."""
        if find_ranges(run, self.study) and not estimate.takes_hyperparameters:
            raise InputError("the algorithm branches on a hyperparameter, so it cannot be tuned; give --learning_rate")
        uses_reference = learns_from_reference(experiment.record.entry)
        is_loss = run.settings.models in (LOSS, CONVEX_LOSS) or run.settings.dataset.partition(":")[0] == "quadratic"
        objective = format_objective(experiment, self.study, solve_objective(experiment, self.study))
        return estimate._replace(
            lines=[
                line for line in estimate.lines if not is_loss and (uses_reference or not line.startswith("reference"))
            ],
            details=[*objective, *describe_graph_notes(experiment)],
            width=choose_width(experiment, self.runs_at_once) if estimate.takes_hyperparameters else 1,
            overhead=estimate.overhead + estimate.compiling,  # a job does not report its compilation separately
            compiling=0.0,
            workload=estimate.workload._replace(parts=1),
        )

    def precompile(self, batch: RunBatch, mesh: jax.sharding.Mesh, like: Simulation | None) -> Simulation:
        """Build the runs of a batch, and begin to compile the programs of the first."""
        runs = []
        experiments = []
        for run in batch.runs:
            run, like = self._prepare(run, mesh, like)
            runs.append(run)
            experiments.append(build_experiment(run.settings, mesh, like))
            like = experiments[-1].simulation
        first = experiments[0].simulation
        if all(experiment.simulation.traced is first.traced for experiment in experiments):
            precompile_runs(runs, experiments, self.study, batch.width)
        return first

    def execute(
        self, batch: RunBatch, mesh: jax.sharding.Mesh, like: Simulation | None, report: Callable[[RunUpdate], None]
    ) -> tuple[list[Outcome], Simulation | None]:
        """Tune and measure runs; return their files, and a simulation for the next batch."""
        began = time.perf_counter()
        runs = []
        experiments = []
        outcomes = dict[str, Outcome]()
        for run in batch.runs:
            try:
                run, like = self._prepare(run, mesh, like)
                experiments.append(build_experiment(run.settings, mesh, like))
            except InputError as error:  # such as a graph that only this seed leaves unconnected
                outcomes[run.name] = failed_outcome(error)
            else:
                runs.append(run)
                like = experiments[-1].simulation
        start = time.perf_counter()
        measured: list[Measured] = []
        # The graphs of two seeds may have different numbers of links, and so different programs.
        pairs = zip(runs, experiments, strict=True)
        for _, group in itertools.groupby(pairs, lambda pair: id(open_core(pair[1].simulation))):
            cells, built = zip(*group, strict=True)
            width = batch.width if len(cells) == len(batch.runs) else len(cells)
            measured += measure_runs(cells, built, self.study, width, lambda round: report(RunUpdate(round)))
        seconds = [duration / max(len(runs), 1) for duration in (start - began, time.perf_counter() - start)]
        for run, experiment, results in zip(runs, experiments, measured, strict=True):
            outcomes[run.name] = self._format_files(seconds[0], seconds[1], run, experiment, results)
        return [outcomes[run.name] for run in batch.runs], like

    def _format_files(
        self, preparing: float, seconds: float, run: SweepRun, experiment: Experiment, measured: Measured
    ) -> Outcome:
        values, devices, facts = measured
        rounds = [0, *measured_rounds(run.settings, self.study.points)]
        result = facts["result"]
        numbers = {
            name: result.get(f"{name}_value", result["step_size"]) for name in ("learning_rate", *find_rules(run))
        }
        text = ", ".join(
            f"{name.replace('learning_rate', 'step size')} {x:.3g}" for name, x in numbers.items() if x > 0
        )
        text = text or "its own step sizes"
        if math.isfinite(result.get("rounds_to_target", math.nan)):
            text = f"{result['rounds_to_target']:,} rounds to the target, {text}"
        summary = {"status": "done", "rounds": run.settings.rounds, "device_steps_per_second": None}
        if not np.isfinite(values["objective"][-1]):
            summary = {"status": "diverged", "reason": f"the error grew too large with {text}"}
            text = f"diverged with {text}"
        config = records.build_full_config(experiment)
        config["flags"] |= {name: numbers[name] for name in find_ranges(run, self.study)}
        texts = {
            CONFIG: json.dumps(config, indent=2),
            "summary.json": json.dumps(summary | {"seconds_prepare": preparing, "facts": facts}, indent=2),
            "metrics.csv": csv_text(
                {"round": round, **{name: column[t] for name, column in values.items()}, "seconds_train": seconds}
                for t, round in enumerate(rounds)
            ),
            "devices.json": json.dumps({name: table.tolist() for name, table in devices.items()}),
        }
        text = "; ".join(filter(None, [text, result.get("note")]))
        return Outcome(text, texts, experiment.facts["files"], trained=seconds)


def read_measured(folder: Path) -> Measured:
    """Read the results of a run from its folder; raise `InputError` if a file is damaged."""
    try:
        table = pd.read_csv(folder / "metrics.csv", dtype=object).drop(columns="seconds_train")
        devices, summary = (json.loads((folder / f"{name}.json").read_text("utf-8")) for name in ("devices", "summary"))
        values = {name: np.array([*map(float, column)]) for name, column in table.items()}
        devices = {name: np.array(rows, float) for name, rows in devices.items()}
        values, devices = upgrade_measurements(values, devices, [*COSTS][1:])
        del values["round"]
        return Measured(values, devices, summary["facts"])
    except OSError, ValueError, KeyError, AttributeError:
        raise InputError(f"{str(folder)!r} is damaged; remove it to repeat that run") from None
