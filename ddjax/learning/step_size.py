"""Estimate of a stable SGD step size from the curvature of squared losses."""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.errors import InputError
from ddjax.learning.population import Population
from ddjax.types import Learner, Problem, PyTree

# Upper limits on the number of entries of the Jacobian, and on the number of examples.
_ENTRIES = 2**25
_EXAMPLES = 256
_FEWEST = 4  # examples
_TYPICAL = 0.95  # share of the examples that are no outliers


class Curvatures(NamedTuple):
    """Curvatures of a squared loss, in the notation of `stable_step_size`.

    Attributes:
      private: `λ + R²/B`.
      reference: `λ + R²/b`.
      typical: `λ + R²/B` without outliers, which depends far less on the sample.
      outlier: the largest `‖J_i‖²` of the private inputs with the largest norms.
    """

    private: float
    reference: float
    typical: float
    outlier: float

    def find_step_size(self, distillation_weight: float) -> float:
        """Return half of the largest stable step size."""
        return 0.5 / (self.private + 4 * distillation_weight * self.reference)


def is_estimable(population: Population, problem: Problem) -> bool:
    """Return whether `stable_step_size` works for the models of a population within its limit on memory."""
    has_statistics = any(
        len(jax.tree.leaves(group.learner.trained(stacked.params))) < len(jax.tree.leaves(stacked.params))
        for group, stacked in zip(population.groups, population.shapes, strict=True)
    )
    entries = max(population.parameter_counts()) * population.outputs_count(problem)
    return not has_statistics and 0 < _FEWEST * entries <= _ENTRIES


def stable_step_size(
    learner: Learner, problem: Problem, distillation_weight: float, batch_size: int, reference_batch_size: int
) -> float:
    """Estimate the largest stable step size of SGD at initialization, and return half of it.

    The estimate assumes that the private loss and the divergence are both squared errors. Let `J_i` be the Jacobian of
    the outputs on example `i` at the initial parameters. Let `λ` be the largest eigenvalue of `mean_i J_iᵀJ_i`, and let
    `R² = Σ‖J_i‖⁴ / Σ‖J_i‖²`. With minibatches of `B` private and `b` reference examples, and with the distillation
    weight `ρ`, step sizes are stable up to about `1 / (λ + R²/B + 4 ρ (λ + R²/b))` (Défossez and Bach, AISTATS 2015).
    The factor 4 is needed because the distillation targets `z` are not fixed. They track the soft decisions `s` through
    the update `z ← W z + ζ (s − z)`, where `W` is the mixing matrix and `ζ` the consensus step size. With these moving
    targets, the largest stable `ρ` is only `1 − ζ / (1 + λ_min(W))` times as large as with fixed targets. This ratio is
    at least 1/4 for the usual values of `ζ`. For linear models, only the terms with `R²` are approximate. For other
    models, the limit is less reliable, because the curvature changes during training.

    Args:
      learner: learner of a regression model.
      problem: the problem. The estimate uses an evenly spaced subset of its private and reference inputs.
      distillation_weight: `ρ`.
      batch_size: `B`; 0 for all examples.
      reference_batch_size: `b`; 0 for all examples.

    Raises:
      InputError: the model has running statistics, as in BatchNorm.

    Examples:
      >>> numbers = ddjax.load_dataset("synthetic_regression", devices=8)
      >>> regression = ddjax.make_problem(numbers, topology.network)
      >>> linear = ddjax.build_model("linear", regression.x.shape[1:], numbers.outputs)
      >>> predictor = ddjax.supervised_learner(linear, optax.sgd(0.1), task=REGRESSION)
      >>> isolated, pulled = (stable_step_size(predictor, regression, weight, 16, 64) for weight in (0.0, 1.0))
      >>> pulled < isolated
      True
    """
    return estimate_curvatures(learner, problem, batch_size, reference_batch_size).find_step_size(distillation_weight)


def estimate_curvatures(learner: Learner, problem: Problem, batch_size: int, reference_batch_size: int) -> Curvatures:
    """Estimate the curvatures at initialization, with the arguments and the error of `stable_step_size`."""
    params = learner.init(jax.random.key(0)).params
    if len(jax.tree.leaves(learner.trained(params))) < len(jax.tree.leaves(params)):
        raise InputError("no step size can be estimated for a model with BatchNorm; set learning_rate")
    outputs = problem.y.shape[1]
    if learner.has_own_loss:
        outputs = jax.eval_shape(learner.outputs, params, problem.x[:1]).shape[1]
    size = sum(leaf.size for leaf in jax.tree.leaves(params))
    count = max(_FEWEST, min(_EXAMPLES, _ENTRIES // (size * outputs)))
    inputs = jnp.concatenate([rows[:: max(1, 2 * len(rows) // count)] for rows in (problem.x, problem.reference)])

    def jacobian(params: PyTree, x: jax.Array) -> jax.Array:
        derivatives = jax.jacrev(lambda params: learner.predict(learner.restart(params), x[None])[0])(params)
        return jnp.concatenate([leaf.reshape(outputs, -1) for leaf in jax.tree.leaves(derivatives)], axis=1)

    @jax.jit
    def multiply_jacobians(params: PyTree, inputs: jax.Array) -> jax.Array:
        rows = jax.vmap(jacobian, (None, 0))(params, inputs).reshape(-1, size)
        return rows @ rows.T

    gram = np.asarray(multiply_jacobians(params, jnp.concatenate([inputs, _select_largest(problem.x)])), float)
    if learner.task.width:  # the divergence is a mean over positions
        gram = gram * learner.task.width / outputs
    norms = gram.diagonal().reshape(-1, outputs).sum(1)

    def estimate(mask: np.ndarray, *batch_sizes: int) -> list[float]:
        rows = np.repeat(mask, outputs)
        largest = np.linalg.eigvalsh(gram[np.ix_(rows, rows)])[-1] / mask.sum()
        r_squared = np.sum(norms[mask] ** 2) / np.sum(norms[mask])
        return [float(largest + r_squared / batch if batch else largest) for batch in batch_sizes]

    is_sampled = np.arange(len(norms)) < len(inputs)
    is_typical = is_sampled & (norms <= np.quantile(norms[is_sampled], _TYPICAL, method="higher"))
    private, reference = estimate(is_sampled, batch_size, reference_batch_size)
    (typical,) = estimate(is_typical, batch_size)
    return Curvatures(private, reference, typical, float(norms.max()))


def _select_largest(x: jax.Array) -> np.ndarray:
    """Return the inputs with the largest norms; of a huge dataset, only an evenly spaced subset is searched."""
    candidates = np.asarray(x[:: math.prod(x.shape) // _ENTRIES + 1])
    norms = np.linalg.norm(candidates.reshape(len(candidates), -1), axis=1)
    return candidates[np.argsort(norms)[-_FEWEST:]]
