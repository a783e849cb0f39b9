"""Derivation of step sizes and numbers of rounds from the curvature of the problem and the spectrum of the graph."""

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from ddjax.backend.sharding import make_device_mesh
from ddjax.errors import InputError
from ddjax.experiments.construction.experiment import Experiment, build_experiment
from ddjax.experiments.construction.sparse import is_sparse
from ddjax.studies.curves import effective_distillation_weight, has_closed_form, is_time_invariant
from ddjax.sweeps.plan import SweepRun
from ddjax.theory import least_squares, least_squares_rates, rates

_MOST_ROUNDS = 10_000_000  # largest derived number of rounds that is run


def prepare_curve(
    cells: Sequence[SweepRun], describe_data: Callable[[Experiment], list[str]] | None = None
) -> tuple[list[SweepRun], dict[str, float], list[str]]:
    """Check the runs of one configuration by building them, and derive `learning_rate` and `rounds` if they are 0.

    Args:
      cells: one run per seed.
      describe_data: returns a description of an experiment's data, as lines; `None` for no description.

    Returns:
      The runs with the derived settings filled in, the derived settings by name, and the description of the data.

    Raises:
      InputError: a setting is wrong, or `learning_rate` or `rounds` is 0 but cannot be derived for this configuration.
    """
    names = [name for name in ("learning_rate", "rounds") if not getattr(cells[0].settings, name)]
    names = [name for name in names if cells[0].values[name] is not None]  # an Optax optimizer has its own rate
    steps = []
    rounds = []
    lines = []
    for cell in cells if names or describe_data else ():
        settings, step = cell.settings, cell.settings.learning_rate
        experiment = build_experiment(
            dataclasses.replace(settings, learning_rate=step or 1.0), make_device_mesh(jax.local_devices())
        )
        if describe_data:
            lines += describe_data(experiment)
        if not names:
            continue
        solved = settings.algorithm in ("distillation", "local") and has_closed_form(cell, experiment.problem)
        if is_sparse(experiment.problem, experiment.facts) or not (
            solved and is_time_invariant(cell, experiment.topology)
        ):
            raise InputError(
                f"give --{' and --'.join(names)}, or tune the step size with --target_error; these settings "
                "can be derived only for distillation or local, with linear models (at "
                f"most {least_squares.LARGEST} coefficients in all), squared loss, one sgd step of constant size on "
                "all data per round, a built-in consensus rule, uncompressed averaging and a graph that does not change"
            )
        if "rounds" in names and settings.consensus_step_size_schedule != "constant":
            raise InputError(
                "--rounds cannot be derived if --consensus_step_size_schedule is not constant; give a number"
            )
        equations = least_squares.normal_equations(experiment.problem, 1)
        rho = effective_distillation_weight(cell)
        curvatures, pull = least_squares_rates.curvature_bounds(equations, rho)
        consensus, matrix, zeta = consensus_rule(cell, experiment)
        steps.append(step or rates.full_batch_step_size(curvatures, pull, np.linalg.eigvals(matrix), consensus, zeta))
        if "rounds" in names:
            factor = least_squares_rates.contraction_factor(equations, rho, steps[-1], consensus, matrix, zeta)
            needed = math.log(1e-10 if settings.precision == "float64" else 1e-5) / math.log(factor)
            if needed > _MOST_ROUNDS:
                raise InputError(
                    f"{cell.label} needs about {needed:,.0f} rounds at step size {steps[-1]:.3g}, because the data "
                    "and the graph are ill-conditioned; give --rounds"
                )
            rounds.append(math.ceil(needed))
    derived = {"learning_rate": min(steps, default=0.0), "rounds": max(rounds, default=0)}
    values: dict[str, Any] = {name: derived[name] for name in names}
    new_cells = [cell._replace(settings=dataclasses.replace(cell.settings, **values)) for cell in cells]
    return new_cells, values, lines


def consensus_rule(cell: SweepRun, experiment: Experiment) -> tuple[str, np.ndarray, float]:
    """Return a run's consensus rule (its setting `consensus`), its mixing matrix and its consensus step size.

    `local` is treated as the rule `neighbors` with a distillation weight of 0.
    """
    consensus = cell.settings.consensus if cell.settings.algorithm == "distillation" else "neighbors"
    return consensus, experiment.topology.matrices[0].toarray(), experiment.consensus_step_size or 0.0
