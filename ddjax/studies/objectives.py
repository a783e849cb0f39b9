"""The objective of a run in a convergence study: its model, its optimum, its constants and its formula."""

import math
from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

import jax
import numpy as np
from threadpoolctl import threadpool_limits

from ddjax.backend.keys import make_key
from ddjax.backend.memo import compute_once
from ddjax.backend.muting import share_between_threads
from ddjax.backend.precision import prefer_float64_hardware
from ddjax.data import digest_arrays
from ddjax.errors import InputError
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.factory import L2_PENALTY
from ddjax.experiments.construction.sparse import is_sparse
from ddjax.learning.optimizers import default_weight_decay
from ddjax.models import MODELS
from ddjax.models.linear import LINEAR_MODELS
from ddjax.settings.usage import learns_from_reference
from ddjax.simulation.simulation import open_core
from ddjax.stacked import flatten_stacked, replicate_tree
from ddjax.studies.device_loss import CONVEX_LOSS, LOSS
from ddjax.studies.optimum import (
    Objective,
    compute_errors,
    find_curvatures,
    find_optimum,
    gather_objective,
    query_devices,
)
from ddjax.studies.settings import StudySettings, has_one_model
from ddjax.types import Device, Learner, PyTree, working_dtype

_NEED_OPTIMUM = ("suboptimality", "distance_to_optimum")
_STEEP = 1e4  # smoothness that suggests a table with columns of very different scales
CONSTANTS = {
    "smoothness": "L",
    "strong_convexity": "μ",
    "global_smoothness": "global L",
    "global_strong_convexity": "global μ",
    "dimension": "P",
    "heterogeneity": "ζ²",
    "initial_distance": "‖θ₀ − θ*‖",
    "minimum": "F(θ*)",
}


class SolvedObjective(NamedTuple):
    """An objective on the accelerator.

    Attributes:
      objective: its arrays.
      learner: the learner without penalties, because those are among the arrays.
      constants: those of the `CONSTANTS` that are known.
      resolution: name of an error → the level below which rounding decides it, if that is known.
    """

    objective: Objective
    learner: Learner
    constants: dict[str, float]
    resolution: dict[str, float]


def relative_resolution(precision: str) -> float:
    """Return the relative error up to which the rounding errors of many rounds may add up."""
    return 1e4 * float(np.finfo("float64").eps) if precision == "float64" else 1e2 * float(np.finfo("float32").eps)


def measure_errors(learner: Learner, measure_at: str, objective: Objective, state: Any) -> dict[str, jax.Array]:
    """Compute the errors of a state, at its mean model or as a mean over the models of the `devices`."""
    models = view_as_devices(state, 1).devices[0].params
    if measure_at == "mean":
        errors = compute_errors(learner, objective, extract_model(state))
    else:
        errors = jax.tree.map(jax.numpy.mean, jax.lax.map(partial(compute_errors, learner, objective), models))
    return errors | {"consensus_error": flatten_stacked(models).var(0).sum()}


def extract_model(state: Any) -> PyTree:
    """Return the parameters of the server's model, or else the mean of the devices' parameters."""
    for name in ("common", "params"):
        if hasattr(state, name):
            return getattr(state, name)
    if not hasattr(state, "devices"):
        raise InputError("a study needs an algorithm whose state has `devices`, or the `params` of a server")
    return jax.tree.map(lambda leaf: leaf.mean(0), state.devices[0].params)


def view_as_devices(state: Any, devices: int) -> Any:
    """Return a state with the attribute `devices`, all of which have the server's model if there is one."""
    if not (hasattr(state, "common") or hasattr(state, "params")):
        return state
    return SimpleNamespace(devices=(Device(replicate_tree(extract_model(state), devices), ()),))


def _find_model(experiment: Experiment) -> str:
    return experiment.record.models.partition(":")[0]


def _explain_missing_objective(experiment: Experiment) -> str:
    settings = experiment.record
    if not has_one_model(experiment.record.entry) or len(experiment.population.groups) > 1:
        return f"the devices of {settings.algorithm} have no common model"
    if default_weight_decay(settings.optimizer):
        return f"the weight decay of {settings.optimizer} is not the gradient of a penalty"
    return "--logit_adjustment changes each device's loss" if settings.logit_adjustment else ""


def is_convex(model: str) -> bool:
    """Return whether the loss of a model, named as in `linear:4`, is known to be convex."""
    name = model.partition(":")[0]
    return name == CONVEX_LOSS or (name in LINEAR_MODELS and MODELS.is_builtin(name))


def _explain_missing_optimum(experiment: Experiment) -> str:
    settings = experiment.record
    name = _find_model(experiment)
    if name == LOSS:
        return "the loss was not declared with convex=True"
    if not is_convex(name):
        return f"the loss of {name} may be non-convex"
    if settings.nonconvex_penalty:
        return "the penalty is non-convex"
    if experiment.facts["task"] != "regression" and not (settings.weight_decay or settings.l1_penalty):
        return "logistic regression may have none without --weight_decay"
    return ""


