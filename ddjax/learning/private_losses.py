"""Each device's loss on all of its private examples."""

import math
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.backend.placement import gather_device_examples
from ddjax.errors import InputError
from ddjax.learning.group import Group
from ddjax.learning.own_loss import NEEDS_EXAMPLE_LOSSES
from ddjax.learning.sealing import LOSSES, refuse
from ddjax.learning.tasks import OWN_TASK
from ddjax.types import Problem, PyTree

_BLOCK = 64  # examples at a time


def compute_private_losses(group: Group, params: PyTree, problem: Problem, ids: jax.Array | slice) -> jax.Array:
    """Compute the mean private loss `[m]` of each device in `ids`, in evaluation mode, from the stacked `params`.

    Raises:
      InputError: the devices use DP-SGD, whose guarantee does not cover this loss.
    """
    learner = group.learner
    if learner.protected:
        refuse(LOSSES)
    if OWN_TASK.metric in dict(learner.joint_scores):
        raise InputError(NEEDS_EXAMPLE_LOSSES)
    losses = learner.example_losses or (lambda params, x, y: learner.task.loss(learner.outputs(params, x), y))

    def evaluate(data: tuple, carry: tuple, params: PyTree, indices: jax.Array, count: jax.Array) -> tuple:
        x, y = data
        blocks = math.ceil(len(indices) / _BLOCK)
        size = math.ceil(len(indices) / blocks)

        def add_block(block: jax.Array, total: jax.Array) -> jax.Array:
            places = block * size + jnp.arange(size)
            rows = indices[jnp.minimum(places, count - 1)]
            return total + losses(params, x[rows], y[rows]).sum(where=places < count)

        return carry, jax.lax.fori_loop(0, -(-count // size), add_block, jnp.zeros(())) / count

    indices = problem.private_indices[ids]
    data: Any = problem.x, problem.y
    if not isinstance(ids, slice) and getattr(problem.x, "spread", False):
        indices, *data = gather_device_examples(indices, *data)
    return group.map(evaluate, tuple(data), (), params, indices, problem.private_counts[ids])[1]
