"""The objective of a run in a convergence study: its model, its optimum, its constants and its formula."""

import contextlib
import math
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

import jax
import numpy as np

from ddjax.backend import sharding, strategies
from ddjax.backend.memo import compute_once
from ddjax.data import digest_arrays
from ddjax.errors import InputError
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.options.resolution import learns_from_reference
from ddjax.experiments.studies.device_loss import CONVEX_LOSS, LOSS
from ddjax.experiments.studies.optimum import (
    Objective,
    find_extreme_curvatures,
    find_optimum,
    gather_objective,
    query_devices,
)
from ddjax.experiments.studies.settings import StudySettings, has_one_model
from ddjax.learning.optimizers import default_weight_decay
from ddjax.models import MODELS
from ddjax.stacked import replicate_tree
from ddjax.types import Device, PyTree

_LINEAR = ("linear", "logistic", "least_squares")
_LARGEST_HESSIANS, _MOST_PARAMETERS = 2**27, 1000  # entries of all devices' Hessians, and rows of each
_STEEP = 1e4  # smoothness that suggests a table with columns of very different scales
CONSTANTS = {
    "smoothness": "L",
    "strong_convexity": "μ",
    "heterogeneity": "ζ²",
    "initial_distance": "‖θ₀ − θ*‖",
    "minimum": "F(θ*)",
}


class SolvedObjective(NamedTuple):
    """An objective on the accelerator, with those of the `CONSTANTS` that are known."""

    objective: Objective
    constants: dict[str, float]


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
    return experiment.settings.models.partition(":")[0]


def _explain_missing_objective(experiment: Experiment) -> str:
    settings = experiment.resolved.settings
    if not has_one_model(experiment.resolved.entry) or len(experiment.population.groups) > 1:
        return f"the devices of {settings.algorithm} have no common model"
    if default_weight_decay(settings.optimizer):
        return f"the weight decay of {settings.optimizer} is not the gradient of a penalty"
    return "--logit_adjustment changes each device's loss" if settings.prior_adjustment else ""


def _explain_missing_optimum(experiment: Experiment) -> str:
    settings, name = experiment.resolved.settings, _find_model(experiment)
    if name == LOSS:
        return "the loss was not declared with convex=True"
    if name != CONVEX_LOSS and not (name in _LINEAR and MODELS.is_builtin(name)):
        return f"the loss of {name} may be non-convex"
    if experiment.facts["task"] != "regression" and not settings.weight_decay:
        return "logistic regression may have none without --weight_decay"
    return ""


def solve_objective(experiment: Experiment, study: StudySettings) -> SolvedObjective | None:
    """Return the objective of a run, with its optimum if that is known; `None` if the run has no single objective.

    Raises:
      InputError: the study asks for an error that this run lacks.
    """
    settings, simulation, name = experiment.resolved.settings, experiment.simulation, _find_model(experiment)
    if name in (LOSS, CONVEX_LOSS) and learns_from_reference(experiment.resolved.entry):
        raise InputError(f"{settings.algorithm} needs predictions, but a DeviceLoss makes none")
    if reason := _explain_missing_objective(experiment):
        if study.target_error:
            raise InputError(f"--target_error needs one objective, but {reason}")
        return None
    objective = gather_objective(experiment.problem, settings.weight_decay, study.weigh_by_examples)
    if reason := _explain_missing_optimum(experiment):
        if study.target_error and study.error != "gradient_norm_sq":
            raise InputError(f"{study.error} needs a known optimum, but {reason}; use --error=gradient_norm_sq")
        return SolvedObjective(jax.device_put(objective), {})
    state = jax.device_get(simulation.init(jax.random.key(settings.seed)))
    arrays = jax.tree.map(_to_double, (extract_model(state), objective))
    key = _solve, name, digest_arrays(jax.tree.leaves(arrays))
    with jax.default_device("cpu") if jax.default_backend() == "tpu" else contextlib.nullcontext():  # for float64
        optimum, constants = compute_once(key, lambda: _solve(experiment, *arrays))
    return SolvedObjective(jax.device_put(objective._replace(optimum=optimum, minimum=constants["minimum"])), constants)


