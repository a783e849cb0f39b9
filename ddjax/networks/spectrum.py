"""Eigenvalues of mixing matrices, which determine the speed of consensus and its largest stable step size.

They are computed on the host.
"""

import functools
from collections.abc import Sequence
from typing import Any

import numpy as np
import scipy.sparse

from ddjax.errors import InputError
from ddjax.networks.complete import MeanMatrices

# Largest number of devices for dense eigenvalue methods, which take seconds at this size. For more devices, iterative
# methods use the settings on the next line.
_DENSE = 2000
_KRYLOV, _RESTARTS, _TOLERANCE = 40, 75, 1e-10

Matrices = Sequence[scipy.sparse.csr_array]


def spectral_gap(matrices: Matrices, drawn: bool = False) -> float | None:
    """Compute the spectral gap: 1 minus the factor by which disagreement shrinks in one round.

    For one matrix, the gap is `1 − |λ₂|`, where `λ₂` is the eigenvalue with the second largest modulus. For a sequence
    of matrices that repeats periodically, the factor is the geometric mean over the rounds. For graphs that are
    resampled in each round, the gap is `1 − √λ₂(E[WᵀW])` (Boyd, Ghosh, Prabhakar, Shah 2006). For one device, the gap
    is 1.

    Args:
      matrices: float64 arrays `[N, N]`: the mixing matrix of a static graph, the matrices of one period of a periodic
        graph, or a few sampled matrices of a graph that is redrawn in each round.
      drawn: whether the matrices are random samples.

    Returns:
      The gap, or `None` if the matrices are neither row- nor column-stochastic, or if the eigenvalue solver did not
      converge. The latter can happen on an irregular graph that has thousands of devices and mixes very slowly.
    """
    if isinstance(matrices, MeanMatrices):
        return 1.0
    rounds = len(matrices)
    devices = matrices[0].shape[0]
    if devices == 1:
        return 1.0
    if drawn:
        # The devices are exchangeable, so E[WᵀW] has the form a I + b 11ᵀ; its trace is the mean trace of the samples.
        squares = sum((matrix.data**2).sum() for matrix in matrices) / rounds
        return float(1 - np.sqrt((squares - 1) / (devices - 1)))
    if min(_sum_errors(matrices)) > 1e-4:  # beyond rounding
        return None
    second = _second_modulus(matrices)
    if second is None:
        return None
    factor: float | None = second ** (1 / rounds) if second > 1e-12 else 0
    if rounds > 1 and second < 1e-6:  # the root would magnify the rounding errors of the product
        factor = _rescaled_factor(matrices)
    return None if factor is None else max(0.0, float(1 - factor))


def largest_consensus_step_size(matrices: Matrices) -> float:
    """Compute the step size `ζ` below which the consensus step `z ← W z + ζ (s − z)` is stable.

    Here, `z` are the devices' distillation targets, `s` their soft decisions, and `W` the mixing matrix.

    The step is stable if every eigenvalue of `W − ζ I` lies inside the unit circle: `|λ − ζ| < 1`, or
    `ζ < Re λ + √(1 − (Im λ)²)`. The limit is the smallest of these bounds over the eigenvalues: 2/3 on a large ring,
    but 2/(d + 1) on a `d`-dimensional hypercube. For several matrices, the result is the smallest of their limits,
    which guarantees stability if they are normal matrices. For a matrix that is only column-stochastic, as in push-sum,
    the limit is found by bisection, because push-sum weights far below 1 amplify the term `ζ (s − z)`. With more than
    2000 devices, the eigenvalues may be unavailable; the result is then the safe bound `gershgorin_step_size`.

    Args:
      matrices: float64 arrays `[N, N]`: the mixing matrix of a static graph, the matrices of one period of a periodic
        graph, or a few sampled matrices of a graph that is redrawn in each round.

    Raises:
      InputError: if the limit cannot be computed. This happens only with push-sum matrices that change from round to
        round, have more than 2000 rows, or let a push-sum weight fall below 1e-4.
    """
    if isinstance(matrices, MeanMatrices):
        return 1.0
    rows, columns = _sum_errors(matrices)
    if rows > 1e-4 and columns < 1e-4:  # beyond rounding
        return _push_sum_limit(matrices)
    return min(map(_step_limit, matrices))


def gershgorin_step_size(matrices: Matrices) -> float:
    """Compute the bound `2 min_n W_nn`; for row-stochastic matrices, every consensus step size below it is stable.

    The bound remains valid if weight moves onto the diagonal, as it does when messages are lost.
    """
    if isinstance(matrices, MeanMatrices):
        return 2 * matrices.own_weight
    return float(min(2 * matrix.diagonal().min() for matrix in matrices))


def _sum_errors(matrices: Matrices) -> tuple[float, float]:
    """Return the largest distance from 1 of the sum of a row, and of the sum of a column."""
    rows, columns = (max(abs(m.sum(axis) - 1).max() for m in matrices) for axis in (1, 0))
    return rows, columns


def _step_limit(matrix: scipy.sparse.csr_array) -> float:
    eigenvalues: np.ndarray | None = _circulant_eigenvalues(matrix)
    if eigenvalues is None and matrix.shape[0] <= _DENSE:
        eigenvalues = _dense_eigenvalues(matrix.toarray())
    elif eigenvalues is None and _is_symmetric(matrix):
        eigenvalues = _extreme_eigenvalue(matrix, symmetric=True, end="SA")
    if eigenvalues is None:
        return float(2 * matrix.diagonal().min())
    return float(np.min(eigenvalues.real + np.sqrt(np.maximum(1 - eigenvalues.imag**2, 0))))


