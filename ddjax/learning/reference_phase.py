"""Local training on the reference set, with targets that come from other devices."""

import math
from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp

from ddjax.errors import InputError
from ddjax.learning import losses
from ddjax.learning.accountant import check_no_dp_sgd
from ddjax.learning.draws import Minibatch, draw_without_replacement, make_minibatch_sampler, take_steps
from ddjax.learning.optimizers import set_schedule_count
from ddjax.learning.population import Phase, Population
from ddjax.learning.tasks import REGRESSION, infer_task, require_classification
from ddjax.networks.faults import check_no_training_rates
from ddjax.stacked import expand_like, select_devices
from ddjax.types import Device, Learner, Problem, PyTree

# `(outputs [B, K], targets [B, K]) → [B]`.
Compare = Callable[[jax.Array, jax.Array], jax.Array]


def soft_cross_entropy(outputs: jax.Array, targets: jax.Array) -> jax.Array:
    """Compute `−Σ z log softmax(f)` of outputs `f` and soft labels `z`, in nats."""
    return losses.cross_entropy(jax.nn.log_softmax(outputs), targets)


def draw_reference(key: jax.Array, problem: Problem, count: int) -> jax.Array:
    """Draw the `[count, …]` reference examples of a round, the same for all devices, without replacement."""
    size = problem.reference.shape[0]
    return problem.reference[slice(None) if count == size else draw_without_replacement(key, size, count)]


def compute_teacher_outputs(
    population: Population, key: jax.Array, devices: tuple[Device, ...], x: jax.Array
) -> jax.Array:
    """Compute the outputs `[N, b, K]` of all devices on `x`, in training mode.

    Students process `x` in training mode too, with the batch statistics of `x`. If teachers used their running
    statistics instead, a student would disagree even with a copy of itself.
    """

    def compute(learner: Learner, shared: tuple, carry: tuple, params: PyTree) -> tuple[tuple, jax.Array]:
        return carry, learner.training_outputs(params, *shared)

    pairs = zip(population.groups, devices, strict=True)
    return jnp.concatenate(
        [group.map(partial(compute, group.learner), (x, key), (), stacked.params)[1] for group, stacked in pairs]
    )


def check_plain_loss(population: Population, name: str) -> None:
    """Raise an error if a learner modifies the loss on private examples.

    An algorithm calls this check if it computes that loss itself, and would therefore ignore the modification.

    Args:
      population: the devices.
      name: name of the algorithm, for error messages.

    Raises:
      InputError: a learner uses a user's loss, logit adjustment, data augmentation or DP-SGD.
    """
    if any(group.learner.has_own_loss for group in population.groups):
        raise InputError(f"{name} prescribes the loss on private examples; leave out --loss, or use another algorithm")
    check_no_dp_sgd(population, name, "it has its own loss on private examples")
    if any(group.learner.adjusts for group in population.groups):
        raise InputError(f"{name} has its own loss, which cannot use logit adjustment; leave out --logit_adjustment")
    if any(group.learner.augments for group in population.groups):
        raise InputError(f"{name} has its own loss, which cannot use augment; leave out that setting")


def check_reference_training(
    problem: Problem, name: str, reference_batch_size: int = 1, classes: bool = True, joins: Population | None = None
) -> None:
    """Reject a problem on which devices cannot train on the reference set.

    Args:
      problem: the problem; every device must have access to the whole reference set.
      name: name of the algorithm, for error messages.
      reference_batch_size: number of reference examples drawn in a round.
      classes: whether the task must be classification.
      joins: the population, if the algorithm mixes private and reference examples in one loss; otherwise `None`.

    Raises:
      InputError: the problem does not meet a requirement, or a learner in `joins` modifies the private loss.
    """
    check_no_training_rates(problem.network)
    if joins is not None:
        check_plain_loss(joins, name)
    check_reference_batch(problem, name, reference_batch_size)
    if classes:
        require_classification(infer_task(problem.y), name)


def check_logit_training(population: Population, problem: Problem, name: str, reference_batch_size: int) -> None:
    """Do the checks of `check_reference_training` for an algorithm that needs logits, but no class labels."""
    task = population.groups[0].learner.task
    check_reference_training(problem, name, reference_batch_size, classes=task is REGRESSION)
    if not task.has_logits and task.width == 1:
        raise InputError(f"{name} needs the logits of at least two classes; let the model return one for each class")
    if not task.has_logits:
        raise InputError(
            f"{name} needs one array of logits of classes; if the outputs are such, set --task=classification"
        )


def check_reference_batch(problem: Problem, name: str, reference_batch_size: int) -> None:
    """Raise `InputError` unless all devices can draw the same minibatch of reference examples.

    The batch size must be between 1 and the size of the reference set, and every device must have access to the whole
    set. `name` is the algorithm's name, for the error message.
    """
    size = problem.reference.shape[0]
    if not 1 <= reference_batch_size <= size:
        raise InputError(
            f"reference_batch_size must be between 1 and {size} (the size of the reference set), got "
            f"{reference_batch_size}"
        )
    if problem.known is not None:
        raise InputError(f"{name} needs devices that know the whole reference set; set reference_known=1")


