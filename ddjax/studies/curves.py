"""Convergence curves of a study, and properties of their runs that are known before training."""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from ddjax.algorithms import ALGORITHMS, CONSENSUS
from ddjax.learning import REGRESSION, infer_task
from ddjax.networks import Topology
from ddjax.schedules import build_schedule
from ddjax.settings.record import Record
from ddjax.studies.settings import has_one_model
from ddjax.sweeps.plan import SweepRun
from ddjax.theory import least_squares
from ddjax.theory.convergence import measure_averaging, measure_distillation
from ddjax.types import Problem


class Curve(NamedTuple):
    """Convergence curve: the measurements of one configuration, over rounds and seeds.

    Attributes:
      label: settings that distinguish the curve from the others.
      cells: one run per seed.
      rounds: the `[T]` rounds at which measurements were taken.
      values: name of a quantity, such as `consensus_error` → its `[S, T]` values for `S` seeds.
      devices: name of a quantity → its `[S, T, N]` values on each of the `N` devices.
      facts: metadata for `summary.json` by name, such as the spectral gap and the slopes that theory predicts.
    """

    label: str
    cells: list[SweepRun]
    rounds: np.ndarray
    values: dict[str, np.ndarray]
    devices: dict[str, np.ndarray]
    facts: dict[str, Any]


def convergence_measure(cell: SweepRun) -> Callable | None:
    """Return the function that measures convergence for a run's algorithm; `None` if the algorithm defines none."""
    entry = ALGORITHMS.parse(cell.settings.algorithm).entry
    return entry.measure or (measure_averaging if has_one_model(entry) else None)


def group_differing_in(cells: Sequence[SweepRun], name: str) -> list[list[int]]:
    """Group the indices of runs that differ only in the setting `name`."""
    groups: dict[str, list[int]] = {}
    for index, cell in enumerate(cells):
        groups.setdefault(str({**cell.values, name: None, "study_settings": None}), []).append(index)
    return list(groups.values())


def has_closed_form(cell: SweepRun, problem: Problem) -> bool:
    """Return whether the run's optimum can be computed in closed form.

    This requires linear models, squared loss, and at most `least_squares.LARGEST` coefficients over all devices.
    """
    models = {name.split(":")[0] for name in cell.settings.models.split("+")}
    unknowns = len(problem.private_indices) * (math.prod(problem.x.shape[1:]) + 1)
    linear = models == {"linear"} and not cell.settings.proxy
    return linear and infer_task(problem.y) is REGRESSION and unknowns <= least_squares.LARGEST


def effective_distillation_weight(cell: SweepRun) -> float:
    """Return the distillation weight `ρ`, or 0 for local training and for parameter averaging."""
    return cell.settings.distillation_weight if convergence_measure(cell) is measure_distillation else 0.0


def is_full_batch(cell: SweepRun) -> bool:
    """Return whether each step uses the full batch of private and reference data."""
    distils = convergence_measure(cell) is measure_distillation
    noisy = cell.settings.batch_size or cell.settings.gradient_noise
    return not noisy and not (distils and cell.settings.reference_batch_size)


def reached_solution(cell: SweepRun, distance: np.ndarray) -> bool:
    """Return whether the runs of one configuration have converged to the exact solution, up to rounding errors.

    Args:
      cell: any one of these runs, which gives the floating-point precision.
      distance: relative distance of each seed's run to the solution.
    """
    return bool(np.mean(distance) < (1e-8 if cell.settings.precision == "float64" else 1e-4))


def mixes_plainly(settings: Record) -> bool:
    """Return whether soft decisions are mixed by plain weighted averaging, without compression or delay."""
    return settings.mixing == "average" and not settings.compressor and not settings.message_delay


def step_sizes(settings: Record, name: str, rounds: np.ndarray) -> np.ndarray:
    """Return a scheduled step size in each of the `[T]` given rounds, as a multiple of its initial value.

    `name` selects the step size: `learning_rate` or `consensus_step_size`.
    """
    factor = build_schedule(getattr(settings, f"{name}_schedule")).step_sizes(1.0, settings.rounds)
    return np.broadcast_to(factor(rounds), rounds.shape)


def is_time_invariant(cell: SweepRun, topology: Topology) -> bool:
    """Return whether every round applies the same map to the state; for linear models, this map is linear.

    This holds only if each round takes one SGD step on all data with a constant step size, and uses the same mixing
    matrix. The consensus step size is not checked and may still vary.
    """
    settings = cell.settings
    step = (settings.optimizer, settings.learning_rate_schedule, settings.local_steps, settings.local_epochs)
    return (
        step == ("sgd", "constant", 1, 0)
        and mixes_plainly(settings)
        and CONSENSUS.is_builtin(settings.consensus)
        and is_full_batch(cell)
        and not (topology.network.changes or topology.network.loses_messages)
    )
