"""Linear models with squared loss: closed-form fixed points of distributed distillation, computed in float64."""

from typing import Any, NamedTuple

import numpy as np

from ddjax.backend.offsets import list_rows
from ddjax.backend.sharding import to_host
from ddjax.errors import InputError
from ddjax.learning import infer_task
from ddjax.types import Problem

# Largest number of unknowns (devices times coefficients) of a joint system that is solved as one dense matrix.
LARGEST = 4000
# Eigenvalues below this fraction of the largest eigenvalue are treated as zero.
RANK = 1e-10


class NormalEquations(NamedTuple):
    """Normal equations of `N` linear models with `P` inputs and `K` outputs.

    Device `n` has `m_n` private examples, with inputs `A_n` and targets `y_n`. `X` holds the `R` reference inputs. The
    last column of `A_n` and `X` holds ones, for the bias.

    Attributes:
      own: `A_nᵀA_n / m_n`, `[N, P + 1, P + 1]`.
      sides: `A_nᵀy_n / m_n`, `[N, P + 1, K]`.
      shared: `XᵀX / R`, `[P + 1, P + 1]`.
    """

    own: np.ndarray
    sides: np.ndarray
    shared: np.ndarray


def normal_equations(problem: Problem, outputs: int) -> NormalEquations:
    """Make the normal equations of a problem; labels become one-hot targets for `K = outputs` classes.

    Raises:
      InputError: if some devices hold only a part of the reference set.

    Examples:
      >>> import ddjax
      >>> from ddjax.theory.least_squares import normal_equations
      >>> data = ddjax.load_dataset("synthetic_regression:5", devices=4, train=400)
      >>> problem = ddjax.make_problem(data, ddjax.build_topology("ring", 4).network)
      >>> normal_equations(problem, outputs=1).own.shape  # 5 inputs and the bias
      (4, 6, 6)
    """
    if problem.known is not None:
        raise InputError(
            "normal equations exist only if all devices know the whole reference set; leave out --reference_known"
        )

    def features(inputs: Any) -> np.ndarray:
        flat = np.asarray(inputs, np.float64).reshape(len(inputs), -1)
        return np.hstack([flat, np.ones((len(flat), 1))])

    x = features(problem.x)
    y = np.asarray(infer_task(problem.y).targets(np.asarray(problem.y), outputs), np.float64)
    counts = to_host(problem.private_counts)
    device_rows = np.split(list_rows(problem.private_indices, counts), np.cumsum(counts)[:-1])
    reference = features(problem.reference)
    return NormalEquations(
        np.array([x[rows].T @ x[rows] / len(rows) for rows in device_rows]),
        np.array([x[rows].T @ y[rows] / len(rows) for rows in device_rows]),
        reference.T @ reference / len(reference),
    )


def add_ridge(equations: NormalEquations, ridge: float) -> NormalEquations:
    """Add `½ν ‖θ_n‖²` to the loss of each device, where `ν` is `ridge`; `θ_n` includes the bias.

    Examples:
      >>> added = least_squares.add_ridge(equations, 0.5).own - equations.own
      >>> np.allclose(added, 0.5 * np.eye(4))
      True
    """
    return equations._replace(own=equations.own + ridge * np.eye(len(equations.shared)))


def co_regularized(equations: NormalEquations, weight: float) -> np.ndarray:
    """Minimize `Σ_n [½/m_n ‖A_n θ_n − y_n‖² + ρ/(2R) ‖X θ_n − X θ̄‖²]`, `θ̄ = mean_m θ_m` (Brefeld et al., ICML 2006).

    This is co-regularized least squares. The coefficients of device `n` solve the linear system
    `(H_n + ρ G) θ_n − ρ G θ̄ = A_nᵀ y_n/m_n`. For a given `θ̄`, these `N` linear systems are independent, and averaging
    their solutions gives one more linear system, for `θ̄`. Each system therefore has only as many unknowns as a single
    model has coefficients. If a system is underdetermined, its minimum-norm solution is used.

    Args:
      equations: normal equations of the problem; `H_n` is `equations.own[n]`, and `G` is `equations.shared`. To add a
        ridge, pass the result of `add_ridge`.
      weight: weight `ρ` of the distillation loss on the reference set.

    Returns:
      Coefficients `[N, P + 1, K]` float64; the last row is the bias.

    Examples:
      >>> import numpy as np
      >>> from ddjax.theory.least_squares import NormalEquations, co_regularized
      >>> one = np.ones((1, 1))
      >>> equations = NormalEquations(np.stack([one, one]), np.stack([0 * one, 2 * one]), one)
      >>> for weight in (0, 1, 100):  # two devices whose own solutions are 0 and 2
      ...     print(co_regularized(equations, weight).ravel().round(2).tolist())
      [0.0, 2.0]
      [0.5, 1.5]
      [0.99, 1.01]
    """
    gram = weight * equations.shared
    inverses = np.linalg.pinv(equations.own + gram, hermitian=True)
    separate = inverses @ equations.sides
    coupling = np.eye(len(gram)) - inverses.mean(0) @ gram
    average = np.linalg.lstsq(coupling, separate.mean(0))[0]
    return separate + inverses @ gram @ average


