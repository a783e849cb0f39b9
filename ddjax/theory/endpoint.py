"""Classification of the point to which a device converges: a local minimum of its loss, or a saddle point."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree

from ddjax.types import PyTree

# Curvatures below this fraction of the largest curvature are treated as zero. So are changes of the loss below this
# fraction of the loss. With a single threshold, a thousandth of the first loss, every point would count as a minimum.
_FLAT = _LITTLE = 1e-3


class EndPoint(NamedTuple):
    """Second-order analysis of a loss at one point in parameter space.

    Attributes:
      loss: loss at the point.
      gradient_norm: norm `‖g‖` of the gradient.
      smallest: smallest eigenvalue of the Hessian `H`, computed by Lanczos iteration.
      largest: largest eigenvalue of the Hessian `H`, computed by Lanczos iteration.
      uncertainty: `‖H v − λ v‖` for the computed smallest eigenvalue `λ` and its eigenvector `v`. Some eigenvalue of
        `H` lies within this distance of `λ`. Infinite if Lanczos did not converge, because Lanczos may then have missed
        a smaller eigenvalue.
      escape: largest decrease of the loss among trial steps in the directions `± v`; 0 if no step lowers it.
      verdict: `minimum`, `saddle` or `undecided`.
    """

    loss: float
    gradient_norm: float
    smallest: float
    largest: float
    uncertainty: float
    escape: float
    verdict: str


def classify_stationary_point(loss: Callable[..., jax.Array], params: PyTree, *data: Any) -> EndPoint:
    """Classify a point as a local minimum of `loss`, a saddle point, or undecided.

    The test is for second-order stationarity (Nesterov and Polyak 2006), combined with trial steps that try to lower
    the loss.

    Let `κ` be a thousandth of the largest curvature (eigenvalue of the Hessian). If the curvature along the gradient
    `g` were `κ`, the best step along `g` would lower the loss by `‖g‖² / 2κ`. The point is *undecided* if this decrease
    is at least a thousandth of the loss. Otherwise, the function tries 50 steps along the direction of smallest
    curvature, with lengths from `(1 + ‖θ‖) / 10,000` to `1 + ‖θ‖`. A trial step succeeds if it lowers the loss by more
    than a thousandth. Let `λ` be the smallest curvature, and `u` be `EndPoint.uncertainty`. The point is a *saddle* if
    `λ + u < −κ` and some trial step succeeds. It is a *minimum*, within these tolerances, if `λ − u > −κ` and no trial
    step succeeds. In all other cases, the point is undecided.

    Args:
      loss: `(params, *data) → []`, twice differentiable in reverse mode; compiled once per function and shape.
      params: point to examine.
      *data: further arguments of `loss`.

    Examples:
      >>> import jax.numpy as jnp
      >>> from ddjax.theory.endpoint import classify_stationary_point
      >>> def loss(x):
      ...     return 1 + x[0] ** 2 - x[1] ** 2 + x[1] ** 4
      >>> classify_stationary_point(loss, jnp.zeros(2)).verdict
      'saddle'
      >>> classify_stationary_point(loss, jnp.array([0, 0.5**0.5])).verdict
      'minimum'
    """
    from scipy.sparse import linalg  # slow to import

    start, _ = ravel_pytree(params)
    value, gradient = jax.tree.map(np.asarray, _value_and_gradient(loss, params, *data))
    norm = float(np.linalg.norm(gradient))
    if not np.isfinite(norm):
        return EndPoint(float(value), norm, np.nan, np.nan, np.inf, np.nan, "undecided")

    def largest(operator: Callable[[np.ndarray], np.ndarray]) -> tuple[float, np.ndarray, bool]:
        wrapped = linalg.LinearOperator((start.size,) * 2, matvec=operator, dtype=np.float64)
        seed = np.random.default_rng(0).normal(size=start.size)
        try:
            values, vectors = linalg.eigsh(
                wrapped, 1, which="LA", v0=seed, ncv=min(start.size, 60), tol=1e-5, maxiter=200
            )
        except linalg.ArpackError:  # not converged, or a Hessian of zeros
            vector = seed / np.linalg.norm(seed)
            return float(vector @ operator(vector)), vector, False
        return float(values[0]), vectors[:, 0], True

    def product(direction: np.ndarray) -> np.ndarray:
        along = jnp.asarray(np.ravel(direction), start.dtype)
        return np.asarray(_hessian_vector_product(loss, params, along, *data), np.float64)

    top, _, top_converged = largest(product)
    # In the reversed spectrum, Lanczos finds the smallest eigenvalue as quickly, with an error relative to `top`. In
    # the spectrum itself, ARPACK does not converge.
    turned, vector, bottom_converged = largest(lambda direction: top * np.ravel(direction) - product(direction))
    smallest = top - turned
    uncertainty = (
        float(np.linalg.norm(product(vector) - smallest * vector)) if top_converged and bottom_converged else np.inf
    )
    lengths = np.geomspace(1e-4, 1, 25) * (1 + np.linalg.norm(start))
    along = _losses_along_direction(
        loss, params, jnp.asarray(vector, start.dtype), jnp.asarray([*lengths, *-lengths], start.dtype), *data
    )
    flat = _FLAT * top
    tolerance = _LITTLE * abs(float(value))
    escape = max(float(value - jnp.nanmin(along)), 0.0)
    verdict = "undecided"
    if flat > 0 and norm**2 / (2 * flat) < tolerance:
        if smallest + uncertainty < -flat and escape > tolerance:
            verdict = "saddle"
        elif smallest - uncertainty > -flat and escape <= tolerance:
            verdict = "minimum"
    return EndPoint(float(value), norm, smallest, top, uncertainty, escape, verdict)


@partial(jax.jit, static_argnums=0)
def _value_and_gradient(loss: Callable, params: PyTree, *data: Any) -> tuple[jax.Array, jax.Array]:
    value, gradient = jax.value_and_grad(loss)(params, *data)
    return value, ravel_pytree(gradient)[0]


@partial(jax.jit, static_argnums=0)
def _hessian_vector_product(loss: Callable, params: PyTree, direction: jax.Array, *data: Any) -> jax.Array:
    """Compute the Hessian-vector product `H v` by applying reverse-mode differentiation twice.

    Forward mode is not available for layers with a custom VJP.
    """
    start, unravel = ravel_pytree(params)

    def along(flat: jax.Array) -> jax.Array:
        return jnp.vdot(jax.grad(lambda f: loss(unravel(f), *data))(flat), direction)

    return jax.grad(along)(start)


@partial(jax.jit, static_argnums=0)
def _losses_along_direction(
    loss: Callable, params: PyTree, direction: jax.Array, lengths: jax.Array, *data: Any
) -> jax.Array:
    """Compute the loss at `params + length · direction`, one length after another to save memory."""
    start, unravel = ravel_pytree(params)
    return jax.lax.map(lambda length: loss(unravel(start + length * direction), *data), lengths)
