"""Gradients of devices without an optimizer step, on drawn or on chosen examples.

A *position* is the number of an example among those of its device. Any number outside `0 … count − 1` is padding.
"""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.backend.placement import gather_device_examples
from ddjax.learning.draws import make_minibatch_sampler
from ddjax.learning.population import Population, class_frequencies
from ddjax.learning.wrappers import with_update
from ddjax.types import Device, Problem, PyTree

_ALL = slice(None)


def compute_gradients(
    population: Population,
    key: jax.Array,
    params: PyTree,
    problem: Problem,
    draw: Any = 0,
    full: bool = False,
    ids: jax.Array | slice = _ALL,
) -> tuple[PyTree, jax.Array]:
    """Return the stacked gradients and the losses `[M]` of the devices `ids`, at their stacked `params`.

    All devices have one architecture. `draw` is the number of the minibatch within the round; with `full`, all examples
    are used instead.
    """
    (group,) = population.groups
    streams = _list_streams(population.size, draw)[ids]
    group = group._replace(learner=with_update(group.learner, lambda device, gradient: Device(gradient, ())))
    single = dataclasses.replace(
        population, batch_size=0 if full else population.batch_size, local_steps=1, local_epochs=0
    )
    devices, phase = single.train_group(group, key, jnp.int32(0), Device(params, ()), problem, ids, streams=streams)
    return devices.params, phase.loss


def compute_chosen_gradients(
    population: Population,
    key: jax.Array,
    params: PyTree,
    problem: Problem,
    draw: Any,
    positions: jax.Array,
    ids: jax.Array | slice = _ALL,
) -> tuple[PyTree, jax.Array]:
    """Compute gradients `[M, K, …]` and losses `[M, K]` on `K` minibatches per device, with `positions` `[M, K, B]`.

    The results for a minibatch that is all padding have no meaning. The other arguments are as in `compute_gradients`.
    """
    (group,), learner = population.groups, population.groups[0].learner
    outputs = population.outputs_count(problem) if learner.adjusts else 0

    def differentiate(shared: tuple, carry: tuple, params: PyTree, stream: Any, indices: Any, count: Any, chosen: Any):
        key, x, y = shared
        frequencies = (class_frequencies(y[indices], count, outputs),) if learner.adjusts else ()

        def on_minibatch(number: jax.Array, positions: jax.Array) -> tuple[PyTree, jax.Array]:
            valid = is_example(positions, count)
            rows = indices[jnp.where(valid, positions, 0)]
            weight = (valid | ~valid.any()).astype(float)
            batch = x[rows], y[rows], weight if len(rows) > 1 else None, *frequencies
            step_key = jax.random.fold_in(jax.random.fold_in(key, stream), number)
            gradient, info = learner.gradient(step_key, params, batch)
            return gradient, info.loss

        return carry, jax.vmap(on_minibatch)(jnp.arange(len(chosen)), chosen)

    indices = problem.private_indices[ids]
    x = problem.x
    y = problem.y
    if not isinstance(ids, slice) and getattr(x, "spread", False):
        indices, x, y = gather_device_examples(indices, x, y)
    streams = _list_streams(population.size, draw)[ids]
    counts = problem.private_counts[ids]
    return group.map(differentiate, (key, x, y), (), params, streams, indices, counts, positions)[1]


def draw_positions(key: jax.Array, counts: jax.Array, width: int, batch_size: int, draw: Any, epoch: bool) -> jax.Array:
    """Draw the minibatch of `compute_gradients` as positions `[1, N, B]`, or those of an epoch, `[S, N, B]`.

    Devices have `counts` `[N]` examples. `width` is at least the largest count, and marks padding in the result.
    """
    batch = batch_size or width

    def of_device(stream: jax.Array, count: jax.Array) -> jax.Array:
        positions = jnp.arange(width, dtype=jnp.int32)
        steps = jnp.arange(-(-width // batch) if epoch else 1)
        sampler = make_minibatch_sampler(jax.random.fold_in(key, stream), positions, count, batch_size, int(epoch))
        _, rows, weight = jax.vmap(sampler)(steps)
        return rows if weight is None else jnp.where((weight > 0) & (steps * batch < count)[:, None], rows, width)

    return jax.vmap(of_device, out_axes=1)(_list_streams(len(counts), draw), counts)


def is_example(positions: jax.Array, counts: jax.Array) -> jax.Array:
    """Return which positions are no padding."""
    return (positions >= 0) & (positions < counts)


def _list_streams(devices: int, draw: Any) -> jax.Array:
    return jnp.arange(devices) + draw * devices