def solve_fixed_point(equations: NormalEquations, weight: float, following: np.ndarray) -> np.ndarray:
    """Solve for the fixed point of distillation if the targets are a linear function `z = F s` of the soft decisions.

    The fixed point satisfies `(H_n + ρ G) θ_n − ρ G Σ_m F[n, m] θ_m = A_nᵀy_n / m_n`. For `F = 11ᵀ/N`, this point is
    the solution of `co_regularized`. If the data do not determine a solution, the result is the solution of least norm.

    Args:
      equations: normal equations of the problem; `H_n` is `equations.own[n]`, and `G` is `equations.shared`.
      weight: weight `ρ` of the distillation loss on the reference set.
      following: matrix `F` `[N, N]` that maps the devices' soft decisions to their targets (see `target_matrix`).

    Returns:
      Coefficients `[N, P + 1, K]`.

    Raises:
      InputError: if there are more than `LARGEST` unknowns.

    Examples:
      >>> following = least_squares.target_matrix("tracking", matrix)
      >>> solution = least_squares.solve_fixed_point(equations, 1.0, following)
      >>> np.allclose(solution, least_squares.co_regularized(equations, 1.0))
      True
    """
    outputs = equations.sides.shape[-1]
    flat = equations.sides.reshape(-1, outputs)
    return np.linalg.lstsq(joint_system(equations, weight, following), flat)[0].reshape(equations.sides.shape)


def joint_system(equations: NormalEquations, weight: float, following: np.ndarray) -> np.ndarray:
    """Build the matrix `[N (P + 1), N (P + 1)]` of the linear system that `solve_fixed_point` solves.

    It joins the normal equations of all devices, which are coupled through their distillation targets.

    Examples:
      >>> following = least_squares.target_matrix("neighbors", matrix)
      >>> least_squares.joint_system(equations, 1.0, following).shape  # 4 devices, 3 inputs and the bias
      (16, 16)
    """
    devices, features, _ = equations.sides.shape
    if devices * features > LARGEST:
        raise InputError(
            f"{devices} devices with {features} coefficients each have {devices * features} unknowns, but fixed "
            f"points and rates are computed for at most {LARGEST}; use fewer devices or fewer inputs"
        )
    joint = np.kron(np.eye(devices) - following, weight * equations.shared)
    for n, matrix in enumerate(equations.own):
        rows = slice(n * features, (n + 1) * features)
        joint[rows, rows] += matrix
    return joint


