"""Calls of a consensus rule without training, which show what it does and which mistakes it has."""

import contextlib
import dataclasses
import itertools
import types
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.algorithms.consensus.gathering import SentArray, deliver
from ddjax.algorithms.consensus.operations import ConsensusOperations, Tables, _Lesson, _make_error, init_tables
from ddjax.algorithms.consensus.rule import ConsensusRule
from ddjax.backend.eager import infer_shapes, is_eager
from ddjax.backend.mistakes import restore_rank_promotion
from ddjax.backend.unstable import open_program
from ddjax.errors import InputError
from ddjax.learning import CLASSIFICATION, Population, infer_task
from ddjax.mixing.server import server_mean
from ddjax.networks import Faulty, NetworkRound
from ddjax.types import Problem, working_dtype

_PROBED_ROUNDS = 50  # in which a rule's tables can settle
# Limits on the mean over examples: of how far a target's sum is from 1, and of how much of it lies outside [0, 1].
_SUM_TOLERANCE, _RANGE_TOLERANCE = 0.1, 0.5
_NEEDS_SERVER = "this rule is written for a server; set --mixing=server"


@dataclasses.dataclass(frozen=True, kw_only=True)
class RuleOutline:
    """What a consensus rule does in a round.

    Attributes:
      arrays: the arrays that it sends, in order.
      predictions: number of calls of `net.predict`.
      mixes_first: whether it sends before the local steps.
      predicts_first: whether it computes soft decisions before it first learns from targets.
      reads_seen: whether it reads `s.seen`.
      trains_on_targets: whether its local steps have a distillation loss.
      epochs: number of passes over the round's examples in all calls of `net.distill`.
    """

    arrays: tuple[SentArray, ...]
    predictions: int
    mixes_first: bool
    predicts_first: bool
    reads_seen: bool
    trains_on_targets: bool = True
    epochs: int = 0