def solve_objective(experiment: Experiment, study: StudySettings) -> SolvedObjective | None:
    """Return the objective of a run, with its optimum if that is known; `None` if the run has no single objective.

    Raises:
      InputError: the study asks for an error that this run lacks, or cannot resolve.
    """
    settings = experiment.record
    simulation = experiment.simulation
    name = _find_model(experiment)
    if name in (LOSS, CONVEX_LOSS) and learns_from_reference(experiment.record.entry):
        raise InputError(f"{settings.algorithm} needs predictions, but a DeviceLoss makes none")
    if reason := _explain_missing_objective(experiment):
        if study.target_error:
            raise InputError(f"--target_error needs one objective, but {reason}")
        return None
    values = {key: x for key, x in simulation.hyperparameters.items() if key not in (L2_PENALTY, "nonconvex_penalty")}
    learner = open_core(simulation).source.build_population(values).groups[0].learner
    if learner.starts and "topology" not in experiment.record.used:
        raise InputError(f"device_starts needs an algorithm with a graph, but {settings.algorithm} has none")
    penalties = settings.weight_decay, settings.nonconvex_penalty or None
    objective = gather_objective(experiment.problem, penalties, settings.l1_penalty, study.weigh_by_examples)
    if (reason := _explain_missing_optimum(experiment)) and study.target_error and study.error in _NEED_OPTIMUM:
        raise InputError(f"{study.error} needs a known optimum, but {reason}; use --error=gradient_norm_sq")
    if not is_convex(name):
        return SolvedObjective(jax.device_put(objective), learner, {}, {})
    state = jax.device_get(simulation.init(make_key(settings.seed)))
    arrays = jax.tree.map(_to_double, (extract_model(state), objective))
    key = _solve, _identify_model(experiment), digest_arrays(jax.tree.leaves(arrays))
    with prefer_float64_hardware(), _use_one_blas_thread():
        optimum, constants, scales = compute_once(key, lambda: _solve(experiment, learner, *arrays))
    relative = relative_resolution(settings.precision)
    minimum = constants.get("minimum", math.nan)
    resolution = {error: scale * relative ** (1 if "distance" in error else 2) for error, scale in scales.items()}
    if not reason:
        resolution["suboptimality"] += 8 * float(np.finfo(working_dtype()).eps) * abs(minimum)
    if constants.get("heterogeneity", math.inf) < resolution["gradient_norm_sq"]:
        constants = constants | {"heterogeneity": 0.0}
    if 0 < study.target_error < resolution.get(study.error, 0):
        remedy = "raise the target"
        if settings.precision != "float64":
            remedy += ", or use --precision=float64"
        raise InputError(
            f"--target_error={study.target_error:g} lies below {resolution[study.error]:.1e}, where rounding in "
            f"{working_dtype()} decides the {study.error} of this problem; {remedy}"
        )
    objective = jax.device_put(objective._replace(optimum=optimum, minimum=minimum))
    return SolvedObjective(objective, learner, constants, resolution)


def _to_double(leaf: Any) -> np.ndarray:
    return np.asarray(leaf, float if np.asarray(leaf).dtype.kind == "f" else None)


def _identify_model(experiment: Experiment) -> tuple:
    """Return what determines the loss of an example; a model for sparse inputs contains the data."""
    facts = experiment.facts
    data = facts["digest"].partition(",")[0] if is_sparse(experiment.problem, facts) else ""
    return _find_model(experiment), facts["task"], facts["outputs"], experiment.problem.x.dtype, data


@share_between_threads
def _use_one_blas_thread() -> Iterator[None]:
    """Keep the threads of BLAS from spinning in the small calls of a solver, while other cores have their own runs."""
    with threadpool_limits(1, "blas"):
        yield


@jax.enable_x64(True)
def _solve(
    experiment: Experiment, learner: Learner, params: PyTree, objective: Objective
) -> tuple[Any, dict[str, float], dict[str, float]]:
    """Return the optimum, the constants, and for each error the size of the numbers from which it is computed."""
    shares = objective.shares
    key = query_devices, _identify_model(experiment)
    program = compute_once(key, lambda: jax.jit(partial(query_devices, learner)))
    arrays = jax.device_put((params, objective))
    start = np.concatenate([*map(np.ravel, jax.tree.leaves(params))])

    def oracle(point: np.ndarray, direction: np.ndarray) -> Any:
        return tuple(map(np.asarray, program(*arrays, point, np.broadcast_to(direction, (len(shares), len(start))))))

    first, gradients, _ = oracle(start, start)
    scales = {"gradient_norm_sq": float(shares @ np.square(gradients).sum(1))}
    if _explain_missing_optimum(experiment):
        return math.nan, _bound_curvatures(experiment, oracle, objective, 0 * start), scales
    optimum = find_optimum(oracle, shares, start, float(objective.l1))
    values, gradients, _ = oracle(optimum, optimum)
    constants = _bound_curvatures(experiment, oracle, objective, optimum) | {
        "heterogeneity": round(float(shares @ np.square(gradients - shares @ gradients).sum(1)), 20),
        "initial_distance": math.dist(start, optimum),
        "minimum": round(float(shares @ values + objective.l1 * abs(optimum).sum()), 20),
    }
    size = max(
        math.hypot(*start), math.hypot(*optimum), constants["heterogeneity"] ** 0.5 / (constants["smoothness"] or 1)
    )
    scales |= {"suboptimality": abs(float(shares @ first)), "distance_to_optimum": size, "consensus_error": size**2}
    return optimum, constants, scales


