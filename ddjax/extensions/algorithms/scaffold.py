"""SCAFFOLD: federated averaging whose local steps are corrected by control variates."""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms.fedavg import (
    CLIENT_SETTINGS,
    WITH_CLIENTS,
    client_round_info,
    clients_per_round,
    draw_clients,
    make_server_predict,
    replicate_tree,
)
from ddjax.algorithms.preferences import prefer_several_steps
from ddjax.algorithms.registry import ALGORITHMS
from ddjax.algorithms.server_link import Residuals, init_residuals, server_link
from ddjax.backend.exchange import put_rows, take_rows
from ddjax.errors import check_number
from ddjax.learning import Population, round_keys, single_group
from ddjax.mixing import Compressor
from ddjax.mixing.server import server_mean
from ddjax.settings.fields import weight_setting
from ddjax.stacked import fill_missing, select_devices
from ddjax.types import Algorithm, Info, Problem, PyTree, Traffic


class State(NamedTuple):
    """State of SCAFFOLD between rounds.

    Attributes:
      round: `[]` number of rounds done.
      params: `x`, the server's parameters, without a device axis.
      control: `c`, the server's control variate, without a device axis.
      controls: `c_n`, the control variates of the devices, stacked along a leading device axis.
      lost: compression errors that error feedback adds to the next messages (see `ServerLink`); empty without a
        compressor.
    """

    round: jax.Array
    params: PyTree
    control: PyTree
    controls: PyTree
    lost: Residuals = ()


def _subtract_drift(key: jax.Array, gradient: PyTree, params: PyTree, drift: PyTree) -> PyTree:
    return jax.tree.map(jnp.subtract, gradient, drift)


def scaffold(
    population: Population,
    *,
    fraction: float = 1.0,
    server_step_size: float = 1.0,
    compressor: Compressor | None = None,
) -> Algorithm:
    """SCAFFOLD (Karimireddy et al., ICML 2020, algorithm 1, option II of the control variates).

    In each round, the server draws `m = max(⌊C · N⌋, 1)` devices and sends them its parameters `x` and its control
    variate `c`. Device `n` has the gradient `g_n` and its own control variate `c_n`. It starts at `y_n = x` with a
    fresh optimizer and takes its `K` local steps along `g_n(y_n) − c_n + c`. Then it sets
    `c_n⁺ ← c_n − c + (x − y_n) / (K η)`, where `η` is the local step size, and sends `y_n − x` and `c_n⁺ − c_n`. The
    server adds `η_g` times the mean of `y_n − x` to `x`, and `m/N` times the mean of `c_n⁺ − c_n` to `c`. Devices have
    equal weights. Control variates are initially zero. A message in either direction contains parameters and a control
    variate. Every device predicts with `x`.

    With SGD at a constant step size, `c_n⁺` is the mean of the local gradients `g_n` over the steps. ddjax always
    computes `c_n⁺` as this mean, which is also defined for other optimizers and schedules. We know of no code by the
    authors.

    Args:
      population: devices of one architecture.
      fraction: `C` in (0, 1], the fraction of the devices that take part in a round.
      server_step_size: `η_g ≥ 0`, the factor by which the server multiplies the mean update of the devices.
      compressor: compression of messages, as in `ServerLink`.

    Raises:
      InputError: the devices have several architectures, `C` is outside (0, 1], or `η_g` is negative.

    Examples:
      >>> algorithm = ddjax.scaffold(population, fraction=0.25)
      >>> algorithm.message_bytes(problem).up  # twice 650 numbers of 4 bytes
      {'parameters and control variate': 5200}
    """
    group = single_group(population, "scaffold")
    check_number("server_step_size", server_step_size)
    num_clients = clients_per_round(population, fraction)

    def init(key: jax.Array, problem: Problem) -> State:
        params = group.learner.init(key).params
        zeros = jax.tree.map(jnp.zeros_like, params)
        residuals = init_residuals(compressor, (params, zeros), population.size)
        return State(jnp.zeros((), jnp.int32), params, zeros, replicate_tree(zeros, population.size), residuals)

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys = round_keys(key)
        client_ids = draw_clients(keys.mix, population.size, num_clients, problem)
        clients = replicate_tree(group.learner.restart(state.params), num_clients)
        controls_before = take_rows(state.controls, client_ids)
        drift = jax.tree.map(jnp.subtract, controls_before, state.control)  # c_n − c
        clients, phase = population.train_group(
            group, keys.train, state.round, clients, problem, client_ids, correct=_subtract_drift, corrections=drift
        )
        new_controls = phase.gradients
        reached = problem.network.at_round(keys.graph, state.round).reached
        updates = jax.tree.map(lambda x, y: y - x, state.params, clients.params)
        changes = jax.tree.map(jnp.subtract, new_controls, controls_before)
        link = server_link(compressor, problem, num_clients)
        start = jax.tree.map(jnp.zeros_like, (updates, changes))
        (updates, changes), residuals = link.up(keys.mix, start, (updates, changes), state.lost, client_ids, reached)
        updates, changes = population.heard(keys.mix, state.round, (updates, changes), reached, client_ids)
        clients_reached = None
        if reached is not None:
            clients_reached = reached[client_ids]
            new_controls = select_devices(clients_reached, new_controls, controls_before)
            changes = select_devices(clients_reached, changes, jax.tree.map(jnp.zeros_like, changes))
        means = jax.tree.map(lambda update: server_mean(update, clients_reached), updates)
        # Running statistics are only averaged, because a larger server step could make a variance negative.
        steps = fill_missing(group.learner.trained(jax.tree.map(lambda mean: server_step_size * mean, means)), means)
        params = jax.tree.map(jnp.add, state.params, steps)
        control = jax.tree.map(lambda c, change: c + change.sum(0) / population.size, state.control, changes)
        (params, control), residuals = link.down(keys.mix, (state.params, state.control), (params, control), residuals)
        controls = put_rows(state.controls, client_ids, new_controls)
        info = client_round_info(phase, client_ids, population.size, "parameters and control variate", reached)
        return State(state.round + 1, params, control, controls, residuals), info

    def message_bytes(problem: Problem) -> Traffic:
        link = server_link(compressor, problem, num_clients)
        return link.message_bytes("parameters and control variate", (population.parameters, population.parameters))

    predict = make_server_predict(group, population.size)
    return Algorithm(init, round, predict, message_bytes, population.check, {"shared": ("params", "control", "lost")})


_SETTINGS = CLIENT_SETTINGS | {"server_step_size": "server_step_size"}
SETTINGS = {
    "server_step_size": weight_setting(
        1.0, "η_g: global step size, by which the server scales the mean update of the devices.", destabilizes=True
    ),
}
ALGORITHMS.add(
    WITH_CLIENTS(
        "scaffold",
        scaffold,
        settings=_SETTINGS,
        title="SCAFFOLD",
        recommended={"local_epochs": 5},
        prefers={"local_steps": prefer_several_steps("fedavg if all devices take part")},
    )
)