class DryRun(ConsensusOperations):
    """Operations of devices that keep their soft `decisions` and `logits`, and whose messages arrive exactly."""

    def __init__(
        self,
        rule: ConsensusRule,
        outputs: tuple[jax.Array, jax.Array],
        network: NetworkRound | None,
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

    def _train(self, lesson: _Lesson) -> jax.Array:
        return self._decisions

    def _mix(self, message: jax.Array, when: jax.Array | None) -> jax.Array:
        mixed = self._combine(message)
        return mixed if when is None else jnp.where(when, mixed, message)

    def _gather(self, message: jax.Array, send: jax.Array | None) -> tuple[jax.Array, jax.Array]:
        if self._network is None:
            values = jax.lax.broadcast(message, (1 if self._is_central else len(message),))
            return values, jnp.ones_like(values[..., :1], float)
        with jax.numpy_rank_promotion("allow"):
            return deliver(self._network, self._is_central, message, message, send)

    def _answer(self, message: jax.Array, send: jax.Array | None) -> jax.Array:
        if not self._is_central:
            raise _make_error(self._rule, _NEEDS_SERVER)
        return message if send is None else jnp.where(send, message, jnp.zeros_like(message))

    def _average(self, message: jax.Array) -> jax.Array:
        if self._is_central or self._network is None:
            return jnp.broadcast_to(server_mean(message, None), message.shape)
        product = self._network.received.product
        return product(message) / product(jnp.ones_like(message[:, :1, :1]))  # the rows of push-sum have other sums


def list_operations(rule: ConsensusRule, parameters: Mapping[str, Any], is_central: bool) -> list[str] | None:
    """Return what a rule calls on made-up data, before the run's data are known; `None` if it fails on these."""
    net = _try_rule(rule, parameters, is_central)
    return net._calls if net else None


def list_sent_arrays(rule: ConsensusRule, parameters: Mapping[str, Any], is_central: bool) -> list[SentArray] | None:
    """Return what a rule sends, as `list_operations` finds it."""
    net = _try_rule(rule, parameters, is_central)
    return net._arrays if net else None


def _try_rule(rule: ConsensusRule, parameters: Mapping[str, Any], is_central: bool) -> DryRun | None:
    finished = []

    def run() -> None:
        outputs = jnp.zeros((4, 16, 10))
        x = jnp.zeros((16, 8))
        y = jnp.zeros(16, int)
        problem: Any = types.SimpleNamespace(x=x, y=y, reference=x, protection=None)
        problem.private_indices = jnp.zeros((4, 4), int)
        problem.private_counts = y[:4]
        net = DryRun(rule, (outputs, outputs), None, is_central)
        net._apply(parameters, init_tables(rule, parameters, outputs, problem), y[0], jnp.zeros((16, 1), bool))
        finished.append(net)

    with contextlib.suppress(Exception), contextlib.redirect_stdout(None):  # of any type, from the user's code
        jax.eval_shape(run)
    return finished[0] if finished else None


@dataclasses.dataclass(frozen=True)
class DryRuns:
    """Calls of a `rule` on `count` reference examples per round; `is_central` says whether there is a server."""

    rule: ConsensusRule
    population: Population
    count: int
    is_central: bool

    def outline(self, parameters: Mapping[str, Any], problem: Problem) -> RuleOutline:
        """Trace the rule; raise `InputError` for a mistake in it."""
        traced: list[DryRun] = []

        def run(problem: Problem) -> None:
            net = self.make_operations(problem, 0, mix=lambda message: message)
            with restore_rank_promotion(self.rule.function):
                rows = self.init_rows(parameters, problem)
                net._apply(parameters, rows, jnp.zeros((), jnp.int32), jnp.zeros((self.count, 1), bool))
            traced.append(net)

        trace = infer_shapes if is_eager() else jax.eval_shape  # which takes a graph in float64 without a warning
        try:
            trace(run, problem)
        except TypeError, ValueError:
            if self.is_central or list_operations(self.rule, parameters, False):
                raise
            if list_operations(self.rule, parameters, True):
                raise _make_error(self.rule, _NEEDS_SERVER) from None
            raise
        (net,) = traced
        calls = [call.removesuffix("_logits") for call in net._calls]

        def list_before(*names: str) -> list[str]:
            return [*itertools.takewhile(lambda call: call not in names, calls)]

        return RuleOutline(
            arrays=tuple(net._arrays),
            predictions=calls.count("predict"),
            mixes_first=not {"mix", "gather"}.isdisjoint(list_before("train", "train_privately")),
            predicts_first="predict" in list_before("train", "distill"),
            reads_seen=net._reads_seen,
            trains_on_targets="train" in calls,
            epochs=sum(lesson.epochs for lesson in net._lessons),
        )

    def describe_invalid_targets(self, parameters: Mapping[str, Any], problem: Problem, rounds: int = 0) -> str:
        """Say what is wrong with the targets or the weights that the rule makes of fixed soft decisions, if anything.

        The rule runs at the beginning, in the middle and at the end of the run's `rounds`. Messages arrive exactly
        here, so that neither compression nor a robust mixer can cause a false alarm.
        """
        later = np.array([[rounds // 2], [rounds - 1]]) - np.arange(_PROBED_ROUNDS // 2)
        numbers = np.union1d(np.arange(_PROBED_ROUNDS), later.clip(0)).astype(np.int32)
        probe = jax.jit(partial(self._probe, parameters, numbers))
        if open_program(probe.trace(problem)).effects:  # such as `jax.debug.print`, which must not show these numbers
            return ""
        for least_weights, totals, excesses in jax.device_get(probe(problem)):
            if least_weights.min() < -1e-3:
                return f"has weights down to {least_weights.min():.2g}; a mask must not be negative"
            taught = np.flatnonzero(~np.isnan(totals))
            if infer_task(problem.y) is not CLASSIFICATION or not len(taught):
                continue
            settled = taught[min(_PROBED_ROUNDS, len(taught)) - 1 :]
            if excesses[settled].max() > _RANGE_TOLERANCE:
                return "has targets far outside [0, 1], which are no probabilities; is a softmax or a division missing?"
            total = max(totals[settled], key=lambda total: abs(total - 1))
            if abs(total - 1) > _SUM_TOLERANCE:
                return f"has targets that sum to {total:.2g}, and so are no probabilities; is a division missing?"
        return ""

    def compute_targets(
        self, parameters: Mapping[str, Any], state: Any, problem: Problem, decisions: jax.Array, mix: Callable
    ) -> jax.Array:
        """Return the targets `[N, R, K]` of a round that draws all examples, given the soft `decisions` on them."""
        logits = self.population.outputs(state.devices, problem.reference[:])
        network = problem.network.at_round(jax.random.key(0), state.round)
        net = DryRun(self.rule, (decisions, logits), network, self.is_central, mix)
        net._apply(parameters, state.tables, state.round, state.mark_seen(slice(None), decisions.shape[1]))
        if "train" not in net._calls or "distill" in net._calls:
            raise InputError(f"a study measures only the loss of net.train(targets), so it cannot use {self.rule.name}")
        return net._lessons[0].targets

    def _probe(self, parameters: Mapping[str, Any], rounds: np.ndarray, problem: Problem) -> list[tuple]:
        """Return the results of `_summarize_lesson` in these `rounds`, for each call that takes targets."""

        def run_round(rows: Tables, round: jax.Array) -> tuple[Tables, list[tuple]]:
            net = self.make_operations(problem, round)
            changes = net._apply(parameters, rows, round, jnp.full((self.count, 1), round > 0))
            return rows | changes, [*map(_summarize_lesson, net._lessons)]

        return jax.lax.scan(run_round, self.init_rows(parameters, problem), jnp.asarray(rounds))[1]

    def make_operations(self, problem: Problem, round: Any, mix: Callable | None = None) -> DryRun:
        """Return operations whose soft decisions range from uniform to confident over the examples."""
        shape = self.population.size, self.count, self.population.outputs_count(problem)
        scales = jnp.linspace(0, 4, self.count, dtype=working_dtype())[:, None]
        logits = scales * jax.random.normal(jax.random.key(0), shape, working_dtype())
        faultless = problem.network.inner if isinstance(problem.network, Faulty) else problem.network
        network = faultless.at_round(jax.random.fold_in(jax.random.key(0), round), jnp.asarray(round))
        return DryRun(self.rule, (jax.nn.softmax(logits), logits), network, self.is_central, mix)

    def init_rows(self, parameters: Mapping[str, Any], problem: Problem) -> Tables:
        """Return the first rows of the rule's initial tables, as many as a round has."""
        shape = self.population.size, problem.reference.shape[0], self.population.outputs_count(problem)
        tables = init_tables(self.rule, parameters, jnp.ones(shape, working_dtype()) / shape[-1], problem)
        return {name: table[:, : self.count] for name, table in tables.items()}


def _summarize_lesson(lesson: _Lesson) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Return the least weight, the mean sum of a target, and its mean excess over [0, 1].

    The means are NaN if no target is taken for probabilities.
    """
    targets, weights, loss, _ = lesson
    weights = jnp.ones(targets.shape[:2]) if weights is None else weights
    is_judged = (weights > 0) & (loss is None)
    are_hard_labels = ((targets == 0) | (targets == 1)).all(-1) & targets.any(-1)  # with ties, these have several ones
    totals = jnp.where(are_hard_labels, 1, targets.sum(-1))
    excesses = jnp.abs(targets - targets.clip(0, 1)).sum(-1)
    return weights.min(), totals.mean(where=is_judged), excesses.mean(where=is_judged)
