"""Gradients of all devices without an optimizer step."""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.learning.population import Population
from ddjax.types import Device, Problem, PyTree


def compute_gradients(
    population: Population, key: jax.Array, params: PyTree, problem: Problem, draw: Any = 0, full: bool = False
) -> tuple[PyTree, jax.Array]:
    """Return the stacked gradients and the losses `[N]` of devices with one architecture, at their stacked `params`.

    `draw` is the number of the minibatch within the round; with `full`, all examples are used instead.
    """
    (group,), size = population.groups, population.size
    group = group._replace(learner=group.learner._replace(update=lambda device, gradient: Device(gradient, ())))
    single = dataclasses.replace(
        population, batch_size=0 if full else population.batch_size, local_steps=1, local_epochs=0
    )
    devices, phase = single.train_group(
        group, key, jnp.int32(0), Device(params, ()), problem, slice(0, size), streams=jnp.arange(size) + draw * size
    )
    return devices.params, phase.loss
