"""Def-KT: in each pair of neighbours, one device trains the models of both on its own data, without a reference set."""

from functools import partial

import jax
import jax.numpy as jnp

from ddjax.algorithms.registry import ALGORITHMS, SENDING, AlgorithmEntry
from ddjax.backend.exchange import take_rows
from ddjax.errors import InputError
from ddjax.learning import CLASSIFICATION, Population, infer_task, losses, round_keys, single_group
from ddjax.learning.draws import make_minibatch_sampler, take_steps
from ddjax.learning.optimizers import set_schedule_count
from ddjax.learning.reference_phase import check_plain_loss, soft_cross_entropy
from ddjax.mixing.registry import OVER_LINKS
from ddjax.networks import NetworkRound, check_network
from ddjax.stacked import select_devices, stacked_bytes
from ddjax.types import Algorithm, Device, DevicesState, Info, Learner, Problem, Traffic


def def_kt(population: Population) -> Algorithm:
    """Def-KT, mutual knowledge transfer (Li, Li, Varshney, IEEE Internet of Things Journal 2021).

    In each round, disjoint pairs of neighbours are drawn, and the other devices are idle. The sender of a pair takes
    its local steps and sends its model `θ`. The receiver then trains both `θ` and its own model `φ` in its local steps.
    The two models learn from the receiver's labels and from each other. Let `p` be the predicted class probabilities.
    Then `θ` follows the gradient of `−log p_θ(y) + KL(p_φ ‖ p_θ)`, and `φ` follows the gradient of the same loss with
    `θ` and `φ` exchanged. Finally, the receiver keeps the trained `θ` and drops its own model `φ`; the sender keeps `θ`
    as it was sent. A message contains the parameters. Optimizer state is not sent; a received model starts with a fresh
    optimizer.

    In the paper, any two devices may form a pair; the topology `complete` allows this. We know of no code by the
    authors. In our reading of the paper, the receiver keeps `θ` and updates both models at the same time.
    A public reimplementation (StreamAzure/Graduation_Project_Def-KT) does the same.

    Args:
      population: devices of one architecture.

    Raises:
      InputError: the devices have several architectures. `Algorithm.check` raises this error for regression.

    Examples:
      >>> algorithm = ddjax.def_kt(population)
      >>> algorithm.message_bytes(problem).peer  # 650 parameters of 4 bytes
      {'parameters': 2600}
    """
    group = single_group(population, "def_kt")

    def init(key: jax.Array, problem: Problem) -> DevicesState:
        return DevicesState(jnp.zeros((), jnp.int32), population.init(key))

    def round(key: jax.Array, state: DevicesState, problem: Problem) -> tuple[DevicesState, Info]:
        keys = round_keys(key)
        network = problem.network.at_round(keys.graph, state.round)
        push_targets = draw_pairs(keys.mix, network)
        (devices,), phase = population.train(
            keys.train, state.round, state.devices, problem, active=push_targets < population.size
        )
        arriving = network.arriving(push_targets)
        senders = jnp.full(population.size, population.size).at[arriving].set(jnp.arange(population.size), mode="drop")
        receives = senders < population.size
        received = take_rows(devices.params, jnp.where(receives, senders, jnp.arange(population.size)))
        steps = population.steps_per_round(problem.private_indices.shape[1])
        trained, (loss, distance, mutual_steps) = group.map(
            partial(_train_mutually, group.learner, population, steps),
            (keys.train, state.round * steps, problem.x, problem.y),
            devices,
            jnp.arange(population.size),
            problem.private_indices,
            problem.private_counts,
            received,
        )
        devices = select_devices(receives, trained, devices)
        info = Info(
            phase.loss + jnp.where(receives, loss, 0),
            jnp.where(receives, distance, 0),
            phase.steps + jnp.where(receives, mutual_steps, 0),
            Traffic({"parameters": network.sent.pushes(push_targets)}),
        )
        return DevicesState(state.round + 1, (devices,)), info

    def message_bytes(problem: Problem) -> Traffic:
        return Traffic({"parameters": stacked_bytes(population.parameters)})

    def check(problem: Problem) -> None:
        population.check(problem)
        check_plain_loss(population, "def_kt")
        if infer_task(problem.y) is not CLASSIFICATION:
            raise InputError("def_kt is only for classification, but the task is regression")
        check_network(problem.network, "links")

    return Algorithm(init, round, lambda state, x: population.predict(state.devices, x), message_bytes, check)


