"""Co-regularized least squares by exchange of predictions: devices fit linear models, predict, and fit again."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.algorithms.registry import ALGORITHMS, AlgorithmEntry
from ddjax.errors import InputError, check_number
from ddjax.extensions.algorithms.co_regularization import linear_shapes, predict_linear
from ddjax.learning import Population
from ddjax.networks.faults import check_faultless
from ddjax.theory import least_squares
from ddjax.types import Algorithm, Info, Problem, Traffic, working_dtype


class State(NamedTuple):
    """State of the devices between rounds.

    Attributes:
      round: `[]` number of rounds done.
      coefficients: `[N, P + 1, K]` coefficients `θ_n` of each device's linear model; the last row is the bias.
      alone: `[N, P + 1, K]` contribution of a device's own examples to its coefficients.
      following: `[N, P + 1, P + 1]` the matrix `ρ' (H_n + ν I + ρ' G)⁻¹`, in the notation of `corlsr`. Multiplying this
        matrix by `Xᵀ q_n/R` gives the other devices' contribution to the coefficients of device `n`.
    """

    round: jax.Array
    coefficients: jax.Array
    alone: jax.Array
    following: jax.Array


def corlsr(population: Population, *, distillation_weight: float, ridge: float = 0.0) -> Algorithm:
    """Distributed co-regularized least squares (Brefeld, Gärtner, Scheffer, Wrobel, ICML 2006).

    The objective and the notation are the same as in `co_regularization`, but the examples stay on their devices. In a
    round, every device sends its predictions `p_n = X θ_n` on all `R` reference examples to the server. The server
    sends back the mean of all predictions. A device removes its own contribution from this mean, which leaves the mean
    `q_n` of the other devices' predictions. Then it solves for `θ_n`:

    `(H_n + ν I + ρ' G) θ_n = A_nᵀ y_n/m_n + ρ'/R Xᵀ q_n`, where `ρ' = ρ (1 − 1/N)`, `H_n = A_nᵀA_n/m_n`, `G = XᵀX/R`.

    The method is block coordinate descent, except that all devices solve at the same time instead of one after another.
    It converges at a linear rate. If the minimizer is unique (`ν > 0`, or the private data determine it), the limit is
    the solution of `co_regularization`; otherwise the limit is one of the minimizers. Initially, `θ_n` is the solution
    for `q_n = 0`. A message in either direction contains `R · K` numbers. Without the server, each device would send
    one message to every other device.

    Args:
      population: linear models. Only their number and shapes are used.
      distillation_weight: `ρ`, the weight of the disagreement between devices in the objective.
      ridge: `ν ≥ 0`, the weight of the L2 penalty on the coefficients, including the bias.

    Raises:
      InputError: a model is not linear, there is only one device, or `ν` is negative.

    Examples:
      >>> algorithm = ddjax.corlsr(population, distillation_weight=1.0)
      >>> algorithm.message_bytes(problem).up  # 359 predictions of 10 numbers
      {'predictions': 14360}
    """
    check_number("ridge", ridge)
    devices, outputs, features = linear_shapes(population, "corlsr")
    if devices < 2:
        raise InputError("corlsr needs at least two devices, because each learns from the predictions of the others")

    def init(key: jax.Array, problem: Problem) -> State:
        coefficients = jnp.zeros((devices, features + 1, outputs))
        coupling = jnp.zeros((devices, features + 1, features + 1))
        return State(jnp.zeros((), jnp.int32), coefficients, coefficients, coupling)

    def start(state: State, problem: Problem) -> State:
        equations = least_squares.add_ridge(least_squares.normal_equations(problem, outputs), ridge)
        weight = distillation_weight * (1 - 1 / devices)
        inverses = np.linalg.pinv(equations.own + weight * equations.shared, hermitian=True)
        solutions = jnp.asarray(inverses @ equations.sides, working_dtype())
        return state._replace(
            coefficients=solutions.copy(), alone=solutions, following=jnp.asarray(weight * inverses, working_dtype())
        )

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        reference = problem.reference[:].reshape(problem.reference.shape[0], -1)
        features = jnp.concatenate([reference, jnp.ones((len(reference), 1), reference.dtype)], axis=1)
        predictions = predict_linear(state.coefficients, reference)
        targets = (devices * predictions.mean(0) - predictions) / (devices - 1)
        with jax.default_matmul_precision("highest"):  # a closed form, which has no training to speed up
            moments = jnp.einsum("rp,nrk->npk", features, targets) / len(features)
            coefficients = state.alone + state.following @ moments
        zeros = jnp.zeros(devices)
        messages = jnp.ones(devices, jnp.int32)
        info = Info(
            zeros, zeros, jnp.zeros(devices, jnp.int32), Traffic(up={"predictions": messages}, down={"mean": messages})
        )
        return state._replace(round=state.round + 1, coefficients=coefficients), info

    def message_bytes(problem: Problem) -> Traffic:
        size = problem.reference.shape[0] * outputs * working_dtype().itemsize
        return Traffic(up={"predictions": size}, down={"mean": size})

    def predict(state: State, x: jax.Array) -> jax.Array:
        return predict_linear(state.coefficients, x)

    def check(problem: Problem) -> None:
        check_faultless(problem.network, "corlsr needs the predictions of all devices in every round")
        population.check(problem)

    return Algorithm(init, round, predict, message_bytes, check, {"start": start})


ALGORITHMS.add(
    AlgorithmEntry(
        "corlsr",
        corlsr,
        settings={"distillation_weight": "distillation_weight", "ridge": "ridge"},
        refuses={"clock": "the operations of its closed-form solutions are not counted"},
        contents={
            "predictions": "predictions for {reference} reference examples",
            "mean": "the mean predictions for {reference} reference examples",
        },
        title="coRLSR",
    )
)
