"""Measurement of the runs of a study, and their combination into one curve per configuration."""

import math
import operator
from collections.abc import Callable, Sequence
from functools import partial, reduce
from typing import Any, NamedTuple, Protocol

import jax
import numpy as np

from ddjax.backend import sharding, strategies
from ddjax.backend.footprint import operation_count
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
from ddjax.experiments.studies.objectives import extract_model, solve_objective, view_as_devices
from ddjax.experiments.studies.optimum import Objective, compute_errors
from ddjax.experiments.studies.search import choose_width, describe_search, search_step_size
from ddjax.experiments.studies.settings import COSTS, StudySettings, is_tuned
from ddjax.experiments.studies.trials import Trials
from ddjax.experiments.sweeps.plan import SweepRun
from ddjax.mixing.average import weighted_average
from ddjax.mixing.server import server
from ddjax.simulation.programs import Program
from ddjax.simulation.simulation import open_core
from ddjax.theory import least_squares, least_squares_rates, rates
from ddjax.theory.convergence import (
    linear_coefficients,
    measure_averaging,
    measure_distillation,
    measure_local_training,
)
from ddjax.theory.examination import examine_devices
from ddjax.types import Problem

# Rounds times input numbers, below which a run repeats its best trial in a full batch to save a compilation.
_SHORT = 10**7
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
    measured, like = [], None
    for cell in cells:
        display.begin(cell)
        experiment = build(cell.settings, sharding.make_device_mesh(jax.local_devices()[:1]), like)
        display.train(cell)
        with execution.precision_scope(cell.settings):
            measured.append(measure_run(cell, experiment, study))
        like = experiment.simulation
        display.end(cell, f"step size {measured[-1].facts['result']['step_size']:.3g}", ran=True)
    return assemble_curve(cells, label, derived, study, measured)


class Measured(NamedTuple):
    """Results of one run: quantities `[T]` and `[T, N]` by name, and metadata whose lists are joined over seeds."""

    values: Values
    devices: Values
    facts: dict[str, Any]


def assemble_curve(
    cells: Sequence[SweepRun], label: str, derived: dict[str, float], study: StudySettings, runs: Sequence[Measured]
) -> Curve:
    """Stack the results of the seeds of one configuration; the other arguments are those of `run_curve`."""
    facts = {
        name: [item for run in runs for item in run.facts[name]] if isinstance(value, list) else value
        for name, value in runs[0].facts.items()
        if name != "result"
    }
    facts |= {"derived": derived, "results": [run.facts["result"] for run in runs]}
    if None in facts["spectral_gap"]:
        facts["spectral_gap"] = []
    points = measured_rounds(cells[0].settings, study.points)
    facts["theory"] = (
        {} if study.target_error else predict_slopes(cells[0], facts, points, fit_window(points, study.window))
    )
    values = {name: np.array([run.values[name] for run in runs]) for name in runs[0].values}
    devices = {name: np.array([run.devices[name] for run in runs]) for name in runs[0].devices}
    return Curve(label, list(cells), points, values, devices, facts)


