"""Numerics of an objective `F(θ) = Σ_n p_n f_n(θ)`: the errors of a model, the optimum and the curvatures."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree

from ddjax.backend.sharding import to_host
from ddjax.errors import InputError
from ddjax.types import Learner, Problem, PyTree

# `(θ [P], v [P]) → (f_n(θ) [N], ∇f_n(θ) [N, P], ∇²f_n(θ) v [N, P])` in float64.
Oracle = Callable[[np.ndarray, np.ndarray], tuple[np.ndarray, np.ndarray, np.ndarray]]
_TOLERANCE = 1e-9  # gradient norm at the optimum, relative to the devices' gradients at the start


class Objective(NamedTuple):
    """Arrays that define `F`, where `f_n` is the mean loss on the examples of device `n` plus `λ/2 ‖θ‖²`.

    Attributes:
      examples: inputs, targets and a mask without padding, each `[N, n_max, …]`.
      shares: `p` `[N]`, which sum to 1.
      decay: `λ`.
      optimum: `θ*` `[P]`, flattened; a single NaN if it is not known.
      minimum: `F(θ*)`; NaN if it is not known.
    """

    examples: tuple[Any, Any, Any]
    shares: Any
    decay: Any
    optimum: Any = np.nan
    minimum: Any = np.nan


def gather_objective(problem: Problem, decay: float, by_examples: bool) -> Objective:
    """Collect the examples of each device; devices have equal shares, or shares in proportion to their examples."""
    counts = to_host(problem.private_counts)
    rows, shares = to_host(problem.private_indices)[:, : counts.max()], counts if by_examples else np.ones(len(counts))
    mask = (np.arange(counts.max()) < counts[:, None]).astype(float)
    return Objective((np.asarray(problem.x)[rows], np.asarray(problem.y)[rows], mask), shares / shares.sum(), decay)


def _device_loss(learner: Learner, decay: Any, params: PyTree, examples: tuple) -> jax.Array:
    penalty = jnp.square(ravel_pytree(learner.trained(params))[0]).sum()
    return learner.objective(params, examples) + decay / 2 * penalty


def compute_errors(learner: Learner, objective: Objective, params: PyTree) -> dict[str, jax.Array]:
    """Compute `F(θ)`, `F(θ) − F(θ*)`, `‖θ − θ*‖` and `‖∇F(θ)‖²` for one model."""

    def total(params: PyTree) -> jax.Array:
        losses = jax.vmap(lambda examples: _device_loss(learner, objective.decay, params, examples))(objective.examples)
        return (objective.shares * losses).sum()

    value, gradient = jax.value_and_grad(total)(params)
    return {
        "objective": value,
        "suboptimality": value - objective.minimum,
        "distance_to_optimum": jnp.linalg.norm(ravel_pytree(params)[0] - objective.optimum),
        "gradient_norm_sq": jnp.square(ravel_pytree(gradient)[0]).sum(),
    }


def query_devices(learner: Learner, like: PyTree, objective: Objective, point: Any, direction: Any) -> tuple:
    """Compute the results of an `Oracle`; `like` has the structure of the parameters."""
    unflatten = ravel_pytree(like)[1]

    def query(examples: tuple) -> tuple:
        differentiate = jax.value_and_grad(
            lambda flat: _device_loss(learner, objective.decay, unflatten(flat), examples)
        )
        # Reverse mode twice, because a layer with a custom gradient has no forward mode.
        (value, gradient), transpose = jax.vjp(differentiate, point)
        return value, gradient, transpose((jnp.zeros_like(value), direction))[0]

    return jax.vmap(query)(objective.examples)


def find_optimum(oracle: Oracle, shares: np.ndarray, start: np.ndarray) -> np.ndarray:
    """Minimize a smooth convex `F` with SciPy; of several least-squares solutions, return the nearest to `start`.

    Raises:
      InputError: the gradient does not vanish.
    """
    from scipy.optimize import minimize  # slow to import
    from scipy.sparse.linalg import LinearOperator, cg

    def evaluate(point: np.ndarray) -> tuple[Any, np.ndarray]:
        values, gradients, _ = oracle(point, point)
        return shares @ values, shares @ gradients

    def multiply(point: np.ndarray, direction: np.ndarray) -> np.ndarray:
        return shares @ oracle(point, direction)[2]

    tolerance = _TOLERANCE * np.linalg.norm(oracle(start, start)[1], axis=1).max()
    if not np.isfinite(tolerance):
        raise InputError("the gradient of the objective is not finite at the start")
    options = {"gtol": 1e3 * tolerance or 1.0, "maxiter": 200}
    point = minimize(evaluate, start, jac=True, hessp=multiply, method="trust-ncg", options=options).x
    # A trust region compares values, which stop changing long before the gradient is exact.
    hessian = LinearOperator((len(start), len(start)), lambda direction: multiply(point, direction), dtype=float)
    with np.errstate(all="ignore"):
        for _ in range(2):
            point = point - cg(hessian, evaluate(point)[1], rtol=1e-6, atol=1e-5 * tolerance, maxiter=1000)[0]
    if not (norm := np.linalg.norm(evaluate(point)[1])) <= tolerance:
        raise InputError(
            f"SciPy found no optimum, because the gradient norm stays at {norm:.2g}; the objective must be smooth and "
            "convex, and --weight_decay or scaled inputs make it better conditioned"
        )
    return point


def find_extreme_curvatures(oracle: Oracle, point: np.ndarray) -> tuple[float, float]:
    """Return the smallest and the largest eigenvalue of any device's Hessian at `point`."""
    values = np.linalg.eigvalsh(np.stack([oracle(point, direction)[2] for direction in np.eye(len(point))], axis=1))
    return float(values.min() if abs(values.min()) > 1e-12 * values.max() else 0), float(values.max())
