"""AD-PSGD: a device that finishes its local steps averages its parameters with one neighbour."""

from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms import events
from ddjax.algorithms.registry import ALGORITHMS, TRAINING, AlgorithmEntry
from ddjax.backend.sharding import map_column_shards
from ddjax.errors import InputError
from ddjax.learning import Population, round_keys, single_group
from ddjax.mixing.registry import OVER_LINKS
from ddjax.stacked import select_devices, stacked_bytes, subtract, without_statistics
from ddjax.types import Algorithm, Device, Info, Problem, PyTree, Traffic


class State(NamedTuple):
    """State of AD-PSGD between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: a tuple with one stacked `Device`.
      starts: the parameters that each device read when its current job began, stacked.
      queue: the job of each device.
      activity: record of the jobs that have ended.
    """

    round: jax.Array
    devices: tuple[Device, ...]
    starts: PyTree
    queue: events.Jobs
    activity: events.Activity


def ad_psgd(population: Population) -> Algorithm:
    """Asynchronous decentralized parallel SGD (AD-PSGD; Lian et al., ICML 2018, algorithm 1).

    A device `n` reads its parameters, and computes the update `Δ` of its local steps. This work is one *job*. The
    device then averages its parameters with those of a uniformly drawn neighbour `m`, and applies its update:
    `θ_m ← (θ_n + θ_m) / 2`, then `θ_n ← θ_m + Δ`. The neighbour's own job is not interrupted. The update `Δ` is stale
    if other devices have averaged with `n` during its job. Running statistics, as in BatchNorm, get no such update,
    because a stale change could make a variance negative. Instead, `n` averages those with which it ended its job.

    Two things differ from the authors' implementation. First, a device does not compute while it communicates. Second,
    the graph need not be bipartite, because simulated averaging cannot deadlock.

    A round ends just before any device finishes a second job, so a round takes about as long as one job of the fastest
    device. `Problem.timing` gives the speeds of the devices.

    Args:
      population: devices of one architecture.

    Raises:
      InputError: the devices have several architectures. `Algorithm.check` raises this error unless the graph is fixed
        and undirected.

    Examples:
      >>> ddjax.ad_psgd(population).message_bytes(problem).peer
      {'value': 2600}
    """
    size = single_group(population, "ad_psgd").size

    def pace(problem: Problem) -> events.Pace:
        message = stacked_bytes(population.parameters) if size > 1 else 0
        return events.Pace(population, problem, message, message)

    def init(key: jax.Array, problem: Problem) -> State:
        devices = population.init(key, common=True)
        queue = pace(problem).begin_first(jax.random.fold_in(key, size), jnp.arange(size, dtype=jnp.int32))
        starts = jax.tree.map(jnp.copy, devices[0].params)
        return State(jnp.zeros((), jnp.int32), devices, starts, queue, events.start_activity(size))

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys = round_keys(key)
        (devices,) = state.devices
        matrix = problem.network.at_round(keys.graph, state.round).sent
        queue, activity, ended = events.take_until_repeat(keys.graph, pace(problem), state.queue, state.activity)
        (trained,), phase = population.train(
            keys.train, state.round, (devices._replace(params=state.starts),), problem, active=ended
        )
        partners = matrix.push_targets(keys.mix).clip(max=size - 1)
        schedule = jnp.argsort(state.queue.end, stable=True), partners, state.queue.end, ended.sum()

        def average(params: jax.Array, change: jax.Array | None, result: jax.Array) -> jax.Array:
            pairs = jnp.stack([params, result if change is None else change], 1).reshape(2 * size, -1)
            in_order = partial(_average_in_order, replaces=change is None)
            return map_column_shards(in_order, schedule, pairs).reshape(size, 2, *params.shape[1:])

        changes = subtract(without_statistics(trained.params), state.starts)
        pairs = jax.tree.map(average, devices.params, changes, trained.params)
        params, read = (jax.tree.map(lambda leaf, part=part: leaf[:, part], pairs) for part in (0, 1))
        receivers, senders = matrix.pairs()
        exchanges = sum(ended[a] & (partners[a] == b) for a, b in ((senders, receivers), (receivers, senders)))
        info = Info(phase.loss, phase.distillation_loss, phase.steps, Traffic({"value": exchanges * matrix.links()}))
        starts = select_devices(ended, read, state.starts)
        return State(state.round + 1, (trained._replace(params=params),), starts, queue, activity), info

    def check(problem: Problem) -> None:
        events.check_asynchronous(population, problem, "ad_psgd", on_graph=True)
        if any(((matrix != 0) != (matrix.T != 0)).nnz for matrix in problem.network.sample_matrices()):
            raise InputError("ad_psgd needs an undirected graph, because both devices of a pair send their parameters")

    def predict(state: State, x: jax.Array) -> jax.Array:
        return population.predict(state.devices, x)

    return Algorithm(
        init, round, predict, lambda problem: Traffic({"value": stacked_bytes(population.parameters)}), check
    )


def _average_in_order(schedule: tuple, rows: jax.Array, replaces: bool) -> jax.Array:
    """Apply the averages of a round, one after another.

    Row `2n` holds the parameters of device `n`. Row `2n + 1` holds its update, and afterwards what it reads for its
    next job, which it begins after all simultaneous averages. If `replaces` is true, the row holds the job's result
    instead of an update, and this result replaces the device's parameters before the average.
    """
    order, partners, times, count = schedule

    def average(event: jax.Array, rows: jax.Array) -> jax.Array:
        n = order[event]
        m = partners[n]
        params = rows[2 * n + replaces]
        restarted = (times[m] == times[n]) & (m < n)
        mean = (params + (jnp.where(m == n, params, rows[2 * m]) if replaces else rows[2 * m])) / 2
        updated = mean if replaces else mean + rows[2 * n + 1]
        read = jnp.where(restarted, mean, rows[2 * m + 1])
        rows = jax.lax.dynamic_update_slice_in_dim(rows, jnp.stack([mean, read]), 2 * m, 0)
        return jax.lax.dynamic_update_slice_in_dim(rows, jnp.stack([updated, updated]), 2 * n, 0)

    return jax.lax.fori_loop(0, count, average, rows)


ALGORITHMS.add(
    AlgorithmEntry(
        "ad_psgd",
        ad_psgd,
        uses=(*TRAINING, *OVER_LINKS),
        refuses=events.REFUSED | {"liars": "a pairwise average cannot resist an attack"},
        offers="parameters",
        traits={"asynchronous"},
        family="asynchronous",
        contents={"value": "parameters"},
        title="AD-PSGD",
    )
)
