"""Measurement of the runs of a study, and their combination into one curve per configuration."""

import contextlib
import math
import operator
from collections.abc import Callable, Sequence
from functools import partial, reduce
from typing import Any, NamedTuple

import jax
import numpy as np

from ddjax.algorithms.consensus.rule import find_rule
from ddjax.backend import sharding
from ddjax.backend.keys import make_key
from ddjax.errors import InputError
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.sparse import is_sparse
from ddjax.mixing.average import weighted_average
from ddjax.mixing.server import server
from ddjax.settings.parameters import replace_settings, select_parameters
from ddjax.settings.record import ObjectiveSettings, Record
from ddjax.simulation.programs import Program
from ddjax.simulation.simulation import open_core, precompile
from ddjax.storage.migration.studies import stack_devices, upgrade_result
from ddjax.studies.centralized import keep_devices_apart
from ddjax.studies.curves import (
    Curve,
    convergence_measure,
    effective_distillation_weight,
    has_closed_form,
    is_time_invariant,
    mixes_plainly,
    step_sizes,
)
from ddjax.studies.derive import consensus_rule
from ddjax.studies.device_loss import CONVEX_LOSS
from ddjax.studies.laws import predict_slopes
from ddjax.studies.objectives import (
    SolvedObjective,
    describe_other_weights,
    format_objective,
    measure_errors,
    solve_objective,
    view_as_devices,
)
from ddjax.studies.optimum import Objective
from ddjax.studies.rules import find_rules
from ddjax.studies.search import describe_search, search_hyperparameters
from ddjax.studies.settings import COSTS, StudySettings, find_ranges
from ddjax.studies.trials import Trials, prepare_batch
from ddjax.sweeps.plan import SweepRun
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
_EXAMINED = 16  # devices whose own models are compared with a target that the mean model has met
Values = dict[str, np.ndarray]


class Measured(NamedTuple):
    """Results of one run: quantities `[T]` and `[T, N]` by name, and metadata whose lists are joined over seeds."""

    values: Values
    devices: Values
    facts: dict[str, Any]


def assemble_curve(
    cells: Sequence[SweepRun], label: str, derived: dict[str, float], study: StudySettings, runs: Sequence[Measured]
) -> Curve:
    """Stack the results of the seeds of one configuration; `derived` has the values that come from theory."""
    facts = {
        name: [item for run in runs for item in run.facts.get(name, ())] if isinstance(value, list) else value
        for name, value in runs[0].facts.items()
        if name != "result"
    }
    is_tuned = bool(find_ranges(cells[0], study))
    facts |= {"derived": derived, "results": [upgrade_result(run.facts, is_tuned) for run in runs]}
    if None in facts["spectral_gap"]:
        facts["spectral_gap"] = []
    cells = [_insert_results(cell, run.facts["result"]) for cell, run in zip(cells, runs, strict=True)]
    points = _list_points(cells[0].settings, study)
    facts["theory"] = {}
    with contextlib.suppress(InputError):  # a schedule may have no two positive values to fit
        facts["theory"] = predict_slopes(cells[0], facts, points[1:], fit_window(points, study.window))
    values = {name: np.array([run.values[name] for run in runs]) for name in runs[0].values}
    devices = {name: stack_devices([run.devices[name] for run in runs]) for name in runs[0].devices}
    return Curve(label, list(cells), points, values, devices, facts)


def _insert_results(cell: SweepRun, result: dict[str, Any]) -> SweepRun:
    """Put the values that a finished run has computed or tuned for its rules into its settings."""
    values = {name: result.get(f"{name}_value", result["step_size"]) for name in find_rules(cell)}
    return cell._replace(settings=replace_settings(cell.settings, values)) if values else cell


def with_objective(settings: Record, study: StudySettings) -> Record:
    """Return the settings with which a study builds a run, so that it minimizes the study's objective."""
    return keep_devices_apart(ObjectiveSettings(decisions=settings.decisions), study.weigh_by_examples)


def precompile_runs(
    cells: Sequence[SweepRun], experiments: Sequence[Experiment], study: StudySettings, width: int
) -> None:
    """Begin to compile the programs that `measure_runs` needs first."""
    solved = solve_objective(experiments[0], study)
    prepare_batch(study, solved, math.inf, experiments, [{}] * width)
    _compile_measure(cells[0], experiments[0], solved, study.measure_at)
    precompile(experiments[0].simulation, "init")


