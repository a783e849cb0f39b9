"""Gossip learning: models travel over the graph, and the devices merge and train them."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms.registry import ALGORITHMS, SENDING, AlgorithmEntry
from ddjax.backend import sharding
from ddjax.backend.exchange import take_rows
from ddjax.errors import InputError, check_number
from ddjax.learning import Phase, Population, round_keys, single_group
from ddjax.learning.accountant import check_no_dp_sgd
from ddjax.mixing.compression import random_subset
from ddjax.mixing.registry import ON_GRAPH
from ddjax.networks import check_network
from ddjax.settings.fields import mixing_setting
from ddjax.stacked import expand_like, stacked_bytes, unflatten_stacked
from ddjax.theory.convergence import measure_averaging
from ddjax.types import Algorithm, Device, Info, Problem, PyTree, Traffic

# Largest age, chosen so that the sum of two ages fits in an int32.
_MAX_AGE = 2**30 - 1


class Messages(NamedTuple):
    """Messages that each device sent in the last `S` rounds; slot `t mod S` contains the messages of round `t`.

    Attributes:
      params: pytree with leaves `[N, S, …]`, parameters at the time of sending.
      age: `[N, S]` int32, number of examples on which these parameters had been trained when they were sent.
      target: `[N, S]` int32, receiver of each message; `N` if there is no receiver.
      due: `[N, S]` int32, round in which the message arrives.
    """

    params: PyTree
    age: jax.Array
    target: jax.Array
    due: jax.Array


class State(NamedTuple):
    """State of gossip learning between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: a `Device` for each group of devices with one architecture, stacked along a leading device axis.
      age: `[N]` int32, number of examples on which a device's parameters have been trained, including repetitions.
      turn: `[N]` int32, first round in which each device sends its model; it sends again every `push_period` rounds.
        `()` if all devices send in every round.
      under_way: `Messages` of the last `message_delay + 1` rounds; `()` if there is no delay.
    """

    round: jax.Array
    devices: tuple[Device, ...]
    age: jax.Array
    turn: Any = ()
    under_way: Any = ()


def gossip(
    population: Population,
    *,
    message_fraction: float = 1.0,
    schedule_by_age: bool = False,
    push_period: int = 1,
    message_delay: int = 0,
) -> Algorithm:
    """Gossip learning (Hegedűs, Danner, Jelasity, DAIS 2019, algorithm 1 with age-weighted merging).

    In a round, every device pushes its current parameters and their age to a uniformly drawn out-neighbour. By default,
    a round corresponds to one gossip period in the paper. As in the paper, the age of a model is the number of examples
    on which it has been trained. A receiver handles its messages one at a time, in random order. For each message, it
    merges the received model `θ'` of age `t'` with its own model `θ` of age `t`: `θ ← (t θ + t' θ') / (t + t')`,
    `t ← max(t, t')`. The receiver then takes its local steps, which increase the age. A device that receives no message
    does not train in that round, and a device that receives two messages trains twice. If no message is lost, the
    devices train once per period on average.

    With `push_period=k`, each device pushes once in every `k` rounds, with an offset that is drawn at random before the
    first round. With a `message_delay`, a message arrives `d` rounds after it was sent, and its content does not change
    on the way. The delay `d` is drawn uniformly from `0 … message_delay` for each message, so messages may overtake one
    another. A message counts as traffic in the round in which it is sent. That round also determines whether the
    message is lost.

    With a `message_fraction` below 1 (the paper's subsampled variant), a message contains only a random subset of the
    parameters, drawn anew for each message, and the receiver merges only this subset. A seed determines the subset, so
    no indices are sent. Biases are subsampled like all other parameters. A message also contains the age (4 bytes). All
    devices start from common parameters. Optimizer state is not sent.

    The simulation processes all devices in parallel, one message per device at a time, until the device with the most
    messages has handled them all. A local step therefore takes longer to simulate than in `dsgd`: about four times as
    long with 64 devices.

    We found no code by the authors. The third-party library gossipy measures the age of a neural network in training
    steps, and merges whole models regardless of their ages. In its subsampled variant, it draws parameters with
    replacement, and weights both models equally. The paper's experiments use an availability trace of phones that go
    offline and return; `networks.Faulty` simulates such churn.

    By default, the learning rate schedule is a function of the round. With `schedule_by_age`, it is instead a function
    of the model's age, divided by the number of examples that a device trains on per received message. If a device
    takes one step per message, the schedule `inverse_time:1` then gives the step size `η/k` in the model's `k`-th step.
    This is the paper's choice for linear models.

    Args:
      population: devices of one architecture.
      message_fraction: fraction of the parameters that a message contains, in (0, 1].
      schedule_by_age: whether learning rate schedules depend on the age of the model instead of the round.
      push_period: number of rounds between two pushes of a device, at least 1.
      message_delay: longest delay of a message, in rounds. The state keeps the messages of `message_delay + 1` rounds.

    Raises:
      InputError: the devices have several architectures, there is only one device, `push_period` is below 1,
        `message_delay` is negative, or `message_fraction` is outside (0, 1].

    Examples:
      >>> algorithm = ddjax.gossip(population, message_fraction=0.1)
      >>> algorithm.message_bytes(problem).peer  # 65 of 650 parameters, and the age
      {'parameters and age': 264}
    """
    single_group(population, "gossip")
    if population.size < 2:
        raise InputError("gossip needs at least two devices, because a device that receives no message never trains")
    if not 0 < message_fraction <= 1:
        raise InputError(f"message_fraction must lie in (0, 1], got {message_fraction:g}")
    check_number("push_period", push_period, 1)
    check_number("message_delay", message_delay)

    def sent_parameters() -> tuple[int, int]:
        total = population.parameter_counts()[0]
        return max(1, int(message_fraction * total + 0.5)), total

    def init(key: jax.Array, problem: Problem) -> State:
        devices = population.init(key, common=True)
        age = jnp.zeros(population.size, jnp.int32)
        turn: Any = ()
        in_transit: Any = ()
        if push_period > 1:
            turn = jax.random.randint(jax.random.fold_in(key, population.size), age.shape, 0, push_period, jnp.int32)
        if message_delay:
            slots = message_delay + 1
            params = jax.tree.map(lambda leaf: jnp.zeros((len(leaf), slots, *leaf.shape[1:])), devices[0].params)
            no_target = jnp.full((population.size, slots), population.size, jnp.int32)
            in_transit = Messages(params, jnp.zeros_like(no_target), no_target, jnp.full_like(no_target, -1))
        return State(jnp.zeros((), jnp.int32), devices, age, turn, in_transit)

    def send(key: jax.Array, state: State, targets: jax.Array) -> tuple[Any, PyTree, jax.Array, jax.Array]:
        """Add this round's messages to the buffer of messages in transit.

        Return the buffer, and the parameters, age and receiver of each message. A message that does not arrive in this
        round has the receiver `N`, the number of devices.
        """
        params = state.devices[0].params
        if not message_delay:
            return (), params, state.age, targets
        delay = jax.random.randint(key, targets.shape, 0, message_delay + 1, jnp.int32)
        slot = state.round % (message_delay + 1)
        messages = Messages(params, state.age, targets.astype(jnp.int32), state.round + delay)
        in_transit = jax.tree.map(lambda buffer, message: buffer.at[:, slot].set(message), state.under_way, messages)
        arrives = in_transit.due == state.round
        receivers = jnp.where(arrives, in_transit.target, population.size)
        arrivals = jax.tree.map(
            lambda leaf: leaf.reshape(-1, *leaf.shape[2:]), (in_transit.params, in_transit.age, receivers)
        )
        return in_transit, *arrivals

    def merge(
        key: jax.Array, params: PyTree, age: jax.Array, received: PyTree, received_age: jax.Array, receives: jax.Array
    ):
        """Merge at most one message into the model of every device."""
        weight = jnp.where(age + received_age > 0, received_age / jnp.maximum(age + received_age, 1), 0.5)
        weight = jnp.where(receives, weight, 0)
        count, total = sent_parameters()
        if count == total:
            masks = jax.tree.map(lambda leaf: jnp.ones((), bool), params)
        else:
            keys = jax.random.split(key, population.size)
            draw_masks = jax.vmap(lambda _, key: random_subset(key, (total,), count))
            flat = sharding.map_device_shards(draw_masks, (), keys)
            masks = unflatten_stacked(flat, params)
        params = jax.tree.map(lambda a, b, mask: a + expand_like(weight, a) * mask * (b - a), params, received, masks)
        return params, jnp.where(receives, jnp.maximum(age, received_age), age)

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys = round_keys(key)
        push_key, order_key, subset_key = jax.random.split(keys.mix, 3)
        network = problem.network.at_round(keys.graph, state.round)
        push_targets = network.sent.push_targets(push_key)
        if push_period > 1:
            push_targets = jnp.where(state.round % push_period == state.turn, push_targets, population.size)
        in_transit, params, age, targets = send(jax.random.fold_in(keys.mix, 3), state, network.arriving(push_targets))
        # Senders are sorted by receiver; the senders to one receiver are in random order.
        senders = jnp.lexsort((jax.random.uniform(order_key, targets.shape), targets))
        inbox = jnp.bincount(targets, length=population.size)
        first = jnp.cumsum(inbox) - inbox
        examples_per_phase = population.examples_per_round(problem)
        own_messages = jnp.arange(population.size) * (message_delay + 1)  # which need no exchange between shards

        def handle_message(carry):
            number, devices, ages, totals = carry
            sender = senders[jnp.minimum(first + number, len(senders) - 1)]
            receives = number < inbox
            received = take_rows(params, jnp.where(receives, sender, own_messages))
            merged, ages = merge(
                jax.random.fold_in(subset_key, number), devices.params, ages, received, age[sender], receives
            )
            train_key = jax.random.fold_in(keys.train, number)
            clock = ages // examples_per_phase if schedule_by_age else state.round
            (devices,), phase = population.train(
                train_key, clock, (devices._replace(params=merged),), problem, active=receives
            )
            new_ages = jnp.where(receives, jnp.minimum(ages + examples_per_phase, _MAX_AGE), ages)
            return number + 1, devices, new_ages, jax.tree.map(jnp.add, totals, phase)

        zeros = jnp.zeros(population.size)
        totals = Phase(zeros, zeros, jnp.zeros(population.size, jnp.int32), None)
        _, devices, ages, totals = jax.lax.while_loop(
            lambda carry: carry[0] < inbox.max(), handle_message, (jnp.int32(0), state.devices[0], state.age, totals)
        )
        sent = Traffic({"parameters and age": network.sent.pushes(push_targets)})
        info = Info(totals.loss, totals.distillation_loss, totals.steps, sent)
        return State(state.round + 1, (devices,), ages, state.turn, in_transit), info

    def message_bytes(problem: Problem) -> Traffic:
        count, total = sent_parameters()
        return Traffic({"parameters and age": stacked_bytes(population.parameters) // total * count + 4})

    def check(problem: Problem) -> None:
        population.check(problem)
        check_no_dp_sgd(population, "gossip", "a device takes steps whenever a message arrives")
        check_network(problem.network, "links")

    return Algorithm(init, round, lambda state, x: population.predict(state.devices, x), message_bytes, check)


SETTINGS = {
    "message_fraction": mixing_setting(
        1.0, "Fraction of the parameters in each message.", minimum=0, maximum=1, positive=True
    ),
    "schedule_by_age": mixing_setting(
        False,
        "Whether the learning rate schedule follows the age of a model (how much it has been trained) instead of the "
        "round.",
    ),
    "push_period": mixing_setting(
        1,
        "Rounds between two messages of a device in gossip learning; each device starts in a random round.",
        unit="rounds",
        minimum=0,
        positive=True,
    ),
}
ALGORITHMS.add(
    AlgorithmEntry(
        "gossip",
        gossip,
        settings={
            "message_fraction": "message_fraction",
            "schedule_by_age": "schedule_by_age",
            "push_period": "push_period",
            "message_delay": "message_delay",
        },
        uses=(*SENDING, *ON_GRAPH),
        measure=measure_averaging,
        offers="parameters",
        refuses={"clock": "devices train when a message arrives, so time would change what they learn"},
        title="Gossip learning",
    )
)
