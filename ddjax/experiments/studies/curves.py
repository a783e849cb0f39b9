"""Curves of a study, and properties that are known before a curve is run."""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from ddjax.algorithms import ALGORITHMS
from ddjax.experiments.options.settings import Settings
from ddjax.experiments.sweeps.plan import SweepRun
from ddjax.learning import REGRESSION, infer_task
from ddjax.networks import Topology
from ddjax.schedules import build_schedule
from ddjax.theory import least_squares
from ddjax.theory.convergence import measure_distillation
from ddjax.types import Problem


class Curve(NamedTuple):
    """Measurements of one combination of settings, run with every seed.

    Attributes:
      label: settings that distinguish the curve from the others.
      cells: one run per seed.
      rounds: `[T]` measured rounds.
      values: quantity → `[S, T]` values for `S` seeds.
      devices: quantity → `[S, T, N]` values of the devices.
      facts: metadata of the curve for the summary, by name.
    """

    label: str
    cells: list[SweepRun]
    rounds: np.ndarray
    values: dict[str, np.ndarray]
    devices: dict[str, np.ndarray]
    facts: dict[str, Any]


def convergence_measure(cell: SweepRun) -> Callable | None:
    """Return the function that measures the convergence of a run's algorithm; `None` if no function does."""
    return ALGORITHMS.parse(cell.settings.algorithm).entry.measure


def group_differing_in(cells: Sequence[SweepRun], name: str) -> list[list[int]]:
    """Group the indices of runs that differ only in the setting `name`."""
    groups: dict[str, list[int]] = {}
    for index, cell in enumerate(cells):
        groups.setdefault(str({**cell.values, name: None}), []).append(index)
    return list(groups.values())


def has_closed_form(cell: SweepRun, problem: Problem) -> bool:
    """Return whether the solution has a closed form: linear models, squared loss and not too many coefficients."""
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
    return not cell.settings.batch_size and not (distils and cell.settings.reference_batch_size)


def reached_solution(cell: SweepRun, distance: np.ndarray) -> bool:
    """Return whether a curve has reached the solution, up to the floating-point precision of its runs.

    Args:
      cell: a run of the curve.
      distance: relative distance of each seed's run to the solution.
    """
    return bool(np.mean(distance) < (1e-8 if cell.settings.precision == "float64" else 1e-4))


def mixes_plainly(settings: Settings) -> bool:
    """Return whether soft decisions are mixed by plain weighted averaging, without compression or delay."""
    return settings.mixing == "average" and not settings.compressor and not settings.message_delay


def step_sizes(settings: Settings, name: str, rounds: np.ndarray) -> np.ndarray:
    """Compute the schedule of `learning_rate` or `consensus_step_size` at `[T]` rounds, relative to its first value."""
    factor = build_schedule(getattr(settings, f"{name}_schedule")).step_sizes(1.0, settings.rounds)
    return np.broadcast_to(factor(rounds), rounds.shape)


def is_time_invariant(cell: SweepRun, topology: Topology) -> bool:
    """Return whether every round applies the same linear map to linear models, apart from the consensus step size.

    This holds only if each round takes one SGD step on all data with a constant step size, and uses the same mixing
    matrix.
    """
    settings = cell.settings
    step = (settings.optimizer, settings.learning_rate_schedule, settings.local_steps, settings.local_epochs)
    return (
        step == ("sgd", "constant", 1, 0)
        and mixes_plainly(settings)
        and is_full_batch(cell)
        and not (topology.network.changes or topology.network.loses_messages)
    )