def measure_runs(
    cells: Sequence[SweepRun],
    experiments: Sequence[Experiment],
    study: StudySettings,
    width: int = 1,
    progress: Callable[[int], None] = lambda round: None,
) -> list[Measured]:
    """Measure runs that share a program and an objective, or tune and measure a single run; `width` train at a time."""
    cell = cells[0]
    experiment = experiments[0]
    settings = cell.settings
    solved = solve_objective(experiment, study)
    points = _list_points(settings, study)
    constants = solved.constants if solved else {}
    measure = _compile_measure(cell, experiment, solved, study.measure_at)
    initial = measure(experiment.simulation.init(make_key(settings.seed)), {})[0].get(study.error, math.nan)
    start = partial(Trials, study, solved, initial, progress)
    ranges = find_ranges(cell, study, constants.get("smoothness") or 1.0)
    keys = {field.name: key for key, field in select_parameters(settings).items()}
    bounds = {keys.get(name, name): pair for name, pair in ranges.items()}
    work = settings.rounds * len(experiment.problem.x) * math.prod(experiment.facts["inputs"]["shape"])
    copies = width if work < _SHORT else 1

    def record(changes: list[dict[str, float]], width: int) -> list[_Trace]:
        trials = start(experiments, changes + changes[-1:] * (width - len(changes)))
        rows = []
        for current in trials.trace_costs(points.tolist(), len(changes)):
            rows.append([
                jax.tree.map(partial(np.multiply, math.nan if diverged else 1.0), (costs, *measure(state, change)))
                for (state, costs), change, diverged in zip(current, changes, trials.diverged, strict=False)
            ])  # fmt: skip
        columns = jax.tree.map(lambda *values: np.array(values, float), *rows)
        parts = zip(changes, current, trials.read_scores(), columns, strict=False)
        return [_Trace(change, state, since, *values) for change, (state, _), (since, _), values in parts]

    def count_costs(experiment: Experiment, trace: _Trace) -> dict[str, float]:
        if math.isinf(trace.since):
            return dict.fromkeys(COSTS, math.nan)
        since = int(trace.since)
        costs = _extrapolate_costs(points, trace.costs, since)
        costs = costs or [*start([experiment], [trace.changes] * copies).trace_costs([0, since], 1)][1][0][1]
        return {"rounds": since, **costs}

    def conclude(cell: SweepRun, experiment: Experiment, trace: _Trace, note: str) -> Measured:
        facts: dict[str, Any] = _describe_graph(experiment, study) | {"endpoints": []}
        values = experiment.simulation.hyperparameters | trace.changes
        result = {"step_size": values["learning_rate"] if "learning_rate" in experiment.record.used else math.nan}
        result |= {
            f"{name}_value": values[keys.get(name, name)] for name in find_rules(cell) if name != "learning_rate"
        }
        if ranges:
            result["tuned_for"] = study.cost
        if study.target_error:
            result |= {f"{name}_to_target": value for name, value in count_costs(experiment, trace).items()}
            note = "; ".join(filter(None, [note, _compare_with_devices(trace, study, measure)]))
        notes = [note, describe_other_weights(experiment, study), _describe_local_smoothness(cell)]
        note = "; ".join(filter(None, [*notes, _describe_inferred_broadcasts(experiment)]))
        facts["objective"] = "\n".join(format_objective(experiment, study, solved))
        facts["result"] = {**result, **constants, "spectral_gap": next(iter(facts["spectral_gap"]), None), "note": note}
        facts["resolution"] = [solved.resolution if solved else {}]
        totals, devices = _collect_measurements(cell, experiment, points, trace[-2:], facts)
        totals |= {name: trace.errors.get(name, points * math.nan) for name in ("suboptimality", "distance_to_optimum")}
        if study.endpoints and (kind := convergence_measure(cell)):
            kind = measure_averaging if solved and kind is measure_local_training else kind
            models = (
                view_as_devices(trace.state, experiment.population.size) if kind is measure_averaging else trace.state
            )
            ends = examine_devices(experiment.population, models, experiment.problem, kind, study.endpoints)
            facts["endpoints"] = [{"seed": settings.seed, **end._asdict()} for end in ends]
        return Measured(totals | trace.costs, devices, facts)

    if not ranges:
        traces = record([experiment.simulation.hyperparameters for experiment in experiments], width)
        return [
            *map(conclude, cells, experiments, traces, (_describe_miss(trace, study) for trace in traces), strict=True)
        ]
    # With noise or a schedule, an error may rise or fall again after it has settled.
    is_noisy = settings.batch_size or settings.gradient_noise
    may_stop_early = not is_noisy and settings.learning_rate_schedule == "constant"
    for stops_early in (True, False) if may_stop_early else (False,):
        best, scores = search_hyperparameters(partial(start, experiments), bounds, settings.rounds, width, stops_early)
        (trace,) = record([dict(zip(bounds, best, strict=True))], copies)
        if trace.since == scores[best].since:
            break
    return [conclude(cell, experiment, trace, describe_search(best, scores, [*ranges]))]


