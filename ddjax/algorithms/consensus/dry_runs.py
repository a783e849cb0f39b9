"""Calls of a consensus rule without training, which show what it does and which mistakes it has."""

import dataclasses
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.algorithms.consensus.gathering import SentArray, deliver
from ddjax.algorithms.consensus.operations import ConsensusOperations, Tables, init_tables
from ddjax.algorithms.consensus.rule import ConsensusRule
from ddjax.backend.eager import infer_shapes, is_eager
from ddjax.backend.mistakes import restore_rank_promotion
from ddjax.backend.unstable import open_program
from ddjax.learning import CLASSIFICATION, Population, infer_task
from ddjax.mixing.server import server_mean
from ddjax.networks import Faulty, NetworkRound
from ddjax.types import Problem, working_dtype

_PROBED_ROUNDS = 50
# Limits on the mean over examples: of how far a target's sum is from 1, and of how much of it lies outside [0, 1].
_SUM_TOLERANCE, _RANGE_TOLERANCE = 0.1, 0.5


@dataclasses.dataclass(frozen=True, kw_only=True)
class RuleOutline:
    """What a consensus rule does in a round.

    Attributes:
      arrays: the arrays that it sends, in order.
      predictions: number of calls of `net.predict`.
      mixes_first: whether it sends before the local steps.
      predicts_first: whether it computes soft decisions before the local steps.
      reads_seen: whether it reads `s.seen`.
    """

    arrays: tuple[SentArray, ...]
    predictions: int
    mixes_first: bool
    predicts_first: bool
    reads_seen: bool


class _DryRun(ConsensusOperations):
    """Operations of devices that keep their soft `decisions` and `logits`, and whose messages arrive exactly."""

    def __init__(
        self,
        rule: ConsensusRule,
        outputs: tuple[jax.Array, jax.Array],
        network: NetworkRound,
        is_central: bool,
        mix: Callable[[jax.Array], jax.Array] | None = None,
    ):
        self._decisions, self._logits = outputs
        super().__init__(rule, self._decisions.shape, jax.random.key(0))
        self._network = network
        self._is_central = is_central
        self._combine = mix or self._average

    def _predict(self, logits: bool) -> jax.Array:
        return self._logits if logits else self._decisions

    def _train(self, targets: jax.Array, weights: jax.Array | None) -> jax.Array:
        return self._decisions

    def _mix(self, message: jax.Array, when: jax.Array | None) -> jax.Array:
        mixed = self._combine(message)
        return mixed if when is None else jnp.where(when, mixed, message)

    def _gather(self, message: jax.Array, send: jax.Array | None) -> tuple[jax.Array, jax.Array]:
        with jax.numpy_rank_promotion("allow"):
            return deliver(self._network, self._is_central, message, message, send)

    def _average(self, message: jax.Array) -> jax.Array:
        if self._is_central:
            return jnp.broadcast_to(server_mean(message, None), message.shape)
        product = self._network.received.product
        return product(message) / product(jnp.ones_like(message[:, :1, :1]))  # the rows of push-sum have other sums


