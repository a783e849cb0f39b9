"""The execution of a consensus rule in a round of `distillation`."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.algorithms.consensus.operations import ConsensusOperations, Tables
from ddjax.algorithms.consensus.rule import ConsensusRule, call_with_parameters
from ddjax.algorithms.consensus.state import State
from ddjax.algorithms.parameter_exchange import merge_traffic
from ddjax.backend import sharding
from ddjax.errors import InputError
from ddjax.learning import Population, draw_without_replacement
from ddjax.learning.augmentation import augment_reference
from ddjax.learning.draws import RoundKeys
from ddjax.learning.supervised import with_separate_passes
from ddjax.learning.teaching import predict_for_training, weigh_targets
from ddjax.types import Info, Mixer, Problem, Traffic

FURTHER_ARRAY = ", array "  # stands between a kind of message and the number of a rule's array
_CHECKED_DRAWS = 100
# Beyond these sizes, numbers have exploded: the target for a probability, and a table relative to the soft decisions.
_LARGEST_TARGET, _LARGEST_ENTRY = 1e3, 1e9


class Round(ConsensusOperations):
    """Operations that train the devices and send their messages, on `count` reference examples."""

    def __init__(
        self,
        rule: ConsensusRule,
        parameters: Mapping[str, Any],
        population: Population,
        mixer: Mixer,
        keys: RoundKeys,
        state: State,
        problem: Problem,
        count: int,
    ):
        shape = population.size, count, population.outputs_count(problem)
        super().__init__(rule, shape, jax.random.fold_in(keys.train, population.size))  # the key of no device
        self._parameters = parameters
        self._population = population
        self._mixer = mixer
        self._keys = keys
        self._state = state
        self._problem = problem
        self._rows = _draw_rows(rule, parameters, problem.reference.shape[0], count, keys.reference, state.round)
        self._reference = augment_reference(population, keys.reference, problem.reference[self._rows])
        self._network = problem.network.at_round(keys.graph, state.round)
        if problem.known is not None:
            self.known = problem.known[:, self._rows, None]
        self._mixer_states = [state.mixer, *state.other_mixers]
        self._sent: list[Traffic] = []
        self._options: list[dict[str, Any]] = [{} for _ in population.groups]

    def run(self) -> tuple[State, Info]:
        """Apply the rule, and return the new state with the round's metrics."""
        tables = self._state.tables
        rows = {name: self._read_rows(table) for name, table in tables.items()}
        seen = self._state.mark_seen(self._rows, self._shape[1])
        changes = self._apply(self._parameters, rows, self._state.round, seen)
        tables |= {name: self._write_rows(tables[name], values) for name, values in changes.items()}
        state = self._state.with_tables(tables)
        state = state._replace(mixer=self._mixer_states[0], other_mixers=tuple(self._mixer_states[1:]))
        if state.rows_unseen is not None:
            state = state._replace(rows_unseen=state.rows_unseen.at[..., self._rows].set(False))
        # An infinite loss ends the run as diverged; the clipping of the targets would hide the explosion.
        divergence = jnp.where(self._mark_exploded(changes), jnp.inf, self._phase.distillation_loss)
        return state, Info(self._phase.loss, divergence, self._phase.steps, join_arrays(self._sent))

    def _predict(self) -> jax.Array:
        devices = self._state.devices
        decisions, self._options = predict_for_training(
            self._population, self._keys.reference, devices, self._reference
        )
        return decisions

    def _train(self, targets: jax.Array, weights: jax.Array | None) -> jax.Array:
        population = self._population
        state = self._state
        if "predict" in self._calls:  # otherwise, a model with BatchNorm would disagree even with a copy of itself
            population = with_separate_passes(population)
        targets = jnp.clip(targets, *population.groups[0].learner.task.bounds)
        options = self._options
        if weights is not None:
            targets, options = weigh_targets(population, state.devices, self._reference, targets, weights, options)
        mask = None if self._problem.known is None else self.known[..., 0]
        arguments = self._keys.train, state.round, state.devices, self._problem, self._reference, targets
        devices, self._phase = population.train(*arguments, mask=mask, options=options)
        self._state = state._replace(devices=devices)
        return jnp.asarray(self._phase.soft_decisions)

    def _mix(self, message: jax.Array, when: jax.Array | None) -> jax.Array:
        earlier_calls = self._calls.count("mix") - 1
        key = jax.random.fold_in(self._keys.mix, earlier_calls) if earlier_calls else self._keys.mix
        number = len(self._sent)
        mixer_state = self._mixer_states[number]
        before = mixer_state._replace(rows=jax.tree.map(self._read_rows, mixer_state.rows))
        result = self._mixer.mix(key, message, before, self._network)
        if when is not None:
            silence = message, before, jax.tree.map(jnp.zeros_like, result[2])
            result = jax.tree.map(partial(jnp.where, when), result, silence)
        mixed, after, sent = result
        self._mixer_states[number] = after._replace(rows=jax.tree.map(self._write_rows, mixer_state.rows, after.rows))
        self._sent.append(sent)
        return mixed

    def _mark_exploded(self, rows: Tables) -> jax.Array:
        """Return `[N]` whether a device's targets or its new `rows` are far beyond the range of soft decisions."""

        def measure(array: Any) -> jax.Array:
            return jnp.abs(array).reshape(len(array), -1).max(1)

        devices = self._population.size
        if self._population.groups[0].learner.task.has_logits:
            scale: Any = 1.0
            # In `tracking`, the only holder of an example multiplies its changes by the number of devices.
            exploded = measure(self._targets) > _LARGEST_TARGET + devices
        else:  # these targets are not clipped, so the private loss follows them
            scale = 1 + measure(self._phase.soft_decisions)
            exploded = jnp.zeros(devices, bool)
        for array in rows.values():
            if jnp.issubdtype(array.dtype, jnp.floating):
                exploded |= measure(array) > _LARGEST_ENTRY * scale
        return exploded

    def _read_rows(self, table: jax.Array) -> jax.Array:
        """Return the round's rows `[N, b, …]` of a table `[N, R, …]`."""
        if isinstance(self._rows, slice):
            return table
        return _map_devices(lambda rows, table: table[rows], self._rows, table)

    def _write_rows(self, table: jax.Array, values: jax.Array) -> jax.Array:
        """Return the table `[N, R, …]` with `values` in the round's rows."""
        if isinstance(self._rows, slice):
            return values

        def write(rows: jax.Array, table: jax.Array, values: jax.Array) -> jax.Array:
            return table.at[rows].set(values, unique_indices=True)

        return _map_devices(write, self._rows, table, values)