class _Trace(NamedTuple):
    """A trial's hyperparameters, its last state, the round from which it met the target, and its measurements `[T]`."""

    changes: dict[str, float]
    state: Any
    since: float
    costs: Values
    errors: Values
    quantities: Any
    coefficients: Any


def _extrapolate_costs(points: np.ndarray, costs: Values, round: int) -> dict[str, float]:
    """Return the costs up to a round if all measured rounds have cost the same; otherwise, the result is empty."""
    lines = {name: (values[0], values[1] - values[0]) for name, values in costs.items()}
    if len(points) < 10 or not all(
        np.allclose(costs[name], first + rate * points, 1e-12, 0, equal_nan=True)
        for name, (first, rate) in lines.items()
    ):
        return {}
    return {name: (float if name == "seconds" else int)(first + rate * round) for name, (first, rate) in lines.items()}


def _describe_local_smoothness(cell: SweepRun) -> str:
    """Return a note if a formula has the smoothness of a `DeviceLoss`, which is known only at one point."""
    has_smoothness = any(name.startswith("L") for rule in find_rules(cell).values() for name in rule.symbols)
    text = "L is the curvature at a single point; where the loss curves more, this formula can be unsafe"
    return text if has_smoothness and cell.settings.models == CONVEX_LOSS else ""


def _describe_inferred_broadcasts(experiment: Experiment) -> str:
    """Return a note if the costs of a method include broadcasts that it does not call."""
    find_outline = experiment.simulation.algorithm.outline_method
    outline = find_outline(experiment.problem) if find_outline else None
    inferred = outline.inferred if outline else []
    return "; ".join(f"inferred broadcast to all devices: {broadcast.describe()}" for broadcast in inferred)


def _describe_miss(trace: _Trace, study: StudySettings) -> str:
    if not study.target_error or math.isfinite(trace.since):
        return ""
    error = trace.errors[study.error][-1]
    text = "this step size does not reach the target"
    if math.isfinite(error):
        text += f"; it ends at {error:.3g}"
    return text


def _compare_with_devices(trace: _Trace, study: StudySettings, measure: Callable) -> str:
    """Return a note if the mean model has met the target, but the devices' own models end above it."""
    if math.isinf(trace.since) or study.measure_at != "mean" or not trace.errors["consensus_error"][-1]:
        return ""
    size = trace.quantities.consensus_error.shape[1]
    stacked = {*map(id, jax.tree.leaves(trace.state.devices))}

    def copy_row(device: int, leaf: jax.Array) -> jax.Array:  # so that the compiled measure serves
        return jax.device_put(np.asarray(leaf)[[device] * size], leaf.sharding) if id(leaf) in stacked else leaf

    sample = np.random.default_rng(0).permutation(size)[:_EXAMINED]
    errors = [measure(jax.tree.map(partial(copy_row, n), trace.state), trace.changes)[0][study.error] for n in sample]
    text = f"only the mean model meets the target; the devices' own models end at about {np.mean(errors):.2g}"
    return text if np.mean(errors) >= study.target_error else ""


def _describe_graph(experiment: Experiment, study: StudySettings) -> dict[str, Any]:
    if "topology" not in experiment.record.used:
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
    per_device["disagreement"] = np.broadcast_to(per_device["disagreement"], per_device["consensus_error"].shape)
    mean = per_device["gradient_norm_sq"].mean(-1)
    steps = step_sizes(cell.settings, "learning_rate", points)
    totals: Values = {
        "objective": per_device.pop("objective"),
        "gradient_norm_sq_mean": mean,
        "gradient_norm_sq_max": per_device["gradient_norm_sq"].max(-1),
        "gradient_norm_sq_running": np.append(mean[0], rates.running_average(points[1:], mean[1:], steps[1:])),
        "own_gradient_norm_sq_mean": per_device["own_gradient_norm_sq"].mean(-1),
        "consensus_error": per_device["consensus_error"].mean(-1),
        "disagreement": per_device["disagreement"].mean(-1),
        "distance_to_solution": np.full(len(points), np.nan),
        "distance_to_centralized": np.full(len(points), np.nan),
    }
    facts["solved"] = coefficients is not None
    facts["consensus_step_size"] = experiment.consensus_step_size
    facts["loses_messages"] = experiment.topology.network.loses_messages
    if facts["solved"]:
        totals["distance_to_solution"], predictions = compare_with_solution(cell, experiment, np.asarray(coefficients))
        totals["distance_to_centralized"] = _distance_to_centralized(experiment.problem, np.asarray(coefficients))
        for name, number in predictions.items():
            facts.setdefault(name, []).append(number)
    return totals, per_device


