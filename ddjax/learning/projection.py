"""Tools for fitting ONE device's model to target outputs, on shared inputs that are drawn from the reference set."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.flatten_util import ravel_pytree

from ddjax.learning.reference_phase import draw_reference
from ddjax.learning.tasks import map_positions
from ddjax.stacked import expand_like, fill_missing
from ddjax.types import Learner, Problem, PyTree

# Added to the Gram matrix, whose diagonal is about 1. It stands for the nonlinear part of a model's tangent kernel.
_RIDGE = 0.3


def draw_mixtures(key: jax.Array, problem: Problem, count: int) -> jax.Array:
    """Draw `[count, …]` inputs, each a random linear combination of two reference examples.

    The batch mean is subtracted from both examples, and added back to their combination. The weights are `cos φ` and
    `sin φ` with `φ` uniform in `[0, π/2]`. Unlike the weights of mixup (Zhang et al., ICLR 2018), these weights
    preserve the covariance of the inputs. Token ids cannot be combined, so for texts the function returns unmixed
    reference examples.
    """
    first = draw_reference(key, problem, count)
    if jnp.issubdtype(first.dtype, jnp.integer):
        return first
    size = len(problem.reference)
    place, share = jax.random.uniform(jax.random.fold_in(key, 1), (2, count), first.dtype)
    second = problem.reference[jnp.minimum((place * size).astype(jnp.int32), size - 1)]
    angle = expand_like(share * jnp.pi / 2, first)
    mean = (first + second).mean(0) / 2
    return mean + jnp.cos(angle) * (first - mean) + jnp.sin(angle) * (second - mean)


def add_input_noise(key: jax.Array, x: jax.Array) -> jax.Array:
    """Add Gaussian noise to the inputs `x` `[b, …]`, with half of the inputs' mean standard deviation.

    Mixtures of `R` examples span at most `R` directions of the input space. With noise, they span all directions.
    """
    return x + 0.5 * x.var(0).mean() ** 0.5 * jax.random.normal(jax.random.fold_in(key, 2), x.shape, x.dtype)


def whitening_matrix(x: jax.Array) -> jax.Array:
    """Return the inverse `[b, b]` of a Gram matrix of the inputs `x` `[b, …]`.

    The Gram matrix is a cheap substitute for a model's neural tangent kernel. It is the sum of a constant kernel, the
    normalized linear kernel of the centred inputs, and a ridge.
    """
    identity = jnp.eye(len(x))
    if jnp.issubdtype(x.dtype, jnp.integer):
        linear = identity
    else:
        centered = (x - x.mean(0)).reshape(len(x), -1)
        linear = jnp.matmul(centered, centered.T, precision="highest")
        linear /= jnp.maximum(linear.diagonal().mean(), jnp.finfo(linear.dtype).tiny)
    return jax.scipy.linalg.solve(1 + linear + _RIDGE * identity, identity, assume_a="pos")


class LinearMaps(NamedTuple):
    """For each device, an affine function `A x + c` of the flattened inputs.

    Attributes:
      slopes: `A` `[N, K, D]`, for `K` outputs and `D` input features.
      offsets: `c` `[N, 1, K]`.
    """

    slopes: jax.Array
    offsets: jax.Array

    def predict(self, x: jax.Array) -> jax.Array:
        """Return the outputs `[N, b, K]` for the inputs `x` `[b, …]`."""
        return jnp.einsum("nkd,bd->nbk", self.slopes, x.reshape(len(x), -1)) + self.offsets

    def fit_change(self, x: jax.Array, change: jax.Array) -> LinearMaps:
        """Add the ridge regression of `change` `[N, b, K]` on `x` `[b, …]`, with the kernel of `whitening_matrix`."""
        flat = x.reshape(len(x), -1)
        centered = flat - flat.mean(0)
        scale = jnp.maximum(jnp.square(centered).sum(1).mean(), jnp.finfo(x.dtype).tiny)
        weights = jnp.einsum("ab,nbk->nka", whitening_matrix(x), change, precision="highest")
        offsets = weights @ (1 - centered @ flat.mean(0) / scale)
        return LinearMaps(self.slopes + weights @ (centered / scale), self.offsets + offsets[:, None])


def center_logits(learner: Learner, outputs: jax.Array, weights: jax.Array | float = 1.0) -> jax.Array:
    """Subtract from the logits their weighted mean over classes; softmax is invariant to this shift.

    In regression, the outputs are returned unchanged.
    """
    if not learner.task.has_logits:
        return outputs
    return map_positions(
        learner.task, lambda f, weighted: f - weighted.mean(-1, keepdims=True), outputs, weights * outputs
    )


def class_weights(logits: jax.Array, targets: jax.Array) -> jax.Array:
    """Compute class weights `[…, K]`, with mean 1, for the squared distance between `logits` and target logits.

    With these weights, the squared distance approximates the KL divergence, up to a constant factor.
    """
    return (jax.nn.softmax(logits) + jax.nn.softmax(targets)) * logits.shape[-1] / 2


def pull_back(
    learner: Learner,
    key: jax.Array,
    params: PyTree,
    x: jax.Array,
    whitening: jax.Array,
    error: jax.Array,
    weights: jax.Array | float = 1.0,
) -> tuple[PyTree, jax.Array]:
    """Backpropagate an output error; return the gradient `g = Jᵀ P e` and the curvature `‖g‖² / ⟨e, P e⟩`.

    Here, `e` is the argument `error` `[b, K]`, the error of the model's outputs on `x`. `J` is the Jacobian of these
    outputs with respect to `params`, and `P` is the matrix `whitening`. Both `e` and `J` are centred (see
    `center_logits`), and scaled by the square roots of the class `weights`. For running statistics, as in BatchNorm,
    `g` holds their change instead of a derivative.
    """
    error, transpose = jax.vjp(lambda error: weights**0.5 * center_logits(learner, error, weights), error)
    whitened = jnp.matmul(whitening, error, precision="highest")
    slopes = transpose(whitened)[0] * len(x)  # `follow` averages over the examples
    gradient, _ = learner.follow(lambda outputs, slopes: (outputs * slopes).sum(-1), params, x, slopes, None, key)
    norm = sum(jnp.square(leaf).sum() for leaf in jax.tree.leaves(learner.trained(gradient)))
    return gradient, norm / jnp.maximum((error * whitened).sum(), jnp.finfo(error.dtype).tiny)


def measure_curvature(
    learner: Learner, key: jax.Array, params: PyTree, x: jax.Array, whitening: jax.Array
) -> jax.Array:
    """Estimate the curvature of the whitened squared error of the outputs on `x`, in a random direction.

    The function perturbs `params` slightly at random, and passes the resulting change of the outputs to `pull_back` as
    the error. It returns the curvature that `pull_back` computes, or 1 if that curvature is not positive.
    """
    flat, unflatten = ravel_pytree(learner.trained(params))
    shifted = fill_missing(unflatten(flat + 0.01 * jax.random.normal(key, flat.shape, flat.dtype)), params)
    both = jax.tree.map(lambda *pair: jnp.stack(pair), params, shifted)
    before, after = jax.lax.map(lambda params: learner.training_outputs(params, x, key), both)
    curvature = pull_back(learner, key, params, x, whitening, after - before)[1]
    return jnp.where(curvature > 0, curvature, 1.0)


def is_linear_in_parameters(learner: Learner, x: jax.ShapeDtypeStruct) -> bool:
    """Return whether the model is linear in its parameters, that is, whether its Jacobian does not depend on them.

    The check only traces the model, and compiles nothing.
    """

    def gradients(x: jax.Array) -> PyTree:
        params = jax.vmap(learner.init)(jax.random.split(jax.random.key(0), 2)).params
        return jax.vmap(jax.grad(lambda params: learner.outputs(params, x).sum()), out_axes=None)(params)

    return _is_unbatched(gradients, x)


def is_linear_in_inputs(learner: Learner, x: jax.ShapeDtypeStruct) -> bool:
    """Return whether the model is an affine function of its inputs; the check only traces the model."""

    def gradients(x: jax.Array) -> jax.Array:
        params = learner.init(jax.random.key(0)).params
        return jax.vmap(jax.grad(lambda x: learner.outputs(params, x).sum()), out_axes=None)(jnp.stack([x, x]))

    return jnp.issubdtype(x.dtype, jnp.floating) and _is_unbatched(gradients, x)


def _is_unbatched(gradients: Callable[[jax.Array], PyTree], x: jax.ShapeDtypeStruct) -> bool:
    try:
        jax.eval_shape(gradients, x)
    except ValueError:  # `vmap` refuses `out_axes=None` for a result that depends on the mapped argument
        return False
    return True
