"""Per-class means of features (prototypes) or of outputs, which devices send in place of parameters."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from ddjax.learning.accountant import check_no_dp_sgd
from ddjax.learning.draws import make_minibatch_sampler, take_steps
from ddjax.learning.features import pool_features
from ddjax.learning.population import Population
from ddjax.learning.reference_phase import map_devices
from ddjax.learning.tasks import require_classification
from ddjax.stacked import weighted_sum
from ddjax.types import Device, Learner, Problem, PyTree

_BLOCK = 64  # examples in one forward pass over a device's data


class ClassMeans(NamedTuple):
    """Mean vector of each class.

    `means` `[…, K, d]` holds the vectors, and is 0 for a class without examples. The mask `present` `[…, K]` marks the
    classes that have a mean.
    """

    means: jax.Array
    present: jax.Array


def check_class_means(population: Population, algorithm: str) -> None:
    """Raise `InputError` if the task is regression or DP-SGD is used, because devices then cannot send class means."""
    check_no_dp_sgd(population, algorithm, "it sends means of private examples without noise")
    for group in population.groups:
        require_classification(group.learner.task, algorithm)


def sum_by_class(values: jax.Array, labels: jax.Array, weights: jax.Array, classes: int) -> tuple[jax.Array, jax.Array]:
    """Return, for each class, the weighted sum `[K, d]` of `values` `[B, d]` and the sum `[K]` of `weights` `[B]`."""
    members = jax.nn.one_hot(labels, classes, axis=0) * weights
    return weighted_sum(members, values), members.sum(1)


def to_class_means(sums: jax.Array, counts: jax.Array) -> ClassMeans:
    """Compute class means from per-class `sums` `[…, K, d]` and numbers of examples `counts` `[…, K]`."""
    return ClassMeans(sums / jnp.where(counts > 0, counts, 1)[..., None], counts > 0)


def average_class_means(sent: ClassMeans, former: ClassMeans) -> ClassMeans:
    """Average the `sent` class means `[N, K, d]` over the devices that have the class, with equal weights.

    A class for which no device has sent a mean keeps its mean from `former`.
    """
    means, present = to_class_means(sent.means.sum(0), sent.present.sum(0))
    return ClassMeans(jnp.where(present[:, None], means, former.means), present | former.present)


def compute_prototypes(
    population: Population, devices: tuple[Device, ...], problem: Problem, active: jax.Array, width: int
) -> ClassMeans:
    """Compute each device's prototypes `[N, K, width]`: the mean features of its private examples of each class.

    Features are the inputs of the model's last layer, average-pooled to `width` numbers. Devices for which `active`
    `[N]` is 0 get no prototypes.
    """
    classes = population.outputs_count(problem)
    block = min(_BLOCK, most := problem.private_indices.shape[1])

    def sum_features(learner: Learner, data: tuple, device: Device, n: jax.Array, indices: jax.Array, size: jax.Array):
        def add(carry: tuple, number: jax.Array) -> tuple[tuple, PyTree]:
            positions = number * block + jnp.arange(block)
            x, y = (array[indices[jnp.minimum(positions, size - 1)]] for array in data)
            features = pool_features(learner.features(device.params, x), width)
            return carry, sum_by_class(features, y, positions < size, classes)

        return device, take_steps(add, (), -(-size // block), -(-most // block))[1]

    sizes = problem.private_counts * active
    _, sums = map_devices(population, sum_features, (problem.x, problem.y), devices, problem.private_indices, sizes)
    return to_class_means(*sums)


def fit_to_class_means(
    loss: Callable[[PyTree, jax.Array, jax.Array], jax.Array],
    params: PyTree,
    key: jax.Array,
    sent: ClassMeans,
    batch_size: int,
    epochs: int,
    learning_rate: float,
) -> PyTree:
    """Train the server's `params` by SGD on the class means `[N, K, d]` that the devices have `sent`.

    Each mean is one training example, labelled with its class. `loss` is a function `(params, means, labels) → [B]`.
    """
    classes = sent.present.shape[1]
    count = sent.present.sum()
    means = sent.means.reshape(sent.present.size, -1)
    rows = jnp.argsort(~sent.present.ravel(), stable=True)
    batch = min(batch_size or len(rows), len(rows))
    minibatch = make_minibatch_sampler(key, rows, jnp.maximum(count, 1), batch, epochs)

    def step(params: PyTree, number: jax.Array) -> tuple[PyTree, tuple]:
        _, drawn, weights = minibatch(number)
        mean = jax.grad(lambda params: jnp.average(loss(params, means[drawn], drawn % classes), weights=weights))
        return optax.apply_updates(params, jax.tree.map(partial(jnp.multiply, -learning_rate), mean(params))), ()

    with jax.default_matmul_precision("highest"):
        return take_steps(step, params, epochs * -(-count // batch), epochs * -(-len(rows) // batch))[0]