def distill_on_reference(
    population: Population,
    key: jax.Array,
    round: jax.Array,
    devices: tuple[Device, ...],
    problem: Problem,
    reference: jax.Array,
    targets: jax.Array,
    compare: Compare,
    epochs: int,
    active: jax.Array | None = None,
) -> tuple[tuple[Device, ...], jax.Array]:
    """Train each device for `epochs` epochs on the reference examples, without its private examples.

    The examples are reshuffled and divided into minibatches for each epoch. All steps have the learning rate of the
    round. To train a server's model, pass `dataclasses.replace(population, groups=[Group(learner, 1)])`.

    Args:
      population: the devices; `population.batch_size` is the size of a minibatch.
      key: random key; device `n` uses `fold_in(key, n)`.
      round: `[]` number of completed rounds, which determines the learning rate.
      devices: parameters and optimizer states, as one stacked `Device` for each group in `population.groups`.
      problem: the problem, which is needed only to convert `round` into the step count of learning rate schedules.
      reference: `[b, …]` reference examples.
      targets: `[N, b, K]`, the targets of each device on these examples.
      compare: `(outputs, targets) → [B]`, the loss of each example.
      epochs: number of epochs.
      active: `[N]` bool, the devices that take part; all devices if `None`. The other devices do not change.

    Returns:
      The updated devices, and each device's mean loss over the steps, `[N]`. The loss is measured before each step.

    Examples:
      >>> population = ddjax.Population([ddjax.Group(learner, 8)], batch_size=16)
      >>> key = jax.random.key(0)
      >>> x = problem.reference[:32]
      >>> uniform = jax.numpy.full((8, 32, 10), 0.1)
      >>> devices, loss = ddjax.learning.distill_on_reference(
      ...     population, key, 0, population.init(key), problem, x, uniform, optax.softmax_cross_entropy, epochs=2
      ... )
      >>> loss.shape
      (8,)
    """
    size = reference.shape[0]
    batch = min(population.batch_size or size, size)
    steps = epochs * math.ceil(size / batch)
    first_step = round * population.steps_per_round(problem.private_indices.shape[1])

    def train_device(learner: Learner, shared: tuple, device: Device, n: jax.Array, target: jax.Array):
        key, first_step, reference = shared
        minibatch = make_minibatch_sampler(jax.random.fold_in(key, n), jnp.arange(size), jnp.int32(size), batch, epochs)
        step = _make_descent_step(learner, first_step, minibatch, lambda rows: (reference[rows], target[rows]), compare)
        device, loss = take_steps(step, device, steps, steps)
        return device, loss / steps

    new_devices, loss = map_devices(population, train_device, (key, first_step, reference), devices, targets)
    if active is None:
        return new_devices, loss
    members = [numbers for _, numbers in population.members()]
    updated = tuple(
        select_devices(active[m], new, old) for m, new, old in zip(members, new_devices, devices, strict=True)
    )
    return updated, jnp.where(active, loss, 0)


def train_on_union(
    population: Population,
    key: jax.Array,
    round: jax.Array,
    devices: tuple[Device, ...],
    problem: Problem,
    targets: jax.Array,
    mask: jax.Array,
) -> tuple[tuple[Device, ...], Phase]:
    """Run one round of local training, on minibatches that are drawn from private and reference examples together.

    The loss is the cross-entropy with the labels of private examples and the soft labels of reference examples. A
    device whose `mask` is all false trains as in `population.train`, on the very same minibatches unless `local_epochs`
    is set.

    Args:
      population: the devices. Its `local_steps` or `local_epochs` determines how long they train.
      key: random key; device `n` uses `fold_in(key, n)`.
      round: `[]` number of completed rounds.
      devices: parameters and optimizer states, as one stacked `Device` for each group in `population.groups`.
      problem: a classification problem.
      targets: `[N, R, K]` soft labels of the reference examples.
      mask: `[N, R]` bool, the reference examples from which each device learns.
    """
    n_max = problem.private_indices.shape[1]
    size = problem.reference.shape[0]
    steps = population.steps_per_round(n_max + size)
    first_step = round * population.steps_per_round(n_max)

    def train_device(learner: Learner, shared: tuple, device: Device, n, indices, count, target, mask):
        key, first_step, x, y, reference = shared
        order = jnp.argsort(~mask, stable=True)  # examples in the mask come first
        total = count + mask.sum(dtype=jnp.int32)
        all_positions = jnp.arange(n_max + size)
        minibatch = make_minibatch_sampler(
            jax.random.fold_in(key, n), all_positions, total, population.batch_size, population.local_epochs
        )

        def examples(positions: jax.Array) -> tuple[jax.Array, jax.Array]:
            rows = indices[jnp.minimum(positions, count - 1)]
            public = order[jnp.clip(positions - count, 0, size - 1)]
            private = x[rows]
            reference_inputs = reference[public]
            is_private = positions < count
            inputs = jnp.where(expand_like(is_private, reference_inputs), private, reference_inputs)
            return inputs, jnp.where(is_private[:, None], jax.nn.one_hot(y[rows], target.shape[-1]), target[public])

        step = _make_descent_step(learner, first_step, minibatch, examples, soft_cross_entropy, private=True)
        number = population.steps_per_round(total)
        device, loss = take_steps(step, device, number, steps)
        return device, (loss, jnp.int32(number))

    shared = key, first_step, problem.x, problem.y, problem.reference
    private = problem.private_indices, problem.private_counts
    devices, (loss, number) = map_devices(population, train_device, shared, devices, *private, targets, mask)
    return devices, Phase(loss, jnp.zeros_like(loss), number, None)


