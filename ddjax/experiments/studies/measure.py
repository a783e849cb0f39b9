"""Runs one configuration of a study with each seed, and measures its convergence."""

import math
import operator
from collections.abc import Callable, Sequence
from functools import partial, reduce
from typing import Any, Protocol

import jax
import numpy as np

from ddjax.errors import InputError
from ddjax.experiments.construction import execution
from ddjax.experiments.construction.experiment import Experiment, build
from ddjax.experiments.options.settings import Settings
from ddjax.experiments.studies.curves import (
    Curve,
    convergence_measure,
    effective_distillation_weight,
    has_closed_form,
    is_time_invariant,
    mixes_plainly,
    step_sizes,
)
from ddjax.experiments.studies.derive import consensus_rule
from ddjax.experiments.studies.laws import predict_slopes
from ddjax.experiments.studies.settings import StudySettings
from ddjax.experiments.sweeps.plan import SweepRun
from ddjax.mixing.average import weighted_average
from ddjax.mixing.server import server
from ddjax.theory import least_squares, least_squares_rates, rates
from ddjax.theory.convergence import linear_coefficients, measure_averaging, measure_distillation
from ddjax.theory.examination import examine_devices
from ddjax.types import Problem

Values = dict[str, np.ndarray]


class StudyProgress(Protocol):
    """Receiver of the progress of a study, such as a display in the console."""

    def begin(self, cell: SweepRun) -> None:
        """Report that a run is being built and compiled."""

    def train(self, cell: SweepRun) -> None:
        """Report that a run starts to train."""

    def end(self, cell: SweepRun, result: str, ran: bool) -> None:
        """Report that a run has ended, with a short `result`; `ran` says whether it completed all its rounds."""


def run_curve(
    cells: Sequence[SweepRun], label: str, derived: dict[str, float], study: StudySettings, display: StudyProgress
) -> Curve:
    """Run one configuration with each of its seeds, and return the measured convergence curve.

    Args:
      cells: one run per seed.
      label: label of the curve.
      derived: `learning_rate` and `rounds` by name, if ddjax derived them from theory.
      study: settings of the study.
      display: receiver of the progress of each run.
    """
    settings = cells[0].settings
    metadata: dict[str, Any] = {"derived": derived, "endpoints": [], "spectral_gap": [], "neighbors": []}
    metadata["mixing_decay"] = None
    step = f"{settings.rounds:,} rounds, step size {settings.learning_rate:.3g}"
    points = measured_rounds(settings, study.points)
    values: dict[str, list[np.ndarray]] = {}
    devices: dict[str, list[np.ndarray]] = {}
    first: Any = None
    for cell in cells:
        display.begin(cell)
        # On several shards, hyperparameters are constants of the program, and their defaults may depend on the graph.
        experiment = build(cell.settings, like=first and first.simulation if jax.device_count() == 1 else None)
        if first is None:  # all seeds share one function and one population, for which the program is compiled
            first, measure = experiment, _build_measure(cell, experiment, has_closed_form(cell, experiment.problem))
        with execution.precision_scope(cell.settings):
            key, simulation = jax.random.key(cell.settings.seed), experiment.simulation
            state = simulation.init(key)
            simulation.compile_record(key, state, points, measure)
            display.train(cell)
            state, recorded = simulation.record(key, state, points, measure)
            totals, device_values = _collect_measurements(cell, experiment, points, recorded, metadata)
            if study.endpoints:
                measure_kind = convergence_measure(cell)
                assert measure_kind is not None
                ends = examine_devices(first.population, state, experiment.problem, measure_kind, study.endpoints)
                metadata["endpoints"] += [{"seed": cell.settings.seed, **end._asdict()} for end in ends]
        for rows, measurements in ((values, totals), (devices, device_values)):
            for name, value in measurements.items():
                rows.setdefault(name, []).append(value)
        if "topology" in experiment.resolved.used:
            matrices = experiment.topology.matrices
            metadata["spectral_gap"].append(experiment.topology.spectral_gap)
            metadata["neighbors"].append(in_degrees(matrices))
            network = experiment.topology.network
            if cell is cells[0] and not (network.draws or network.loses_messages):
                metadata["mixing_decay"] = rates.mixing_decay(matrices)
        display.end(cell, step, ran=True)
    if None in metadata["spectral_gap"]:
        metadata["spectral_gap"] = []
    metadata["theory"] = predict_slopes(cells[0], metadata, points, fit_window(points, study.window))
    stacked, per_device = ({name: np.array(rows) for name, rows in kind.items()} for kind in (values, devices))
    return Curve(label, list(cells), points, stacked, per_device, metadata)


