"""A round of `distillation`: the built-in consensus rules, and the class `Round`, which executes any rule.

Device `n` has the parameters `θ_n`, the soft decisions `s_n`, and the estimates `z_n` of the mean soft decision. A rule
gets the rows of `z` for the round's examples in `state`, and trains and communicates through the operations of `net`.
The paper's round is the rule `gradient`. In the symbols of `docs/method.md`, it has four parts:

1. All devices draw the same `b` reference examples `B`; see `_draw_rows`.
2. Device `n` has the loss `L_n = private loss + ρ div(s_n(B), z_n(B))`; see `differentiate` in `learning/objective.py`.
3. `net.train` passes `∇L_n` to the Optax optimizer, which for SGD gives `θ_n ← θ_n − η ∇L_n`; see `_take_step` in
   `learning/population.py`.
4. The estimates become `W z + ζ (s − z)`, where `net.mix` multiplies by the mixing matrix `W`; see `mixing/average.py`.

With `gradient` and `tracking`, the soft decisions that devices mix come from the forward pass of the training step, so
they are one optimizer step old. A second forward pass would give current ones, but would make each round more
expensive, and would not change the stationary points.

The rule `tracking` first adds the change of the soft decisions, and then mixes (adapt-then-combine). This order learns
better than the reverse, and the mean of the estimates is the same in both.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.algorithms.consensus.channel import Channel
from ddjax.algorithms.consensus.gathering import SentArray, count_messages, deliver, encode_rows
from ddjax.algorithms.consensus.operations import ConsensusOperations, Tables, _Lesson
from ddjax.algorithms.consensus.rule import ConsensusRule, call_with_parameters, make_rule
from ddjax.algorithms.consensus.state import State
from ddjax.algorithms.parameter_exchange import merge_traffic
from ddjax.algorithms.registry import CONSENSUS
from ddjax.algorithms.variables import Variables
from ddjax.backend import sharding
from ddjax.backend.plan import current_plan
from ddjax.errors import InputError
from ddjax.learning import Population, draw_without_replacement
from ddjax.learning.augmentation import augment_reference
from ddjax.learning.draws import RoundKeys
from ddjax.learning.reference_phase import distill_on_reference
from ddjax.learning.supervised import with_separate_passes
from ddjax.learning.teaching import (
    compute_logits_for_training,
    finish_targets,
    predict_for_training,
    prepare_distillation,
    weigh_targets,
)
from ddjax.mixing.byzantine import apply_attack
from ddjax.mixing.checks import largest_step_size
from ddjax.networks import Network
from ddjax.networks.faults import check_no_training_rates
from ddjax.networks.spectrum import gershgorin_step_size
from ddjax.stacked import select_devices
from ddjax.types import INVALID_TARGETS, Info, Mixer, Problem, Traffic

_CHECKED_DRAWS = 100
_LEAST_FALSE_PROBABILITY = 1e-6  # which keeps the logits of a forged one-hot vector finite
# A run has diverged if the target for a probability exceeds the first number, or if a value that the rule stores
# exceeds the soft decisions by the second as a factor.
_LARGEST_TARGET, _LARGEST_ENTRY = 1e3, 1e9


def gradient(state: Any, net: ConsensusOperations, consensus_step_size: jax.Array) -> Tables:
    """Apply the paper's rule, `z_n ← Σ_m W[n, m] z_m + ζ (s_n − z_n)`."""
    zeta = consensus_step_size
    s = net.train(targets=state.z, mask=state.seen)
    z, s = _start_estimates(state, net, s)
    return {"z": net.mix(z) + zeta * (s - z)}


def _step_then_mix(state: Any, net: ConsensusOperations, consensus_step_size: jax.Array) -> Tables:
    """Apply `z ← mix(z + ζ (s − z))`, which replaces `gradient` for mixers whose stable step sizes are unknown.

    The result stays within the range of the soft decisions if the mixer's result does.
    """
    zeta = consensus_step_size
    s = net.train(targets=state.z, mask=state.seen)
    z, s = _start_estimates(state, net, s)
    return {"z": net.mix(z + zeta * (s - z))}


