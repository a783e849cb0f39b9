"""Convergence rates: fitted slopes with confidence intervals, and stable learning rates for a problem and a graph."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import scipy.sparse  # SciPy loads the slow `scipy.integrate` only on first use
from scipy import special

from ddjax.errors import InputError


class Slope(NamedTuple):
    """Fitted convergence rate, with its confidence interval.

    Attributes:
      value: least-squares slope, averaged over seeds.
      low: lower end of the 95 % t-interval over seeds; NaN for a single seed.
      high: upper end of the interval.
    """

    value: float
    low: float
    high: float


def confidence_interval(values: np.ndarray) -> tuple[Any, Any]:
    """Return the mean of `[seeds, …]` values and the half-width of its 95 % t-interval (NaN below two seeds).

    Examples:
      >>> [round(float(number), 1) for number in rates.confidence_interval(np.array([1.0, 3.0]))]
      [2.0, 12.7]
    """
    count = len(values)
    if count < 2:
        return (values[0] if count else np.nan), np.full(values.shape[1:], np.nan)[()]
    spread = values.std(axis=0, ddof=1) / np.sqrt(count)
    return values.mean(axis=0), special.stdtrit(count - 1, 0.975) * spread


def fit_slope(x: np.ndarray, values: np.ndarray, window: tuple[float, float], scale: str = "log-log") -> Slope:
    """Fit the rate at which a quantity falls: `p` in `C x^p` (`log-log`), or `r` in `C e^(r x)` (`semi-log`).

    Args:
      x: `[T]` rounds, or another quantity on which the values depend.
      values: `[S, T]` values for each seed; values that are not positive and finite are left out.
      window: first and last `x` of the fit.
      scale: `log-log` or `semi-log`.

    Raises:
      InputError: if the window has fewer than two usable points.

    Examples:
      >>> import numpy as np
      >>> from ddjax.theory.rates import fit_slope
      >>> rounds = np.arange(1, 1001)
      >>> round(fit_slope(rounds, 5 / np.sqrt(rounds)[None], window=(10, 1000)).value, 6)
      -0.5
    """
    in_window = (x > 0) & (x >= window[0]) & (x <= window[1])
    slopes = []
    for seed in values:
        usable = in_window & np.isfinite(seed) & (seed > 0)
        if usable.sum() < 2:
            raise InputError(f"a slope needs two points between {window[0]} and {window[1]}, got {usable.sum()}")
        along = np.log(x[usable]) if scale == "log-log" else x[usable].astype(float)
        slopes.append(np.polyfit(along, np.log(seed[usable]), 1)[0])
    mean, half = confidence_interval(np.array(slopes))
    return Slope(float(mean), float(mean - half), float(mean + half))


def running_average(rounds: np.ndarray, values: np.ndarray, weights: np.ndarray) -> np.ndarray:
    """Compute the running average `Σ_{s ≤ t} η_s v_s / Σ_{s ≤ t} η_s` for each round `t`, by the trapezoidal rule.

    Convergence theorems for SGD bound this average. The average cannot fall faster than `1 / Σ η_s`, because the values
    of the first rounds stay in the sum.

    Args:
      rounds: `[T]` rounds.
      values: `[…, T]` values `v` in these rounds.
      weights: `[T]` weights `η` in these rounds.

    Examples:
      >>> import numpy as np
      >>> from ddjax.theory.rates import running_average
      >>> running_average(np.arange(4), np.array([4.0, 4, 4, 4]), np.ones(4)).tolist()
      [4.0, 4.0, 4.0, 4.0]
    """
    total = scipy.integrate.cumulative_trapezoid(weights * values, rounds, initial=0) + weights[0] * values[..., :1]
    return total / (scipy.integrate.cumulative_trapezoid(weights, rounds, initial=0) + weights[0])


def mixing_decay(matrices: Sequence[scipy.sparse.csr_array]) -> float:
    """Measure the factor by which disagreement shrinks per round of mixing alone, `x ← W_t x`, in float64.

    For a fixed doubly stochastic `W`, the factor is `|λ₂|`, the second largest modulus of an eigenvalue. If one round
    reaches exact consensus, the factor is 0. If two complex eigenvalues have the same modulus, the disagreement
    oscillates. The factor is therefore fitted over 40 `N` rounds (at least 400), ignoring the first quarter of them.
    The vector `x` is renormalized along the way, so that it does not vanish in rounding errors.

    Args:
      matrices: one mixing matrix `[N, N]`, or several that are used in turn.

    Examples:
      >>> from ddjax.networks import build_topology
      >>> from ddjax.theory.rates import mixing_decay
      >>> topology = build_topology("ring", 16)
      >>> round(mixing_decay(topology.matrices), 3), round(1 - topology.spectral_gap, 3)
      (0.949, 0.949)
    """
    dense = [matrix.toarray() for matrix in matrices]
    devices = dense[0].shape[0]
    rounds = max(400, 40 * devices)
    x: Any = np.random.default_rng(0).normal(size=devices)
    x -= x.mean()
    size = 0.0
    logs = np.empty(rounds)
    for t in range(rounds):
        norm = np.linalg.norm(x)
        if norm < 1e-14:
            return 0.0
        x = x / norm
        size = size + np.log(norm)
        logs[t] = size
        x = dense[t % len(dense)] @ x
        x -= x.mean()
    fitted = np.arange(rounds // 4, rounds)
    return float(np.exp(np.polyfit(fitted, logs[fitted], 1)[0]))


def mode_spectral_radius(
    step_size: float, curvature: float, pull: float, eigenvalue: complex, consensus: str, zeta: float
) -> float:
    """Compute the factor by which the error of full-batch distillation shrinks per round in one eigenmode.

    The mode is stable if the factor is below 1.

    All models are assumed to be linear. The private losses of all devices are assumed to have the same Hessian. In a
    given direction of parameter space, let `h` be the curvature of the private loss, and `c` the curvature of the
    distillation term. A *mode* is an eigenvector of the mixing matrix, with eigenvalue `λ`. The error in this mode
    evolves like `q^t`, where `q` solves `(q − 1) + η [h + c − c T(q)] = 0`. The transfer function `T` from soft
    decision to target is `λ (q − 1) / (q (q − λ))` for `tracking`, `q` times that for `fresh_tracking`,
    `ζ / (q − λ + ζ)` for `gradient`, and `λ` for `neighbors`.

    Args:
      step_size: learning rate `η` of the devices.
      curvature: curvature `h`.
      pull: curvature `c` of the distillation term.
      eigenvalue: eigenvalue `λ` of the mixing matrix.
      consensus: name of a built-in consensus rule.
      zeta: consensus step size `ζ`, for `gradient`.

    Returns:
      The largest modulus among the solutions `q`.

    Examples:
      >>> round(rates.mode_spectral_radius(0.1, 1.0, 2.0, 1.0, "neighbors", 0.0), 6)  # the mean of the devices: 1 − η h
      0.9
      >>> round(rates.mode_spectral_radius(0.1, 1.0, 2.0, 0.5, "neighbors", 0.0), 6)  # distillation speeds it up
      0.8
    """
    numerator, denominator = {
        "tracking": (eigenvalue * np.array([1, -1]), np.array([1, -eigenvalue, 0])),
        "fresh_tracking": (eigenvalue * np.array([1, -1]), np.array([1, -eigenvalue])),
        "gradient": (np.array([zeta]), np.array([1, zeta - eigenvalue])),
        "neighbors": (np.array([eigenvalue]), np.array([1.0])),
    }[consensus]
    if len(numerator) > 1 and abs(eigenvalue - 1) < 1e-9:  # the mean is tracked, so the factor q − 1 cancels
        numerator = np.array([1.0])
        denominator = np.polydiv(denominator, [1, -1])[0]
    inner: np.ndarray = np.polysub(np.polymul([curvature + pull], denominator), np.polymul([pull], numerator))
    return float(np.abs(np.roots(np.polyadd(np.polymul([1, -1], denominator), step_size * inner))).max())


def full_batch_step_size(
    curvatures: tuple[float, float], pull: float, eigenvalues: np.ndarray, consensus: str, zeta: float = 0.0
) -> float:
    """Find the learning rate `η` at which full-batch distillation converges fastest, and return `η / 2`.

    All models are assumed to be linear, and the slowest eigenmode sets the speed; see `mode_spectral_radius`. That
    function assumes that all devices have the same Hessian, so the learning rate is halved for safety.

    Args:
      curvatures: smallest positive and largest eigenvalue of the Hessians of the devices.
      pull: largest eigenvalue of the Hessian of the distillation term.
      eigenvalues: `[N]` eigenvalues of the mixing matrix.
      consensus: name of a built-in consensus rule.
      zeta: consensus step size `ζ`, for `gradient`.

    Examples:
      >>> eta = rates.full_batch_step_size((1.0, 4.0), 0.0, np.ones(1), "neighbors")  # plain gradient descent
      >>> abs(eta / (0.5 * 2 / (1.0 + 4.0)) - 1) < 0.1  # half of the best step, up to the grid of the search
      True
    """
    eigenvalues = np.unique(np.round(eigenvalues, 9))
    corners = [(h, c) for h in curvatures for c in (0.0, pull)]

    def worst(eta: float) -> float:
        return max(mode_spectral_radius(eta, h, c, value, consensus, zeta) for h, c in corners for value in eigenvalues)

    grid = np.geomspace(1e-5, 1.9, 80) / (curvatures[1] + pull)
    return 0.5 * float(min(grid, key=worst))
