"""Convergence rates of linear models with squared loss, in closed form and in float64."""

import numpy as np
import scipy  # which loads the slow `scipy.optimize` only on first use

from ddjax.theory.least_squares import RANK, NormalEquations, identifiable_directions, joint_system


def contraction_factor(
    equations: NormalEquations, weight: float, step_size: float, consensus: str, matrix: np.ndarray, zeta: float = 0.0
) -> float:
    """Compute the asymptotic factor by which the distance to the fixed point shrinks per round.

    Suppose that the error in some direction shrinks by the factor `q` per round. In that direction, the distillation
    targets are then `F(q) s`, where `s` are the soft decisions. Depending on the consensus rule, `F(q)` is
    `ζ (q I − W + ζ I)⁻¹` for `gradient`, `W` for `neighbors`, `(1 − 1/q) (q I − W)⁻¹ W` for `tracking`, and `q` times
    that for `fresh_tracking`.

    Let `M(q)` be the matrix of the linear system in `solve_fixed_point`, with `F(q)` in place of `F`. The returned
    factor is the `q` that solves `q = 1 − η ν`, where `ν` is the smallest eigenvalue of `2 M(q)`. The result is
    exact for undirected graphs; for directed graphs, the symmetric part of `F` is used. The simpler estimate `1 − η μ`,
    where `μ` is the smallest curvature, is far too optimistic for small `ζ`. Except for `neighbors`, the result is
    never below the factor by which the consensus rule alone shrinks disagreement per round.

    Args:
      equations: normal equations of the problem.
      weight: weight `ρ` of the distillation loss on the reference set.
      step_size: learning rate `η` of the devices.
      consensus: name of a built-in consensus rule.
      matrix: mixing matrix `W` `[N, N]`.
      zeta: consensus step size `ζ`, for `gradient`.

    Raises:
      InputError: if there are more than `least_squares.LARGEST` unknowns.

    Examples:
      >>> alone = np.eye(4)  # without neighbours, the smallest curvature of any device determines the factor
      >>> (smallest, _), _ = least_squares_rates.curvature_bounds(equations, 0.0)
      >>> rate = least_squares_rates.contraction_factor(equations, 0.0, 0.05, "neighbors", alone)
      >>> bool(np.isclose(rate, 1 - 0.05 * smallest))
      True
    """
    identity = np.eye(len(matrix))
    eigenvalues = np.linalg.eigvals(matrix)
    slower = np.delete(eigenvalues, np.argmin(np.abs(eigenvalues - 1)))
    mixing = np.abs(slower - (zeta if consensus == "gradient" else 0)).max(initial=0.0)
    directions = identifiable_directions(equations, weight)

    def residual(gap: float) -> float:
        """Compute `η ν − (1 − q)`, where `1 − q` is `gap`."""
        q = 1 - gap
        if consensus == "gradient":
            following = zeta * np.linalg.inv((q + zeta) * identity - matrix)
        elif consensus == "tracking":
            following = -gap / q * np.linalg.solve(q * identity - matrix, matrix)
        elif consensus == "fresh_tracking":
            following = -gap * np.linalg.solve(q * identity - matrix, matrix)
        else:
            following = matrix
        joint = 2 * joint_system(equations, weight, (following + following.T) / 2)
        if directions.shape[1] < len(joint):
            joint = directions.T @ joint @ directions
        return step_size * np.linalg.eigvalsh(joint)[0] - gap

    if consensus == "neighbors":
        return 1 - residual(0.0)
    least = 1e-12
    most = zeta if consensus == "gradient" else 1 - mixing
    most *= 1 - 1e-6
    if residual(most) > 0:
        return float(mixing)
    return max(float(mixing), 1 - scipy.optimize.brentq(residual, least, most, xtol=1e-15, rtol=1e-4))


def curvature_bounds(equations: NormalEquations, weight: float) -> tuple[tuple[float, float], float]:
    """Return bounds on the curvature of the private losses and of the distillation loss, as `((low, high), pull)`.

    `low` is the smallest positive eigenvalue, and `high` the largest eigenvalue, of the private Hessians,
    `2 · equations.own`. `pull` is the largest eigenvalue of the distillation Hessian, `2 · weight · equations.shared`.

    Examples:
      >>> (smallest, largest), pull = least_squares_rates.curvature_bounds(equations, 1.0)
      >>> smallest < largest, bool(np.isclose(pull, 2 * np.linalg.norm(equations.shared, 2)))
      (True, True)
    """
    eigenvalues = 2 * np.linalg.eigvalsh(equations.own)
    positive = eigenvalues[eigenvalues > RANK * eigenvalues.max()]
    pull = 2 * weight * np.linalg.eigvalsh(equations.shared).max()
    return (float(positive.min()), float(positive.max())), float(pull)
