"""Running statistics, as in BatchNorm, of a model that never trains on minibatches."""

import jax
import jax.numpy as jnp

from ddjax.learning.reference_phase import draw_reference
from ddjax.stacked import fill_missing
from ddjax.types import Learner, Problem, PyTree

_EXAMPLES = 1024  # with a few hundred, the sampling error of the statistics shows in a regression


def calibrate_statistics(learner: Learner, params: PyTree, key: jax.Array, problem: Problem, batch_size: int) -> PyTree:
    """Move ONE model's running statistics halfway to those of the reference set, whatever the momentum of its layers.

    The statistics are averaged over minibatches of about 1,000 examples in all. The update of a moving average is
    affine in its old value, so the slope of this update is the momentum. Any other statistic gets its own update.
    """
    trained = learner.trained(params)
    if len(jax.tree.leaves(trained)) == len(jax.tree.leaves(params)):
        return params

    def compute_changes(x: jax.Array, shift: int) -> PyTree:
        shifted = fill_missing(trained, jax.tree.map(lambda old: old + shift * (1 + abs(old)), params))
        return learner.follow(lambda outputs, _: outputs[:, 0], shifted, x, x, None, key)[0]

    def move(old: jax.Array, change: jax.Array, once: jax.Array, twice: jax.Array) -> jax.Array:
        slope = (once - change) / (1 + abs(old))
        further = (twice - once) / (1 + abs(old))
        is_average = (abs(further - slope) < slope / 100).all()
        return old - change / jnp.where(is_average, 2 * slope, 1)

    def calibrate(x: jax.Array) -> PyTree:
        return jax.tree.map(move, params, *(compute_changes(x, shift) for shift in range(3)))

    count = max(min(len(problem.reference), _EXAMPLES) // batch_size, 1)
    x = draw_reference(key, problem, count * batch_size)
    moved = jax.lax.map(calibrate, x.reshape(count, batch_size, *x.shape[1:]))
    return fill_missing(trained, jax.tree.map(lambda old, new: new.mean(0).astype(old.dtype), params, moved))