def draw_pairs(key: jax.Array, network: NetworkRound) -> jax.Array:
    """Draw disjoint pairs of neighbours, and return the index `[N]` of the device to which each device sends.

    A device that sends nothing gets the index `N`. To form the pairs, every device draws an out-neighbour and a random
    number. A device offers its model to that neighbour if its own number is larger than the neighbour's. The device
    withdraws its offer if it is itself offered a model. Each receiver accepts the remaining offer with the largest
    number.
    """
    neighbour_key, priority_key = jax.random.split(key)
    neighbours = network.sent.push_targets(neighbour_key)
    devices = len(neighbours)
    priority = jax.random.uniform(priority_key, (devices,))
    receivers = jnp.minimum(neighbours, devices - 1)
    offers = (neighbours < devices) & (priority > priority[receivers])
    offered = jax.ops.segment_max(offers.astype(jnp.int32), receivers, devices) > 0
    offers &= ~offered
    best = jax.ops.segment_max(jnp.where(offers, priority, -1), receivers, devices)
    return jnp.where(offers & (priority == best[receivers]), neighbours, devices)


def _mutual_learning_loss(outputs: jax.Array, targets: jax.Array) -> jax.Array:
    """Compute the loss `−log p(y) + KL(q ‖ p)`, where `p` is the softmax of `outputs`.

    `targets` `[B, 2, K]` stacks the one-hot labels `y` and the other model's class probabilities `q`.
    """
    return soft_cross_entropy(outputs, targets[:, 0]) + _kl_from_logits(outputs, targets[:, 1])


def _kl_from_logits(outputs: jax.Array, targets: jax.Array) -> jax.Array:
    return losses.kl(jax.nn.log_softmax(outputs), targets)


def _train_mutually(
    learner: Learner, population: Population, steps: int, shared: tuple, device: Device, n, indices, count, received
):
    """Train the `received` model together with a single device's own model, on the data of that device.

    Return the received model after training, and the tuple `(loss, KL divergence, number of steps)`. The loss and the
    divergence are summed over the steps.
    """
    key, first_step, x, y = shared
    minibatch = make_minibatch_sampler(
        jax.random.fold_in(key, n), indices, count, population.batch_size, population.local_epochs
    )

    def step(models: tuple[Device, Device], number: jax.Array):
        key, rows, weight = minibatch(number)
        inputs = x[rows]
        share = jnp.ones(rows.shape[0]) if weight is None else weight
        share /= share.sum()
        outputs = [learner.outputs(model.params, inputs) for model in models]
        labels = jax.nn.one_hot(y[rows], outputs[0].shape[-1])

        def update_model(model: Device, partner_outputs: jax.Array, key: jax.Array) -> Device:
            targets = jnp.stack([labels, jax.nn.softmax(partner_outputs)], axis=1)
            gradient, _ = learner.follow(
                _mutual_learning_loss, model.params, inputs, targets, None if weight is None else share, key
            )
            gradient = learner.complete(key, model.params, gradient)
            return learner.update(model._replace(optimizer=set_schedule_count(model.optimizer, first_step)), gradient)

        keys = jax.random.split(key)
        new_models = update_model(models[0], outputs[1], keys[0]), update_model(models[1], outputs[0], keys[1])
        loss = (soft_cross_entropy(outputs[0], labels) * share).sum()
        distance = (_kl_from_logits(outputs[0], jax.nn.softmax(outputs[1])) * share).sum()
        return new_models, (loss, distance)

    number = population.steps_per_round(count)
    (received_model, _), (loss, distance) = take_steps(step, (learner.restart(received), device), number, steps)
    return received_model, (loss, distance, jnp.int32(number))


ALGORITHMS.add(
    AlgorithmEntry(
        "def_kt",
        def_kt,
        uses=(*SENDING, *OVER_LINKS),
        refuses={"clock": "in a pair, one device trains after the other"},
        title="Def-KT",
    )
)
