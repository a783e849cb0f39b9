"""Numerics of an objective `F(θ) = Σ_n p_n f_n(θ)`: the errors of a model, the optimum and the curvatures."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree
from scipy.sparse.linalg import LinearOperator, cg, eigsh

from ddjax.backend.sharding import to_host
from ddjax.errors import InputError
from ddjax.learning.wrappers import with_penalty
from ddjax.types import Learner, Problem, PyTree

# `(θ [P], v [P] or [N, P]) → (f_n(θ) [N], ∇f_n(θ) [N, P], ∇²f_n(θ) v_n [N, P])` in float64.
Oracle = Callable[[np.ndarray, np.ndarray], tuple[np.ndarray, np.ndarray, np.ndarray]]
_TOLERANCE = 1e-9  # gradient norm at the optimum, relative to the devices' gradients at the start
_LARGEST_HESSIANS = 2**27  # entries of all devices' Hessians
_MOST_PARAMETERS = 1000  # rows of each device's Hessian


class Objective(NamedTuple):
    """Arrays that define `F`, where `f_n` is the mean loss on the examples of device `n` plus the smooth penalties.

    Attributes:
      examples: inputs, targets and a mask without padding, each `[N, n_max, …]`.
      shares: `p` `[N]`, which sum to 1.
      penalties: the arguments `l2` and `nonconvex` of `with_penalty`.
      l1: weight of `‖θ‖₁` in `F`.
      optimum: `θ*` `[P]`, flattened; a single NaN if it is not known.
      minimum: `F(θ*)`; NaN if it is not known.
    """

    examples: tuple[Any, Any, Any]
    shares: Any
    penalties: tuple[Any, Any]
    l1: Any
    optimum: Any = np.nan
    minimum: Any = np.nan


def gather_objective(problem: Problem, penalties: tuple[Any, Any], l1: float, by_examples: bool) -> Objective:
    """Collect the examples of each device; devices have equal shares, or shares in proportion to their examples."""
    counts = to_host(problem.private_counts)
    rows = to_host(problem.private_indices)[:, : counts.max()]
    shares = counts if by_examples else np.ones(len(counts))
    mask = (np.arange(counts.max()) < counts[:, None]).astype(float)
    rows = np.where(mask, rows, rows[:, :1])  # a device pads with an example of its own
    return Objective(
        (np.asarray(problem.x)[rows], np.asarray(problem.y)[rows], mask), shares / shares.sum(), penalties, l1
    )


def compute_errors(learner: Learner, objective: Objective, params: PyTree) -> dict[str, jax.Array]:
    """Compute `F(θ)`, `F(θ) − F(θ*)`, `‖θ − θ*‖` and `‖∇F(θ)‖²` for one model, with a `learner` without penalties."""

    def total(params: PyTree) -> jax.Array:
        device_loss = with_penalty(learner, *objective.penalties).objective
        return (objective.shares * jax.vmap(device_loss, (None, 0))(params, objective.examples)).sum()

    value, gradient = jax.value_and_grad(total)(params)
    point, gradient = (ravel_pytree(learner.trained(tree))[0] for tree in (params, gradient))
    value += objective.l1 * abs(point).sum()
    return {
        "objective": value,
        "suboptimality": value - objective.minimum,
        "distance_to_optimum": jnp.linalg.norm(point - objective.optimum),
        "gradient_norm_sq": jnp.square(_map_gradient(point, gradient, objective.l1)).sum(),
    }


def _map_gradient(point: Any, gradient: Any, l1: Any) -> Any:
    """Return the gradient mapping `θ − prox(θ − g)`, which is 0 at a minimum, and is `g` without an L1 penalty."""
    return gradient + (point - gradient).clip(-l1, l1)


def query_devices(learner: Learner, like: PyTree, objective: Objective, point: Any, directions: Any) -> tuple:
    """Compute the results of an `Oracle` for `directions` `[N, P]`; `like` has the structure of the parameters."""
    unflatten = ravel_pytree(like)[1]
    device_loss = with_penalty(learner, *objective.penalties).objective

    def query(examples: tuple, direction: jax.Array) -> tuple:
        differentiate = jax.value_and_grad(lambda flat: device_loss(unflatten(flat), examples))
        # Reverse mode twice, because a layer with a custom gradient has no forward mode.
        (value, gradient), transpose = jax.vjp(differentiate, point)
        return value, gradient, transpose((jnp.zeros_like(value), direction))[0]

    return jax.vmap(query)(objective.examples, directions)


def find_optimum(oracle: Oracle, shares: np.ndarray, start: np.ndarray, l1: float = 0.0) -> np.ndarray:
    """Minimize a convex `F` with SciPy; of several least-squares solutions, return the nearest to `start`.

    Raises:
      InputError: the gradient does not vanish.
    """
    from scipy.optimize import Bounds, minimize  # slow to import

    def evaluate(point: np.ndarray) -> tuple[Any, np.ndarray]:
        values, gradients, _ = oracle(point, point)
        return shares @ values, shares @ gradients

    def evaluate_parts(parts: np.ndarray) -> tuple[Any, np.ndarray]:  # the positive and the negative part of a point
        value, gradient = evaluate(np.subtract(*parts.reshape(2, -1)))
        return value + l1 * parts.sum(), np.concatenate([l1 + gradient, l1 - gradient])

    def multiply(point: np.ndarray, direction: np.ndarray) -> np.ndarray:
        return shares @ oracle(point, direction)[2]

    def take_newton_step(point: np.ndarray, residual: np.ndarray) -> np.ndarray:
        free = (point != 0) | (residual != 0) | (not l1)
        hessian = LinearOperator((len(point),) * 2, lambda v: free * multiply(point, free * v), dtype=float)
        with np.errstate(all="ignore"):
            return point - cg(hessian, residual, rtol=1e-6, atol=1e-5 * tolerance, maxiter=1000)[0]

    tolerance = _TOLERANCE * np.linalg.norm(oracle(start, start)[1], axis=1).max()
    if not np.isfinite(tolerance):
        raise InputError("the gradient of the objective is not finite at the start")
    if l1:
        parts = np.concatenate([start, -start]).clip(0)
        options = {"gtol": tolerance, "ftol": 0}
        parts = minimize(evaluate_parts, parts, jac=True, bounds=Bounds(0), method="L-BFGS-B", options=options).x
        point = np.subtract(*parts.reshape(2, -1))
    else:
        options = {"gtol": 1e3 * tolerance or 1.0, "maxiter": 200}
        point = minimize(evaluate, start, jac=True, hessp=multiply, method="trust-ncg", options=options).x
    # Both solvers compare values, which stop changing long before the gradient is exact.
    best, norm = point, np.inf
    while True:
        residual = _map_gradient(point, evaluate(point)[1], l1)
        length = np.linalg.norm(residual)
        has_improved = length < 0.9 * norm
        if not has_improved:
            break
        best = point
        norm = float(length)
        point = take_newton_step(point, residual)
    if not norm <= tolerance:
        raise InputError(
            f"SciPy found no optimum, because the gradient norm stays at {norm:.2g}; the loss must be smooth and "
            "convex, and --weight_decay or scaled inputs make it better conditioned"
        )
    return best


def find_curvatures(oracle: Oracle, shares: np.ndarray, point: np.ndarray) -> np.ndarray:
    """Return the smallest and the largest eigenvalue of any device's Hessian, and of that of `F`, as `[2, 2]`.

    For a large model, the smallest eigenvalues are NaN, and the largest come from the Lanczos method.
    """
    devices = len(shares)
    size = len(point)
    if size <= _MOST_PARAMETERS and devices * size**2 <= _LARGEST_HESSIANS:
        hessians = np.stack([oracle(point, direction)[2] for direction in np.eye(size)], axis=1)
        spectra = map(np.linalg.eigvalsh, (hessians, np.tensordot(shares, hessians, 1)))
        ends = np.array([(values.min(), values.max()) for values in spectra])
        return np.where(abs(ends) > 1e-12 * ends.max(), ends, 0)

    def find_largest(multiply: Callable[[np.ndarray], np.ndarray], length: int) -> float:
        start = multiply(np.random.default_rng(0).random(length))
        operator = LinearOperator((length, length), multiply, dtype=float)
        return eigsh(operator, 1, which="LA", v0=start, ncv=10, tol=1e-3)[0][0] if start.any() else 0.0

    local = find_largest(lambda v: oracle(point, v.reshape(devices, size))[2].ravel(), devices * size)
    return np.array([[np.nan, local], [np.nan, find_largest(lambda v: shares @ oracle(point, v)[2], size)]])
