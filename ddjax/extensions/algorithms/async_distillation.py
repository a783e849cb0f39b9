"""Asynchronous distillation: each device trains at its own pace, on the latest soft decisions that have reached it."""

import dataclasses
import operator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ddjax.algorithms import events
from ddjax.algorithms.preferences import FOR_MANY_CLASSES, GROWING_WINDOW
from ddjax.algorithms.registry import ALGORITHMS, TRAINING, AlgorithmEntry
from ddjax.backend.exchange import put_rows, take_rows
from ddjax.backend.sharding import pad_to_shards, replicate_stacked
from ddjax.learning import Population, draw_without_replacement, round_keys
from ddjax.learning.reference_phase import check_reference_batch
from ddjax.learning.teaching import takes_target_weights
from ddjax.learning.wrappers import with_gradient
from ddjax.mixing import Compressor
from ddjax.mixing.base import compress_messages, compressed_bytes
from ddjax.mixing.compression import require_contraction
from ddjax.mixing.registry import ON_GRAPH
from ddjax.stacked import expand_like, select_devices
from ddjax.types import Algorithm, Device, Info, Learner, Problem, PyTree, Traffic


class State(NamedTuple):
    """State of asynchronous distillation between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: a `Device` for each group of devices with one architecture, stacked along a leading device axis.
      estimate: `z` `[N, R, K]`, each device's estimate of the mean soft decision; neighbours have a copy of it.
      targets: `[N, b, K]` the distillation targets of each device's current job.
      order: `[R]` the order in which all devices go through the reference set.
      queue: the job of each device.
      activity: record of the jobs that have ended.
    """

    round: jax.Array
    devices: tuple[Device, ...]
    estimate: jax.Array
    targets: jax.Array
    order: jax.Array
    queue: events.Jobs
    activity: events.Activity


