"""FedBuff and FedAsync: a server that does not wait for slow devices."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ddjax.algorithms import events
from ddjax.algorithms.fedavg import add_proximal_term, make_server_predict
from ddjax.algorithms.registry import ALGORITHMS, TRAINING, AlgorithmEntry, default_server_learning_rate
from ddjax.backend.sharding import replicate_stacked, shard_by_column
from ddjax.errors import InputError, check_number
from ddjax.learning import Population, draw_without_replacement, round_keys, single_group
from ddjax.learning.pure_model import optimizer_steps
from ddjax.mixing import Compressor
from ddjax.mixing.base import compress_with_error_feedback, compressed_bytes
from ddjax.mixing.compression import require_contraction
from ddjax.mixing.server import hear_updates
from ddjax.registry import Argument, Entry, Registry, find_registry, number_in_range
from ddjax.settings.fields import timing_setting
from ddjax.stacked import (
    add,
    fill_missing,
    replicate_tree,
    scale,
    stacked_bytes,
    subtract,
    weighted_sum,
    without_statistics,
)
from ddjax.types import Algorithm, Device, Info, Problem, PyTree, Traffic

StalenessWeight = Callable[[jax.Array], jax.Array]

# `build` takes the arguments of the specification, and returns a `StalenessWeight`.
STALENESS_WEIGHTS: Registry[Entry] = find_registry("staleness weight")


def polynomial_weight(exponent: float = 0.5) -> StalenessWeight:
    """Weight an update of staleness `τ` by `(1 + τ)^−exponent`."""
    return lambda staleness: (1.0 + staleness) ** -exponent


def hinge_weight(slope: float = 10.0, tolerated: float = 4.0) -> StalenessWeight:
    """Weight an update of staleness `τ` by `1 / (1 + slope · max(τ − tolerated, 0))`."""
    return lambda staleness: 1 / (1 + slope * jnp.maximum(staleness - tolerated, 0.0))


class State(NamedTuple):
    """State of an asynchronous server between rounds.

    Attributes:
      round: `[]` number of rounds done, which is the version of the server's model.
      params: the server's parameters, without a device axis.
      optimizer: state of the server's optimizer; empty if the server has no optimizer.
      lost: each device's compression error, which error feedback adds to its next message; empty without a compressor.
      models: `C + 1` stacked models, which include the server's model and the starting model of each job in progress.
      versions: `[C + 1]` the version of each of these models; −1 for none.
      queue: the `C` jobs in progress.
      idle: the devices without a job; see `events.take_next_jobs`.
      activity: record of the jobs that have ended.
    """

    round: jax.Array
    params: PyTree
    optimizer: PyTree
    lost: PyTree
    models: PyTree
    versions: jax.Array
    queue: events.Jobs
    idle: jax.Array
    activity: events.Activity


def fedbuff(
    population: Population,
    *,
    concurrency: int = 0,
    buffer_size: int = 10,
    staleness_weight: StalenessWeight | None = None,
    compressor: Compressor | None = None,
    server_optimizer: optax.GradientTransformation | None = None,
) -> Algorithm:
    """Buffered asynchronous aggregation (FedBuff; Nguyen et al., AISTATS 2022, algorithms 1 and 2).

    At any time, `C` devices are training. Each device trains from the model that the server had when the device began.
    When a device's update `Δ` arrives, the server puts it into a buffer, and sends its current model to a random idle
    device. A round ends when the buffer holds `K` updates: the server then adds `Σ s(τ) Δ / K` to its model. Here,
    `s(τ)` is the weight of an update with the staleness `τ`, which is the number of rounds that ended while the device
    trained. A fast device may contribute several times to one round.

    The server sets its running statistics, as in BatchNorm, to the weighted mean of the devices' statistics, because
    adding up stale changes could make a variance negative. `Problem.timing` gives the speeds of the devices.

    Args:
      population: devices of one architecture.
      concurrency: `C`, the number of devices that train at a time; 0 for all. The server keeps `C + 1` models.
      buffer_size: `K`, the number of updates in a round.
      staleness_weight: `s`; by default `1 / √(1 + τ)`, as in the paper.
      compressor: compression of the updates, with error feedback. The server's model is sent uncompressed.
      server_optimizer: optimizer of the server, which treats `−Σ s(τ) Δ / K` as a gradient; `None` for plain steps of
        size 1.

    Raises:
      InputError: the devices have several architectures, or `C` exceeds their number.

    Examples:
      >>> ddjax.fedbuff(population, concurrency=4, buffer_size=2).message_bytes(problem).up
      {'parameters': 2600}
    """
    check_number("buffer_size", buffer_size, 1)

    def combine(params: PyTree, starts: PyTree, trained: PyTree, weights: jax.Array) -> PyTree:
        update = weighted_sum(weights / buffer_size, subtract(without_statistics(trained), starts))
        return fill_missing(add(params, update), weighted_sum(weights / weights.sum(), trained))

    options: dict[str, Any] = {"compressor": compressor, "server_optimizer": server_optimizer}
    return _build_server(population, "fedbuff", concurrency, buffer_size, staleness_weight, combine, **options)


def fedasync(
    population: Population,
    *,
    concurrency: int = 0,
    mixing_rate: float = 0.6,
    staleness_weight: StalenessWeight | None = None,
    proximal_weight: float = 0.0,
    compressor: Compressor | None = None,
) -> Algorithm:
    """Asynchronous federated optimization (FedAsync; Xie, Koyejo, Gupta 2019, algorithm 1).

    In each round, one device's model `θ` arrives, and the server updates its own model `x` by
    `x ← (1 − α s(τ)) x + α s(τ) θ`. The scheduling of devices and the staleness `τ` are the same as in `fedbuff` with a
    buffer size of 1. The paper's experiments draw the staleness at random; here, it follows from the speeds in
    `Problem.timing`.

    Args:
      population: devices of one architecture.
      concurrency: number of devices that train at a time; 0 for all.
      mixing_rate: `α` in (0, 1].
      staleness_weight: `s`; by default `1 / √(1 + τ)`.
      proximal_weight: `ρ ≥ 0`, the weight of a proximal term around the model from which a device started.
      compressor: compression of the updates, as in `fedbuff`.

    Raises:
      InputError: the devices have several architectures, or a number is out of bounds.

    Examples:
      >>> ddjax.fedasync(population, concurrency=4).message_bytes(problem).down
      {'parameters': 2600}
    """
    check_number("server_learning_rate, the mixing rate of fedasync,", mixing_rate, maximum=1, positive=True)
    check_number("proximal_weight", proximal_weight)

    def combine(params: PyTree, starts: PyTree, trained: PyTree, weights: jax.Array) -> PyTree:
        return add(params, weighted_sum(mixing_rate * weights, subtract(trained, params)))

    def local(starts: PyTree) -> dict[str, Any]:
        return {"correct": add_proximal_term, "corrections": (starts, jnp.full(1, proximal_weight, float))}

    return _build_server(population, "fedasync", concurrency, 1, staleness_weight, combine, local, compressor)


def _build_server(
    population: Population,
    name: str,
    concurrency: int,
    buffer_size: int,
    staleness_weight: StalenessWeight | None,
    combine: Callable[[PyTree, PyTree, PyTree, jax.Array], PyTree],
    local: Callable[[PyTree], dict[str, Any]] = lambda starts: {},
    compressor: Compressor | None = None,
    server_optimizer: optax.GradientTransformation | None = None,
) -> Algorithm:
    """Make an asynchronous server whose new model is `combine(model, starts, trained models, staleness weights)`."""
    group = single_group(population, name)
    size = population.size
    if not 0 <= concurrency <= size:
        raise InputError(f"concurrency must lie between 0 and the number of devices, {size:,}, got {concurrency:,}")
    concurrency = concurrency or size
    weigh = staleness_weight or polynomial_weight()
    restart_server, update_server = optimizer_steps(server_optimizer or optax.identity(), group.learner.trained)

    def message_bytes(problem: Problem) -> Traffic:
        upload = compressed_bytes(require_contraction(compressor), population.parameters)
        download = stacked_bytes(population.parameters)
        return Traffic(up={"parameters": upload}, down={"parameters": download})

    def pace(problem: Problem) -> events.Pace:
        _, up, down = message_bytes(problem)
        return events.Pace(population, problem, down["parameters"], up["parameters"])

    def init(key: jax.Array, problem: Problem) -> State:
        params = group.learner.init(key).params
        keys = round_keys(jax.random.fold_in(key, size))
        drawn = draw_without_replacement(keys.mix, size, size)
        return State(
            jnp.zeros((), jnp.int32),
            params,
            restart_server(params).optimizer if server_optimizer else (),
            jax.tree.map(jnp.zeros_like, replicate_tree(params, size)) if compressor else (),
            replicate_tree(params, concurrency + 1),
            jnp.full(concurrency + 1, -1, jnp.int32).at[0].set(0),
            pace(problem).begin_first(keys.graph, jnp.sort(drawn[:concurrency])),
            drawn[concurrency - 1 :][::-1],
            events.start_activity(size),
        )

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys = round_keys(key)
        models = shard_by_column(state.models)
        queue, idle = replicate_stacked((state.queue, state.idle))
        queue, idle, jobs = events.take_next_jobs(keys.graph, pace(problem), queue, idle, state.round, buffer_size)
        activity = state.activity.record(jobs, jobs.end[-1], state.round - jobs.version)
        order = jnp.argsort(jobs.device, stable=True)  # most devices then train on the shard that holds their examples
        ids, version = replicate_stacked((jobs.device[order], jobs.version[order]))
        repeats = jnp.arange(buffer_size, dtype=jnp.int32) - jnp.searchsorted(ids, ids)
        places = (state.versions == version[:, None]).argmax(1)
        starts = shard_by_column(jax.tree.map(lambda leaf: leaf[places], models))
        devices = jax.vmap(group.learner.restart)(starts)
        devices, phase = population.train_group(
            group, keys.train, state.round, devices, problem, ids, streams=ids + size * repeats, **local(starts)
        )
        trained, lost = devices.params, state.lost
        if compressor:  # of a device's jobs in this round, the first carries its earlier error
            errors = scale(repeats == 0, jax.tree.map(lambda leaf: leaf[ids], lost))
            updates, errors = compress_with_error_feedback(compressor, keys.mix, subtract(trained, starts), errors)
            trained = add(starts, updates)
            lost = jax.tree.map(lambda a, b: a.at[ids].set(0).at[ids].add(b), lost, errors)
        trained = hear_updates(population.heard, keys.mix, state.round, trained, None, ids, starts=starts)
        params = combine(state.params, starts, trained, weigh(state.round - version))
        optimizer = state.optimizer
        if server_optimizer:
            params, optimizer = update_server(Device(state.params, optimizer), subtract(state.params, params))

        needed = jnp.sort(queue.version)
        free = (needed[jnp.searchsorted(needed, state.versions).clip(max=concurrency - 1)] != state.versions).argmax()
        models = jax.tree.map(lambda leaf, new: leaf.at[free].set(new), models, params)
        versions = jnp.where(jnp.arange(concurrency + 1) == free, state.round + 1, state.versions)
        # XLA 0.10 writes a wrong row if it updates one row of a replicated array, and shards the result.
        models = shard_by_column(models)
        queue, idle = replicate_stacked((queue, idle))

        def by_device(values: jax.Array) -> jax.Array:
            return jnp.zeros(size, values.dtype).at[ids].add(replicate_stacked(values))

        counts = {"parameters": by_device(jnp.ones_like(phase.steps))}
        info = Info(
            by_device(phase.loss),
            by_device(phase.distillation_loss),
            by_device(phase.steps),
            Traffic({}, counts, counts),
        )
        return State(state.round + 1, params, optimizer, lost, models, versions, queue, idle, activity), info

    check = partial(events.check_asynchronous, population, name=name)
    extras = {"shared": ("params", "optimizer", "activity")}
    return Algorithm(init, round, make_server_predict(group, size), message_bytes, check, extras)


STALENESS_WEIGHTS.add(Entry("constant", lambda: polynomial_weight(0)))
STALENESS_WEIGHTS.add(
    Entry("polynomial", polynomial_weight, (Argument("EXPONENT", number_in_range(0, 10), optional=True),))
)
STALENESS_WEIGHTS.add(
    Entry(
        "hinge",
        hinge_weight,
        tuple(Argument(name, number_in_range(0), optional=True) for name in ("SLOPE", "TOLERATED")),
    )
)

SETTINGS = {
    "staleness_weight": timing_setting(
        "polynomial",
        "Weight of an update that is τ rounds old: 1, (1 + τ)^-EXPONENT with the default 0.5, or 1 / (1 + SLOPE (τ - "
        "TOLERATED)) beyond τ = TOLERATED, with the defaults 10 and 4.",
        registry=STALENESS_WEIGHTS,
        is_built=True,
    ),
}
_ASYNCHRONOUS = partial(
    AlgorithmEntry, sends="parameters", refuses=events.REFUSED, traits={"asynchronous"}, family="asynchronous"
)
_SETTINGS = {name: name for name in ("concurrency", "staleness_weight", "compressor")}
ALGORITHMS.add(
    _ASYNCHRONOUS(
        "fedbuff",
        fedbuff,
        settings=_SETTINGS | {"buffer_size": "buffer_size", "server_optimizer": "server_optimizer"},
        uses=(*TRAINING, "byzantine", "server_learning_rate", "server_epsilon"),
        defaults={"server_learning_rate": default_server_learning_rate},
        title="FedBuff",
        recommended={"local_epochs": 1},
    )
)
ALGORITHMS.add(
    _ASYNCHRONOUS(
        "fedasync",
        fedasync,
        settings=_SETTINGS | {"mixing_rate": "server_learning_rate", "proximal_weight": "proximal_weight"},
        uses=(*TRAINING, "byzantine"),
        defaults={"server_learning_rate": 0.6},
        title="FedAsync",
        recommended={"local_epochs": 1, "proximal_weight": 0.005},
    )
)