def measured_rounds(settings: Record, points: int) -> np.ndarray:
    """Choose at most `points` rounds at which to measure convergence, evenly spaced on a logarithmic scale."""
    return np.unique(np.round(np.geomspace(1, settings.rounds, points)).astype(int))


def _list_points(settings: Record, study: StudySettings) -> np.ndarray:
    return np.append(0, measured_rounds(settings, study.points))


def in_degrees(matrices: Sequence[Any]) -> list[int]:
    """Return for each device the number of other devices from which it receives in any of the mixing `matrices`."""
    links = reduce(operator.add, map(abs, matrices)) != 0
    return (links.sum(axis=1) - links.diagonal()).tolist()


def _compile_measure(
    cell: SweepRun, experiment: Experiment, solved: SolvedObjective | None, measure_at: str
) -> Callable:
    """Return a function `(state, changed hyperparameters) → (errors, Quantities, linear coefficients)`.

    The coefficients are `None` unless the problem has a closed-form solution.
    """
    settings, simulation = cell.settings, experiment.simulation
    is_penalized = settings.weight_decay or settings.l1_penalty or settings.nonconvex_penalty
    is_exact = has_closed_form(cell, experiment.problem) and not (
        is_penalized or is_sparse(experiment.problem, experiment.facts)
    )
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
    # The program outlives the run, so it must not refer to the data.
    make = open_core(simulation).make
    learner = solved.learner if solved else None

    def measure(width: int, state: Any, problem: Problem, values: Any, objective: Objective | None) -> tuple:
        algorithm = make(values)
        population = algorithm.extras["population"]
        models = view_as_devices(state, population.size) if kind is measure_averaging else state
        options = {"mixer": mixer, "algorithm": algorithm} if kind is measure_distillation else {}
        unpadded = problem._replace(private_indices=problem.private_indices[:, :width])
        quantities = kind(population, models, unpadded, **options)
        errors = {}
        if learner and objective:
            errors = measure_errors(learner, measure_at, objective, state)
        if objective and kind in (measure_averaging, measure_local_training):  # which know no shares
            norms = jax.numpy.full(population.size, errors["gradient_norm_sq"])
            quantities = quantities._replace(objective=errors["objective"], gradient_norm_sq=norms)
        return errors, quantities, linear_coefficients(models.devices) if is_exact else None

    width = np.asarray(simulation.problem.private_counts).max()
    program = open_core(simulation).derived.setdefault(
        (_compile_measure, measure_at, is_exact), Program(measure, simulation.mesh, (0,))
    )
    problem = simulation.problem
    values = simulation.hyperparameters
    objective = solved.objective if solved else None
    state = sharding.place_on_mesh(simulation.shapes.state, simulation.layout)
    program.precompile(int(width), state, problem, values, objective)
    return lambda state, changes: jax.tree.map(
        np.asarray, program(int(width), state, problem, values | changes, objective)
    )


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

    `predicted_distance` is the distance from the iteration's fixed point to the solution. With the tracking
    rules it is 0, and `predicted_rate` is the logarithm of the factor by which the distance shrinks per round.
    """
    if convergence_measure(cell) is measure_averaging or cell.settings.algorithm == "centralized":
        return _distance_to_centralized(experiment.problem, coefficients), {}
    settings = experiment.record
    rho = effective_distillation_weight(cell)
    equations = least_squares.normal_equations(experiment.problem, coefficients.shape[-1])
    directions = least_squares.identifiable_directions(equations, rho)
    solution = least_squares.co_regularized(equations, rho)
    distances = least_squares.relative_distance(coefficients, solution, directions)
    falling = experiment.consensus_step_size is not None and settings.consensus_step_size_schedule != "constant"
    if settings.algorithm != "distillation" or falling or not is_time_invariant(cell, experiment.topology):
        return distances, {}
    consensus, matrix, zeta = consensus_rule(cell, experiment)
    if find_rule(consensus).tracks_mean:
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
