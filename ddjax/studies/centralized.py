"""The algorithm `centralized` in a study, which must keep the devices' examples apart to have their objective."""

import dataclasses
from functools import partial

import jax
import jax.numpy as jnp

from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.local import local
from ddjax.learning import Population, round_keys, single_group
from ddjax.learning.gradients import compute_gradients
from ddjax.learning.optimizers import set_schedule_count
from ddjax.registry import BoundSpec, NamedObject
from ddjax.settings.record import Record
from ddjax.stacked import replicate_tree, weighted_sum
from ddjax.types import Algorithm, Device, DevicesState, Info, Problem, Traffic


def _average_gradients(by_examples: bool, population: Population) -> Algorithm:
    """One model, whose every step follows the mean of one gradient of each device; nothing counts as a message."""
    learner, size = single_group(population, "centralized").learner, population.size

    def init(key: jax.Array, problem: Problem) -> DevicesState:
        return DevicesState(jnp.int32(0), (replicate_tree(learner.init(key), size),))

    def round(key: jax.Array, state: DevicesState, problem: Problem) -> tuple[DevicesState, Info]:
        def step(model: Device, number: jax.Array) -> tuple[Device, jax.Array]:
            params = replicate_tree(model.params, size)
            gradients, loss = compute_gradients(population, round_keys(key).train, params, problem, number)
            model = model._replace(optimizer=set_schedule_count(model.optimizer, state.round * steps + number))
            return learner.update(model, weighted_sum(shares / shares.sum(), gradients)), loss

        steps = population.steps_per_round(problem.private_indices.shape[1])
        shares = problem.private_counts.astype(float) if by_examples else jnp.ones(size)
        model, losses = jax.lax.scan(step, jax.tree.map(lambda leaf: leaf[0], state.devices[0]), jnp.arange(steps))
        info = Info(losses.sum(0), jnp.zeros(size), jnp.full(size, steps, jnp.int32), Traffic())
        return DevicesState(state.round + 1, (replicate_tree(model, size),)), info

    return local(population)._replace(init=init, round=round)


_POOLED = ALGORITHMS.own["centralized"]
_ENTRIES = [dataclasses.replace(_POOLED, build=partial(_average_gradients, by), traits=set()) for by in (False, True)]


def keep_devices_apart(settings: Record, by_examples: bool) -> Record:
    """Replace the built-in `centralized`, which pools all examples and so weighs the devices by their sizes."""
    if ALGORITHMS.parse(settings.algorithm).entry is not _POOLED or settings.epsilon:  # DP-SGD adds its noise once
        return settings
    return dataclasses.replace(
        settings, algorithm=BoundSpec(_POOLED.name, [NamedObject(ALGORITHMS, _ENTRIES[by_examples])])
    )