def target_matrix(consensus: str, matrix: np.ndarray, step_size: float = 0.0) -> np.ndarray:
    """Return the matrix `F` such that the distillation targets converge to `F s` if the soft decisions `s` are fixed.

    With the rule `gradient`, the targets do not reach exact consensus. Along an eigenvector of `W` with eigenvalue `λ`,
    the disagreement between the targets is `ζ / |1 − λ + ζ|` times the disagreement between the soft decisions. This
    bias depends on `|1 − λ|`, not on the spectral gap `1 − |λ|`. For example, a directed ring mixes more slowly than an
    undirected ring, but has a smaller bias.

    Args:
      consensus: name of a built-in consensus rule. Both tracking rules have `F = 11ᵀ/N`. `gradient` has
        `F = ζ (I − W + ζ I)⁻¹`, from the fixed point of `z ← W z + ζ (s − z)`. `neighbors` has `F = W`.
      matrix: mixing matrix `W` `[N, N]`, doubly stochastic.
      step_size: consensus step size `ζ`; as `ζ` goes to zero, `F` goes to `11ᵀ/N`.

    Examples:
      >>> from ddjax.networks import build_topology
      >>> from ddjax.theory.least_squares import target_matrix
      >>> matrix = build_topology("ring", 4).matrices[0].toarray()
      >>> for consensus in ("neighbors", "gradient", "tracking"):  # weights in the target of device 0
      ...     print(consensus, target_matrix(consensus, matrix, 0.1)[0].round(2).tolist())
      neighbors [0.33, 0.33, 0.0, 0.33]
      gradient [0.33, 0.23, 0.2, 0.23]
      tracking [0.25, 0.25, 0.25, 0.25]
    """
    devices = len(matrix)
    if consensus == "gradient" and step_size:
        return step_size * np.linalg.inv((1 + step_size) * np.eye(devices) - matrix)
    return matrix if consensus == "neighbors" else np.full((devices, devices), 1 / devices)


def shared_model_solution(equations: NormalEquations) -> np.ndarray:
    """Return the coefficients of the single model that minimizes the devices' mean loss.

    The result `[N, P + 1, K]` repeats these coefficients for each device. It is the fixed point of training if the
    devices average their parameters exactly after every step.

    Examples:
      >>> together = least_squares.shared_model_solution(equations)
      >>> together.shape, bool((together == together[0]).all())
      ((4, 4, 1), True)
    """
    common = np.linalg.lstsq(equations.own.mean(0), equations.sides.mean(0))[0]
    return np.broadcast_to(common, equations.sides.shape)


def identifiable_directions(equations: NormalEquations, weight: float) -> np.ndarray:
    """Return an orthonormal basis `[N (P + 1), r]` of the range of the joint objective's Hessian.

    This objective is the one that `co_regularized` minimizes. In the null space of the Hessian, the data do not
    constrain the solution, and the devices keep their initial coefficients.

    Raises:
      InputError: if there are more than `LARGEST` unknowns.

    Examples:
      >>> least_squares.identifiable_directions(equations, 1.0).shape  # all directions
      (16, 16)
    """
    devices = len(equations.own)
    return _range_basis(joint_system(equations, weight, np.full((devices, devices), 1 / devices)))


def shared_identifiable_directions(equations: NormalEquations) -> np.ndarray:
    """Return an orthonormal basis `[P + 1, r]` of the range of the Hessian for one shared model.

    The Hessian is that of the devices' mean loss, which `shared_model_solution` minimizes.

    Examples:
      >>> least_squares.shared_identifiable_directions(equations).shape  # all directions
      (4, 4)
    """
    return _range_basis(equations.own.mean(0))


def _range_basis(matrix: np.ndarray) -> np.ndarray:
    values, vectors = np.linalg.eigh(matrix)
    return vectors[:, values > RANK * values.max()]


def relative_distance(coefficients: np.ndarray, solution: np.ndarray, directions: np.ndarray) -> np.ndarray:
    """Compute the relative distance `‖θ − θ*‖ / ‖θ*‖` of all devices' coefficients from the fixed point.

    Both vectors are first projected onto `directions`, the subspace in which the data determine the solution.

    Args:
      coefficients: `[T, N, P + 1, K]`, coefficients in several rounds.
      solution: `[N, P + 1, K]`, the fixed point `θ*`.
      directions: orthonormal directions: `[N (P + 1), r]`, or `[P + 1, r]` if they are the same for every device.

    Returns:
      Distances `[T]`.

    Examples:
      >>> solution = least_squares.co_regularized(equations, 1.0)
      >>> rounds = np.stack([0 * solution, 0.9 * solution, solution])
      >>> directions = least_squares.identifiable_directions(equations, 1.0)
      >>> least_squares.relative_distance(rounds, solution, directions).round(3).tolist()
      [1.0, 0.1, 0.0]
    """

    def along(theta: np.ndarray) -> np.ndarray:
        split = theta.reshape(len(theta), -1, len(directions), theta.shape[-1])
        return np.einsum("dr,tbdk->tbrk", directions, split).reshape(len(theta), -1)

    return np.linalg.norm(along(coefficients - solution), axis=1) / np.linalg.norm(along(solution[None]))