def _map_devices(function: Callable[..., jax.Array], rows: jax.Array, *stacked: jax.Array) -> jax.Array:
    """Apply `function(rows, *arrays)` to each device's part of the `stacked` arrays."""
    needs_padding = len(stacked[0]) % sharding.shard_count() > 0
    if sharding.mesh_platform() != "cpu" or needs_padding:
        return jax.vmap(partial(function, rows))(*stacked)

    def apply_on_shard(rows: jax.Array, *stacked: jax.Array) -> jax.Array:
        # With shared indices, XLA would visit all devices for each row, and so miss the cache at each access.
        return jax.vmap(function)(jax.lax.broadcast(rows, stacked[0].shape[:1]), *stacked)

    return sharding.map_device_shards(apply_on_shard, rows, *stacked)


def join_arrays(parts: list[Traffic]) -> Traffic:
    """Join the traffic of the arrays that a rule sends; each array has kinds of messages of its own."""
    total = parts[0] if parts else Traffic()
    for number, part in enumerate(parts[1:], 2):
        renamed = [{f"{kind}{FURTHER_ARRAY}{number}": value for kind, value in kinds.items()} for kinds in part]
        total = merge_traffic(total, Traffic(*renamed))
    return total


def _draw_rows(
    rule: ConsensusRule, parameters: Mapping[str, Any], size: int, count: int, key: jax.Array, round: jax.Array
) -> jax.Array | slice:
    """Return the indices `[count]` of a round's examples, or a slice for all `size` examples."""
    if rule.draw:
        rows = jnp.asarray(call_with_parameters(rule.draw, parameters, key, round, size, count))
        if rows.shape != (count,) or not jnp.issubdtype(rows.dtype, jnp.integer):
            raise InputError(
                f"consensus {rule.name}: draw must return {count} integers, got {rows.dtype}{[*rows.shape]}"
            )
        return rows % size
    if count == size:  # drawing all examples would take most of the time of a round of linear models
        return slice(None)
    return draw_without_replacement(key, size, count)


def check_draws(rule: ConsensusRule, parameters: Mapping[str, Any], size: int, count: int) -> None:
    """Raise `InputError` if the rule's function `draw` repeats an example within one of the first rounds."""
    keys = jax.random.split(jax.random.key(0), _CHECKED_DRAWS)
    draw = jax.jit(jax.vmap(partial(_draw_rows, rule, parameters, size, count)))
    rows = np.sort(np.asarray(draw(keys, np.arange(_CHECKED_DRAWS, dtype=np.int32))))
    if (np.diff(rows) == 0).any():
        raise InputError(f"consensus {rule.name}: draw returns an example twice in one round; draw without replacement")