def measure_run(
    cell: SweepRun,
    experiment: Experiment,
    study: StudySettings,
    runs_at_once: int = 0,
    progress: Callable[[int], None] = lambda round: None,
) -> Measured:
    """Measure a run, after a search for its step size if the study asks for one."""
    settings, solved = cell.settings, solve_objective(experiment, study)
    points, constants = measured_rounds(settings, study.points), solved.constants if solved else {}
    measure = _compile_measure(cell, experiment, solved.objective if solved else None)
    initial = measure(experiment.simulation.init(jax.random.key(settings.seed)))[0].get(study.error, math.nan)
    start = partial(Trials, experiment, study, solved, initial, progress)
    width = choose_width(experiment, runs_at_once) if is_tuned(cell, study) else 1
    copies = width if settings.rounds * math.prod(experiment.problem.x.shape) < _SHORT else 1

    def record(rate: float) -> tuple[Any, Any, float]:
        trial, rows = start([rate] * copies), []
        for state, costs in trial.trace_costs(points.tolist()):
            factor = math.nan if trial.diverged[0] else 1.0
            rows.append(jax.tree.map(partial(np.multiply, factor), (costs, *measure(state))))
        since = trial.read_scores()[0][0] if study.target_error else math.nan
        return state, jax.tree.map(lambda *values: np.array(values, float), *rows), since

    if is_tuned(cell, study):
        bounds = study.parse_step_sizes(constants.get("smoothness") or 1.0)
        # With noise or a schedule, an error may rise or fall again after it has settled.
        settles = (
            not (settings.batch_size or settings.builtin("gradient_noise"))
            and settings.learning_rate_schedule == "constant"
        )
        for stops_early in (True, False) if settles else (False,):
            rate, scores = search_step_size(start, bounds, settings.rounds, width, stops_early)
            state, (costs, errors, *recorded), since = record(rate)
            if since == scores[rate][0]:
                break
        note = describe_search(rate, scores)
    else:
        state, (costs, errors, *recorded), since = record(rate := experiment.learning_rate)
        note = "this step size does not reach the target" * math.isinf(since)
    facts: dict[str, Any] = _describe_graph(experiment, study) | {"endpoints": []}
    result = {"step_size": rate if "learning_rate" in experiment.resolved.used else math.nan}
    if study.target_error:
        spent = dict.fromkeys(COSTS, math.nan)
        if math.isfinite(since):
            spent |= {"rounds": int(since), **next(start([rate] * copies).trace_costs([int(since)]))[1]}
        result |= {f"{name}_to_target": value for name, value in spent.items()}
    facts["result"] = {**result, **constants, "spectral_gap": next(iter(facts["spectral_gap"]), None), "note": note}
    totals, devices = _collect_measurements(cell, experiment, points, tuple(recorded), facts)
    totals |= {name: errors.get(name, points * math.nan) for name in ("suboptimality", "distance_to_optimum")} | costs
    if study.endpoints and (kind := convergence_measure(cell)):
        models = view_as_devices(state, experiment.population.size) if kind is measure_averaging else state
        ends = examine_devices(experiment.population, models, experiment.problem, kind, study.endpoints)
        facts["endpoints"] = [{"seed": settings.seed, **end._asdict()} for end in ends]
    return Measured(totals, devices, facts)


def _describe_graph(experiment: Experiment, study: StudySettings) -> dict[str, Any]:
    if "topology" not in experiment.resolved.used:
        return {"spectral_gap": [], "neighbors": [], "mixing_decay": None}
    topology = experiment.topology
    is_fitted = not (topology.network.draws or topology.network.loses_messages or study.target_error)
    return {
        "spectral_gap": [topology.spectral_gap],
        "neighbors": [in_degrees(topology.matrices)],
        "mixing_decay": rates.mixing_decay(topology.matrices) if is_fitted else None,
    }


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


def _compile_measure(cell: SweepRun, experiment: Experiment, objective: Objective | None) -> Callable[[Any], tuple]:
    """Return a function of the state that computes the errors of `objective`, `Quantities` and linear coefficients.

    The coefficients are `None` unless the problem has a closed-form solution.
    """
    settings, simulation = cell.settings, experiment.simulation
    solved = has_closed_form(cell, experiment.problem) and not settings.weight_decay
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

    def measure(width: int, state: Any, problem: Problem, values: Any, objective: Objective | None) -> tuple:
        population = open_core(simulation).make(values).extras["population"]
        models = view_as_devices(state, population.size) if kind is measure_averaging else state
        quantities, errors = (
            kind(population, models, problem._replace(private_indices=problem.private_indices[:, :width])),
            {},
        )
        if objective:
            errors = compute_errors(population.groups[0].learner, objective, extract_model(state))
        if objective and kind in (measure_averaging, measure_local_training):  # which know no penalty and no shares
            norms = jax.numpy.full(population.size, errors["gradient_norm_sq"])
            quantities = quantities._replace(objective=errors["objective"], gradient_norm_sq=norms)
        return errors, quantities, linear_coefficients(models.devices) if solved else None

    operations, width = (
        operation_count(simulation.traced.jaxpr.jaxpr),
        np.asarray(simulation.problem.private_counts).max(),
    )
    options = strategies.quick_compiler_options(sharding.mesh_platform(simulation.mesh), operations)
    program = open_core(simulation).derived.setdefault(
        _compile_measure, Program(measure, simulation.mesh, (0,), compiler_options=options)
    )
    inputs = simulation.problem, simulation.hyperparameters, objective
    return lambda state: jax.tree.map(np.asarray, program(int(width), state, *inputs))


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
