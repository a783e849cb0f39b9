"""Federated averaging: a server averages the parameters of the devices (clients) that it samples."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ddjax.algorithms.clipping import ClippedAverage
from ddjax.algorithms.preferences import prefer_several_steps
from ddjax.algorithms.registry import ALGORITHMS, SAMPLING, UNTIMED, AlgorithmEntry, default_server_learning_rate
from ddjax.algorithms.server_link import Residuals, ServerLink, init_residuals, server_link
from ddjax.algorithms.variants import Clients, Hooks, Uploads, Variant, Weights, complete_parameters
from ddjax.algorithms.weaknesses import warn_of_one_step
from ddjax.backend.eager import infer_shapes
from ddjax.backend.exchange import put_rows, take_rows
from ddjax.backend.plan import current_plan
from ddjax.backend.purposes import is_tracing_for
from ddjax.backend.sharding import replicate_stacked, spans_shards
from ddjax.errors import InputError, check_number
from ddjax.learning import Group, Phase, Population, draw_without_replacement, round_keys, single_group
from ddjax.learning.draws import RoundKeys, count_from_fraction
from ddjax.learning.prediction import GroupModels, predict_groups
from ddjax.learning.private_losses import compute_private_losses
from ddjax.learning.pure_model import optimizer_steps
from ddjax.learning.sealing import LOSSES, Sealed, hide_examples
from ddjax.learning.wrappers import with_frozen_parameters
from ddjax.mixing import Compressor
from ddjax.mixing.server import hear_updates, split_receiver
from ddjax.models import by_name, from_names
from ddjax.stacked import fill_missing, replicate_tree, select_devices, stacked_bytes, weighted_sum
from ddjax.types import Algorithm, Device, Info, Problem, PyTree, Traffic, working_dtype

_MANY_CLIENTS, _LONG_ROW = 32, 2048  # from which a loop averages the clients' arrays faster than a multiplication


class State(NamedTuple):
    """State of federated averaging between rounds.

    Attributes:
      round: `[]` number of rounds done.
      params: the server's parameters, without a device axis.
      lost: compression errors that error feedback adds to the next messages (see `ServerLink`); empty without a
        compressor.
      optimizer: state of the server's optimizer; empty if the server has no optimizer.
      server: additional state that a `Variant` of the algorithm keeps on the server.
      memory: state that a `Variant` keeps on each device between rounds, with a leading device axis.
    """

    round: jax.Array
    params: PyTree
    lost: Residuals = ()
    optimizer: PyTree = ()
    server: PyTree = ()
    memory: PyTree = ()


def fedavg(
    population: Population,
    *,
    fraction: float = 1.0,
    compressor: Compressor | None = None,
    server_optimizer: optax.GradientTransformation | None = None,
    aggregate: Callable[..., Any] | None = None,
) -> Algorithm:
    """Federated averaging (McMahan et al., AISTATS 2017, algorithm 1).

    In each round, the server draws `m = max(⌊C · N⌋, 1)` devices and sends them its parameters. Each of these devices
    starts from the server's parameters with a fresh optimizer, and takes its local epochs (`E`,
    `population.local_epochs`) or local steps. The server averages the results with the weights `n_k / Σ n_k`, where
    `n_k` is the number of examples of a drawn device. As in later versions of the paper, the sum covers only the drawn
    devices. A message in either direction contains the parameters. Every device predicts with the server's parameters.

    With an optimizer on the server, the algorithm is FedOpt (Reddi et al., ICLR 2021, algorithm 1): the server treats
    its own parameters minus the average as a gradient, and takes one optimizer step. Running statistics, as in
    BatchNorm, bypass the optimizer and are only averaged. SGD with momentum gives FedAvgM (Hsu, Qi, Brown 2019), Adam
    gives FedAdam, and Yogi gives FedYogi.

    Args:
      population: devices of one architecture. With `local_epochs=1` and `batch_size=0`, the algorithm is FedSGD.
      fraction: `C` in (0, 1], the fraction of the devices that take part in a round.
      compressor: compression of messages, as in `ServerLink`.
      server_optimizer: optimizer of the server; with `None`, the average becomes the server's new parameters.
      aggregate: hook in place of the average, as in `Variant`; for example, `clipping.clipped_average`.

    Raises:
      InputError: the devices have several architectures, or `C` is outside (0, 1].

    Examples:
      >>> algorithm = ddjax.fedavg(population, fraction=0.25)
      >>> algorithm.message_bytes(problem).up  # 650 parameters of 4 bytes
      {'parameters': 2600}
    """
    return build_fedavg(
        population,
        "fedavg",
        Variant(aggregate=aggregate),
        fraction=fraction,
        compressor=compressor,
        server_optimizer=server_optimizer,
    )


def fedprox(
    population: Population,
    *,
    fraction: float = 1.0,
    proximal_weight: float,
    compressor: Compressor | None = None,
    server_optimizer: optax.GradientTransformation | None = None,
    aggregate: Callable[..., Any] | None = None,
) -> Algorithm:
    """FedProx (Li et al., MLSys 2020, algorithm 2): `fedavg` with a proximal term around the server's parameters.

    A device's local steps minimize `F_n(θ) + μ/2 ‖θ − θ_server‖²`, where `F_n` is its private loss, so each gradient
    has the additional term `μ (θ − θ_server)`. As in the authors' code, the server draws devices uniformly and weights
    them by their example counts. The paper draws them in proportion to these counts and weights them equally. Unlike in
    the paper, there are no stragglers: each drawn device takes all its steps.

    Args:
      population: devices of one architecture.
      fraction: `C` in (0, 1], the fraction of the devices that take part in a round.
      proximal_weight: `μ ≥ 0`, the weight of the proximal term; with 0, the algorithm is `fedavg`.
      compressor: compression of messages, as in `ServerLink`.
      server_optimizer: as in `fedavg`.
      aggregate: as in `fedavg`.

    Raises:
      InputError: the devices have several architectures, `C` is outside (0, 1], or `μ` is negative.

    Examples:
      >>> algorithm = ddjax.fedprox(population, fraction=0.25, proximal_weight=0.1)
      >>> algorithm.message_bytes(problem).down  # 650 parameters of 4 bytes
      {'parameters': 2600}
    """
    check_number("proximal_weight", proximal_weight)

    def local(clients: Clients) -> dict[str, Any]:
        weights = jnp.full(len(clients.examples), proximal_weight, float)
        return {"correct": add_proximal_term, "corrections": (clients.received, weights)}

    return build_fedavg(
        population,
        "fedprox",
        Variant(local=local, aggregate=aggregate),
        fraction=fraction,
        compressor=compressor,
        server_optimizer=server_optimizer,
    )


def add_proximal_term(key: jax.Array, gradient: PyTree, params: PyTree, correction: tuple[PyTree, jax.Array]) -> PyTree:
    """Add the gradient of the proximal term `μ/2 ‖params − x‖²` to `gradient`; `correction` is the pair `(x, μ)`."""
    center, weight = correction
    return jax.tree.map(lambda g, p, x: g + weight * (p - x), gradient, params, center)


def build_fedavg(
    population: Population,
    name: str,
    variant: Variant,
    *,
    fraction: float = 1.0,
    compressor: Compressor | None = None,
    server_optimizer: optax.GradientTransformation | None = None,
) -> Algorithm:
    """Make a variant of `fedavg` that inherits its partial participation, compression, aggregation rules and attacks.

    If the algorithm is registered with `FEDERATED`, the last three arguments default to the settings of the run, and
    the run's clipping and client-level privacy apply, too.

    Args:
      population: devices of one architecture.
      name: name of the algorithm, for error messages.
      variant: hooks that define how the algorithm differs from `fedavg`.
      fraction: `C` in (0, 1], the fraction of the devices that take part in a round.
      compressor: compression of messages, as in `ServerLink`.
      server_optimizer: as in `fedavg`.

    Raises:
      InputError: the devices have several architectures, or `C` is outside (0, 1].

    Examples:
      >>> from ddjax.algorithms import Variant, build_fedavg
      >>> build_fedavg(population, "unweighted", Variant(equal_weights=True)).message_bytes(problem).up
      {'parameters': 2600}
    """
    group = single_group(population, name)
    if not isinstance(variant, Variant):
        raise InputError(f"build_fedavg takes a Variant, as in Variant(aggregate=function), got {variant!r}")
    supplied = population.server_options or ServerOptions()
    clipping = supplied.clipping
    if isinstance(variant.aggregate, ClippedAverage):
        clipping = variant.aggregate
        variant = variant._replace(aggregate=None)
    options = ServerOptions(
        supplied.fraction if fraction == 1 else fraction,
        compressor or supplied.compressor,
        server_optimizer or supplied.server_optimizer,
        clipping,
    )
    rounds = _Rounds(population, group, variant, options)
    predict = make_server_predict(rounds.group, population.size)
    extras: dict[str, Any] = {"shared": ("params", "lost", "optimizer", "server")}
    if rounds.is_private:
        extras["has_client_privacy"] = True
    if variant.personalize:

        def predict_personalized(state: Any, x: jax.Array) -> jax.Array:
            return population.predict(rounds.personalize(state), x)

        predict = predict_personalized
        extras["devices"] = rounds.personalize
    return Algorithm(
        rounds.init,
        rounds.round,
        predict,
        rounds.message_bytes,
        population.check,
        extras,
        server_options=(rounds.round, options),
    )


class ServerOptions(NamedTuple):
    """Features that every variant of `fedavg` supports."""

    fraction: float = 1.0
    compressor: Compressor | None = None
    server_optimizer: optax.GradientTransformation | None = None
    clipping: ClippedAverage | None = None


def find_server_options(algorithm: Algorithm) -> ServerOptions:
    """Return the options that an algorithm applies; the defaults if its round is not that of `build_fedavg`."""
    round, options = algorithm.server_options or (None, ServerOptions())
    return options if round == algorithm.round else ServerOptions()


class _Turn(NamedTuple):
    """What all stages of one round need: `ids` are the drawn clients, and `start` is the model that they receive."""

    keys: RoundKeys
    hooks: Hooks
    state: State
    problem: Problem
    ids: jax.Array | slice
    reached: jax.Array | None
    start: PyTree
    link: ServerLink


class _Answers(NamedTuple):
    """Results of the clients' local training; `sent`, `memory` and `reports` come from the hooks, stacked."""

    clients: Clients
    phase: Phase
    sent: PyTree
    memory: PyTree
    reports: PyTree


