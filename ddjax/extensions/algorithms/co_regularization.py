"""Co-regularized least squares: the solution to which distillation between linear models converges, in closed form."""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms.registry import ALGORITHMS, AlgorithmEntry
from ddjax.errors import InputError, check_number
from ddjax.learning import Population
from ddjax.learning.accountant import check_no_dp_sgd
from ddjax.networks.faults import check_faultless
from ddjax.settings.fields import weight_setting
from ddjax.theory import least_squares
from ddjax.types import Algorithm, Info, Problem, Traffic, working_dtype


class State(NamedTuple):
    """Solution of co-regularized least squares.

    Attributes:
      round: `[]` number of rounds done.
      coefficients: `[N, P + 1, K]` coefficients of each device; the last row is the bias.
    """

    round: jax.Array
    coefficients: jax.Array


def co_regularization(population: Population, *, distillation_weight: float, ridge: float = 0.0) -> Algorithm:
    """Compute in closed form the linear models to which distributed distillation converges.

    The computation uses the data of all devices; nothing is trained or sent. The loss is the squared error, and the
    distillation loss is the squared distance between predictions. For regression, the solution is the limit of
    `distillation` with `consensus="tracking"`. For classification, labels become one-hot targets, and the predictions
    are not constrained to be probabilities. Device `n` has `m_n` examples, with inputs `A_n` and targets `y_n`. `X`
    holds the `R` reference inputs. The coefficients `θ_n` minimize

    `Σ_n [½/m_n ‖A_n θ_n − y_n‖² + ν/2 ‖θ_n‖² + ρ/(2R) ‖X θ_n − X θ̄‖²]`, where `θ̄ = mean_m θ_m`.

    Brefeld, Gärtner, Scheffer, Wrobel (ICML 2006) minimize sums instead of means. For linear kernels, their objective
    is `Σ_n [‖A_n θ_n − y_n‖² + ν' ‖θ_n‖²] + λ Σ_{n,m} ‖X θ_n − X θ_m‖²`. If all devices hold `m` examples, the two
    problems are the same with `ν' = m ν` and `λ = ρ m / (2 N R)`, because `Σ_{n,m} ‖p_n − p_m‖² = 2N Σ_n ‖p_n − p̄‖²`.
    If devices hold different numbers of examples, the paper weights each device by its number of examples, whereas
    devices have equal weights here. The paper's models see the same examples through different features or kernels;
    here, each device has its own examples.

    Args:
      population: one linear model per device. Only the number and the shapes of the models are used.
      distillation_weight: `ρ`, the weight of the disagreement between devices in the objective.
      ridge: `ν ≥ 0`, the weight of the L2 penalty on the coefficients, including the bias.

    Raises:
      InputError: a model is not linear, or `ν` is negative.

    Examples:
      >>> algorithm = ddjax.co_regularization(population, distillation_weight=1.0)
      >>> algorithm.message_bytes(problem)  # nothing is sent
      Traffic(peer={}, up={}, down={})
    """
    check_number("ridge", ridge)
    devices, outputs, features = linear_shapes(population, "co_regularization")

    def init(key: jax.Array, problem: Problem) -> State:
        return State(jnp.zeros((), jnp.int32), jnp.zeros((devices, features + 1, outputs)))

    def start(state: State, problem: Problem) -> State:
        equations = least_squares.add_ridge(least_squares.normal_equations(problem, outputs), ridge)
        solution = least_squares.co_regularized(equations, distillation_weight)
        return state._replace(coefficients=jnp.asarray(solution, working_dtype()))

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        zeros = jnp.zeros(devices)
        return state._replace(round=state.round + 1), Info(zeros, zeros, jnp.zeros(devices, jnp.int32), Traffic())

    def predict(state: State, x: jax.Array) -> jax.Array:
        return predict_linear(state.coefficients, x)

    def check(problem: Problem) -> None:
        check_faultless(problem.network, "co_regularization solves for all devices at once, without a graph")
        population.check(problem)

    return Algorithm(init, round, predict, lambda problem: Traffic(), check, {"start": start})


def linear_shapes(population: Population, algorithm: str) -> tuple[int, int, int]:
    """Return the numbers `N, K, P` of devices, outputs and features.

    Raise `InputError` if a model is not linear or is trained with DP-SGD.
    """
    check_no_dp_sgd(population, algorithm, "it solves for the coefficients directly, without DP-SGD")
    if any(set(group.params) != {"dense"} for group in population.shapes):
        raise InputError(
            f"{algorithm} needs linear models that see all features; use --models=linear without --feature_views"
        )
    _, outputs, features = population.shapes[0].params["dense"]["kernel"].shape
    return population.size, outputs, features


def predict_linear(coefficients: jax.Array, x: jax.Array) -> jax.Array:
    """Return the predictions `[N, B, K]` of each device's linear model on the inputs `x` `[B, …]`.

    `coefficients` is `[N, P + 1, K]`. The last row of each device's coefficients is its bias.
    """
    weighted_sums = jnp.einsum("bp,npk->nbk", x.reshape(x.shape[0], -1), coefficients[:, :-1], precision="highest")
    return weighted_sums + coefficients[:, None, -1]


SETTINGS = {
    "ridge": weight_setting(0.0, "ν: weight of the ridge (L2) penalty on the coefficients of each device."),
}
ALGORITHMS.add(
    AlgorithmEntry(
        "co_regularization",
        co_regularization,
        settings={"distillation_weight": "distillation_weight", "ridge": "ridge"},
        refuses={"clock": "nothing is trained or sent"},
        title="Co-regularization",
    )
)