@dataclasses.dataclass(frozen=True)
class DryRuns:
    """Calls of a `rule` on `count` reference examples per round; `is_central` says whether there is a server."""

    rule: ConsensusRule
    population: Population
    count: int
    is_central: bool

    def outline(self, parameters: Mapping[str, Any], problem: Problem) -> RuleOutline:
        """Trace the rule; raise `InputError` for a mistake in it."""
        traced: list[_DryRun] = []

        def run(problem: Problem) -> None:
            net = self._make_operations(problem, 0, mix=lambda message: message)
            with restore_rank_promotion(self.rule.function):
                rows = self._init_rows(parameters, problem)
                net._apply(parameters, rows, jnp.zeros((), jnp.int32), jnp.zeros((self.count, 1), bool))
            traced.append(net)

        trace = infer_shapes if is_eager() else jax.eval_shape  # which takes a graph in float64 without a warning
        trace(run, problem)
        calls = traced[0]._calls
        first = calls[: calls.index("train")]
        return RuleOutline(
            arrays=tuple(traced[0]._arrays),
            predictions=calls.count("predict"),
            mixes_first="mix" in first or "gather" in first,
            predicts_first="predict" in first,
            reads_seen="s.seen" in calls,
        )

    def describe_invalid_targets(self, parameters: Mapping[str, Any], problem: Problem) -> str:
        """Say what is wrong with the targets or the weights that the rule makes of fixed soft decisions, if anything.

        Messages arrive exactly here, so that neither compression nor a robust mixer can cause a false alarm.
        """
        probe = jax.jit(partial(self._probe, parameters))
        if open_program(probe.trace(problem)).effects:  # such as `jax.debug.print`, which must not show these numbers
            return ""
        least_weight, total, outside = probe(problem)
        if least_weight < -1e-3:
            return f"gives net.train weights down to {least_weight:.2g}; a mask must not be negative"
        if infer_task(problem.y) is not CLASSIFICATION:
            return ""
        if outside > _RANGE_TOLERANCE:
            return "has targets far outside [0, 1], which are no probabilities; is a softmax or a division missing?"
        if abs(total - 1) > _SUM_TOLERANCE:
            return f"has targets that sum to {total:.2g}, and so are no probabilities; is a division missing?"
        return ""

    def compute_targets(
        self, parameters: Mapping[str, Any], state: Any, problem: Problem, decisions: jax.Array, mix: Callable
    ) -> jax.Array:
        """Return the targets `[N, R, K]` of a round that draws all examples, given the soft `decisions` on them."""
        logits = self.population.outputs(state.devices, problem.reference[:])
        network = problem.network.at_round(jax.random.key(0), state.round)
        net = _DryRun(self.rule, (decisions, logits), network, self.is_central, mix)
        net._apply(parameters, state.tables, state.round, state.mark_seen(slice(None), decisions.shape[1]))
        return net._targets

    def _probe(self, parameters: Mapping[str, Any], problem: Problem) -> tuple[jax.Array, jax.Array, jax.Array]:
        """Return the least weight, and the last round's mean sum of a target and mean excess over [0, 1]."""

        def run_round(rows: Tables, round: jax.Array) -> tuple[Tables, tuple]:
            net = self._make_operations(problem, round)
            changes = net._apply(parameters, rows, round, jnp.full((self.count, 1), round > 0))
            weights = jnp.ones(()) if net._weights is None else net._weights
            is_used = jnp.broadcast_to(weights > 0, net._targets.shape[:2])
            excess = jnp.abs(net._targets - net._targets.clip(0, 1))
            means = (jnp.mean(values.sum(-1), where=is_used) for values in (net._targets, excess))
            return rows | changes, (weights.min(), *means)

        rounds = jnp.arange(_PROBED_ROUNDS, dtype=jnp.int32)
        _, (weights, totals, excesses) = jax.lax.scan(run_round, self._init_rows(parameters, problem), rounds)
        return weights.min(), totals[-1], excesses[-1]

    def _make_operations(self, problem: Problem, round: Any, mix: Callable | None = None) -> _DryRun:
        """Return operations whose soft decisions range from uniform to confident over the examples."""
        shape = self.population.size, self.count, self.population.outputs_count(problem)
        scales = jnp.linspace(0, 4, self.count, dtype=working_dtype())[:, None]
        logits = scales * jax.random.normal(jax.random.key(0), shape, working_dtype())
        faultless = problem.network.inner if isinstance(problem.network, Faulty) else problem.network
        network = faultless.at_round(jax.random.fold_in(jax.random.key(0), round), jnp.asarray(round))
        return _DryRun(self.rule, (jax.nn.softmax(logits), logits), network, self.is_central, mix)

    def _init_rows(self, parameters: Mapping[str, Any], problem: Problem) -> Tables:
        shape = self.population.size, problem.reference.shape[0], self.population.outputs_count(problem)
        tables = init_tables(self.rule, parameters, jnp.ones(shape, working_dtype()) / shape[-1], problem)
        return {name: table[:, : self.count] for name, table in tables.items()}
