"""Computes the traffic, simulated time and energy of an experiment without training its models."""

import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

from ddjax.backend import sharding
from ddjax.errors import InputError
from ddjax.experiments import result_rows
from ddjax.experiments.construction import execution
from ddjax.experiments.construction.experiment import Experiment, build_experiment
from ddjax.experiments.construction.profiles import simulated_cost_labels
from ddjax.experiments.construction.rules import Sources
from ddjax.settings.measurements import without_measurements
from ddjax.settings.record import Record, mark_given
from ddjax.simulation.untrained import dry_run_simulation
from ddjax.storage.resuming import decide_or_resume, ignore_rounding, saved_config
from ddjax.text import format_number, format_simulated_time

_COUNTED = ("bytes_sent_total", "bytes_sent_max", "bytes_received_max", "device_steps")


def build_on_one(settings: Record) -> Experiment:
    """Build an experiment on a single accelerator, as `dry_run_costs` requires."""
    return build_experiment(settings, sharding.make_device_mesh(jax.local_devices()[:1]))


def dry_run_costs(experiment: Experiment) -> Iterator[dict[str, Any]]:
    """Yield the rows that the run would write to `metrics.csv`, without training any model.

    Only the columns for bytes, optimizer steps, simulated times and energies are meaningful.

    Raises:
      InputError: the algorithm's traffic depends on what the devices learn, so only training can determine it.
    """
    settings = experiment.record
    try:
        with execution.precision_scope(settings):
            simulation = dry_run_simulation(experiment.simulation)
    except InputError as error:
        raise InputError(f"only training shows the costs of {settings.algorithm}, because {error}") from None
    plain = without_measurements(settings)  # measurements need models
    for _, evaluation in experiment._replace(simulation=simulation, record=plain).iterate():
        reference = experiment.simulation.count_reference_bytes(evaluation)
        yield result_rows.metrics_row(settings, evaluation, reference, experiment.facts)


def describe_simulated_costs(row: Mapping[str, Any]) -> str:
    """Describe the simulated costs in a row of `metrics.csv`, as in `2.3 min and 49.9 J per device on phones`."""
    profiles = [name.removeprefix("joules_") for name in simulated_cost_labels(row) if name.startswith("joules_")]
    return ", ".join(
        f"{format_simulated_time(row[f'seconds_{profile}'])} and {format_number(row[f'joules_{profile}'])} J per "
        f"device on {profile}"
        for profile in profiles
    )


def recompute_simulated_costs(
    folder: Path, columns: Mapping[str, np.ndarray], clock: str, include: Sequence[str] = ()
) -> dict[str, np.ndarray]:
    """Compute the times and energies that a stored run would have had with another `--clock`.

    Args:
      folder: output folder of the run.
      columns: columns of its `metrics.csv`.
      clock: hardware profiles for which to simulate time and energy, such as `phones`, written as in `--clock`.
      include: the Python files that the run was given.

    Returns:
      The columns `seconds_PROFILE` and `joules_PROFILE`.

    Raises:
      InputError: the run cannot be timed without running it again; the message says why.
    """
    rounds = columns["round"].astype(int).tolist()
    every = math.gcd(*rounds[:-1]) or rounds[-1] or 1  # the last round need not be a multiple
    try:
        saved = decide_or_resume(
            Sources(mark_given({"output_dir": str(folder), "resume": True, "include": tuple(include)}))
        )
        experiment = build_on_one(dataclasses.replace(saved, clock=clock, eval_every=every, checkpoint_every=0))
        stored = saved_config(folder).get("data", {})
        digest = ignore_rounding(experiment.facts, stored)["digest"]
        if stored.get("digest", digest) != digest:
            raise InputError("its data or its graph have changed")
        rows = []
        for row in _time_without_training(experiment):
            if row["round"] in rounds:
                rows.append(row)
            if len(rows) == len(rounds):
                break
        if any([row[name] for row in rows] != columns[name].tolist() for name in _COUNTED):
            raise InputError("this version of ddjax counts other messages or steps than the run did")
    except InputError as error:
        raise InputError(f"{str(folder)!r} cannot be timed afterwards: {error}") from None
    return {name: np.array([row[name] for row in rows]) for name in simulated_cost_labels(rows[0])}


def _time_without_training(experiment: Experiment) -> Iterator[dict[str, Any]]:
    try:
        yield from dry_run_costs(experiment)
    except InputError as error:
        raise InputError(f"{error}; train it with --clock") from None
