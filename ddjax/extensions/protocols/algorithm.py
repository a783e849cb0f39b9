"""The `Algorithm` that executes a protocol."""

import functools
from collections.abc import Callable, Collection, Mapping
from types import SimpleNamespace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms.ledger import Kind, as_traffic
from ddjax.algorithms.stages import Reply, Transfer, Work
from ddjax.errors import InputError
from ddjax.extensions.message_check.dataflow import Dataflow, trace_dry_run
from ddjax.extensions.protocols.dry_run import DryRun
from ddjax.extensions.protocols.neighborhoods import is_undirected
from ddjax.extensions.protocols.operations import ProtocolOperations
from ddjax.extensions.protocols.sending import EARLY_MESSAGES, Initializer
from ddjax.extensions.protocols.setup import Setup
from ddjax.learning import RoundKeys, round_keys
from ddjax.learning.sealing import seal_problem, unseal_problem, withhold_test_sets
from ddjax.mixing.compression import Compressor
from ddjax.mixing.messages import Message, list_sizes
from ddjax.stacked import tree_shapes
from ddjax.types import INVALID_TARGETS, Algorithm, DevicesState, Info, Problem, Traffic

Step = Callable[[Any, ProtocolOperations], Mapping[str, Any] | None]


class _Outline(NamedTuple):
    """What a `DryRun` has found out."""

    messages: dict[Kind, Message]
    initializers: list[Initializer]
    stages: list[Work | Transfer]


def build_protocol(
    setup: Setup,
    step: Step,
    start: Callable[[ProtocolOperations], Any] | None = None,
    shared: Collection[str] = (),
    check: Callable[[Problem], None] = lambda problem: None,
) -> Algorithm:
    """Make the algorithm of a protocol; the sizes of its messages come from a trace of `step`.

    Args:
      setup: the devices, and the settings of the operations.
      step: `(state, net) → dict`, which runs a round, and returns the further fields of the state that change.
      start: `(net) → state`, a named tuple that begins with `round` and `devices`; by default, a `DevicesState`.
        A user's state also has the fields `server_model`, `variables`, `memory` and `second_model`.
      shared: the fields of the state that change even if a device misses a round.
      check: `(problem)`, which raises `InputError` if the problem does not suit the protocol.
    """
    population = setup.population

    def open_state(key: jax.Array, devices: tuple, server_model: tuple, second_model: tuple, problem: Problem) -> Any:
        state = DevicesState(jnp.zeros((), jnp.int32), devices)
        if not start:
            return state
        keys = RoundKeys(*[jax.random.fold_in(key, population.size)] * 4)
        models = SimpleNamespace(**state._asdict(), server_model=server_model, second_model=second_model)
        net = ProtocolOperations(setup, keys, models, problem)
        state = start(net)
        if net._messages:
            raise InputError(EARLY_MESSAGES)
        return state

    def init(key: jax.Array, problem: Problem) -> Any:
        devices = population.init(key, setup.common_start)
        server_key = key if setup.common_start else jax.random.fold_in(key, population.size + 1)
        server_model = setup.server.init(server_key, setup.common_start) if setup.server else ()
        second_model = setup.second.init(server_key, setup.common_start) if setup.second else ()
        state = open_state(key, devices, server_model, second_model, problem)
        if not (setup.needs_checks and (setup.mixer or setup.compressor)):
            return state
        initializers = inspect(problem, checks=False).initializers
        # Each array needs a buffer of its own, because all are donated.
        return state._replace(memory=jax.tree.map(jnp.copy, tuple(initialize(devices) for initialize in initializers)))

    def run(state: Any, net: ProtocolOperations) -> Any:
        changes = {**(step(state, net) or {}), "round": state.round + 1, "devices": net.devices}
        if setup.needs_checks:
            changes |= {"server_model": net._ledger.params, "memory": tuple(net._memory), "second_model": net._second}
        return state._replace(**changes)

    def round(key: jax.Array, state: Any, problem: Problem) -> tuple[Any, Info]:
        net = ProtocolOperations(setup, round_keys(key), state, problem)
        state = run(state, net)
        ledger = net._ledger
        divergence = net._term_loss + net._distillation_loss * ledger.gradients  # `Info` has sums over the local steps
        losses = ledger.loss, divergence
        if net._has_negative_targets is not False:
            losses = jax.tree.map(lambda loss: jnp.where(net._has_negative_targets, INVALID_TARGETS, loss), losses)
        operations = tuple(amounts for _, amounts in net._operations)
        return state, Info(*losses, ledger.gradients, as_traffic(ledger.messages), operations)

    @functools.cache
    def run_dry(checks: bool, structure: Any, *leaves: Any) -> _Outline:
        flow = Dataflow()
        nets: list[DryRun] = []

        def trace(devices: tuple, server_model: tuple, second_model: tuple, problem: Problem) -> None:
            key = jax.random.key(0)
            problem = flow.mark_data(seal_problem(problem, key))
            if setup.is_reference_at_server:
                flow.mark("reference", (problem.reference, problem.reference_labels))
            before = jax.tree.map(jnp.copy, open_state(key, devices, server_model, second_model, problem))
            before = before._replace(round=flow.stand_in(None, before.round))
            net = DryRun(setup, round_keys(key), before, problem, flow)
            nets.append(net)
            after = run(before, net)
            if checks:
                net.mark_devices("kept", after.devices)
                net.mark_devices("kept", after.second_model)
                flow.mark("served", after.server_model)
                flow.feed_back(after._replace(memory=()), before)

        problem = jax.tree.unflatten(structure, leaves)
        shapes = [models.shapes if models else () for models in (population, setup.server, setup.second)]
        program, _ = trace_dry_run(trace, *shapes, problem)
        net = nets[-1]
        if checks and program:
            net.check(flow.read(program))
        if _is_lossy(setup.compressor) and all(message.compressor == "" for message in net._messages.values()):
            raise InputError("this compressor suits none of the algorithm's messages; use another, such as uint8")
        return _Outline(net._messages, net.initializers, net.stages)

    def inspect(problem: Problem, checks: bool) -> _Outline:
        leaves, structure = jax.tree.flatten(tree_shapes(withhold_test_sets(unseal_problem(problem))))
        return run_dry(checks, structure, *leaves)

    def list_messages(problem: Problem, checks: bool = False) -> Traffic:
        return as_traffic(inspect(problem, checks).messages)

    def check_all(problem: Problem) -> None:
        population.check(problem)
        check(problem)
        is_directed = setup.has_graph and not is_undirected(problem.network)
        if is_directed and any(isinstance(stage, Reply) for stage in inspect(problem, checks=False).stages):
            raise InputError("net.answer sends back along each link, so it needs an undirected --topology")

    return Algorithm(
        init,
        round,
        lambda state, x: population.predict(state.devices, x),
        lambda problem: list_sizes(list_messages(problem, setup.needs_checks)),
        check_all,
        {"shared": tuple(shared)},
        list_messages=list_messages,
        list_stages=lambda problem: inspect(problem, checks=False).stages,
    )


def _is_lossy(compressor: Compressor | None) -> bool:
    variance = compressor and compressor.variance
    return bool(variance(2) if variance else compressor)
