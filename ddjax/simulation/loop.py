"""The loop over rounds, for a single run and for a batch.

The number of rounds is an input, so that one program serves every length, every `eval_every` and every interruption.
A GPU cannot run such a loop by itself: the host reads its condition in each iteration. An iteration therefore runs a
block of `ExecutionPlan.block` rounds. If no block divides the intervals between evaluations, a second loop in the same
program runs the remaining rounds one by one, and the program takes half as long again to compile. Masking the surplus
rounds of a block instead would copy the whole state in every round.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.backend.keys import convert_to_threefry
from ddjax.learning.sealing import is_private, seal_problem
from ddjax.simulation.timing import Timing
from ddjax.simulation.totals import Totals
from ddjax.types import INVALID_TARGETS, Algorithm, Info, Problem, Traffic

_NOISE_STREAM = 2**32 - 1  # the number of no round


class Course(NamedTuple):
    """What one round passes to the next; in a batch, all but `round` have a leading axis of runs.

    Attributes:
      round: number of rounds that the loop has reached.
      state: state of the algorithm, which has no meaning after the run has diverged.
      totals: the totals, which stay as they were after the round in which the run diverged.
      end: that round, or else `round`.
    """

    round: jax.Array
    state: Any
    totals: Totals
    end: jax.Array

    def after(self, state: Any, totals: Totals) -> Course:
        """Return the course of one run after a further round, unless it had diverged before."""
        keep_if_diverged = partial(jnp.where, self.totals.failed.any())
        totals, end = jax.tree.map(keep_if_diverged, (self.totals, self.end), (totals, self.round + 1))
        return Course(self.round + 1, state, totals, end)


def call_init(algorithm: Algorithm, key: jax.Array, problem: Problem) -> Any:
    """Return the first state of the run with this `key`, whose rounds descend from `fold_in(key, 1)`."""
    return algorithm.init(jax.random.fold_in(key, 0), seal_problem(problem, _make_noise_key(key, 0, problem)))


def call_round(algorithm: Algorithm, key: jax.Array, state: Any, problem: Problem, noise_key: Any) -> tuple[Any, Info]:
    """Run a round with the results of `make_round_keys`."""
    after, info = algorithm.round(key, state, seal_problem(problem, noise_key))
    if noise_key is not None:  # an algorithm that repeated a number would repeat its noise, in steps that nobody counts
        after = replace_round(after, state.round + 1)
    return after, _drop_infinite_losses(info, problem) if is_private(algorithm, problem) else info


def _drop_infinite_losses(info: Info, problem: Problem) -> Info:
    """Count the losses that depend on private examples as 0 where they are not finite, so that they end no run."""
    is_finite = jnp.isfinite(info.loss + info.distillation_loss)
    has_invalid_targets = info.distillation_loss == INVALID_TARGETS
    info = info._replace(loss=jnp.where(is_finite | has_invalid_targets, info.loss, 0))
    if problem.protection is not None:  # the distillation loss depends only on public data and on models with noise
        return info
    return info._replace(distillation_loss=jnp.where(is_finite, info.distillation_loss, 0))


def make_round_keys(key: jax.Array, round: Any, problem: Problem) -> tuple[jax.Array, jax.Array | None]:
    """Return the algorithm's key in a round, and the key of DP-SGD, if any; neither follows from the other.

    The keys follow from the round's number, so results do not depend on where a run is interrupted.
    """
    return jax.random.fold_in(key, round), _make_noise_key(key, round, problem)


def _make_noise_key(key: jax.Array, round: Any, problem: Problem) -> jax.Array | None:
    if problem.protection is None:
        return None
    return jax.random.fold_in(jax.random.fold_in(convert_to_threefry(key), _NOISE_STREAM), round)


def make_step(round: Callable[..., tuple[Any, Info]], message_bytes: Traffic) -> Callable[..., tuple[Any, Totals]]:
    """Make the body of every loop over rounds, from `round(key, state, problem, hyperparameters, noise_key)`."""

    def step(
        key: jax.Array, state: Any, totals: Totals, problem: Problem, values: Any, timing: Timing | None
    ) -> tuple[Any, Totals]:
        key, noise_key = make_round_keys(key, state.round, problem)
        after, info = round(key, state, problem, values, noise_key)
        return after, totals.after(info, key, state.round, problem, timing, message_bytes)

    return step


def repeat_rounds(
    run_round: Callable[[Course], Course], course: Course, until: jax.Array, loops: tuple[int, ...]
) -> Course:
    """Run rounds up to the number `until`, in blocks of each length in `loops`.

    Stop once all runs have diverged, or one of the others has a suspect (see `DivergenceMonitor`).
    """

    def has_room(length: int, course: Course) -> jax.Array:
        has_failed = course.totals.failed.any(-1)
        awaits_verdict = course.totals.watch.suspects.any(-1) & ~has_failed
        return (until - course.round >= length) & ~has_failed.all() & ~awaits_verdict.any()

    def run_block(length: int, course: Course) -> Course:
        if length == 1:
            return run_round(course)
        return jax.lax.fori_loop(0, length, lambda _, course: run_round(course), course)

    if len(loops) > 1:
        run_round = jax.jit(run_round)  # so that the loops share its trace and its lowering
    for length in loops:
        course = jax.lax.while_loop(partial(has_room, length), partial(run_block, length), course)
    return course


def replace_round(state: Any, round: jax.Array) -> Any:
    """Return a state with another number of rounds, which may lie inside a wrapped state."""
    leaves, structure = jax.tree.flatten(state)
    position = jax.tree.unflatten(structure, range(len(leaves))).round
    leaves[position] = round.astype(leaves[position].dtype)
    return jax.tree.unflatten(structure, leaves)