def _start_estimates(state: Any, net: ConsensusOperations, s: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Return `z` and `s` for the update; for an example that was not `seen` before, `z` starts at `s`."""
    s = jnp.where(net.known, s, state.z)  # a device only relays the estimates of examples that it does not hold
    return jnp.where(state.seen, state.z, s), s


def tracking(state: Any, net: ConsensusOperations) -> Tables:
    """Apply `z_n ← Σ_m W[n, m] (z_m + s_m − s_m^prev)`."""
    s = net.train(state.z)
    holders = jnp.maximum(net.known.sum(0), 1)
    weight = net.known * (len(net.known) / holders)
    return {"z": net.mix(state.z + weight * (s - state.previous)), "previous": s}


def fresh_tracking(state: Any, net: ConsensusOperations) -> Tables:
    """Train on `z_n = Σ_m W[n, m] (s_m + c_m)`, and keep `c_n ← z_n − s_n`."""
    s = net.predict()
    targets = net.mix(s + state.c)
    net.train(targets)
    return {"c": targets - s}


def neighbors(state: Any, net: ConsensusOperations) -> None:
    """Train on `Σ_m W[n, m] s_m`."""
    net.train(net.mix(net.predict()))


class Round(ConsensusOperations):
    """Operations that train the devices and send their messages, on `count` reference examples."""

    def __init__(
        self,
        rule: ConsensusRule,
        parameters: Mapping[str, Any],
        population: Population,
        channel: Channel,
        keys: RoundKeys,
        state: State,
        problem: Problem,
        count: int,
        draws_per_example: int = 0,
    ):
        shape = population.size, count, population.outputs_count(problem)
        super().__init__(rule, shape, jax.random.fold_in(keys.train, population.size))  # the key of no device
        self._parameters = parameters
        self._population = population
        self._channel = channel
        self._keys = keys
        self._state = state
        self._problem = problem
        self._rows = _draw_rows(
            rule,
            parameters,
            size=problem.reference.shape[0],
            count=count,
            key=keys.reference,
            round=state.round,
            draws_per_example=draws_per_example,
        )
        self._reference = augment_reference(population, keys.reference, problem.reference[self._rows])
        self._network = problem.network.at_round(keys.graph, state.round)
        if problem.known is not None:
            self.known = problem.known[:, self._rows, None]
        self._mixer_states = [state.mixer, *state.other_mixers]
        self._sent: list[Traffic] = []
        self._answered: jax.Array | None = None  # `[N]`, if some devices may have missed the answer to `gather`
        self._are_predictions_finite = jnp.array(True)
        self._has_nan = jnp.zeros(population.size, bool)
        self._distilled: list[jax.Array] = []  # the mean loss `[N]` of each call of `distill`
        self._passes = jnp.zeros(population.size)  # over the round's examples, in these calls
        self._options: list[dict[str, Any]] = [{} for _ in population.groups]

    def run(self) -> tuple[State, Info]:
        """Apply the rule, and return the new state with the round's metrics."""
        tables = self._state.tables
        rows = {name: self._read_rows(table) for name, table in tables.items()}
        seen = self._state.mark_seen(self._rows, self._shape[1])
        s = Variables(rows | {"round": self._state.round, "seen": seen})
        apply_rule = self._rule.bind(self._parameters)
        changes = self._accept_changes(apply_rule(s, self), s, rows)
        if self._answered is not None:
            changes = select_devices(self._answered, changes, {name: rows[name] for name in changes})
        tables |= {name: self._write_rows(tables[name], values) for name, values in changes.items()}
        state = self._state.with_tables(tables)
        state = state._replace(mixer=self._mixer_states[0], other_mixers=tuple(self._mixer_states[1:]))
        if state.rows_unseen is not None:
            state = state._replace(rows_unseen=state.rows_unseen.at[..., self._rows].set(False))
        divergence = self._phase.distillation_loss
        for loss in self._distilled:
            divergence += loss * self._phase.steps  # `Info` has sums over the local steps
        # An infinite loss ends the run as diverged; the clipping of the targets would hide the explosion.
        divergence = jnp.where(self._mark_exploded(changes), jnp.inf, divergence)
        if self._rule.needs_checks:
            divergence = jnp.where(self._has_nan, INVALID_TARGETS, divergence)
        messages = join_arrays(self._sent, self._arrays)
        epochs = sum(lesson.epochs for lesson in self._lessons)
        operations = (self._passes / epochs,) if epochs else ()
        return state, Info(self._phase.loss, divergence, self._phase.steps, messages, operations)

    def _predict(self, logits: bool) -> jax.Array:
        key = self._keys.reference
        devices = self._state.devices
        if logits:
            outputs = compute_logits_for_training(self._population, key, devices, self._reference)
        else:
            outputs, self._options = predict_for_training(self._population, key, devices, self._reference)
        self._are_predictions_finite &= jnp.isfinite(outputs.sum())
        return self._falsify(outputs, logits)

    def _train(self, lesson: _Lesson) -> jax.Array:
        population = self._population
        state = self._state
        # Otherwise, a model with BatchNorm would disagree even with a copy of itself.
        if {"predict", "predict_logits"} & {*self._calls}:
            population = with_separate_passes(population)
        targets, weights = self._screen(lesson, self._answered)
        targets = finish_targets(population, targets)
        options = self._options
        if weights is not None:
            targets, options = weigh_targets(population, state.devices, self._reference, targets, weights, options)
        mask = None if self._problem.known is None else self.known[..., 0]
        devices, self._phase = population.train(
            self._keys.train,
            state.round,
            state.devices,
            self._problem,
            reference=self._reference,
            targets=targets,
            mask=mask,
            options=options,
        )
        self._state = state._replace(devices=devices)
        return self._falsify(jnp.asarray(self._phase.soft_decisions), logits=False)

    def _train_privately(self) -> None:
        state = self._state
        devices, self._phase = self._population.train(self._keys.train, state.round, state.devices, self._problem)
        self._state = state._replace(devices=devices)

    def _distill(self, lesson: _Lesson) -> None:
        population = self._population
        if population.groups[0].learner.proxy:
            raise InputError("net.distill does not work with --proxy; pass the targets to net.train")
        check_no_training_rates(self._problem.network)
        is_central = "central" in self._channel.for_mixing.traits
        targets, weights = self._screen(lesson, self._network.reached if is_central else None)
        weights = jnp.ones(self._shape[:2]) if weights is None else weights
        weights *= self.known[..., 0]
        rows, compare = prepare_distillation(population, targets, lesson.loss, weights)
        key = jax.random.fold_in(self._make_key(0), len(self._lessons))
        state = self._state
        is_taught = weights.any(1)
        devices, mean_loss = distill_on_reference(
            population,
            key,
            state.round,
            state.devices,
            self._problem,
            self._reference,
            rows,
            compare,
            lesson.epochs,
            is_taught,
        )
        self._state = state._replace(devices=devices)
        self._distilled.append(mean_loss)
        self._passes += lesson.epochs * (weights != 0).mean(1)
        self._options = [{} for _ in population.groups]  # they hold a forward pass with the old parameters

    def _screen(self, lesson: _Lesson, answered: jax.Array | None) -> tuple[jax.Array, jax.Array | None]:
        """Return the targets and their weights, which are 0 on the devices that have not been `answered`."""
        targets, weights = lesson[:2]
        if answered is not None:
            shares = jnp.broadcast_to(answered[:, None], self._shape[:2]).astype(targets.dtype)
            weights = shares if weights is None else jnp.where(shares == 0, 0, weights)
        return self._replace_nan(targets, weights) if self._rule.needs_checks else (targets, weights)

    def _mix(self, message: jax.Array, when: jax.Array | None) -> jax.Array:
        earlier_calls = self._calls.count("mix") - 1
        key = jax.random.fold_in(self._keys.mix, earlier_calls) if earlier_calls else self._keys.mix
        number = sum(not array.is_gathered for array in self._arrays) - 1
        mixer_state = self._mixer_states[number]
        before = mixer_state._replace(rows=jax.tree.map(self._read_rows, mixer_state.rows))
        result = self._channel.choose_mixer(self._arrays[-1]).mix(key, message, before, self._network)
        if when is not None:
            silence = message, before, jax.tree.map(jnp.zeros_like, result[2])
            result = jax.tree.map(partial(jnp.where, when), result, silence)
        mixed, after, sent = result
        self._mixer_states[number] = after._replace(rows=jax.tree.map(self._write_rows, mixer_state.rows, after.rows))
        self._sent.append(sent)
        return mixed

    def _gather(self, message: jax.Array, send: jax.Array | None) -> tuple[jax.Array, jax.Array]:
        mixer = self._channel.for_gathering
        attack_key, key = jax.random.split(self._make_key(len(self._calls)))
        sent = message
        if self._rule.sends_probabilities and (attack := self._channel.attack):
            sent = apply_attack(*attack, attack_key, message.astype(float), self._state.round).astype(message.dtype)
        decoded = self._transmit(key, sent, send)
        is_central = "central" in mixer.traits
        if is_central:
            self._answered = self._network.reached
        return deliver(self._network, is_central, message, decoded, send)

    def _answer(self, message: jax.Array, send: jax.Array | None) -> jax.Array:
        received = self._transmit(self._make_key(len(self._calls)), message, send)
        zeros = jnp.zeros_like(received)
        if send is not None:
            received = jnp.where(send, received, zeros)
        self._answered = self._network.reached
        return received if self._answered is None else select_devices(self._answered, received, zeros)

    def _transmit(self, key: jax.Array, message: jax.Array, send: jax.Array | None) -> jax.Array:
        """Count the messages of the latest array, and return what their receivers decode."""
        mixer = self._channel.for_gathering
        rows = jnp.ones((*self._shape[:2], 1), bool) if send is None else send
        self._sent.append(count_messages(mixer, self._arrays[-1], self._network, rows))
        return encode_rows(mixer, self._arrays[-1], key, message, send)

    def _falsify(self, outputs: jax.Array, logits: bool) -> jax.Array:
        """Let Byzantine devices attack through their predictions, if the rule's messages may be in other units."""
        if self._rule.sends_probabilities or not self._channel.attack:
            return outputs
        forge, byzantine = self._channel.attack
        task = self._population.groups[0].learner.task
        key = self._make_key(0)  # all calls of a round get the same false predictions
        if not (logits and task.has_logits):
            return apply_attack(forge, byzantine, key, outputs, self._state.round)
        decisions = apply_attack(forge, byzantine, key, task.decision(outputs, 1.0), self._state.round)
        return select_devices(byzantine, jnp.log(jnp.maximum(decisions, _LEAST_FALSE_PROBABILITY)), outputs)

    def _make_key(self, number: int) -> jax.Array:
        """Return a key that neither `net.key` nor `net.mix` uses."""
        return jax.random.fold_in(jax.random.fold_in(self._key, 0), number)

    def _replace_nan(self, targets: jax.Array, weights: jax.Array | None) -> tuple[jax.Array, jax.Array | None]:
        """Note which devices get NaN or an infinite weight, and return numbers that spare the models."""
        is_nan = jnp.isnan(targets).any(-1) & self.known[..., 0]
        if weights is not None:
            is_nan = (is_nan & (weights != 0)) | ~jnp.isfinite(weights)
            weights = jnp.nan_to_num(weights, posinf=0, neginf=0)
        self._has_nan |= is_nan.any(-1) & self._are_predictions_finite
        is_replaced = jnp.isnan(targets) & self._are_predictions_finite
        return jnp.where(is_replaced, 1 / self._shape[-1], targets), weights

    def _mark_exploded(self, rows: Tables) -> jax.Array:
        """Return `[N]` whether a device's targets or its new `rows` are far beyond the range of soft decisions."""

        def measure(array: Any) -> jax.Array:
            return jnp.abs(array).reshape(len(array), -1).max(1)

        devices = self._population.size
        exploded = jnp.zeros(devices, bool)
        scale: Any = 1.0
        if self._population.groups[0].learner.task.has_logits:
            for targets in (lesson.targets for lesson in self._lessons if not lesson.loss):
                # In `tracking`, the only holder of an example multiplies its changes by the number of devices.
                exploded |= measure(targets) > _LARGEST_TARGET + devices
        elif "train" in self._calls:  # these targets are not clipped, so the private loss follows them
            scale = 1 + measure(self._phase.soft_decisions)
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
    if not current_plan().hardware.is_cache_bound or needs_padding:
        return jax.vmap(partial(function, rows))(*stacked)

    def apply_on_shard(rows: jax.Array, *stacked: jax.Array) -> jax.Array:
        # With shared indices, XLA would visit all devices for each row, and so miss the cache at each access.
        return jax.vmap(function)(jax.lax.broadcast(rows, stacked[0].shape[:1]), *stacked)

    return sharding.map_device_shards(apply_on_shard, rows, *stacked)


def join_arrays(parts: list[Traffic], arrays: Sequence[SentArray]) -> Traffic:
    """Join the traffic of the arrays that a rule sends; each array has kinds of messages of its own."""
    if any(array.is_answer for array in arrays):  # then no answer is inferred from an upload
        is_upload = [array.is_gathered and not array.is_answer for array in arrays]
        parts = [part._replace(down={}) if drops else part for part, drops in zip(parts, is_upload, strict=True)]
    total = parts[0] if parts else Traffic()
    for number, part in enumerate(parts[1:], 2):
        renamed = [{f"{kind}, array {number}": value for kind, value in kinds.items()} for kinds in part]
        total = merge_traffic(total, Traffic(*renamed))
    return total


def _draw_rows(
    rule: ConsensusRule,
    parameters: Mapping[str, Any],
    size: int,
    count: int,
    key: jax.Array,
    round: jax.Array,
    draws_per_example: int = 0,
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
    if not draws_per_example:
        return draw_without_replacement(key, size, count)
    window = jnp.maximum(round * (count / draws_per_example), count)  # a float, which cannot overflow
    priorities = jnp.where(jnp.arange(1, size + 1) <= window, jax.random.uniform(key, (size,)), -1)
    return jax.lax.top_k(priorities, count)[1]


def check_draws(rule: ConsensusRule, parameters: Mapping[str, Any], size: int, count: int) -> None:
    """Raise `InputError` if the rule's function `draw` repeats an example within one of the first rounds."""
    keys = jax.random.split(jax.random.key(0), _CHECKED_DRAWS)
    draw = jax.jit(jax.vmap(partial(_draw_rows, rule, parameters, size, count)))
    rows = np.sort(np.asarray(draw(keys, np.arange(_CHECKED_DRAWS, dtype=np.int32))))
    if (np.diff(rows) == 0).any():
        raise InputError(f"consensus {rule.name}: draw returns an example twice in one round; draw without replacement")


def _check_step_size(zeta: float, mixer: Mixer, network: Network) -> None:
    """Raise `InputError` if the paper's rule is unstable with this consensus step size."""
    limit = 1.0
    if "linear" in mixer.traits:
        matrices = network.sample_matrices()
        if mixer.weights != "column" and zeta < gershgorin_step_size(matrices):
            return
        limit = largest_step_size(mixer, network, matrices)
    if zeta >= limit:
        remedy = ", or lazy mixing weights" if "linear" in mixer.traits and mixer.weights == "doubly" else ""
        raise InputError(
            f"consensus_step_size {zeta:g} is unstable here: it must be below {limit:.3g}; use a smaller value{remedy}"
        )


def _register(function: Callable, **attributes: Any) -> None:
    CONSENSUS.add(make_rule(function, sends_probabilities=True, needs_checks=False, **attributes))


_register(
    gradient,
    state=lambda uniform: {"z": uniform},
    handles_unknown=True,
    check_step_size=_check_step_size,
    for_any_mixer=_step_then_mix,
    follows_start=True,
)
_register(tracking, state=lambda uniform: {"z": uniform, "previous": uniform}, tracks_mean=True, handles_unknown=True)
_register(fresh_tracking, state="c", tracks_mean=True)
_register(neighbors)