class _Rounds:
    """The functions of a variant of `fedavg`. A round has three stages: train, aggregate, and update the server."""

    def __init__(self, population: Population, group: Group, variant: Variant, options: ServerOptions):
        self.population, self.group, self.variant, self.options = population, group, variant, options
        self._num_clients = clients_per_round(population, options.fraction)
        self._restart_server, self._step_server = optimizer_steps(
            options.server_optimizer or optax.identity(), group.learner.trained
        )
        if variant.is_frozen:
            self.group = group._replace(learner=with_frozen_parameters(group.learner, self._without_frozen))
        self._attack, self._rule = split_receiver(population.heard)
        self.is_private = options.clipping is not None and options.clipping.noise_multiplier is not None
        if self.is_private and (self._rule or variant.report or variant.finish is not Variant().finish):
            raise InputError(
                "the guarantee of client_epsilon does not cover a robust rule, or the hooks finish and report"
            )

    def _without_frozen(self, params: PyTree) -> PyTree:
        if not (is_frozen := self.variant.is_frozen):
            return params
        frozen = from_names({name: is_frozen(name) for name in by_name(params)}, params)
        return jax.tree.map(lambda hide, leaf: None if hide else leaf, frozen, params)

    def init(self, key: jax.Array, problem: Problem) -> State:
        params, size = self.group.learner.init(key).params, self.population.size
        residuals = init_residuals(self.options.compressor, self._without_frozen(params), size)
        optimizer = self._restart_server(params).optimizer if self.options.server_optimizer else ()
        visible = hide_examples(problem) if self.is_private else problem
        additional = Hooks(self.variant).init(key, params, visible, size)
        return State(jnp.zeros((), jnp.int32), params, residuals, optimizer, *additional)

    def round(self, key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        return self._run(key, state, problem, self.population.train_group)[:2]

    def _run(self, key: jax.Array, state: State, problem: Problem, train: Callable) -> tuple[State, Info, Traffic]:
        """Run a round; also return the arrays that the hooks have added to the messages, stacked."""
        keys = round_keys(key)
        size = self.population.size
        hooks = Hooks(self.variant, jax.random.fold_in(keys.train, size), state.round)
        ids = draw_clients(keys.mix, size, self._num_clients, problem)
        reached = problem.network.at_round(keys.graph, state.round).reached
        start = hooks.call("broadcast", state.params, state.server)
        start = hooks.check_like("broadcast", "parameters", start, state.params)
        link = server_link(self.options.compressor, problem, self._num_clients)
        turn = _Turn(keys, hooks, state, problem, ids, reached, start, link)

        answers = self._train(turn, train)
        average, server, residuals, losses = self._aggregate(turn, answers)
        state = self._update_server(turn, answers, average, server, residuals)

        up = {"report": answers.reports, "training loss": losses}
        down = {"shared arrays": replicate_tree(answers.clients.shared, 1)}
        up, down = ({kind: x for kind, x in kinds.items() if jax.tree.leaves(x)} for kinds in (up, down))
        info = client_round_info(answers.phase, ids, size, "parameters", reached)
        messages = Traffic(
            up=dict.fromkeys(("parameters", *up), info.messages.up["parameters"]),
            down=dict.fromkeys(("parameters", *down), info.messages.down["parameters"]),
        )
        return state, info._replace(messages=messages), Traffic(up=up, down=down)

    def _train(self, turn: _Turn, train: Callable) -> _Answers:
        keys, hooks, state, problem, ids, reached, start, _ = turn
        learner, counts = self.group.learner, problem.private_counts
        devices = replicate_tree(learner.restart(start), self._num_clients)
        weights = client_weights(ids, problem, reached, self.variant.equal_weights)
        shares = weights / jnp.where(weights.any(), weights.sum(), 1)
        memory = take_rows(state.memory, ids)
        clients = Clients(devices.params, memory, counts[ids], counts.mean(), shares)
        clients.ids = jnp.arange(self.population.size)[ids]
        clients.shared = hooks.call("share", state.params, state.server)
        visible = hide_examples(problem) if self.is_private else problem
        clients.compute_losses = lambda params: compute_private_losses(self.group, params, visible, ids)
        options = hooks.local(clients)
        if "start" in options:
            devices = jax.vmap(learner.restart)(options.pop("start"))
        devices, phase = train(self.group, keys.train, state.round, devices, problem, ids, **options)
        if self.is_private:  # a loss that is not finite would end the run
            losses = jnp.nan_to_num(jnp.stack([phase.loss, phase.distillation_loss]), posinf=0, neginf=0)
            phase = phase._replace(loss=losses[0], distillation_loss=losses[1])
        sent, memory, reports = hooks.finish(clients, devices.params, phase.steps, phase.carried)
        if reached is not None:
            memory = select_devices(reached[ids], memory, clients.memory)
        return _Answers(clients, phase, sent, memory, reports)

    @jax.named_scope("mixing")
    def _aggregate(self, turn: _Turn, answers: _Answers) -> tuple[PyTree, PyTree, Residuals, PyTree]:
        """Pass the uploads through compression, attacks, clipping, the robust rule and the hook, in this order.

        Return the resulting model, the server's state, the new residuals, and the losses if clients had to send them.
        """
        keys, hooks, state, problem, ids, reached, start, link = turn
        model = self._without_frozen(start)
        clipping = self.options.clipping
        starts = replicate_tree(model, self._num_clients)
        sent, residuals = link.up(keys.mix, starts, self._without_frozen(answers.sent), state.lost, ids, reached)
        individual = hear_updates(self._attack, keys.mix, state.round, sent, reached, ids, starts=starts)
        if clipping and not self.is_private and (self._rule or self.variant.aggregate):
            individual = clipping.clip(individual, model)
            clipping = None
        rule = self._rule and partial(self._rule, keys.mix, state.round, reached=reached, senders=ids)
        received = rule(individual) if rule else individual
        if not (clipping or self.variant.aggregate):
            average = average_clients(received, model, ids, problem, reached, self.variant.equal_weights)
            return average, state.server, residuals, ()

        if reached is not None:
            received, individual = (select_devices(reached[ids], x, starts) for x in (received, individual))
        clients, phase = answers.clients, answers.phase
        losses: Any = phase.loss / jnp.maximum(phase.steps, 1)
        if problem.protection is not None:
            losses = Sealed(losses, LOSSES)
        about = {"ids": clients.ids, "examples": clients.examples, "steps": phase.steps, "reports": answers.reports}
        about |= {"answered": clients.weights > 0, "weights": clients.weights, "rule": rule, "individual": individual}
        uploads = Uploads(model, received, state.server, losses, **about)
        if clipping:
            if self.variant.aggregate and not _returns_fedavg_weights(hooks, uploads):
                raise hooks.refuse(
                    "aggregate", "changes the average, which the guarantee of client_epsilon does not cover"
                )
            hooks = hooks._replace(variant=self.variant._replace(aggregate=clipping))
        average, server = hooks.aggregate(uploads)
        return average, server, residuals, losses if uploads._reads_losses else ()

    def _update_server(
        self, turn: _Turn, answers: _Answers, average: PyTree, server: PyTree, residuals: Residuals
    ) -> State:
        hooks, state = turn.hooks, turn.state
        params = fill_missing(average, state.params)
        optimizer = state.optimizer
        server = hooks.call("remember", server, turn.start, params, (answers.clients.weights > 0).sum())
        server = hooks.check_like("remember", "server", server, state.server)
        if self.options.server_optimizer:
            gradient = jax.tree.map(jnp.subtract, state.params, params)
            params, optimizer = self._step_server(Device(state.params, optimizer), gradient)
        before = self._without_frozen(state.params)
        after = self._without_frozen(params)
        params, residuals = turn.link.down(turn.keys.mix, before, after, residuals)
        memory = put_rows(state.memory, turn.ids, answers.memory)
        return State(state.round + 1, fill_missing(params, state.params), residuals, optimizer, server, memory)

    def message_bytes(self, problem: Problem) -> Traffic:
        variant = self.variant
        link = server_link(self.options.compressor, problem, self._num_clients)
        sizes = link.message_bytes("parameters", self._without_frozen(self.population.parameters))
        sizes = jax.tree.map(lambda size: size + variant.extra_numbers * working_dtype().itemsize, sizes)
        if not (variant.aggregate or variant.report or variant.share):
            return sizes

        def rehearse(key: jax.Array, problem: Problem) -> Traffic:
            return self._run(key, self.init(key, problem), problem, _skip_training)[2]

        added = infer_shapes(rehearse, jax.random.key(0), problem)
        return Traffic(
            *(a | {kind: stacked_bytes(x) for kind, x in b.items()} for a, b in zip(sizes, added, strict=True))
        )

    def personalize(self, state: State) -> tuple[Device, ...]:
        hooks = Hooks(self.variant)
        stack = replicate_tree(state.params, self.population.size)
        params = hooks.call("personalize", state.params, state.server, state.memory)
        return (Device(hooks.check_like("personalize", "parameters", complete_parameters(params, stack), stack), ()),)


def _returns_fedavg_weights(hooks: Hooks, uploads: Uploads) -> bool:
    result = hooks.ask_aggregate(uploads)
    return isinstance(result, Weights) and result.weights is uploads.weights and result.server is None


def _skip_training(
    group: Group, key: Any, round: Any, devices: Device, *_: Any, **options: Any
) -> tuple[Device, Phase]:
    """Stand in for `Population.train_group` where only the shapes of its results matter."""
    ones = jnp.ones(len(jax.tree.leaves(devices)[0]))
    return devices, Phase(ones, ones, ones.astype(jnp.int32), None, carried=options.get("carried"))


def aggregate_at_server(
    population: Population,
    link: ServerLink,
    keys: RoundKeys,
    round: jax.Array,
    problem: Problem,
    reached: jax.Array | None,
    start: PyTree,
    sent: PyTree,
    residuals: Residuals,
    ids: jax.Array | slice = slice(None),
    equal_weights: bool = False,
) -> tuple[PyTree, Residuals]:
    """Simulate the upload of `sent` `[m, …]` by the devices `ids`; return the server's average and the new residuals.

    The residuals are the compression errors that error feedback keeps. `start` is the value that the devices received
    from the server. The messages pass through compression, the attacks of Byzantine devices, and the robust aggregation
    rule, in this order.
    """
    starts = replicate_tree(start, len(jax.tree.leaves(sent)[0]))
    sent, residuals = link.up(keys.mix, starts, sent, residuals, ids, reached)
    sent = hear_updates(population.heard, keys.mix, round, sent, reached, ids, starts=starts)
    return average_clients(sent, start, ids, problem, reached, equal_weights), residuals


def clients_per_round(population: Population, fraction: float) -> int:
    """Return how many of the `N` devices the server draws in a round: `max(⌊fraction · N⌋, 1)`.

    Raise `InputError` if `fraction` is outside (0, 1].
    """
    if not 0 < fraction <= 1:
        raise InputError(f"the fraction of clients must lie in (0, 1], got {fraction:g}")
    return count_from_fraction(fraction, population.size)


def draw_clients(key: jax.Array, size: int, count: int, problem: Problem | None = None) -> jax.Array | slice:
    """Draw `count` of the `size` devices, and return their indices in ascending order.

    If all devices take part, the result is a slice, so that indexing with it makes no copy. If a client selection rule
    has already set `problem.selected`, the selected devices are returned instead.
    """
    if problem and problem.selected:
        return problem.selected[0]
    # In this order, most devices train on the shard where their examples lie.
    return slice(None) if count == size else replicate_stacked(jnp.sort(draw_without_replacement(key, size, count)))


def client_weights(ids: Any, problem: Problem, reached: jax.Array | None, equal: bool = False) -> jax.Array:
    """Return the unnormalized weights `[m]` of the devices `ids` in the server's average.

    A device that the server does not reach in this round has the weight 0.
    """
    counts = (problem.selected[1] if problem.selected else problem.private_counts)[ids].astype(float)
    counts = replicate_stacked(counts)
    counts = jnp.ones_like(counts) if equal else counts
    return counts if reached is None else jnp.where(reached[ids], counts, 0)


def average_clients(
    params: PyTree,
    former: PyTree,
    client_ids: Any,
    problem: Problem,
    reached: jax.Array | None,
    equal_weights: bool = False,
) -> PyTree:
    """Average the stacked `params` of the devices `client_ids` `[m]`, with the weights from `client_weights`.

    If the server reaches none of these devices, return `former`, the previous parameters.
    """
    counts = client_weights(client_ids, problem, reached, equal_weights)
    average = jax.tree.map(partial(_sum_clients, counts / counts.sum()), params)
    return average if reached is None else jax.tree.map(partial(jnp.where, counts.any()), average, former)


def _sum_clients(weights: jax.Array, leaf: jax.Array) -> jax.Array:
    """Compute `weighted_sum` for one array `[m, …]`, with the same order of additions.

    On a CPU, XLA visits all clients for a few coordinates at a time. A loop over many large rows stays in cache, and
    was 3 to 20 times as fast.
    """
    is_large = len(leaf) >= _MANY_CLIENTS and leaf.size >= len(leaf) * _LONG_ROW
    is_plain = leaf.dtype == weights.dtype and not spans_shards() and not is_tracing_for("differentiation")
    if not (is_large and is_plain and current_plan().hardware.is_cache_bound):
        return weighted_sum(weights, leaf)
    leaf = jnp.asarray(leaf)
    return jax.lax.fori_loop(0, len(leaf), lambda n, total: total + weights[n] * leaf[n], jnp.zeros_like(leaf[0]))


def client_round_info(
    phase: Phase, client_ids: jax.Array | slice, size: int, message: str, reached: jax.Array | None = None
) -> Info:
    """Expand the losses, steps and message counts of the drawn devices `client_ids` `[m]` to all `size` devices.

    A device that the server does not reach (see `NetworkRound`) neither trains nor answers.
    """

    def scatter(values: jax.Array) -> jax.Array:
        if not isinstance(client_ids, slice):
            values = replicate_stacked(values)
        return jnp.zeros(size, values.dtype).at[client_ids].set(values, unique_indices=True)

    counts = answers = scatter(jnp.ones_like(phase.steps))
    work = phase.loss, phase.distillation_loss, phase.steps
    if reached is not None:
        answers = counts * reached
        work = select_devices(reached[client_ids], work, jax.tree.map(jnp.zeros_like, work))
    loss, distillation_loss, steps = map(scatter, work)
    return Info(loss, distillation_loss, steps, Traffic(up={message: answers}, down={message: counts}))


def make_server_predict(group: Group, size: int) -> Callable:
    """Make `Algorithm.predict` for `size` devices that all have the server's parameters, `state.params`."""

    def predict(state, x: jax.Array) -> jax.Array:
        server = group.learner.restart(state.params)
        return predict_groups([GroupModels(group._replace(size=size), server, is_shared=True)], x)

    return predict


CLIENT_SETTINGS = {"fraction": "participation", "compressor": "compressor"}
# Entries of algorithms in which devices send parameters to a server.
WITH_CLIENTS = partial(AlgorithmEntry, uses=SAMPLING, sends="parameters", family="parameters through a server")
# Entries of users' algorithms that `build_fedavg` makes.
FEDERATED = partial(WITH_CLIENTS, traits={"variant"})
# Entries of variants with the hook `personalize`, whose devices make further passes over their examples.
PERSONALIZED = partial(
    WITH_CLIENTS,
    offers="",
    traits={"personal"},
    family="personalized models",
    refuses=UNTIMED | {"epsilon": "the accountant does not cover personalized models"},
)
_OPTIMIZED = partial(
    WITH_CLIENTS,
    uses=(*SAMPLING, "client_epsilon", "server_learning_rate", "server_epsilon"),
    defaults={"server_learning_rate": default_server_learning_rate},
)
_SETTINGS = CLIENT_SETTINGS | {"server_optimizer": "server_optimizer", "aggregate": "update_clipping_norm"}
_ENTRY = _OPTIMIZED("fedavg", fedavg, settings=_SETTINGS, title="FedAvg", recommended={"local_epochs": 5})
ALGORITHMS.add(_ENTRY)
ALGORITHMS.add(
    _OPTIMIZED(
        "fedprox",
        fedprox,
        settings=_SETTINGS | {"proximal_weight": "proximal_weight"},
        title="FedProx",
        recommended={"local_epochs": 20},
        prefers={"local_steps": prefer_several_steps("fedavg")},
        warnings=(warn_of_one_step("fedavg"),),
    )
)
ALGORITHMS.add(
    replace(
        _ENTRY.named("fedavgm", server_optimizer="momentum"),
        uses=(*SAMPLING, "client_epsilon", "server_learning_rate", "momentum"),
        title="FedAvgM",
        recommended={"local_epochs": 1},
    )
)
ALGORITHMS.add(
    replace(_ENTRY.named("fedadam", server_optimizer="adam"), title="FedAdam", recommended={"local_epochs": 1})
)
ALGORITHMS.add(
    replace(_ENTRY.named("fedyogi", server_optimizer="yogi"), title="FedYogi", recommended={"local_epochs": 1})
)
ALGORITHMS.add(
    replace(
        _ENTRY,
        name="fedsam",
        defaults={**_ENTRY.defaults, "sam_radius": 0.1},
        title="FedSAM",
        recommended={"local_epochs": 1},
    )
)
