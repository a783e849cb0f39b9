"""AD-PSGD: a device that finishes its local steps averages its parameters with one neighbour."""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms import events
from ddjax.algorithms.registry import ALGORITHMS, TRAINING, AlgorithmEntry
from ddjax.backend import sharding
from ddjax.backend.exchange import read_rows, write_rows
from ddjax.errors import InputError
from ddjax.learning import Phase, Population, round_keys, single_group
from ddjax.learning.sampling import update_sampled
from ddjax.mixing.registry import OVER_LINKS
from ddjax.networks.network import uses_halo
from ddjax.stacked import select_devices, stacked_bytes, subtract, without_statistics
from ddjax.types import Algorithm, Device, Info, Problem, PyTree, Traffic

_USUAL_SHARE = 0.25  # of the devices whose jobs end in a round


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
    group = single_group(population, "ad_psgd")
    size = group.size

    def pace(problem: Problem) -> events.Pace:
        message = stacked_bytes(population.parameters) if size > 1 else 0
        return events.Pace(population, problem, message, message)

    def init(key: jax.Array, problem: Problem) -> State:
        devices = population.init(key, common=True)
        queue = pace(problem).begin_first(jax.random.fold_in(key, size), jnp.arange(size, dtype=jnp.int32))
        starts = jax.tree.map(jnp.copy, devices[0].params)
        return State(jnp.zeros((), jnp.int32), devices, starts, queue, events.start_activity(size))

    def train_ended(key: jax.Array, state: State, problem: Problem, ended: jax.Array) -> tuple[Device, Phase]:
        devices = state.devices[0]._replace(params=state.starts)

        def train_rows(rows: jax.Array, idle: tuple[Device, Phase]) -> tuple[Device, Phase]:
            return population.train_group(group, key, state.round, idle[0], problem, rows)

        nothing = Phase(jnp.zeros(size), jnp.zeros(size), jnp.zeros(size, jnp.int32), None)
        return update_sampled(train_rows, group, ended, (devices, nothing), size, _USUAL_SHARE)

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys = round_keys(key)
        (devices,) = state.devices
        matrix = problem.network.at_round(keys.graph, state.round).sent
        queue, activity, ended = events.take_until_repeat(keys.graph, pace(problem), state.queue, state.activity)
        trained, phase = train_ended(keys.train, state, problem, ended)
        partners = matrix.push_targets(keys.mix).clip(max=size - 1)
        schedule = _list_averages(state.queue.end, partners, ended.sum())

        def average(params: jax.Array, change: jax.Array | None, result: jax.Array) -> jax.Array:
            pairs = sharding.shard_by_device(jnp.stack([params, result if change is None else change], 1))
            replaces = change is None
            if uses_halo(matrix):
                return sharding.map_device_shards(partial(_average_on_shard, replaces), schedule, pairs)
            rows = jax.lax.collapse(sharding.pad_to_shards(pairs), 0, 2)
            rows = sharding.map_column_shards(partial(_average_in_order, replaces), schedule, rows)
            return rows.reshape(-1, *pairs.shape[1:])[:size]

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

    def message_bytes(problem: Problem) -> Traffic:
        return Traffic({"value": stacked_bytes(population.parameters)})

    return Algorithm(init, round, predict, message_bytes, check, {"shared": ("activity",)})


class _Schedule(NamedTuple):
    """The averages of a round, in the order of their times.

    Attributes:
      rows: `[N, 2]` the device that has ended its job, and its partner.
      restarted: `[N]` whether the partner begins a job at the same time, and so reads the result.
      length: `[]` number of these averages that take place.
    """

    rows: jax.Array
    restarted: jax.Array
    length: jax.Array


def _list_averages(times: jax.Array, partners: jax.Array, count: jax.Array) -> _Schedule:
    order = jnp.argsort(times, stable=True)
    partners = partners[order]
    restarted = (times[partners] == times[order]) & (partners < order)
    return sharding.replicate_stacked(_Schedule(jnp.column_stack([order, partners]), restarted, count))


def _average_pair(replaces: bool, schedule: _Schedule, event: jax.Array, pairs: jax.Array) -> jax.Array:
    """Apply one average of the `schedule`.

    `pairs[n, 0]` holds the parameters of device `n`. `pairs[n, 1]` holds its update, and afterwards what it reads for
    its next job, which it begins after all simultaneous averages. If `replaces` is true, it holds the job's result
    instead of an update, and this result replaces the device's parameters before the average.
    """
    rows = schedule.rows[event]
    sender, partner = read_rows(pairs, rows)
    is_alone = rows[0] == rows[1]
    params = sender[int(replaces)]
    mean = jnp.where(is_alone, params, (params + partner[0]) / 2)
    updated = mean if replaces else mean + sender[1]
    read = jnp.where(schedule.restarted[event], mean, partner[1])
    rows = rows.at[1].set(jnp.where(is_alone, len(pairs), rows[1]))
    # With two separate updates, XLA copies the rows of all devices for every event.
    return write_rows(pairs, rows, jnp.stack([updated, updated, mean, read]).reshape(2, *sender.shape))


def _average_in_order(replaces: bool, schedule: _Schedule, rows: jax.Array) -> jax.Array:
    """Apply all averages to `rows` `[2 N, …]`, in which the two rows of each device's pair follow each other."""
    pairs = rows.reshape(-1, 2, *rows.shape[1:])
    pairs = jax.lax.fori_loop(0, schedule.length, partial(_average_pair, replaces, schedule), pairs)
    return pairs.reshape(rows.shape)


def _average_on_shard(replaces: bool, schedule: _Schedule, pairs: jax.Array) -> jax.Array:
    """Apply the averages of one shard's devices; all shards meet for each average that crosses a border."""
    homes, rows = jnp.divmod(schedule.rows, len(pairs))
    is_here = homes == jax.lax.axis_index(sharding.AXIS)
    takes_place = jnp.arange(len(rows)) < schedule.length
    is_local = takes_place & is_here.all(1)
    crosses = takes_place & (homes[:, 0] != homes[:, 1])
    local, crossing = (jnp.flatnonzero(mask, size=len(rows)) for mask in (is_local, crosses))
    local_before = is_local.cumsum()
    interior = _Schedule(rows[local], schedule.restarted[local], is_local.sum())
    average_locally = partial(_average_pair, replaces, interior)
    average_copies = partial(_average_pair, replaces, schedule._replace(rows=jnp.indices(rows.shape)[1]))

    def cross_border(number: jax.Array, carry: tuple[Any, jax.Array]) -> tuple[Any, jax.Array]:
        done, pairs = carry
        event = crossing[number]
        pairs = jax.lax.fori_loop(done, local_before[event], average_locally, pairs)
        places = jnp.where(is_here[event], rows[event], len(pairs))
        copies = jax.lax.psum(pairs.at[places].get(mode="fill", fill_value=0), sharding.AXIS)
        return local_before[event], write_rows(pairs, places, average_copies(event, copies))

    done, pairs = jax.lax.fori_loop(0, crosses.sum(), cross_border, (0, pairs))
    return jax.lax.fori_loop(done, interior.length, average_locally, pairs)


ALGORITHMS.add(
    AlgorithmEntry(
        "ad_psgd",
        ad_psgd,
        uses=(*TRAINING, *OVER_LINKS),
        refuses=events.REFUSED | {"byzantine": "a pairwise average cannot resist an attack"},
        offers="parameters",
        traits={"asynchronous"},
        family="asynchronous",
        contents={"value": "parameters"},
        title="AD-PSGD",
    )
)
