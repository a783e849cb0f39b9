"""The check of the messages of a user's consensus rule."""

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.algorithms.consensus.dry_runs import DryRun, DryRuns
from ddjax.algorithms.consensus.gathering import SentArray
from ddjax.algorithms.consensus.operations import _Lesson
from ddjax.extensions.message_check.dataflow import Dataflow, Role, trace_dry_run
from ddjax.extensions.message_check.private_values import check_private_values
from ddjax.networks.faults import can_miss_server
from ddjax.types import Problem


class _MarkedRun(DryRun):
    """Operations that mark the `flow` of their arrays; see `check_rule` for the arguments."""

    def __init__(self, plain: DryRun, flow: Dataflow, is_exact: bool, agrees: bool, may_miss: bool):
        outputs = flow.stand_in("local", (plain._decisions, plain._logits))
        super().__init__(plain._rule, outputs, plain._network, plain._is_central)
        self._flow = flow
        self._is_exact = is_exact
        self._agrees = agrees and not may_miss
        self._may_miss = may_miss

    def _train(self, lesson: _Lesson) -> jax.Array:
        self._distill(lesson)
        return self._decisions

    def _distill(self, lesson: _Lesson) -> None:
        self._flow.mark("needed", (lesson.targets, lesson.weights))
        if lesson.loss:  # which may close over arrays
            self._flow.mark("consulted", self._flow.try_loss(lesson.loss, *2 * [lesson.targets[0]]))

    def _mix(self, message: jax.Array, when: jax.Array | None) -> jax.Array:
        self._flow.mark("needed", (message, None if when is None else jnp.broadcast_to(when, self._shape[:1])))
        mixed = self._flow.stand_in(None if self._agrees else "local", message)
        return mixed if when is None else jnp.where(when, mixed, message)

    def _gather(self, message: jax.Array, send: jax.Array | None) -> tuple[jax.Array, jax.Array]:
        self._flow.mark("needed", (message, send))
        if self._is_central:
            self._flow.mark_received(message if self._is_exact else None, send)
        values, weights = super()._gather(message, send)
        role: Role = "uploaded" if self._is_central else "local"
        has_own_rows = self._arrays[-1].rows == "own"
        return self._flow.stand_in(role, values), self._flow.stand_in(role if has_own_rows else None, weights)

    def answer(self, x: jax.Array, mask: Any = None) -> jax.Array:
        received = super().answer(x, mask)
        self._flow.mark("served", x)
        has_own_mask = np.ndim(self._add_last_axis(mask)) == 3 and len(mask) > 1
        received_by_all = x if self._is_exact and not has_own_mask else None, mask
        self._flow.mark("sent", received_by_all)
        self._flow.mark("told", received_by_all)
        is_personal = len(x) > 1 or has_own_mask or self._may_miss
        return self._flow.stand_in("delivered" if is_personal else None, received)


def check_rule(runs: DryRuns, parameters: Mapping[str, Any], problem: Problem, is_exact: bool, agrees: bool) -> None:
    """Raise `InputError` if the rule lets anything travel without a message.

    `is_exact` says whether messages arrive as they were sent, and `agrees` whether `net.mix` gives all devices the
    same result.
    """
    flow = Dataflow()
    arrays: list[SentArray] = []

    def run(problem: Problem) -> None:
        problem = flow.mark_data(problem)
        net = _MarkedRun(runs.make_operations(problem, 0), flow, is_exact, agrees, can_miss_server(problem.network))
        rows = jax.tree.map(jnp.copy, runs.init_rows(parameters, problem))
        round, seen = flow.stand_in(None, (jnp.int32(0), jnp.zeros((runs.count, 1), bool)))
        changes = net._apply(parameters, rows, round, seen)
        flow.feed_back(changes, {name: rows[name] for name in changes})
        arrays.extend(net._arrays)

    program, _ = trace_dry_run(run, problem)
    if program and runs.population.size > 1:
        graph = flow.read(program)
        check_private_values(graph, runs.population.size, "net.mix or net.gather")
        if any(array.is_answer for array in arrays):  # otherwise, a reply is counted
            graph.check_server_values("net.answer")
