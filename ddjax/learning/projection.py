"""Projection of ONE device's model onto given outputs, on inputs that all devices draw from the reference set."""

import jax
import jax.numpy as jnp
from jax.flatten_util import ravel_pytree

from ddjax.learning.reference_phase import draw_reference
from ddjax.learning.tasks import CLASSIFICATION
from ddjax.stacked import expand_like, fill_missing
from ddjax.types import Learner, Problem, PyTree

# Added to the Gram matrix, whose diagonal is about 1. It stands for the nonlinear part of a model's tangent kernel.
_RIDGE = 0.3


def draw_mixtures(key: jax.Array, problem: Problem, count: int) -> jax.Array:
    """Draw `[count, …]` mixtures of two reference examples, or plain examples if these are token ids.

    The weights are `cos φ` and `sin φ` with `φ` uniform in `[0, π/2]`. Unlike those of mixup (Zhang et al., ICLR 2018),
    they preserve the covariance of the inputs.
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


def whitening_matrix(x: jax.Array) -> jax.Array:
    """Invert a Gram matrix `[b, b]` of the inputs `[b, …]`, as a cheap substitute for a model's tangent kernel.

    The Gram matrix is the sum of a constant kernel, the normalized linear kernel of the centred inputs, and a ridge.
    """
    identity = jnp.eye(len(x))
    if jnp.issubdtype(x.dtype, jnp.integer):
        linear = identity
    else:
        centered = (x - x.mean(0)).reshape(len(x), -1)
        linear = jnp.matmul(centered, centered.T, precision="highest")
        linear /= jnp.maximum(linear.diagonal().mean(), jnp.finfo(linear.dtype).tiny)
    return jax.scipy.linalg.solve(1 + linear + _RIDGE * identity, identity, assume_a="pos")


def center_logits(learner: Learner, outputs: jax.Array, weights: jax.Array | float = 1.0) -> jax.Array:
    """Subtract the weighted mean over classes, which softmax ignores; leave the outputs of a regression unchanged."""
    return outputs - (weights * outputs).mean(-1, keepdims=True) if learner.task is CLASSIFICATION else outputs


def class_weights(logits: jax.Array, targets: jax.Array) -> jax.Array:
    """Compute weights `[…, K]` with mean 1, under which a squared distance of logits approximates the KL divergence."""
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
    """Compute `g = Jᵀ P e` for an error `e` `[b, K]` of the outputs on `x`, and the curvature `‖g‖² / ⟨e, P e⟩`.

    Both `e` and the Jacobian `J` are centred, and scaled by the square roots of the classes' `weights`. As in every
    gradient, the entries of running statistics are their changes.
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
    """Compute the curvature of `pull_back` along the change of the outputs under a small random change of `params`."""
    flat, unflatten = ravel_pytree(learner.trained(params))
    shifted = fill_missing(unflatten(flat + 0.01 * jax.random.normal(key, flat.shape, flat.dtype)), params)
    both = jax.tree.map(lambda *pair: jnp.stack(pair), params, shifted)
    before, after = jax.lax.map(lambda params: learner.training_outputs(params, x, key), both)
    curvature = pull_back(learner, key, params, x, whitening, after - before)[1]
    return jnp.where(curvature > 0, curvature, 1.0)


def is_linear_in_parameters(learner: Learner, x: jax.ShapeDtypeStruct) -> bool:
    """Return whether the gradient of the outputs is the same for all parameters; nothing is compiled."""

    def gradients(x: jax.Array) -> PyTree:
        params = jax.vmap(learner.init)(jax.random.split(jax.random.key(0), 2)).params
        return jax.vmap(jax.grad(lambda params: learner.outputs(params, x).sum()), out_axes=None)(params)

    try:
        jax.eval_shape(gradients, x)
    except ValueError:  # `vmap` refuses `out_axes=None` for a result that depends on the mapped argument
        return False
    return True
