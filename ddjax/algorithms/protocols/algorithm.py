"""The `Algorithm` that executes a protocol."""

import functools
from collections.abc import Callable, Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.algorithms.methods.algorithm import as_traffic
from ddjax.algorithms.protocols.operations import EXACT, ProtocolOperations, Setup
from ddjax.backend.eager import abstract_key, mute_debugging
from ddjax.errors import InputError
from ddjax.learning import RoundKeys, round_keys
from ddjax.stacked import tree_shapes
from ddjax.types import Algorithm, DevicesState, Info, Problem, Traffic

Step = Callable[[Any, ProtocolOperations], Mapping[str, Any] | None]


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
      shared: the fields of the state that change even if a device misses a round.
      check: `(problem)`, which raises `InputError` if the problem does not suit the protocol.
    """
    population = setup.population

    def open_state(key: jax.Array, devices: tuple, problem: Problem) -> Any:
        state = DevicesState(jnp.zeros((), jnp.int32), devices)
        if not start:
            return state
        server_key = jax.random.fold_in(key, population.size)
        net = ProtocolOperations(setup, RoundKeys(*[server_key] * 4), state, problem)
        state = start(net)
        if net._sizes:
            raise InputError("messages before the first round would not be counted; send them in round 0, with a mask")
        return state

    def run(key: jax.Array, state: Any, problem: Problem, is_dry_run: bool = False) -> tuple[Any, ProtocolOperations]:
        net = ProtocolOperations(setup, round_keys(key), state, problem, is_dry_run)
        changes = {**(step(state, net) or {}), "round": state.round + 1, "devices": net.devices}
        if setup.server:
            changes["server_model"] = net._ledger.params
        return state._replace(**changes), net

    def round(key: jax.Array, state: Any, problem: Problem) -> tuple[Any, Info]:
        state, net = run(key, state, problem)
        ledger = net._ledger
        divergence = net._term_loss + net._distillation_loss * ledger.gradients  # `Info` has sums over the local steps
        return state, Info(ledger.loss, divergence, ledger.gradients, as_traffic(ledger.messages))

    @functools.cache
    def find_sizes(structure: Any, *leaves: Any) -> Traffic:
        sizes = {}

        def trace(key: jax.Array, devices: tuple, problem: Problem) -> None:
            sizes.update(run(key, open_state(key, devices, problem), problem, is_dry_run=True)[1]._sizes)

        with mute_debugging(), jax.disable_jit(False):
            jax.eval_shape(trace, abstract_key(), population.shapes, jax.tree.unflatten(structure, leaves))
        if setup.compressor and all(kind.startswith(EXACT) for _, kind in sizes):
            raise InputError("this compressor suits none of the algorithm's messages; use another, such as uint8")
        return as_traffic(sizes)

    def message_bytes(problem: Problem) -> Traffic:
        leaves, structure = jax.tree.flatten(tree_shapes(problem))
        # A problem that is still on the host may have arrays of float64.
        leaves = [leaf.update(dtype=jax.dtypes.canonicalize_dtype(leaf.dtype)) for leaf in leaves]
        return find_sizes(structure, *leaves)

    def check_all(problem: Problem) -> None:
        population.check(problem)
        check(problem)

    return Algorithm(
        lambda key, problem: open_state(key, population.init(key), problem),
        round,
        lambda state, x: population.predict(state.devices, x),
        message_bytes,
        check_all,
        {"shared": tuple(shared)},
    )