def _choose_rows(order: jax.Array, jobs: jax.Array, count: int, draws_per_example: int) -> tuple[jax.Array, jax.Array]:
    """Return the examples `[N, b]` of the jobs with the numbers `jobs` `[N, 1]`, and which were seen before."""
    size = len(order)
    period = max(draws_per_example, 1)
    newest = jobs // period  # number of the latest minibatch that has joined
    is_growing = newest < -(-size // count)
    is_new = is_growing & (jobs % period == 0)
    batch = jnp.where(is_new, newest, jobs % jnp.where(is_growing, newest + 1, size))
    places = batch * count + jnp.arange(count)
    return order[places % size], ~is_new | (places >= size)


def async_distillation(
    population: Population,
    *,
    reference_batch_size: int,
    consensus_step_size: optax.ScalarOrSchedule = 0.5,
    compressor: Compressor | None = None,
    draws_per_example: int = 0,
) -> Algorithm:
    """Distributed distillation without waiting; devices store estimates as in Bistritz et al. (NeurIPS 2020).

    Each device `n` keeps an estimate `z_n` of the mean soft decision on each reference example, and its neighbours keep
    a copy. In a job, the device takes its next `b` reference examples, in a cyclic order that all devices share. It
    takes its local steps with the targets `Σ_m W[n, m] z_m`, where `W` is the mixing matrix and `z_m` are the copies
    that the device had when the job began. Let `s_n` be its soft decisions in the last step. The device then updates
    its estimates for these examples as follows, and sends the new estimates to its neighbours:

        z_n ← (Σ_{m ≠ n} W[n, m] z_m + ζ s_n) / (1 − W[n, n] + ζ)

    A device's first job on an example teaches nothing and sets `z_n ← s_n`, unless the population has a
    `uniform_start`. Until then, the neighbours have a uniform copy.

    The update has the same fixed point as `distillation` with the rule `gradient`. It is a convex combination,
    so it is stable for every `ζ` and every delay. A round ends just before any device finishes a second job, so a round
    takes about as long as one job of the fastest device. `Problem.timing` gives the speeds of the devices.

    Args:
      population: the devices; their architectures may differ.
      reference_batch_size: `b`, number of reference examples in each job.
      consensus_step_size: `ζ > 0`, a number or a schedule over rounds.
      compressor: compression of messages. A compressed message contains the change of the estimate.
      draws_per_example: `D`; if it is positive, only every `D`-th job takes new examples, until all have been taken.
        The other jobs revisit earlier examples in turn, so that their estimates lag less.

    Raises:
      InputError: `Algorithm.check` raises this error for a changing graph or an unsuitable reference set.

    Examples:
      >>> ddjax.async_distillation(population, reference_batch_size=32).message_bytes(problem).peer
      {'value': 1280}
    """
    size = population.size
    starts_own = not population.uniform_start and takes_target_weights(population)

    def with_own_rows(learner: Learner) -> Learner:
        def gradient(
            key: jax.Array, params: PyTree, batch: Any, reference: Any, targets: Any, rows: Any, **options: Any
        ) -> tuple:
            x = learner.augment(round_keys(key).reference, reference[rows])
            return learner.gradient(key, params, batch, x, targets, **options)

        return with_gradient(learner, gradient)

    groups = [group._replace(learner=with_own_rows(group.learner)) for group in population.groups]
    students = dataclasses.replace(population, groups=groups)

    def message_bytes(problem: Problem) -> Traffic:
        shape = size, reference_batch_size, population.outputs_count(problem)
        checked = require_contraction(compressor)
        return Traffic({"value": compressed_bytes(checked, jax.ShapeDtypeStruct(shape, jnp.result_type(float)))})

    def pace(problem: Problem) -> events.Pace:
        matrix = problem.network.at_round(jax.random.key(0), 0).sent
        neighbours = jnp.zeros(size).at[matrix.pairs()[1]].add(matrix.links())
        return events.Pace(population, problem, 0, neighbours * message_bytes(problem).peer["value"])

    def init(key: jax.Array, problem: Problem) -> State:
        examples = problem.reference.shape[0]
        outputs = population.outputs_count(problem)
        keys = round_keys(jax.random.fold_in(key, size))
        start = population.groups[0].learner.task.start(outputs)
        return State(
            jnp.zeros((), jnp.int32),
            population.init(key, common=True),
            jnp.full((size, examples, outputs), start, float),
            jnp.full((size, reference_batch_size, outputs), start, float),
            draw_without_replacement(keys.reference, examples, examples),
            pace(problem).begin_first(keys.graph, jnp.arange(size, dtype=jnp.int32)),
            events.start_activity(size),
        )

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys = round_keys(key)
        matrix = problem.network.at_round(keys.graph, state.round).sent
        queue, activity, ended = events.take_until_repeat(keys.graph, pace(problem), state.queue, state.activity)
        jobs = state.activity.updates[:, None]
        rows, seen = _choose_rows(state.order, jobs, reference_batch_size, draws_per_example)
        next_rows, _ = _choose_rows(state.order, jobs + 1, reference_batch_size, draws_per_example)
        targets = jnp.clip(state.targets, *population.groups[0].learner.task.bounds)
        options = [{"target_weights": seen[members].astype(float)} for _, members in population.members()]
        arguments = keys.train, state.round, state.devices, problem, problem.reference, targets
        devices, phase = students.train(*arguments, active=ended, mask=rows, options=options if starts_own else None)
        step_size = consensus_step_size(state.round) if callable(consensus_step_size) else consensus_step_size
        z = jax.vmap(operator.getitem)(state.estimate, rows)
        own_weight = matrix.own_weights[:, None, None]
        change = (state.targets - z + step_size * (jnp.asarray(phase.soft_decisions) - z)) / (
            1 - own_weight + step_size
        )
        if starts_own:
            change = jnp.where(seen[..., None], change, jnp.asarray(phase.soft_decisions) - z)
        if compressor:
            change = compress_messages(compressor, keys.mix, change)
        inboxes, next_rows = replicate_stacked((matrix.inboxes(), next_rows))

        def read(estimate: jax.Array) -> list[jax.Array]:
            return [_read_estimates(estimate, inbox.senders, next_rows[inbox.devices]) for inbox in inboxes]

        before = read(state.estimate)
        targets = state.targets
        change = jnp.where(expand_like(ended, change), change, 0)
        estimate = jax.vmap(lambda z, rows, change: z.at[rows].add(change))(state.estimate, rows, change)
        for inbox, old, new in zip(inboxes, before, read(estimate), strict=True):
            arrived = state.queue.end[inbox.senders] <= state.queue.end[inbox.devices, None]
            copies = jnp.where(expand_like(arrived, new), new, old)
            targets = put_rows(targets, inbox.devices, (expand_like(inbox.weights, copies) * copies).sum(1))
        targets = select_devices(ended, targets, state.targets)
        sent = Traffic({"value": matrix.links() * ended[matrix.pairs()[1]]})
        info = Info(phase.loss, phase.distillation_loss, phase.steps, sent)
        return State(state.round + 1, devices, estimate, targets, state.order, queue, activity), info

    def check(problem: Problem) -> None:
        events.check_asynchronous(population, problem, "async_distillation", on_graph=True)
        check_reference_batch(problem, "async_distillation", reference_batch_size)

    extras = {"shared": ("order", "activity")}
    return Algorithm(init, round, lambda state, x: population.predict(state.devices, x), message_bytes, check, extras)


def _read_estimates(estimate: jax.Array, senders: jax.Array, rows: jax.Array) -> jax.Array:
    """Return the estimates `[n, d, b, K]` that the `senders` `[n, d]` have for their receiver's `rows` `[n, b]`."""
    places = pad_to_shards(senders[..., None] * estimate.shape[1] + rows[:, None])
    selection = take_rows(jax.lax.collapse(pad_to_shards(estimate), 0, 2), jax.lax.collapse(places, 0, 2))
    return selection.reshape(*places.shape, -1)[: len(senders)]


ALGORITHMS.add(
    AlgorithmEntry(
        "async_distillation",
        async_distillation,
        settings={
            name: name for name in ("reference_batch_size", "draws_per_example", "consensus_step_size", "compressor")
        },
        uses=(
            *TRAINING,
            *ON_GRAPH,
            "distillation_weight",
            "distillation_warmup",
            "polyak_limit",
            "send_whole_reference",
            "position_mask",
            "divergence",
            "consensus_step_size_schedule",
            "uniform_start",
        ),
        weights=lambda mixer, settings: "row",
        refuses=events.REFUSED
        | {
            "byzantine": "an attack needs all devices to send on the same examples",
            "audit": "its attacker does not model devices that send at different times",
        },
        defaults={"mixing_product": "gather"},
        offers="soft_decisions",
        traits={"asynchronous"},
        family="asynchronous",
        contents={"value": "estimates of {batch} {decisions}"},
        title="Asynchronous distillation",
        prefers={**FOR_MANY_CLASSES, "draws_per_example": GROWING_WINDOW},
        # A higher temperature flattens the loss, so that several local steps do not overshoot with a constant weight.
        recommended={
            "divergence": "kl",
            "temperature": 2.0,
            "distillation_weight": 8.0,
            "consensus_step_size": 1.0,
            "reference_batch_size": 128,
        },
    )
)
