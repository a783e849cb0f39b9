"""Soft decisions that devices compute before their local steps, and weights for the targets of these steps.

Both give `options` for `Population.train`.
"""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.backend import unstable
from ddjax.calls import read_signature
from ddjax.learning.losses import squared_error
from ddjax.learning.objective import DeviceObjective
from ddjax.learning.population import Population
from ddjax.learning.proxy import get_proxies, proxy_population
from ddjax.learning.reference_phase import Compare, map_devices, soft_cross_entropy
from ddjax.learning.tasks import average_positions
from ddjax.stacked import without_statistics
from ddjax.types import Device, Learner

Options = list[dict[str, Any]]


def predict_for_training(
    population: Population, key: jax.Array, devices: tuple[Device, ...], x: jax.Array
) -> tuple[jax.Array, Options]:
    """Return the soft decisions `[N, b, K]` that the devices send, and what their next step on `x` can reuse.

    Models with BatchNorm use the batch statistics of `x`, because their running statistics lag behind.
    """
    senders = proxy_population(population)
    devices = get_proxies(devices)
    options: Options = [{} for _ in devices]

    def decide(learner: Learner, shared: tuple, device: Device, n: jax.Array) -> tuple[Device, jax.Array]:
        return device, learner.training_decisions(device.params, *shared)

    def decide_and_record(objective: DeviceObjective, x: jax.Array, carry: tuple, device: Device) -> tuple:
        return carry, objective.record_pass(device.params, x)

    if _have_statistics(devices):
        return map_devices(senders, decide, (x, key), devices)[1], options
    objectives = [_find_reusing_objective(population, group.learner) for group in population.groups]
    if not (all(objectives) and unstable.eval_jaxpr.find()):
        return senders.predict(devices, x), options
    parts = []
    for group, objective, stacked, keywords in zip(population.groups, objectives, devices, options, strict=True):
        _, (decisions, keywords["recorded"]) = group.map(partial(decide_and_record, objective), x, (), stacked)
        parts.append(decisions)
    return jnp.concatenate(parts), options


def compute_logits_for_training(
    population: Population, key: jax.Array, devices: tuple[Device, ...], x: jax.Array
) -> jax.Array:
    """Return the logits `[N, b, K]` of the soft decisions that `predict_for_training` gives."""
    senders = proxy_population(population)
    devices = get_proxies(devices)

    def compute(learner: Learner, shared: tuple, device: Device, n: jax.Array) -> tuple[Device, jax.Array]:
        return device, learner.training_outputs(device.params, *shared)

    if _have_statistics(devices):
        return map_devices(senders, compute, (x, key), devices)[1]
    return senders.outputs(devices, x)


def _have_statistics(devices: tuple[Device, ...]) -> bool:
    params = [device.params for device in devices]
    return len(jax.tree.leaves(without_statistics(params))) < len(jax.tree.leaves(params))


def _find_reusing_objective(population: Population, learner: Learner) -> Any:
    """Return the learner's `DeviceObjective` if its only step would repeat the forward pass; otherwise `None`."""
    # A wrapper may take the gradient at other parameters. The first of several steps would need its own program.
    objective = learner.device_objective
    if (
        not objective
        or learner.gradient != objective.differentiate
        or population.local_steps > 1
        or population.local_epochs
    ):
        return None
    return None if objective.micro_batch or objective.model.is_random or objective.shares_pass else objective


def finish_targets(population: Population, targets: jax.Array) -> jax.Array:
    """Turn a rule's estimates `[N, b, K]` into the targets of the loss, in training as in a convergence study."""
    return jnp.clip(targets, *population.groups[0].learner.task.bounds)


def prepare_distillation(
    population: Population, targets: jax.Array, loss: Compare | None, weights: jax.Array | None
) -> tuple[jax.Array, Compare]:
    """Return the targets and the loss of `distill_on_reference`, with which examples have the `weights` `[N, b]`."""
    task = population.groups[0].learner.task
    if not loss:
        targets = finish_targets(population, targets)
    compare = partial(average_positions, task, loss or (soft_cross_entropy if task.has_logits else squared_error))
    if weights is None:
        return targets, compare
    scales = weights * weights.shape[1] / jnp.maximum(weights.sum(1, keepdims=True), 1)
    rows = jnp.concatenate([targets, scales[..., None]], -1)  # so that a minibatch draws its weights, too
    return rows, lambda outputs, rows: rows[:, -1] * compare(outputs, rows[:, :-1])


def weigh_targets(
    population: Population,
    devices: tuple[Device, ...],
    x: jax.Array,
    targets: jax.Array,
    weights: jax.Array,
    options: Options,
) -> tuple[jax.Array, Options]:
    """Return the targets `[N, b, K]` and the options with which the examples `x` count with the `weights` `[N, b]`."""
    if not takes_target_weights(population):  # a device's own soft decisions teach it nothing
        decisions = population.predict(devices, x)
        return decisions + weights[..., None] * (targets - decisions), options
    pairs = zip(options, population.members(), strict=True)
    return targets, [keywords | {"target_weights": weights[members]} for keywords, (_, members) in pairs]


def takes_target_weights(population: Population) -> bool:
    """Return whether all learners take the keyword `target_weights`, which a user's learner may lack."""
    try:
        for group in population.groups:
            read_signature(group.learner.gradient).bind_partial(target_weights=None)
    except TypeError:
        return False
    return True