def _push_sum_limit(matrices: Matrices) -> float:
    """Find the largest stable consensus step size for distillation with push-sum, once its weights converge."""
    devices = matrices[0].shape[0]
    reason = ""
    if len(matrices) > 1:
        reason = "it changes"
    elif devices > _DENSE:
        reason = f"it has more than {_DENSE} devices"
    else:
        matrix = matrices[0].toarray()
        settled = np.linalg.matrix_power(matrix, 10_000) @ np.ones(devices)
        if settled.min() < 1e-4:
            reason = f"a push-sum weight falls to {settled.min():.1g}"
    if reason:
        raise InputError(
            f"the largest stable consensus step size of push_sum is unknown on this graph, because {reason}; use "
            "consensus tracking, which needs no step size"
        )
    debiased = matrix / settled[:, None]
    identity = np.eye(devices)

    def grows(step: float) -> bool:
        # The last mixed value v and the estimate z change by v ← P (z + (w − 1) v) / w and z ← v − ζ z.
        mixed = np.hstack([debiased * (settled - 1), debiased])
        transition = np.vstack([mixed, mixed - step * np.hstack([0 * identity, identity])])
        return bool(np.abs(np.linalg.eigvals(transition)).max() > 1 + 1e-9)

    low, high = 0.0, 2.0
    for _ in range(12):
        middle = (low + high) / 2
        low, high = (low, middle) if grows(middle) else (middle, high)
    return low


def _is_symmetric(matrix: scipy.sparse.csr_array) -> bool:
    return (matrix != matrix.T).nnz == 0


def _circulant_eigenvalues(matrix: scipy.sparse.csr_array) -> np.ndarray | None:
    """Compute eigenvalues in the order of the Fourier basis; `None` if the matrix is not circulant."""
    column = matrix[:, [0]].toarray()[:, 0]
    entries = matrix.tocoo()
    circulant = np.allclose(entries.data, column[(entries.row - entries.col) % len(column)], rtol=0, atol=1e-12)
    return np.fft.fft(column) if circulant and matrix.nnz == len(column) * np.count_nonzero(column) else None


def _dense_eigenvalues(matrix: np.ndarray) -> np.ndarray:
    return np.linalg.eigvalsh(matrix) if np.array_equal(matrix, matrix.T) else np.linalg.eigvals(matrix)


def _second_modulus(matrices: Matrices) -> float | None:
    """Compute the second largest modulus of the eigenvalues of a product of matrices; `None` if it is not found."""
    devices = matrices[0].shape[0]
    shared = [spectrum for matrix in matrices if (spectrum := _circulant_eigenvalues(matrix)) is not None]
    if len(shared) == len(matrices):
        eigenvalues = np.prod(shared, axis=0)
    elif devices <= _DENSE:
        eigenvalues = _dense_eigenvalues(functools.reduce(lambda product, matrix: matrix @ product, matrices).toarray())
    else:
        return _iterated_modulus(matrices)
    return float(np.sort(np.abs(eigenvalues))[-2])


def _iterated_modulus(matrices: Matrices) -> float | None:
    devices = matrices[0].shape[0]
    symmetric = len(matrices) == 1 and _is_symmetric(matrices[0])

    def apply(x: np.ndarray) -> np.ndarray:
        # Subtracting the mean changes one eigenvalue of a row- or column-stochastic matrix: the eigenvalue 1 becomes 0.
        return functools.reduce(lambda x, matrix: matrix @ x, matrices, x) - x.mean()

    from scipy.sparse.linalg import LinearOperator  # slow to import

    operator = LinearOperator((devices, devices), apply, dtype=float)
    eigenvalue = _extreme_eigenvalue(operator, symmetric, end="LM")
    return None if eigenvalue is None else float(np.abs(eigenvalue[0]))


def _rescaled_factor(matrices: Matrices) -> float | None:
    """Compute the factor per round of a sequence whose product shrinks disagreement to the size of rounding errors.

    After each round, the mean is removed, and the rest is divided by the factor by which a random vector has shrunk.
    """
    devices = matrices[0].shape[0]
    probe = np.random.default_rng(0).normal(size=devices)
    probe -= probe.mean()
    scales = []
    for matrix in matrices:
        probe = matrix @ (probe / np.linalg.norm(probe))
        probe -= probe.mean()
        scales.append(np.linalg.norm(probe))
        if scales[-1] < 1e-12:  # this round reaches exact consensus
            return 0.0

    def apply(x: np.ndarray) -> np.ndarray:
        for matrix, scale in zip(matrices, scales, strict=True):
            x = matrix @ (x - x.mean(0)) / scale
        return x - x.mean(0)

    from scipy.sparse.linalg import LinearOperator  # slow to import

    if devices <= _DENSE:
        eigenvalues: np.ndarray | None = np.linalg.eigvals(apply(np.eye(devices)))
    else:
        eigenvalues = _extreme_eigenvalue(LinearOperator((devices, devices), apply, dtype=float), False, end="LM")
    if eigenvalues is None:
        return None
    return float(np.exp(np.log(scales).mean()) * np.abs(eigenvalues).max() ** (1 / len(matrices)))


def _extreme_eigenvalue(operator: Any, symmetric: bool, end: str) -> np.ndarray | None:
    """Find the extreme eigenvalue that `end` selects (`which` in SciPy), by Lanczos or Arnoldi iteration.

    Return `None` if the iteration does not converge.
    """
    from scipy.sparse import linalg  # slow to import

    method = linalg.eigsh if symmetric else linalg.eigs
    start = np.random.default_rng(0).normal(size=operator.shape[0])
    limits = {"ncv": _KRYLOV, "maxiter": _RESTARTS, "tol": _TOLERANCE}
    try:
        return method(operator, k=1, which=end, v0=start, return_eigenvectors=False, **limits)
    except linalg.ArpackNoConvergence:
        return None