def train_with_pseudo_labels(
    population: Population,
    key: jax.Array,
    round: jax.Array,
    devices: tuple[Device, ...],
    problem: Problem,
    labels: jax.Array,
) -> tuple[tuple[Device, ...], Phase]:
    """Run one round of local training; half of each minibatch is private, and half is pseudo-labelled reference data.

    Private minibatches are drawn as in `population.train`. Reference examples are drawn uniformly with replacement. The
    loss is the mean cross-entropy over both kinds of examples.

    Args:
      population: the devices. Its `local_steps` or `local_epochs` determines how long they train.
      key: random key; device `n` uses `fold_in(key, n)`.
      round: `[]` number of completed rounds.
      devices: parameters and optimizer states, as one stacked `Device` for each group in `population.groups`.
      problem: a classification problem.
      labels: `[N, R]` each device's pseudo-labels for the reference examples.
    """
    steps = population.steps_per_round(problem.private_indices.shape[1])

    def train_device(learner: Learner, shared: tuple, device: Device, n, indices, count, labels):
        key, first_step, x, y, reference = shared
        private = make_minibatch_sampler(
            jax.random.fold_in(key, n), indices, count, population.batch_size, population.local_epochs
        )

        def minibatch(number: jax.Array) -> Minibatch:
            batch = private(number)
            public = jax.random.randint(batch.key, batch.rows.shape, 0, len(labels))
            weight = None if batch.weight is None else jnp.tile(batch.weight, 2)
            return batch._replace(rows=jnp.concatenate([batch.rows, public]), weight=weight)

        def examples(rows: jax.Array) -> tuple[jax.Array, jax.Array]:
            private_rows, public_rows = jnp.split(rows, 2)
            inputs = jnp.concatenate([x[private_rows], reference[public_rows]])
            classes = jax.eval_shape(learner.outputs, device.params, inputs).shape[-1]
            return inputs, jax.nn.one_hot(jnp.concatenate([y[private_rows], labels[public_rows]]), classes)

        step = _make_descent_step(learner, first_step, minibatch, examples, soft_cross_entropy, private=True)
        number = population.steps_per_round(count)
        device, loss = take_steps(step, device, number, steps)
        return device, (loss, jnp.int32(number))

    shared = key, round * steps, problem.x, problem.y, problem.reference
    private = problem.private_indices, problem.private_counts
    devices, (loss, number) = map_devices(population, train_device, shared, devices, *private, labels)
    return devices, Phase(loss, jnp.zeros_like(loss), number, None)


def _make_descent_step(
    learner: Learner,
    first_step: jax.Array,
    minibatch: Callable[[jax.Array], Minibatch],
    examples: Callable[[jax.Array], tuple[jax.Array, jax.Array]],
    compare: Compare,
    private: bool = False,
) -> Callable[[Device, jax.Array], tuple[Device, jax.Array]]:
    """Make the function that takes an optimizer step on ONE device, and also returns the loss before the step."""

    def step(device: Device, number: jax.Array) -> tuple[Device, jax.Array]:
        key, rows, weight = minibatch(number)
        share = None if weight is None else weight / weight.sum()
        gradient, loss = learner.follow(compare, device.params, *examples(rows), share, key)
        gradient = learner.complete(key, device.params, gradient) if private else gradient
        # Schedules count rounds, so all steps of a round have the same learning rate.
        return learner.update(
            device._replace(optimizer=set_schedule_count(device.optimizer, first_step)), gradient
        ), loss

    return step


def map_devices(
    population: Population, function: Callable, shared: tuple, devices: tuple[Device, ...], *arguments: jax.Array
) -> tuple[tuple[Device, ...], PyTree]:
    """Apply `function` to each device; return the updated `devices`, and the function's outputs stacked as `[N, …]`.

    Args:
      population: the devices.
      function: `(learner, shared, device, n, *arguments) → (device, outputs)` for device `n`; it must not close over a
        traced array.
      shared: values that are the same for all devices.
      devices: parameters and optimizer states, as one stacked `Device` for each group in `population.groups`.
      arguments: arrays `[N, …]`, of which `function` gets the row of device `n`.
    """
    numbers = jnp.arange(population.size)
    parts = [
        group.map(
            partial(function, group.learner), shared, stacked, *(array[members] for array in (numbers, *arguments))
        )
        for (group, members), stacked in zip(population.members(), devices, strict=True)
    ]
    new_devices, outputs = zip(*parts, strict=True)
    return new_devices, jax.tree.map(lambda *leaves: jnp.concatenate(leaves), *outputs)