def _collect_measurements(
    cell: SweepRun, experiment: Experiment, points: np.ndarray, recorded: tuple, facts: dict[str, Any]
) -> tuple[Values, Values]:
    """Return one seed's measurements, as aggregates over devices and per device; add its metadata to `facts`."""
    quantities, coefficients = recorded
    per_device = {name: np.asarray(value, np.float64) for name, value in quantities._asdict().items()}
    mean = per_device["gradient_norm_sq"].mean(-1)
    steps = step_sizes(cell.settings, "learning_rate", points)
    totals: Values = {
        "objective": per_device.pop("objective"),
        "gradient_norm_sq_mean": mean,
        "gradient_norm_sq_max": per_device["gradient_norm_sq"].max(-1),
        "gradient_norm_sq_running": rates.running_average(points, mean, steps),
        "own_gradient_norm_sq_mean": per_device["own_gradient_norm_sq"].mean(-1),
        "consensus_error": per_device["consensus_error"].mean(-1),
        "distance_to_solution": np.full(len(points), np.nan),
        "distance_to_centralized": np.full(len(points), np.nan),
    }
    facts["solved"], facts["consensus_step_size"] = coefficients is not None, experiment.consensus_step_size
    facts["loses_messages"] = experiment.topology.network.loses_messages
    if facts["solved"]:
        totals["distance_to_solution"], predictions = compare_with_solution(cell, experiment, np.asarray(coefficients))
        totals["distance_to_centralized"] = _distance_to_centralized(experiment.problem, np.asarray(coefficients))
        for name, number in predictions.items():
            facts.setdefault(name, []).append(number)
    return totals, per_device


def measured_rounds(settings: Settings, points: int) -> np.ndarray:
    """Choose at most `points` rounds at which to measure convergence, evenly spaced on a logarithmic scale."""
    return np.unique(np.round(np.geomspace(1, settings.rounds, points)).astype(int))


def in_degrees(matrices: Sequence[Any]) -> list[int]:
    """Return for each device the number of other devices from which it receives in any of the mixing `matrices`."""
    links = reduce(operator.add, map(abs, matrices)) != 0
    return (links.sum(axis=1) - links.diagonal()).tolist()


def _build_measure(cell: SweepRun, experiment: Experiment, solved: bool) -> Callable:
    """Build the function that `Simulation.record` calls to measure convergence from the algorithm's state.

    If `solved` is true, the problem has a closed-form solution, and the function also returns the linear coefficients.
    """
    settings = cell.settings
    kind: Any = convergence_measure(cell)
    if kind is measure_distillation:
        mixer = None  # the graph, memory and draws of a past round are not available
        network = experiment.topology.network
        deterministic = not (network.draws or network.loses_messages)
        uses_server = settings.mixing == "server" and not settings.compressor
        if deterministic and (uses_server or settings.algorithm == "server_distillation"):
            mixer = server()
        elif deterministic and mixes_plainly(settings):
            mixer = weighted_average()
        kind = partial(kind, mixer=mixer)

    def measure(state: Any, problem: Problem) -> tuple:
        return kind(experiment.population, state, problem), linear_coefficients(state.devices) if solved else None

    return measure


def _distance_to_centralized(problem: Problem, coefficients: np.ndarray) -> np.ndarray:
    """Compute the relative distances `[T]` of the devices' linear models to the minimizer of their mean loss."""
    equations = least_squares.normal_equations(problem, coefficients.shape[-1])
    solution = least_squares.shared_model_solution(equations)
    return least_squares.relative_distance(
        coefficients, solution, least_squares.shared_identifiable_directions(equations)
    )


def compare_with_solution(
    cell: SweepRun, experiment: Experiment, coefficients: np.ndarray
) -> tuple[np.ndarray, dict[str, float]]:
    """Return the relative distances of the linear models to the exact solution, and what theory predicts for them.

    There is one distance per measured round. The dictionary of theoretical values is filled only for distillation with
    full batches and constant step sizes.

    `predicted_distance` is the distance from the iteration's fixed point to the solution. With the consensus rule
    `tracking` it is 0, and `predicted_rate` is the logarithm of the factor by which the distance shrinks per round.
    """
    if convergence_measure(cell) is measure_averaging:
        return _distance_to_centralized(experiment.problem, coefficients), {}
    settings, rho = cell.settings, effective_distillation_weight(cell)
    equations = least_squares.normal_equations(experiment.problem, coefficients.shape[-1])
    directions = least_squares.identifiable_directions(equations, rho)
    solution = least_squares.co_regularized(equations, rho)
    distances = least_squares.relative_distance(coefficients, solution, directions)
    falling = settings.consensus == "gradient" and settings.consensus_step_size_schedule != "constant"
    if settings.algorithm != "distillation" or falling or not is_time_invariant(cell, experiment.topology):
        return distances, {}
    consensus, matrix, zeta = consensus_rule(cell, experiment)
    if consensus == "tracking":
        factor = least_squares_rates.contraction_factor(equations, rho, settings.learning_rate, consensus, matrix)
        return distances, {"predicted_distance": 0.0, "predicted_rate": math.log(factor)}
    follows = least_squares.target_matrix(consensus, matrix, zeta)
    limit = least_squares.solve_fixed_point(equations, rho, follows)
    return distances, {
        "predicted_distance": float(least_squares.relative_distance(limit[None], solution, directions)[0])
    }


def fit_window(rounds: np.ndarray, text: str) -> tuple[int, int]:
    """Parse `text`, the value of `--window`, into the first and the last round over which rates are fitted.

    If `text` is empty, the fits use the last 90 % of the rounds.
    """
    last = int(rounds[-1])
    if not text:
        return max(last // 10, 1), last
    first, _, end = text.partition(":")
    if not (first.isdecimal() and end.isdecimal() and 0 < int(first) < int(end)):
        raise InputError(f"window must be FIRST:LAST with 1 ≤ FIRST < LAST, in rounds, as in 100:1000, got {text!r}")
    return int(first), int(end)