def _bound_curvatures(experiment: Experiment, oracle: Any, objective: Objective, point: np.ndarray) -> dict[str, float]:
    """Return `L` and `μ` of the devices' losses and of `F`; for a `DeviceLoss`, they hold only at `point`."""
    decay, nonconvex = objective.penalties
    classifies = experiment.facts["task"] != "regression"
    least, most = find_curvatures(oracle, objective.shares, 0 * point if classifies else point).T
    if classifies:  # the curvature of a softmax is 1/K at zero, and between 0 and ½ anywhere
        of_penalties = decay + 2 * (nonconvex or 0)
        most = (most - of_penalties) * experiment.facts["outputs"] / 2 + of_penalties
    least = np.where(classifies | np.isnan(least), decay, least)
    bounds = dict(zip(CONSTANTS, map(float, (most[0], least[0], most[1], least[1])), strict=False))
    return {name: x for name, x in bounds.items() if "smoothness" in name or not nonconvex} | {"dimension": len(point)}


def describe_other_weights(experiment: Experiment, study: StudySettings) -> str:
    """Return a note if the objective weighs the devices by their sizes, but the algorithm does not."""
    is_weighted = study.weigh_by_examples and np.ptp(np.asarray(experiment.problem.private_counts))
    text = "this algorithm weighs all devices equally, so it does not minimize the weighted objective"
    return (
        text
        if is_weighted
        and (
            experiment.record.entry.mixes
            or "topology" in experiment.record.used
            or "method" in experiment.record.entry.traits
        )
        else ""
    )


def format_objective(experiment: Experiment, study: StudySettings, solved: SolvedObjective | None) -> list[str]:
    """Return lines with the formula and the constants of a run's objective."""
    if not solved:
        return []
    settings = experiment.record
    counts = np.asarray(experiment.problem.private_counts)
    mean = "weighted by their examples" if study.weigh_by_examples else "with equal weights"
    terms = {"weight_decay": "/2 ‖θ‖²", "nonconvex_penalty": " Σ θ_i²/(1 + θ_i²)", "l1_penalty": " ‖θ‖₁"}
    penalty = "".join(
        f" + {getattr(settings, name):g}{term}" for name, term in terms.items() if getattr(settings, name)
    )
    lines = [f"objective  F is the mean over devices, {mean}, of f_n(θ) = {_format_loss(experiment)}{penalty}"]
    numbers = [
        f"{CONSTANTS[name]} = {value:{',' if name == 'dimension' else '.4g'}}"
        for name, value in solved.constants.items()
    ]
    if settings.gradient_noise:
        numbers.append(f"σ² = {settings.gradient_noise:g}")
    if reason := _explain_missing_optimum(experiment):
        lines.append(f"optimum    unknown, because {reason}; only gradient norms and the consensus error are measured")
    if solved.constants:
        local = ""
        if _find_model(experiment) == CONVEX_LOSS:
            point = "0" if reason else "θ*"
            local = f"; L and μ are those at {point}"
        lines.append(f"constants  {', '.join(numbers)} (seed {settings.seed}{local})")
    is_unscaled = experiment.facts["columns"] and not settings.without_implied().standardize
    if solved.constants.get("smoothness", 0) > _STEEP and is_unscaled:
        lines.append("note       L is large, because the data are not scaled; --standardize=columns scales them")
    if len(counts) < settings.devices:
        lines.append("note       the examples are pooled, so the constants are those of a single device")
    if np.ptp(counts) and not study.weigh_by_examples:
        lines.append("note       devices differ in size; for the objective of FedAvg, give --weigh_by_examples")
    return lines


def _format_loss(experiment: Experiment) -> str:
    name = _find_model(experiment)
    settings = experiment.record
    if name in (LOSS, CONVEX_LOSS):
        return "function(θ, data[n])"
    if (settings.dataset.partition(":")[0], name) == ("quadratic", "least_squares"):
        return "½ ‖A_n θ − b_n‖²"
    if name == "linear":
        output = "Wx + b"
    elif name in LINEAR_MODELS:
        output = "θᵀx"
    else:
        output = f"{name}(θ, x)"
    if experiment.facts["task"] == "regression":
        return f"mean ‖{output} − y‖²"
    is_binary = name == "logistic" and experiment.facts["outputs"] == 2
    return "mean log(1 + exp(−y θᵀx))" if is_binary else f"mean −log softmax({output})[y]"