def _to_double(leaf: Any) -> np.ndarray:
    return np.asarray(leaf, float if np.asarray(leaf).dtype.kind == "f" else None)


@jax.enable_x64(True)
def _solve(experiment: Experiment, params: PyTree, objective: Objective) -> tuple[np.ndarray, dict[str, float]]:
    name, task = _find_model(experiment), experiment.facts["task"]
    query = partial(query_devices, experiment.population.groups[0].learner)
    options = strategies.quick_compiler_options(sharding.mesh_platform(), 0)
    key = query_devices, name, task, experiment.facts["outputs"], experiment.problem.x.dtype
    program = compute_once(key, lambda: jax.jit(query, compiler_options=options))
    arrays, start = jax.device_put((params, objective)), np.concatenate([*map(np.ravel, jax.tree.leaves(params))])

    def oracle(point: np.ndarray, direction: np.ndarray) -> Any:
        return tuple(map(np.asarray, program(*arrays, point, direction)))

    optimum, constants = find_optimum(oracle, objective.shares, start), {}
    values, gradients, _ = oracle(optimum, optimum)
    if len(start) <= _MOST_PARAMETERS and gradients.size * len(start) <= _LARGEST_HESSIANS:
        least, most = find_extreme_curvatures(oracle, optimum if task == "regression" else 0 * start)
        if task != "regression":  # the curvature of a softmax is 1/K at zero, and between 0 and ½ anywhere
            least = float(objective.decay)
            most = (most - least) * experiment.facts["outputs"] / 2 + least
        constants = {"smoothness": most, "strong_convexity": least}
    return optimum, constants | {
        "heterogeneity": round(float(objective.shares @ np.square(gradients).sum(1)), 20),
        "initial_distance": math.dist(start, optimum),
        "minimum": round(float(objective.shares @ values), 20),
    }


def describe_objective(experiment: Experiment, study: StudySettings) -> list[str]:
    """Return lines with the formula and the constants of a run's objective; raise what `solve_objective` raises."""
    if not (solved := solve_objective(experiment, study)):
        return []
    settings, counts = experiment.resolved.settings, np.asarray(experiment.problem.private_counts)
    mean = "weighted by their examples" if study.weigh_by_examples else "with equal weights"
    penalty = f" + {settings.weight_decay:g}/2 ‖θ‖²" * bool(settings.weight_decay)
    lines = [f"objective  F is the mean over devices, {mean}, of f_n(θ) = {_format_loss(experiment)}{penalty}"]
    numbers = [f"{CONSTANTS[name]} = {value:.4g}" for name, value in solved.constants.items()]
    numbers += [f"σ² = {noise:g}"] if (noise := settings.builtin("gradient_noise")) else []
    if reason := _explain_missing_optimum(experiment):
        lines.append(f"optimum    unknown, because {reason}; only gradient norms and the consensus error are measured")
    else:
        local = "; L and μ are those at θ*" * (_find_model(experiment) == CONVEX_LOSS)
        lines.append(f"constants  {', '.join(numbers)} (seed {settings.seed}{local})")
    if solved.constants.get("smoothness", 0) > _STEEP and experiment.facts["columns"] and not settings.standardize:
        lines.append("note       L is large, because the data are not scaled; --standardize=columns scales them")
    if len(counts) < settings.devices:
        lines.append("note       the examples are pooled, so the constants are those of a single device")
    if np.ptp(counts) and not study.weigh_by_examples:
        lines.append("note       devices differ in size; for the objective of FedAvg, give --weigh_by_examples")
    return lines


def _format_loss(experiment: Experiment) -> str:
    name, settings = _find_model(experiment), experiment.settings
    if name in (LOSS, CONVEX_LOSS):
        return "function(θ, data[n])"
    if (settings.dataset.partition(":")[0], name) == ("quadratic", "least_squares"):
        return "½ ‖A_n θ − b_n‖²"
    output = "Wx + b" if name == "linear" else "θᵀx" if name in _LINEAR else f"{name}(θ, x)"
    if experiment.facts["task"] == "regression":
        return f"mean ‖{output} − y‖²"
    is_binary = name == "logistic" and experiment.facts["outputs"] == 2
    return "mean log(1 + exp(−y θᵀx))" if is_binary else f"mean −log softmax({output})[y]"
